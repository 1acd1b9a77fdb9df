//! Admits runs that fine-tune a pretrained model, and starts the model's process.

use crate::Config;
use data::DataSource;
use engine::cuda::{DeviceSelection, Precision};
use spec::{
    ExternalModel, RunSpec,
    pretrained::{BaseModelSources, PRETRAINED, protocol::Request},
};
use std::collections::BTreeMap;
use training::{
    TrainError,
    objective::{ModelProcess, compute_precision, find_pretrained_binary, request_command, serve_action},
};

pub use crate::config::pretrained::PretrainedConfig;

/// What a site needs to start the process of a pretrained model.
#[derive(Debug)]
pub(crate) struct PretrainedSite {
    config: Option<PretrainedConfig>,
    datasets: BTreeMap<String, DataSource>,
    /// The names of the data sets that are database queries, whose rows differ between runs.
    pub(crate) queries: Vec<String>,
    device: DeviceSelection,
    precision: Precision,
    threads: usize,
}

impl PretrainedSite {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            config: config.pretrained.clone(),
            datasets: super::snapshots::redirected(config).datasets,
            queries: config
                .datasets
                .iter()
                .filter(|(_, source)| data::DatabaseSource::from_source(source).is_some())
                .map(|(name, _)| name.clone())
                .collect(),
            device: config.device,
            precision: config.precision,
            threads: config.training_threads(),
        }
    }

    /// Returns the name of the process that serves a run. A process reads one data set in one way.
    pub(crate) fn process_name(spec: &RunSpec) -> String {
        format!("{PRETRAINED}/{}/{}", spec.data.name, spec.charges_workers())
    }

    /// Starts the process for a run, which may use `memory` bytes.
    pub(crate) fn start(
        &self,
        spec: &RunSpec,
        model: &ExternalModel,
        memory: u64,
    ) -> Result<ModelProcess, TrainError> {
        let sources =
            admit(self.config.as_ref(), model).map_err(|error| TrainError::Model(error.to_string()))?;
        let name = &spec.data.name;
        let data = self.datasets.get(name).ok_or_else(|| {
            TrainError::Data(format!(
                "this site has no data set `{name}`; add `[data.{name}]` to its configuration"
            ))
        })?;
        let action = serve_action(spec, data, memory)?;
        let request = Request {
            action,
            sources,
            device: self.device.to_string(),
            threads: self.threads,
            precision: compute_precision(self.precision),
        };
        Ok(ModelProcess::start(PRETRAINED, request_command(&request)?, self.threads)?
            .with_memory_limit(memory))
    }
}

/// Why a site cannot fine-tune a run's base model.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FineTuningRefusal(String);

/// Decides whether a site fine-tunes a model, without reading any data. Returns where the base may come from.
///
/// # Errors
/// States what the site owner or the submitter must change.
pub fn admit(
    config: Option<&PretrainedConfig>,
    model: &ExternalModel,
) -> Result<BaseModelSources, FineTuningRefusal> {
    let Some(sources) = config.map(PretrainedConfig::sources) else {
        return Err(FineTuningRefusal(
            "this site does not fine-tune pretrained models; its owner can allow that by adding a \
                    `[pretrained]` section to its configuration"
                .to_owned(),
        ));
    };
    let model = model.fine_tuning().ok_or_else(|| {
        FineTuningRefusal("the run's `[model]` has settings that this version does not know".to_owned())
    })?;
    if !model.has_hub_name() && sources.folder(&model.base).is_none() {
        return Err(FineTuningRefusal(format!(
            "`model.base` is {:?}, but a run cannot choose a folder at a site; give a name such as \"owner/model\", \
             which the site owner can map to a folder in `pretrained.folders`",
            model.base
        )));
    }
    find_pretrained_binary().map_err(|error| FineTuningRefusal(error.to_string()))?;
    Ok(sources)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(base: &str) -> RunSpec {
        let model = format!("{{kind='pretrained',base='{base}',task='text'}}");
        RunSpec::from_toml(&format!("name='r'\nrounds=1\ndata.name='notes'\nmodel={model}")).unwrap()
    }

    #[test]
    fn a_site_must_opt_in_and_a_run_cannot_name_a_folder() {
        let error = admit(None, run("org/model").external().unwrap()).unwrap_err();
        assert!(error.to_string().contains("`[pretrained]`"), "{error}");
        for base in ["/srv/models", "../model", "./model"] {
            let error = admit(Some(&PretrainedConfig::default()), run(base).external().unwrap()).unwrap_err();
            assert!(error.to_string().contains("cannot choose a folder"), "{error}");
        }
    }

    #[test]
    fn a_data_set_with_a_person_column_is_declined() {
        let text = "name='w'\n[pretrained]\n[data.notes]\nkind='table'\npath='notes.csv'\nperson='patient'";
        let (config, spec) = (toml::from_str::<Config>(text).unwrap(), run("org/model"));
        let refusal = crate::admission::check_run(&config, &spec).unwrap_err();
        assert!(refusal.detail.contains("`person` column"), "{refusal}");
        let simulated = serve_action(&spec, &config.datasets["notes"], u64::MAX).unwrap_err();
        assert_eq!(simulated.to_string(), refusal.detail);
    }

    #[test]
    fn a_pretrained_model_is_charged_to_its_data_set() {
        let config: Config = toml::from_str("name='w'\npolicy.model.'*'.data='other'").unwrap();
        assert_eq!(config.ledger_name(&run("org/model")), "notes");
    }
}
