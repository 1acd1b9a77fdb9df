//! Finds the tensors of a run's model without training it or downloading anything.

use super::Caveats;
use crate::{
    inputs::{model_host::EngineHost, read_options::ReadOptionArgs, weights},
    terminal::output,
};
use causes::CommandError;
use simulation::experiments::sweep::{DataArg, DatasetCache};
use spec::{ModelSpec, RunSpec};
use std::{collections::BTreeMap, path::PathBuf};

type Tensors = Vec<(String, Vec<usize>)>;

/// Number of digits to generate. Only their shape is used.
const DIGITS: u32 = 10;

/// Flags that supply the model's size if the run file does not determine it.
#[derive(Debug, clap::Args)]
pub(super) struct ModelArgs {
    /// Data file or folder that gives a built-in model its input shape, or on which an analysis is checked against the disclosure rules; NAME=PATH for each data set of a sweep
    #[arg(long, value_name = "PATH")]
    data: Vec<DataArg>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    /// Weights (safetensors) that give the model's tensors, as for `run submit`
    #[arg(long, value_name = "FILE")]
    pub(super) weights: Option<PathBuf>,
    #[command(flatten)]
    pub(super) base: crate::models::pretrained::BaseModelArgs,
    /// Number of trainable parameters; for a pretrained model, those of its adapters and head
    #[arg(long, value_name = "N", conflicts_with_all = ["weights", "data"], value_parser = clap::value_parser!(u32).range(1..))]
    parameters: Option<u32>,
}

/// The trainable tensors of a model.
#[derive(Debug)]
pub(super) struct ModelLayout {
    pub(super) tensors: Tensors,
    /// False if only the total size is known, and `tensors` is one vector of that size.
    pub(super) has_shapes: bool,
}

impl ModelLayout {
    pub(super) fn parameters(&self) -> usize {
        self.tensors.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum()
    }
}

impl ModelArgs {
    pub(super) fn datasets(&self) -> Result<DatasetCache, CommandError> {
        Ok(DatasetCache::new(&self.data, DIGITS, self.reading.keys()?, output::note))
    }

    /// Returns the sites' tables for an analysis, if `--data` gives them.
    pub(super) fn analysed_tables(&self, spec: &RunSpec) -> Result<Option<data::DataSource>, CommandError> {
        let is_needed = spec.pipeline().is_analysis() && !self.data.is_empty();
        is_needed
            .then(|| crate::inputs::analysed_tables::find_source(&self.data, &self.reading, &spec.data.name))
            .transpose()
    }

    /// Returns the model's tensors if they can be known. Completes `spec` from `--weights`, as a submission does.
    pub(super) fn layout(
        &self,
        spec: &mut RunSpec,
        datasets: &mut DatasetCache,
        caveats: &mut Caveats,
    ) -> Result<Option<ModelLayout>, CommandError> {
        if spec.pipeline().is_analysis() {
            if self.weights.is_some() || self.parameters.is_some() {
                return Err(CommandError::usage(
                    "an analysis has no model, and [data.schema] determines its traffic; leave out --weights and --parameters",
                ));
            }
            return Ok(None);
        }
        crate::models::pretrained::check_template(spec)?;
        let given = self.given_layout(spec)?;
        let derived = match spec.external() {
            Some(_) if !self.data.is_empty() => {
                return Err(CommandError::usage(
                    "--data does not determine the size of a custom or pretrained model; use --weights or --parameters",
                ));
            }
            Some(model) => Some(model.tensors.clone()).filter(|tensors| !tensors.is_empty()),
            None => self.built_in_tensors(spec, datasets, caveats)?,
        };
        match (derived.map(|tensors| ModelLayout { tensors, has_shapes: true }), given) {
            (Some(derived), Some(given)) if derived.parameters() != given.parameters() => {
                Err(CommandError::usage(format!(
                    "model: it has {} parameters, but {} gives {}",
                    derived.parameters(),
                    if given.has_shapes { "--weights" } else { "--parameters" },
                    given.parameters()
                )))
            }
            (None, None) => {
                let data = if spec.external().is_some() { "" } else { "--data PATH, " };
                caveats
                    .missing
                    .push(format!("The size of the model. Give {data}--weights FILE or --parameters N."));
                Ok(None)
            }
            (derived, given) => Ok(derived.or(given)),
        }
    }

    fn given_layout(&self, spec: &mut RunSpec) -> Result<Option<ModelLayout>, CommandError> {
        let Some(file) = &self.weights else {
            self.base.refuse_without_weights()?;
            let tensors = self.parameters.map(|count| vec![("weights".to_owned(), vec![count as usize])]);
            return Ok(tensors.map(|tensors| ModelLayout { tensors, has_shapes: false }));
        };
        let weights::InitialWeightsFile { model, schema } = self.base.initial_weights(file, spec)?;
        if let ModelSpec::External(custom) = &mut spec.model {
            custom.tensors.clone_from(&model.parts.tensors);
            custom.buffers = model.parts.buffers;
        } else if spec.data.schema.is_none() {
            spec.data.schema = schema;
        }
        Ok(Some(ModelLayout { tensors: model.parts.tensors, has_shapes: true }))
    }

    fn built_in_tensors(
        &self,
        spec: &RunSpec,
        datasets: &mut DatasetCache,
        caveats: &mut Caveats,
    ) -> Result<Option<Tensors>, CommandError> {
        let is_determined = spec.data.schema.is_some() || matches!(spec.model, ModelSpec::Flat { .. });
        let has_data = datasets.path(&spec.data.name)?.is_some();
        if !is_determined {
            let has_size = self.weights.is_some() || self.parameters.is_some();
            let assumption = match spec.data.name.as_str() {
                _ if has_data => "All sites have the columns, categories and classes of --data.",
                "digits" if !has_size => "The data set `digits` is the generated one.",
                _ => return Ok(None),
            };
            caveats.assumptions.push(assumption.into());
        }
        let mut shapes = BTreeMap::new();
        if has_data || !is_determined {
            shapes.insert(spec.data.name.clone(), datasets.load(spec)?.train.info().clone());
        }
        let model = EngineHost::new(BTreeMap::new(), shapes, 1).model(spec).map_err(CommandError::usage)?;
        Ok(Some(model.named_shapes()))
    }
}
