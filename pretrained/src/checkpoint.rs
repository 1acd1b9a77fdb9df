//! Opens a base model for a task: its adapter layout, its preprocessing, and the digests that identify it.

use crate::{
    base::{BaseFolder, CONFIG},
    conventions::{self, Conventions},
    error::{Failure, Result},
    images::{self, ImagePreprocessor},
    output,
    runtime::Runtime,
    tokenizer::TextTokenizer,
};
use page::table::bytes;
use spec::pretrained::{BaseModelSources, BasePrecision, FineTuning, FineTuningTask};
use std::fs::File;
use transformer::{
    Device, InputKind, LabelKind, LoadOptions, LoraSettings, Model, ModelPlan, PlanOptions, Task,
    WeightFormat,
};

/// Keys of `config.json` that record how it was saved, and do not describe the model.
const PROVENANCE_KEYS: [&str; 3] = ["_name_or_path", "_commit_hash", "transformers_version"];

/// A run's settings in the terms of the model library.
#[derive(Debug)]
struct PlanSettings {
    task: Task,
    lora: LoraSettings,
    options: PlanOptions,
}

impl PlanSettings {
    fn new(settings: &FineTuning) -> Result<Self> {
        let unknown = |key: &str| {
            Failure::internal(format!("this value of `model.{key}` is not implemented")).into_public()
        };
        let classes = settings.classes.len();
        let (task, labels) = match settings.task {
            FineTuningTask::Text | FineTuningTask::Chat => (Task::CausalLm, LabelKind::Single),
            FineTuningTask::ClassifyText => (Task::SequenceClassification { classes }, LabelKind::Single),
            FineTuningTask::ClassifyMultiLabel => {
                (Task::SequenceClassification { classes }, LabelKind::Multiple)
            }
            FineTuningTask::ClassifyTokens => (Task::SequenceClassification { classes }, LabelKind::PerToken),
            FineTuningTask::ClassifyImages => (Task::ImageClassification { classes }, LabelKind::Single),
            _ => return Err(unknown("task")),
        };
        let lora = LoraSettings {
            rank: settings.lora.rank,
            alpha: settings.lora.alpha,
            targets: settings.lora.targets.clone(),
            dropout: settings.lora.dropout as f32,
            frozen_a: settings.lora.freeze_a,
        };
        let mut options = PlanOptions::default();
        options.labels = labels;
        options.class_names.clone_from(&settings.classes);
        options.checkpointing = settings.activation_checkpointing;
        options.freeze_base = settings.freeze_base;
        options.weights = match settings.base_precision {
            BasePrecision::F32 => WeightFormat::F32,
            BasePrecision::Bf16 => WeightFormat::Bf16,
            BasePrecision::Q8 => WeightFormat::Q8,
            BasePrecision::Q4 => WeightFormat::Q4,
            _ => return Err(unknown("base_precision")),
        };
        Ok(Self { task, lora, options })
    }

    fn plan(&self, folder: &BaseFolder) -> Result<ModelPlan> {
        Ok(ModelPlan::from_config(&folder.required_text(CONFIG)?, self.task, &self.lora, &self.options)?)
    }
}

/// Lays out the adapters from `config.json` alone.
pub(crate) fn plan_from_config(settings: &FineTuning, folder: &BaseFolder) -> Result<ModelPlan> {
    PlanSettings::new(settings)?.plan(folder)
}

pub(crate) fn config_digest(folder: &BaseFolder) -> Result<String> {
    let mut config = folder.json(CONFIG)?;
    if let Some(keys) = config.as_object_mut() {
        keys.retain(|key, _| !PROVENANCE_KEYS.contains(&key.as_str()));
    }
    Ok(blake3::hash(config.to_string().as_bytes()).to_string())
}

/// Converts records to the inputs of a model.
#[derive(Debug)]
pub(crate) enum Preprocessor {
    Text(Box<TextTokenizer>),
    Images(ImagePreprocessor),
}

/// A validated base model whose weights have not been loaded.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    pub(crate) settings: FineTuning,
    pub(crate) folder: BaseFolder,
    pub(crate) plan: ModelPlan,
    pub(crate) preprocessor: Preprocessor,
    /// The length to which examples are truncated. 0 for images.
    pub(crate) max_tokens: usize,
    /// The longest sequence that the model accepts. 0 for images.
    pub(crate) context: usize,
    pub(crate) conventions: Conventions,
    plan_settings: PlanSettings,
}

impl Checkpoint {
    /// Reads everything but the weight files. `resolved` is as in [`BaseFolder::locate`].
    pub(crate) fn without_weights(
        settings: FineTuning,
        conventions: Conventions,
        resolved: Option<&str>,
        sources: &BaseModelSources,
    ) -> Result<Self> {
        let mut plan_settings = PlanSettings::new(&settings)?;
        plan_settings.options.standardise = conventions.standardises;
        let mut folder = BaseFolder::locate(&settings, resolved, sources)?;
        let mut plan = plan_settings.plan(&folder)?;
        folder.fetch_preprocessing(settings.task)?;
        if settings.task == FineTuningTask::ClassifyImages {
            plan_settings.options.image_size = Some(images::output_size(&folder)?);
            plan = plan_settings.plan(&folder)?;
        }
        let (preprocessor, max_tokens, context) = match plan.input() {
            InputKind::Pixels { channels, height, width } => {
                let images = ImagePreprocessor::read(&folder, channels, height, width)?;
                (Preprocessor::Images(images.with_bits(settings.bits)), 0, 0)
            }
            InputKind::Tokens { max_tokens: context, .. } => {
                let mut tokenizer =
                    TextTokenizer::read(&folder, plan.model_type(), settings.chat_template.as_deref())?;
                if conventions.spaces_words {
                    tokenizer.space_words();
                }
                if settings.task == FineTuningTask::Chat {
                    tokenizer.require_template(&settings.base)?;
                }
                let max_tokens = settings.token_limit(context);
                let least = tokenizer.added_tokens() + 1;
                if !(least..=context).contains(&max_tokens) {
                    let base = &settings.base;
                    let text =
                        format!("`model.max_tokens` is {max_tokens}; `{base}` accepts {least} to {context}");
                    return Err(Failure::usage(text).into_public());
                }
                (Preprocessor::Text(Box::new(tokenizer)), max_tokens, context)
            }
        };
        Ok(Self { settings, folder, plan, preprocessor, max_tokens, context, conventions, plan_settings })
    }

    /// Downloads the weight files if necessary, and validates their headers.
    pub(crate) fn with_weights(mut self) -> Result<Self> {
        self.folder.fetch_weights()?;
        let PlanSettings { task, lora, options } = &self.plan_settings;
        self.plan = ModelPlan::read_with(&self.folder.path, *task, lora, options)
            .map_err(|error| self.folder.failure(error))?;
        Ok(self)
    }

    /// Warns of the checkpoint's tensors and settings that the model does not use.
    pub(crate) fn report_unused(&self) {
        self.plan.notes().iter().for_each(output::warn);
    }

    pub(crate) fn tokenizer(&self) -> Result<&TextTokenizer> {
        match &self.preprocessor {
            Preprocessor::Text(tokenizer) => Ok(tokenizer),
            Preprocessor::Images(_) => Err(Failure::usage("this model reads images, not text").into_public()),
        }
    }

    /// Returns the name and hash of each frozen part that affects training. `seed` determines frozen A matrices.
    ///
    /// Sites compare these and model files store them, so their definition must not change.
    pub(crate) fn digests(&self, seed: u64) -> Result<Vec<(String, String)>> {
        let mut weights = blake3::Hasher::new();
        for path in
            transformer::weight_files(&self.folder.path).map_err(|error| self.folder.failure(error))?
        {
            File::open(&path)
                .and_then(|file| weights.update_reader(file).map(drop))
                .map_err(|error| Failure::unreadable(&path, error))?;
        }
        let mut digests =
            vec![("weights", weights.finalize().to_string()), ("config", config_digest(&self.folder)?)];
        match &self.preprocessor {
            Preprocessor::Images(images) => digests.push(("image preprocessing", images.digest.clone())),
            Preprocessor::Text(tokenizer) => {
                digests.push(("tokenizer", tokenizer.digest.clone()));
                if self.settings.task == FineTuningTask::Chat {
                    digests.push(("chat template", tokenizer.template_digest.clone()));
                }
            }
        }
        if self.settings.lora.freeze_a {
            digests.push(("lora_A", blake3::hash(&seed.to_le_bytes()).to_string()));
        }
        digests.extend(conventions::digests(self));
        Ok(digests.into_iter().map(|(part, digest)| (part.to_owned(), digest)).collect())
    }

    /// Refuses to train on the CPU with more than `limit` bytes. Turns on activation checkpointing if that is enough,
    /// because it does not change the result.
    pub(crate) fn fit_training_memory(&mut self, limit: u64, threads: usize) -> Result<()> {
        if self.plan.memory_estimate(self.max_tokens, threads) <= limit {
            return Ok(());
        }
        self.plan_settings.options.checkpointing = true;
        self.plan = self.plan.clone().with_checkpointing(true);
        let needed = self.plan.memory_estimate(self.max_tokens, threads);
        if needed <= limit {
            output::warn(format!(
                "activation checkpointing is on, to stay within {} of memory",
                bytes(limit)
            ));
            return Ok(());
        }
        let quantise = if self.settings.base_precision == BasePrecision::Q4 {
            ""
        } else {
            "a lower `model.base_precision`, "
        };
        let advice = format!("choose {quantise}a smaller model, a lower `model.max_tokens` or fewer threads");
        Err(self.too_large(needed, limit, &advice))
    }

    /// Refuses a model whose weights exceed this machine's memory, unless they may go to a GPU.
    pub(crate) fn check_inference_memory(&self) -> Result<()> {
        let needed = self.plan.clone().with_checkpointing(true).memory_estimate(1, 1);
        match platform::system::memory_limit() {
            Some(limit) if needed > limit && !cfg!(feature = "cuda") => {
                Err(self.too_large(needed, limit, "use a machine with more memory, or a smaller model"))
            }
            _ => Ok(()),
        }
    }

    fn too_large(&self, needed: u64, limit: u64, advice: &str) -> Failure {
        let (base, needed, limit) = (&self.settings.base, bytes(needed), bytes(limit));
        let text =
            format!("base model `{base}` needs about {needed} of memory, but the limit is {limit}; {advice}");
        Failure::usage(text).into_public()
    }

    /// Chooses the device, and checks the precision and a GPU's free memory.
    pub(crate) fn select_device(&self, runtime: &Runtime, is_training: bool) -> Result<Device> {
        let options = runtime.device_options(is_training.then_some(self.max_tokens));
        let smallest = self.plan.clone().with_checkpointing(true);
        runtime.select_device(|device| {
            smallest.check_device(LoadOptions { device, ..LoadOptions::default() }, options)
        })
    }

    /// Turns on activation checkpointing if the longest example does not fit into the GPU's free memory without it.
    pub(crate) fn fit_gpu_memory(&mut self, runtime: &Runtime, device: Device) {
        let load = LoadOptions { device, ..LoadOptions::default() };
        if self.plan.check_device(load, runtime.device_options(Some(self.max_tokens))).is_err() {
            self.plan_settings.options.checkpointing = true;
            self.plan = self.plan.clone().with_checkpointing(true);
            output::warn("activation checkpointing is on, to stay within the GPU's free memory");
        }
    }

    /// Loads the weights for inference. `seed` determines frozen A matrices.
    pub(crate) fn load(&self, runtime: &Runtime, seed: u64) -> Result<Model> {
        self.load_on(self.select_device(runtime, false)?, runtime, seed, false)
    }

    pub(crate) fn load_on(
        &self,
        device: Device,
        runtime: &Runtime,
        seed: u64,
        is_training: bool,
    ) -> Result<Model> {
        let options = LoadOptions { device, threads: runtime.thread_count(), seed, composed: false };
        let device_options = runtime.device_options(is_training.then_some(self.max_tokens));
        let model = Model::load_with(self.plan.clone(), options, device_options)
            .map_err(|error| self.folder.failure(error))?;
        model.warnings().iter().for_each(output::warn);
        Ok(model)
    }
}
