//! Provides the coordinator with tensor names, shapes and initial weights, and evaluates models on held-out
//! data.
//!
//! The coordinator crate only handles flat vectors. This module connects it to the engine and the data
//! loaders. Data sets are loaded once and shared by all runs.

use super::data_check::{DataCheck, DataCheckCache};
use ::coordinator::{EvaluationTotals, HostError, HostedModel, ModelEvaluation, ModelHost};
use algorithms::custom::ServerStep;
use data::{DataInfo, DataSource, Dataset, Split};
use engine::{Model, ModelFootprint};
use platform::sync::lock;
use simulation::experiments::memory::check_model;
use spec::{ModelSpec, RunSpec, schema::Schema};
use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    sync::{Arc, Mutex},
};
use training::{
    EvaluationScores, measure,
    objective::{ProcessCommand, ServerProcess},
};

/// Advice for a private run without a schema. Private runs do not negotiate a schema with the workers.
const PRIVATE_SCHEMA: &str = "A private run on tables needs `[data.variables]` or `[data.schema]` in the run file: \
                              `starling init run TABLE --target COLUMN --epsilon E` writes such a file";

/// A cache key: the data set name, the text sequence length, and the run's schema and expressions.
type DatasetCacheKey = (String, usize, String);

/// Opens and evaluates models with this machine's engine.
#[derive(Debug)]
pub(crate) struct EngineHost {
    sources: BTreeMap<String, DataSource>,
    shapes: BTreeMap<String, DataInfo>,
    threads: usize,
    infos: Mutex<BTreeMap<DatasetCacheKey, DataInfo>>,
    held_out: Mutex<BTreeMap<DatasetCacheKey, Arc<Dataset>>>,
    /// The header digests of the held-out sets that were loaded without a schema, by name.
    csv_headers: Mutex<BTreeMap<String, String>>,
    checks: DataCheckCache,
    /// Subprocesses that compute server steps, by algorithm name.
    server_steps: BTreeMap<String, Arc<ServerProcess>>,
}

impl EngineHost {
    /// Creates a host. `sources` are local data sets with a held-out split, and `shapes` describes data sets
    /// that only workers have.
    pub(crate) fn new(
        sources: BTreeMap<String, DataSource>,
        shapes: BTreeMap<String, DataInfo>,
        threads: usize,
    ) -> Self {
        let server_steps = BTreeMap::new();
        Self {
            sources,
            shapes,
            threads,
            infos: Mutex::default(),
            held_out: Mutex::default(),
            csv_headers: Mutex::default(),
            checks: DataCheckCache::default(),
            server_steps,
        }
    }

    /// Registers the commands that compute the server steps of custom algorithms without a formula.
    #[must_use]
    pub(crate) fn with_rules(mut self, rules: BTreeMap<String, ProcessCommand>) -> Self {
        let process = |(name, command)| (name, Arc::new(ServerProcess::new(command)));
        self.server_steps = rules.into_iter().map(process).collect();
        self
    }

    fn info(&self, spec: &RunSpec) -> Result<DataInfo, String> {
        let name = &spec.data.name;
        if let Some(schema) = &spec.data.schema {
            let info = with_sequence(&DataInfo::from_schema(schema), spec.data.sequence);
            let shape = self.shapes.get(name).map(|shape| with_sequence(shape, spec.data.sequence));
            if let Some(shape) = shape.filter(|shape| *shape != info) {
                tracing::warn!(data = name, schema = ?info, ?shape, "the run's schema is used, not [shapes]");
            }
            return Ok(info);
        }
        if let Some(source) = self.sources.get(name) {
            if let DataSource::Table(_) = source {
                if spec.pipeline().is_private() {
                    return Err(format!("data set `{name}` is a table. {PRIVATE_SCHEMA}"));
                }
                return Err(format!(
                    "data set `{name}` is a table: the run file needs `[data.schema]`, which `starling \
                     schema` generates from the sites' tables"
                ));
            }
            let load = || source.info(spec.data.sequence).map_err(|error| unreadable(name, &error));
            return cached(&self.infos, (name.clone(), spec.data.sequence, String::new()), load);
        }
        if let Some(info) = self.shapes.get(name) {
            return Ok(with_sequence(info, spec.data.sequence));
        }
        if let ModelSpec::Flat { .. } = spec.model {
            // A flat vector has no input, so any shape works.
            return Ok(DataInfo::Features { dimension: 1, classes: 2 });
        }
        let known: Vec<&str> = self.sources.keys().chain(self.shapes.keys()).map(String::as_str).collect();
        let known = if known.is_empty() { String::new() } else { format!("; known: {}", known.join(", ")) };
        let advice = if spec.pipeline().is_private() {
            format!("{PRIVATE_SCHEMA}. For other data, add")
        } else {
            "If a site sends no statistics of its table or images, the run file needs `[data.schema]` (`starling \
             schema`). For other data, add"
                .into()
        };
        Err(format!(
            "the coordinator does not know the data set `{name}`{known}. \
             {advice} [data.{name}] (with a \
             held-out set) or [shapes.{name}] (the shape of an input only) to the coordinator's configuration, and restart it"
        ))
    }

    pub(crate) fn model(&self, spec: &RunSpec) -> Result<Model, String> {
        let model = Model::new(&spec.model, &self.info(spec)?).map_err(|error| error.to_string())?;
        Ok(model.with_threads(self.threads))
    }

    fn held_out(&self, spec: &RunSpec) -> Result<Option<Arc<Dataset>>, String> {
        let name = &spec.data.name;
        let Some(source) = self.sources.get(name) else { return Ok(None) };
        let load = || {
            if let Some(digest) = data::csv_header_digest(source).filter(|_| spec.data.schema.is_none()) {
                lock(&self.csv_headers).insert(name.clone(), digest);
            }
            let data = source
                .for_central_evaluation(spec)
                .and_then(|source| source.load_for(&spec.data, Split::Test));
            data.map(Arc::new).map_err(|error| unreadable(name, &error))
        };
        let schema = spec.data.schema.as_ref().map_or_default(Schema::to_json);
        let form = format!(
            "{schema} {:?} {:?}",
            spec::Cohort::for_run(spec),
            (spec::held_out::ContentSplit::for_run(spec), spec::held_out::is_by_position(spec))
        );
        cached(&self.held_out, (name.clone(), spec.data.sequence, form), load).map(Some)
    }
}

impl ModelHost for EngineHost {
    fn open(&self, spec: &RunSpec) -> Result<HostedModel, HostError> {
        let info = self.info(spec).map_err(HostError::Data)?;
        check_model(&spec.model, &info, 0, 1).map_err(|error| HostError::Model(error.to_string()))?;
        let model = Model::new(&spec.model, &info).map_err(|error| HostError::Model(error.to_string()))?;
        Ok(HostedModel { tensors: model.named_shapes(), initial: model.initial_weights(spec.seed) })
    }

    fn count_parameters(&self, spec: &RunSpec) -> Option<usize> {
        Some(ModelFootprint::new(&spec.model, &self.info(spec).ok()?).parameters as usize)
    }

    fn can_evaluate(&self, spec: &RunSpec) -> bool {
        // The coordinator never queries a provider.
        spec.external().is_none() && spec.provider().is_none() && self.sources.contains_key(&spec.data.name)
    }

    fn data_sets(&self) -> Vec<String> {
        self.sources.keys().cloned().collect()
    }

    fn check_data_set(&self, name: &str) -> Result<(), HostError> {
        match self.sources.get(name).map(|source| self.checks.check(name, source)) {
            Some(DataCheck::Unreadable(error)) => {
                Err(HostError::Data(format!("data set `{name}`: {error}; correct [data.{name}]")))
            }
            _ => Ok(()),
        }
    }

    fn csv_header(&self, spec: &RunSpec) -> Option<String> {
        lock(&self.csv_headers).get(&spec.data.name).cloned()
    }

    fn server_step(&self, spec: &RunSpec) -> Option<Arc<dyn ServerStep>> {
        let step = self.server_steps.get(&spec.algorithm.program()?.name)?;
        Some(Arc::clone(step) as Arc<dyn ServerStep>)
    }

    fn evaluate(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<EvaluationTotals>, HostError> {
        Ok(self.measure(spec, w)?.map(|measured| measured.evaluation))
    }

    fn measure(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<ModelEvaluation>, HostError> {
        if !spec.model.is_built_in() || spec.provider().is_some() {
            return Ok(None);
        }
        let held_out = self.held_out(spec).map_err(HostError::Data)?;
        let Some(data) = held_out.filter(|data| !data.is_empty()) else { return Ok(None) };
        check_model(&spec.model, data.info(), data.len(), self.threads)
            .map_err(|error| HostError::Model(error.to_string()))?;
        let model = self.model(spec).map_err(HostError::Model)?;
        let found = measure(&model, &data, w, &mut |_| ControlFlow::Continue(()));
        let training::EvaluationResult { scores, metrics } =
            found.map_err(|error| HostError::Model(error.to_string()))?;
        let EvaluationScores { predictions, correct, loss_sum } = scores;
        Ok(Some(ModelEvaluation { evaluation: EvaluationTotals { loss_sum, correct, predictions }, metrics }))
    }
}

/// Returns the cached value, loading it on first use. Errors are not cached, so a repaired file is picked up.
fn cached<T: Clone>(
    cache: &Mutex<BTreeMap<DatasetCacheKey, T>>,
    key: DatasetCacheKey,
    load: impl FnOnce() -> Result<T, String>,
) -> Result<T, String> {
    let mut cache = lock(cache);
    if let Some(found) = cache.get(&key) {
        return Ok(found.clone());
    }
    let loaded = load()?;
    cache.insert(key, loaded.clone());
    Ok(loaded)
}

/// Applies the run's sequence length to the shape of a text data set.
fn with_sequence(info: &DataInfo, sequence: usize) -> DataInfo {
    match info {
        DataInfo::Text { vocabulary, .. } => DataInfo::Text { vocabulary: *vocabulary, sequence },
        other => other.clone(),
    }
}

/// Describes a failure to read for the run's viewers. A database's own message may quote the query, so it goes only to the log.
fn unreadable(name: &str, error: &data::DataError) -> String {
    if matches!(error, data::DataError::Table { refusal, .. } if refusal.key == "query") {
        tracing::error!("data set `{name}`: {error}");
        return format!(
            "data set `{name}`: the coordinator cannot query its database; its log has the cause"
        );
    }
    format!("data set `{name}`: {error}")
}
