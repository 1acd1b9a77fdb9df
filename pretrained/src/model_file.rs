//! Reads the file of a fine-tuned model, and opens the base model that it was trained on.

use crate::{
    adapter::{self, A_SUFFIX, B_SUFFIX, Tensors},
    base::BaseFolder,
    checkpoint::{self, Checkpoint},
    conventions::Conventions,
    error::{Failure, Result},
    output,
};
use proto::model_file::{UNTRAINED, untrained_warning};
use safetensors::{Dtype, SafeTensors};
use serde::{Deserialize, Serialize};
use spec::pretrained::{BaseModelSources, FineTunedNetwork, FineTuning};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};
use transformer::{ModelPlan, NamedTensor};

/// The largest input width of a layer in any supported base model.
const INPUTS_MAX: usize = 1 << 18;

/// What a run records about its base model. Unlike the digests, it is not compared between sites.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BaseMetadata {
    /// The hub's commit, unless the base came from a folder.
    pub(crate) commit: Option<String>,
    /// The number of columns of each frozen A matrix, by [`adapter::module_in_block`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    inputs: BTreeMap<String, usize>,
}

impl BaseMetadata {
    pub(crate) fn new(checkpoint: &Checkpoint) -> Result<Self> {
        Ok(Self { commit: checkpoint.folder.commit.clone(), inputs: frozen_inputs(&checkpoint.plan)? })
    }
}

fn frozen_inputs(plan: &ModelPlan) -> Result<BTreeMap<String, usize>> {
    let tensors = plan.adapter_tensors(&vec![0.0; plan.trainable_len()], 0)?;
    let frozen = tensors.iter().skip(plan.trainable().len());
    Ok(frozen.map(|a| (adapter::module_in_block(&a.name).to_owned(), a.shape[1])).collect())
}

/// The contents of a model file. Reading it needs no base model.
#[derive(Debug)]
pub(crate) struct ModelFile {
    path: PathBuf,
    name: String,
    pub(crate) settings: FineTuning,
    seed: u64,
    pub(crate) digests: Vec<(String, String)>,
    pub(crate) base: BaseMetadata,
    trained: Tensors,
}

impl ModelFile {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        Self::read_if_starling(path)?.ok_or_else(|| {
            Failure::damaged(path, "it is not the model file of a run with `kind = \"pretrained\"`")
        })
    }

    /// Returns `None` for a safetensors file that describes no fine-tuned model.
    pub(crate) fn read_if_starling(path: &Path) -> Result<Option<Self>> {
        let bytes = std::fs::read(path).map_err(|error| Failure::unreadable(path, error))?;
        let invalid = |error| Failure::damaged(path, format!("it is not a valid safetensors file ({error})"));
        let (_, header) = SafeTensors::read_metadata(&bytes).map_err(invalid)?;
        let note = |key: &str| header.metadata().as_ref()?.get(key).map(String::as_str);
        let Some(network) = note("network").filter(|network| network.contains("\"pretrained\"")) else {
            return Ok(None);
        };
        let invalid_note = |error| Failure::damaged(path, format!("its metadata is invalid ({error})"));
        let FineTunedNetwork { pretrained: settings, seed, .. } =
            serde_json::from_str(network).map_err(invalid_note)?;
        // The revision becomes part of a path and a URL.
        settings.check().map_err(|error| Failure::damaged(path, error))?;
        let mut tensors = Vec::new();
        for (name, view) in SafeTensors::deserialize(&bytes).map_err(invalid)?.tensors() {
            if view.dtype() != Dtype::F32 {
                return Err(Failure::damaged(path, format!("`{name}` is {:?}; expected F32", view.dtype())));
            }
            let values: Vec<f32> =
                view.data().as_chunks().0.iter().copied().map(f32::from_le_bytes).collect();
            if !values.iter().all(|value| value.is_finite()) {
                let text = "its weights are not finite; train again with a lower learning rate";
                return Err(Failure::damaged(path, text));
            }
            tensors.push(NamedTensor { name, shape: view.shape().to_vec(), values });
        }
        let untrained: Vec<String> =
            note(UNTRAINED).and_then(|names| serde_json::from_str(names).ok()).unwrap_or_default();
        if let Some(warning) = untrained_warning(&untrained) {
            output::warn(warning);
        }
        Ok(Some(Self {
            path: path.to_owned(),
            name: note("name").unwrap_or(&settings.base).to_owned(),
            digests: serde_json::from_str(note("frozen").unwrap_or("[]")).map_err(invalid_note)?,
            base: serde_json::from_str(note("base").unwrap_or("{}")).map_err(invalid_note)?,
            trained: adapter::by_name(tensors),
            settings,
            seed,
        }))
    }

    /// Returns the trained tensors and any frozen A matrices. If the file does not record the sizes of the latter,
    /// they are taken from the base model's `config.json`.
    pub(crate) fn adapter(&self, sources: &BaseModelSources) -> Result<Tensors> {
        let lora = &self.settings.lora;
        let mut inputs = self.base.inputs.clone();
        if lora.freeze_a && inputs.is_empty() {
            let folder = BaseFolder::locate(&self.settings, self.base.commit.as_deref(), sources).map_err(
                |failure| {
                    let reason =
                        "this model file needs its base's config.json for the sizes of the frozen A matrices";
                    Failure::new(failure.code, format!("{reason}: {}", failure.message))
                },
            )?;
            let found = checkpoint::config_digest(&folder)?;
            if self.digests.iter().any(|(part, digest)| part == "config" && *digest != found) {
                return Err(self.other_base(&folder, "config"));
            }
            inputs = frozen_inputs(&checkpoint::plan_from_config(&self.settings, &folder)?)?;
        }
        let mut tensors = self.trained.clone();
        for b in self.trained.values().filter(|tensor| tensor.name.ends_with(B_SUFFIX)) {
            let name = b.name.replace(B_SUFFIX, A_SUFFIX);
            let columns = inputs.get(adapter::module_in_block(&name)).copied();
            if let Some(columns @ 1..=INPUTS_MAX) = columns.filter(|_| lora.freeze_a) {
                let values = transformer::frozen_a(&name, lora.rank, columns, self.seed);
                let a = NamedTensor { name: name.clone(), shape: vec![lora.rank, columns], values };
                tensors.insert(name.clone(), a);
            }
            let ranks = [tensors.get(&name).and_then(|a| a.shape.first()), b.shape.last()];
            if ranks != [Some(&lora.rank); 2] {
                let text = format!("`{}` has no A and B of rank {}", adapter::module(&name), lora.rank);
                return Err(Failure::damaged(&self.path, text));
            }
        }
        Ok(tensors)
    }

    /// Opens the base model at the recorded commit, without its weights.
    pub(crate) fn open_base(&self, sources: &BaseModelSources) -> Result<Checkpoint> {
        let conventions = Conventions::recorded(self.digests.iter().map(|(part, _)| part));
        Checkpoint::without_weights(self.settings.clone(), conventions, self.base.commit.as_deref(), sources)
    }

    /// Fetches the weights for the result of [`Self::open_base`], and checks that the model was trained on them.
    pub(crate) fn attach(self, base: Checkpoint) -> Result<TrainedModel> {
        let checkpoint = base.with_weights()?;
        let found = checkpoint.digests(self.seed)?;
        if let Some((part, _)) = self.digests.iter().find(|entry| !found.contains(entry)) {
            return Err(self.other_base(&checkpoint.folder, part));
        }
        let expected = checkpoint.plan.trainable();
        let mut values = Vec::with_capacity(checkpoint.plan.trainable_len());
        for info in expected {
            let Some(tensor) = self.trained.get(&info.name).filter(|tensor| tensor.shape == info.shape)
            else {
                let text = format!("it has no F32 tensor `{}` of shape {:?}", info.name, info.shape);
                return Err(Failure::damaged(&self.path, text));
            };
            values.extend_from_slice(&tensor.values);
        }
        if self.trained.len() != expected.len() {
            let text = format!("it has {} tensors; expected {}", self.trained.len(), expected.len());
            return Err(Failure::damaged(&self.path, text));
        }
        Ok(TrainedModel { name: self.name, checkpoint, values, seed: self.seed })
    }

    fn other_base(&self, folder: &BaseFolder, part: &str) -> Failure {
        let commit = self.base.commit.as_ref().map_or_default(|commit| format!(" (commit {commit})"));
        let text = format!(
            "the base model in {} differs in `{part}` from the one that this model was trained on{commit}; give the \
             right folder with --base",
            folder.path.display()
        );
        Failure::damaged(&self.path, text)
    }
}

/// A base model with the values of its adapters and head.
#[derive(Debug)]
pub(crate) struct TrainedModel {
    /// The run's name, or else the base model's.
    pub(crate) name: String,
    pub(crate) checkpoint: Checkpoint,
    pub(crate) values: Vec<f32>,
    pub(crate) seed: u64,
}

impl TrainedModel {
    /// Opens a model file for inference.
    pub(crate) fn read(path: &Path, sources: &BaseModelSources) -> Result<Self> {
        let file = ModelFile::read(path)?;
        let base = file.open_base(sources)?;
        base.check_inference_memory()?;
        file.attach(base)
    }

    /// Opens a base model with adapters that have no effect.
    pub(crate) fn untuned(settings: &FineTuning, sources: &BaseModelSources) -> Result<Self> {
        settings.check().map_err(Failure::usage)?;
        let base =
            Checkpoint::without_weights(settings.clone(), Conventions::for_new_run(settings), None, sources)?;
        base.check_inference_memory()?;
        let checkpoint = base.with_weights()?;
        checkpoint.report_unused();
        let values = checkpoint.plan.initial_values(0)?;
        Ok(Self { name: settings.base.clone(), checkpoint, values, seed: 0 })
    }

    /// Replaces the trained values with those from which training started.
    pub(crate) fn reset(&mut self) -> Result<()> {
        let trained = std::mem::replace(&mut self.values, self.checkpoint.plan.initial_values(self.seed)?);
        if let Some(place) = self.checkpoint.plan.standardiser() {
            self.values[place.end..].fill(0.0);
            self.values[place.clone()].copy_from_slice(&trained[place]);
        }
        Ok(())
    }
}
