//! Converts a PEFT adapter or a model file into the initial weights of a run.
//!
//! The result computes the same function as the adapter. B is rescaled to the run's alpha and rank, and a lower rank is
//! padded with random rows of A and zero columns of B. An adapter that the run cannot represent is refused.

mod peft;

use crate::{
    adapter::{self, A_SUFFIX, ADAPTER_WEIGHTS, B_SUFFIX, LABELS, Tensors},
    checkpoint::Checkpoint,
    conventions::Conventions,
    error::{Failure, Result},
    model_file::{BaseMetadata, ModelFile},
    output,
    tensor_file::write_safetensors,
};
use serde_json::json;
use spec::{
    pretrained::{BaseModelSources, FineTunedNetwork, FineTuning},
    schema::normalise_value,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};
use transformer::NamedTensor;

/// An adapter, and what its files record about its training.
#[derive(Debug)]
struct SourceAdapter {
    tensors: Tensors,
    /// The factor of each product B A, by the name of B.
    scales: BTreeMap<String, f64>,
    classes: Option<Vec<String>>,
    revision: Option<String>,
    chat_template: Option<String>,
    digests: Vec<(String, String)>,
    /// `None` if another program or an earlier release has saved a PEFT adapter.
    conventions: Option<Conventions>,
}

pub(crate) fn run(
    path: &Path,
    settings: FineTuning,
    seed: u64,
    runtime: &crate::runtime::Runtime,
    out: &Path,
) -> Result<()> {
    let sources = &runtime.sources;
    settings.check().map_err(Failure::usage)?;
    if settings.freeze_base {
        return Err(Failure::usage(
            "a run with `model.freeze_base` can start only from the model file of such a run, with the same task, classes \
             and `base_precision`; give that file, or no initial weights",
        ));
    }
    let source = SourceAdapter::read(path, &settings, sources)?;
    source.check_rank(settings.lora.rank)?;
    let revision = source.revision.as_deref().filter(|_| settings.revision.is_none());
    let conventions = source.conventions(&settings);
    let checkpoint = Checkpoint::without_weights(settings, conventions, revision, sources)?.with_weights()?;
    let digests = checkpoint.digests(seed)?;
    source.check_base(&checkpoint, &digests)?;
    crate::stopping::check_learnable(&checkpoint)?;
    let tags_words = checkpoint.settings.task == spec::pretrained::FineTuningTask::ClassifyTokens;
    if tags_words && source.conventions.is_none() && checkpoint.tokenizer()?.lacks_spaces() {
        output::warn(
            "the run puts no spaces between words, as transformers does by default; if the adapter was trained with \
             spaces, its outputs will differ",
        );
    }
    let initial = match checkpoint.plan.standardiser().filter(|_| !source.has_head()) {
        Some(_) => {
            let model = checkpoint.load_on(transformer::Device::Cpu, runtime, seed, false)?;
            crate::conventions::initial_values(&checkpoint, &model, seed)?
        }
        None => checkpoint.plan.initial_values(seed)?,
    };
    let tensors = source.convert(&checkpoint, &initial, seed)?;
    let metadata = json!({
        "base": json!(BaseMetadata::new(&checkpoint)?).to_string(),
        "frozen": json!(digests).to_string(),
        "network": json!(FineTunedNetwork::new(checkpoint.settings, seed)).to_string(),
    });
    write_safetensors(out, &tensors, &metadata)
}

fn scale(settings: &FineTuning) -> f64 {
    settings.lora.alpha / settings.lora.rank as f64
}

impl SourceAdapter {
    fn read(path: &Path, run: &FineTuning, sources: &BaseModelSources) -> Result<Self> {
        if path.is_dir() {
            return peft::read(&path.join(ADAPTER_WEIGHTS), run);
        }
        let Some(file) = ModelFile::read_if_starling(path)? else { return peft::read(path, run) };
        let (tensors, trained) = (file.adapter(sources)?, file.settings);
        if trained.task != run.task && (trained.task.is_classification() || run.task.is_classification()) {
            let text = format!(
                "the adapter was trained for the task {}; set `model.task` to it",
                json!(trained.task)
            );
            return Err(Failure::usage(text));
        }
        if trained.base_precision != run.base_precision {
            output::warn(format!(
                "the adapter was trained with `base_precision = \"{}\"`, so its outputs will differ in this run",
                trained.base_precision.name()
            ));
        }
        Ok(Self {
            scales: tensors
                .keys()
                .filter(|name| name.ends_with(B_SUFFIX))
                .map(|b| (b.clone(), scale(&trained)))
                .collect(),
            tensors,
            classes: Some(trained.classes),
            revision: file.base.commit.or(trained.revision).filter(|_| trained.base == run.base),
            chat_template: trained.chat_template,
            conventions: Some(Conventions::recorded(file.digests.iter().map(|(part, _)| part))),
            digests: file.digests,
        })
    }

    fn has_head(&self) -> bool {
        self.tensors.keys().any(|name| !adapter::is_factor(name))
    }

    /// Returns the conventions under which the adapter keeps its outputs.
    fn conventions(&self, run: &FineTuning) -> Conventions {
        let is_diagonal = |tensor: &NamedTensor| match tensor.shape[..] {
            [rows, columns] if rows == columns && rows > 1 && !adapter::is_factor(&tensor.name) => tensor
                .values
                .iter()
                .enumerate()
                .all(|(at, value)| (*value != 0.0) == at.is_multiple_of(columns + 1)),
            _ => false,
        };
        // Of a BERT that has a pooler, only a standardising head can hold another one.
        let has_pooler = self.tensors.keys().any(|name| adapter::module(name) == "bert.pooler.dense");
        self.conventions.unwrap_or(if self.has_head() {
            Conventions {
                spaces_words: false,
                standardises: self.tensors.values().any(is_diagonal) || (has_pooler && run.standardise),
            }
        } else {
            Conventions::for_new_run(run)
        })
    }

    fn check_rank(&self, limit: usize) -> Result<()> {
        match self.scales.keys().filter_map(|b| self.tensors[b].shape.last()).max() {
            None => Err(Failure::usage("the adapter has no LoRA matrices; give a folder that PEFT saved")),
            Some(rank) if *rank > limit => Err(Failure::usage(format!(
                "the adapter has rank {rank}, but `model.lora.rank` is {limit}; set it to at least {rank}"
            ))),
            Some(_) => Ok(()),
        }
    }

    fn check_base(&self, checkpoint: &Checkpoint, digests: &[(String, String)]) -> Result<()> {
        let template =
            checkpoint.tokenizer().ok().and_then(|tokenizer| tokenizer.chat_templates().remove("default"));
        let mut has_other_template = self.chat_template.is_some() && self.chat_template != template;
        for (part, _) in self.digests.iter().filter(|entry| !digests.contains(entry)) {
            // Allowed text match: the name of a part in an adapter's digests.
            match part.as_str() {
                // The matrices themselves are compared later.
                "lora_A" => {}
                "chat template" => has_other_template = true,
                _ => {
                    return Err(Failure::usage(format!(
                        "the adapter was trained on a base model that differs from `{}` in `{part}`; set `model.base` \
                         and `model.revision` as in the run that it comes from",
                        checkpoint.settings.base
                    )));
                }
            }
        }
        if self.digests.is_empty()
            && self.chat_template.is_none()
            && checkpoint.settings.chat_template.is_some()
        {
            output::warn(
                "the adapter records no chat template; its outputs will differ unless it was trained with the run's",
            );
        }
        if has_other_template {
            output::warn(
                "the adapter was trained with another chat template; set `model.chat_template` to keep it",
            );
        }
        if let (Some(revision), Some(commit)) = (&self.revision, &checkpoint.folder.commit)
            && self.digests.is_empty()
            && ![commit, checkpoint.settings.revision.as_deref().unwrap_or("main")]
                .contains(&revision.as_str())
        {
            output::warn(format!(
                "the adapter names revision {revision} of its base, but the run uses {commit}; set `model.revision` if \
                 their weights differ"
            ));
        }
        Ok(())
    }

    /// Returns the run's trainable tensors, in its order.
    fn convert(&self, checkpoint: &Checkpoint, initial: &[f32], seed: u64) -> Result<Vec<NamedTensor>> {
        let Checkpoint { plan, settings, .. } = checkpoint;
        let mut tensors = plan.adapter_tensors(initial, seed)?;
        self.check_all_used(&tensors)?;
        let output_layer = plan.trainable().last().map(|tensor| adapter::module(&tensor.name));
        let mut notes = BTreeSet::new();
        for tensor in &mut tensors {
            let name = tensor.name.clone();
            let Some(source) = self.tensors.get(&name) else {
                notes.insert(format!(
                    "`{}` starts untrained where the adapter lacks it",
                    adapter::module_in_block(&name)
                ));
                continue;
            };
            if name.ends_with(A_SUFFIX) {
                copy_a(source, tensor, settings.lora.freeze_a)?;
            } else if let Some(source_scale) = self.scales.get(&name) {
                let factor = source_scale / scale(settings);
                copy_b(source, tensor, factor)?;
                if factor != 1.0 || source.shape != tensor.shape {
                    notes.insert("the adapter was converted to the run's alpha and rank".into());
                }
            } else if Some(adapter::module(&name)) == output_layer {
                if self.classes.is_none() {
                    notes.insert(format!(
                        "the adapter has no {LABELS}, so `model.classes` must be in the order of its head"
                    ));
                }
                let rows = self.class_rows(&settings.classes)?;
                require_fit(source.shape == tensor.shape, source, tensor)?;
                let width = source.values.len() / rows.len();
                tensor.values =
                    rows.iter().flat_map(|row| &source.values[row * width..][..width]).copied().collect();
            } else {
                require_fit(source.shape == tensor.shape, source, tensor)?;
                tensor.values.clone_from(&source.values);
            }
            if !tensor.values.iter().all(|value| value.is_finite()) {
                return Err(Failure::usage(format!(
                    "the adapter's `{name}` is not finite; use an earlier checkpoint"
                )));
            }
        }
        for note in notes {
            output::note(format!("note: {note}"));
        }
        tensors.truncate(plan.trainable().len());
        Ok(tensors)
    }

    /// Refuses a tensor that the run lacks, and an A or B without its partner.
    fn check_all_used(&self, run: &[NamedTensor]) -> Result<()> {
        let known: BTreeSet<&String> = run.iter().map(|tensor| &tensor.name).collect();
        let unknown = || self.tensors.keys().filter(|name| !known.contains(name));
        let mut partners = self
            .tensors
            .keys()
            .flat_map(|name| [name.replace(A_SUFFIX, B_SUFFIX), name.replace(B_SUFFIX, A_SUFFIX)]);
        let problem = if let Some(name) =
            unknown().find(|name| !adapter::is_factor(name) || name.contains("lm_head"))
        {
            format!(
                "has `{name}`, which this run cannot train; check `model.task`, or {}",
                peft::MERGE_ADVICE
            )
        } else if let Some(name) = unknown().next() {
            let targets: BTreeSet<&str> = self.scales.keys().map(|b| adapter::module_in_block(b)).collect();
            format!(
                "covers `{}`, and the run does not; check `model.base`, and set `model.lora.targets = {}`",
                adapter::module(name),
                json!(targets)
            )
        } else if let Some(name) = partners.find(|name| !self.tensors.contains_key(name)) {
            format!("lacks `{name}`; save it again with `save_pretrained`")
        } else {
            return Ok(());
        };
        Err(Failure::usage(format!("the adapter {problem}")))
    }

    /// Returns the row of the adapter's head for each of the run's classes.
    fn class_rows(&self, classes: &[String]) -> Result<Vec<usize>> {
        let known = self.classes.as_deref().unwrap_or(classes);
        let rows: BTreeMap<_, usize> = known.iter().map(|class| normalise_value(class)).zip(0..).collect();
        let found: Option<Vec<usize>> =
            classes.iter().map(|class| rows.get(&normalise_value(class)).copied()).collect();
        found.filter(|found| found.len() == known.len()).ok_or_else(|| {
            Failure::usage(format!(
                "the adapter's classes are {known:?}; list the same in `model.classes`, in any order"
            ))
        })
    }
}

fn require_fit(fits: bool, source: &NamedTensor, run: &NamedTensor) -> Result<()> {
    if fits {
        return Ok(());
    }
    let key = if adapter::is_factor(&run.name) { "model.base" } else { "model.classes" };
    Err(Failure::usage(format!(
        "`{}` has the shape {:?} in the adapter, but {:?} in the run; check `{key}`",
        run.name, source.shape, run.shape
    )))
}

/// Replaces the first rows of A.
fn copy_a(source: &NamedTensor, a: &mut NamedTensor, is_frozen: bool) -> Result<()> {
    require_fit(
        matches!(source.shape[..], [rank, inputs] if rank <= a.shape[0] && inputs == a.shape[1]),
        source,
        a,
    )?;
    if is_frozen && !a.values.starts_with(&source.values) {
        return Err(Failure::usage(
            "`model.lora.freeze_a` samples A from the run's seed, and the adapter has other A matrices; leave the key \
             out, or use the `seed` of the run that the adapter comes from",
        ));
    }
    a.values[..source.values.len()].copy_from_slice(&source.values);
    Ok(())
}

/// Replaces the first columns of B, whose initial values are zero.
fn copy_b(source: &NamedTensor, b: &mut NamedTensor, factor: f64) -> Result<()> {
    require_fit(matches!(source.shape[..], [outputs, rank] if rank > 0 && outputs == b.shape[0]), source, b)?;
    for (row, source) in b.values.chunks_mut(b.shape[1]).zip(source.values.chunks(source.shape[1])) {
        for (value, source) in row.iter_mut().zip(source) {
            *value = (f64::from(*source) * factor) as f32;
        }
    }
    Ok(())
}
