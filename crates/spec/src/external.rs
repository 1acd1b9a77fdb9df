//! Custom models (`kind = "custom"`), which run in a site owner's process or in a Rust binary that uses the
//! `worker` crate.
//!
//! The run file only names the model. Its tensor layout is added when the run is opened, so that each worker
//! can compare its copy of the model before the first round.

use super::{RunSpec, SpecError, check::require, peer_algorithm};
use crate::{
    names::RunId,
    pretrained::{self, PRETRAINED},
};
use algorithms::{
    Algorithm, LocalRun, MODEL, Vectors,
    local::{LocalPlan, LocalUpdateRule, Probe},
};
use privacy::spec::MechanismKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Algorithms to suggest when the chosen one cannot be used with a custom training loop.
const CUSTOM_LOOP_ALGORITHMS: &str =
    "fedavg, fedavgm, fedadam, fedyogi, fedadagrad or fedinit around one of them";
/// The most common reason why an algorithm cannot be used with a custom training loop.
pub(super) const CORRECTS: &str = "corrects each local step";

/// A custom model, such as a PyTorch module, that workers provide.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ExternalModel {
    /// Name under which workers register the model.
    pub name: String,
    /// Arguments for the function that builds the model, such as a layer width that a sweep varies.
    #[serde(skip_serializing_if = "serde_json::Map::is_empty")]
    pub options: serde_json::Map<String, serde_json::Value>,
    /// Names and shapes of the trainable tensors, in upload order. Starling fills this in when the run is
    /// opened.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tensors: Vec<(String, Vec<usize>)>,
    /// Names and shapes of the buffers that the forward pass updates, such as BatchNorm's running means.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub buffers: Vec<(String, Vec<usize>)>,
    /// Names and hashes of the frozen tensors, which must be identical on all workers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub frozen: Vec<(String, String)>,
    /// The digest of the code that the run delivers. `run submit --code DIR` sets it. Default: sites
    /// install the code themselves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
}

impl ExternalModel {
    /// The capability of a custom training loop that applies FedProx's proximal term and SCAFFOLD's correction.
    pub const CORRECTED_FIT: &str = "corrected_fit";

    /// Returns the seed that a model's process gets for a run's seed. It is below 2^52, so that every language reads
    /// it exactly.
    pub fn seed(run_seed: u64) -> u64 {
        run_seed & ((1 << 52) - 1)
    }

    /// Returns the number of trainable parameters.
    pub fn parameters(&self) -> usize {
        self.tensors.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum()
    }

    /// Returns the total number of elements in the buffers.
    pub fn buffer_scalars(&self) -> usize {
        self.buffers.iter().map(|(_, shape)| shape.iter().product::<usize>()).sum()
    }
}

/// Defaults the dataset name to the model name, so that a run with a custom model may omit `[data]`.
pub(super) fn default_data_name(spec: &mut RunSpec) -> Result<(), SpecError> {
    if !spec.data.name.is_empty() {
        return Ok(());
    }
    let Some(model) = spec.external().filter(|model| model.name != PRETRAINED) else {
        return Err(SpecError::new(
            "run file",
            "missing field `data`; expected `[data]` with `name = \"…\"`",
        ));
    };
    spec.data.name = model.name.clone();
    Ok(())
}

pub(super) fn check(spec: &RunSpec, model: &ExternalModel) -> Result<(), SpecError> {
    model.name.parse::<RunId>().map_err(|error| SpecError::new("model.name", error.to_string()))?;
    if model.name == PRETRAINED {
        pretrained::check(spec, model)?;
    }
    require(!spec.data.augment, "data.augment", || {
        "a custom model's dataset does its own augmentation; leave the key out".into()
    })
}

/// Checks that a model with the capabilities `can` (from `Hello.models`) can train the run.
pub(super) fn check_abilities(spec: &RunSpec, can: &[String]) -> Result<(), SpecError> {
    let answers = |question: &str| can.iter().any(|known| known == question);
    if spec.evaluation.only {
        return require(answers("evaluate"), "model.name", || {
            "the workers' model of this name cannot be evaluated; give it held-out data or an `evaluate` method".into()
        });
    }
    let each = spec.privacy.as_ref().is_some_and(|p| p.mechanism() == MechanismKind::DpSgd);
    require(!each || answers("clipped_gradient"), "privacy.mechanism", || {
        "`dp_sgd` clips the gradient of each example, but the workers' model does not provide \
         per-example gradients; use `starling.torch.Torch` with GroupNorm in place of BatchNorm, or \
         another mechanism"
            .into()
    })?;
    let splits_sam_batches =
        spec.local.accumulate > 1 && spec.mixing().is_ok_and(|mixing| mixing.local.rho != 0.0);
    require(!splits_sam_batches, "local.accumulate", || {
        "`algorithm.rho` takes two gradients per batch, so a custom model cannot split batches; leave the \
         key out"
            .into()
    })?;
    if answers("gradient") || each {
        return Ok(());
    }
    require(answers("fit"), "model.name", || {
        "the workers' model of this name can be evaluated, but not trained".into()
    })?;
    check_custom_loop(spec, answers(ExternalModel::CORRECTED_FIT))
}

/// Checks that workers with a custom training loop can take part in the run. `can_correct` is whether the loop has
/// the capability [`ExternalModel::CORRECTED_FIT`].
pub(super) fn check_custom_loop(spec: &RunSpec, can_correct: bool) -> Result<(), SpecError> {
    require(spec.local.optimizer.is_plain(), "local.optimizer", || {
        "a custom training loop uses its own optimizer; leave the key out".into()
    })?;
    for (is_set, key) in
        [(spec.local.clip.is_some(), "local.clip"), (spec.local.weight_decay != 0.0, "local.weight_decay")]
    {
        require(!is_set, key, || {
            "a custom training loop must apply this setting itself; leave the key out".into()
        })?;
    }
    if spec.pipeline().is_gossip() {
        return peer_algorithm::check_custom_loop(spec, can_correct);
    }
    let algorithm = spec.algorithm.make()?;
    // Inspect the formulas of a custom algorithm, because its correction may be zero at the probed values.
    let corrects = spec.algorithm.program().is_some_and(|program| program.corrects_steps());
    let reason = local_step_requirement(algorithm.as_ref(), can_correct).or(corrects.then_some(CORRECTS));
    let Some(reason) = reason else { return Ok(()) };
    let kind = &spec.algorithm.kind;
    let detail = format!(
        "`{kind}` {reason}, which a custom training loop does not support; use a model that provides \
         gradients (`starling.torch.Torch`), or one of {CUSTOM_LOOP_ALGORITHMS}; Lightning and Hugging Face \
         trainers also support fedprox and scaffold"
    );
    Err(SpecError::new("algorithm.kind", detail))
}

/// Returns what the algorithm needs from local training beyond plain SGD, by probing its first two rounds.
fn local_step_requirement(algorithm: &dyn Algorithm, can_correct: bool) -> Option<&'static str> {
    if algorithm.effort().is_some() {
        return Some("trains a second model for each worker");
    }
    let names = algorithm.server_vectors().iter().chain(algorithm.down()).copied();
    let again = algorithm.recalled().iter().map(|(_, under)| *under);
    let names: Vec<&str> = names.chain(again).chain([MODEL]).collect();
    let received = |value: f32| -> Vectors {
        names.iter().map(|name| ((*name).to_owned(), Arc::new(vec![value]))).collect()
    };
    let first = received(0.0);
    let second = received(1.0);
    plan_requirement(&algorithm.plan(&first, &Vectors::new()), can_correct).or_else(|| {
        let run = LocalRun::new(Arc::clone(&first[MODEL]), vec![0.5], 1, 0.1);
        let state = algorithm.finish(run, &first, &Vectors::new()).next;
        plan_requirement(&algorithm.plan(&second, &state), can_correct)
    })
}

fn plan_requirement(plan: &LocalPlan, can_correct: bool) -> Option<&'static str> {
    let LocalPlan { probe, update, offset: _, start_loss, frozen: _, grad_scale, shift, prox, adam_state } =
        plan;
    if adam_state.is_some() {
        return Some("keeps the state of its own AdamW optimiser");
    }
    if *start_loss {
        return Some("weights a worker by its loss before the first step");
    }
    if !matches!(probe, Probe::Here) {
        return Some("computes gradients at a point other than the current weights");
    }
    if !matches!(update, LocalUpdateRule::Sgd) {
        return Some("has its own local update rule");
    }
    let is_supported = match (shift.is_some(), *prox != 0.0) {
        (false, false) => true,
        // This shift is a dual variable, which belongs in the gradient. A loop applies a shift to the weights.
        (true, true) => false,
        _ => can_correct,
    };
    (*grad_scale != 1.0 || !is_supported).then_some(CORRECTS)
}

/// Returns whether a run computes Python sums, whatever its model is called.
pub fn computes_sums(spec: &crate::RunSpec) -> bool {
    spec.external()
        .is_some_and(|model| ["computation", "about"].iter().all(|key| model.options.contains_key(*key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(rest: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&["name='r'\nrounds=2\n[model]\nkind='external'\nname='cnn'\n", rest].concat())
    }

    #[test]
    fn a_custom_model_needs_no_data_section() {
        let spec = run("[model.options]\nwidth=8\n").unwrap();
        assert_eq!((spec.data.name.as_str(), &spec.external().unwrap().options["width"]), ("cnn", &8.into()));
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        assert_eq!(run("[data]\nname='wards'\n").unwrap().data.name, "wards");
        let error = RunSpec::from_toml("name='r'\nrounds=2\n[model]\nkind='linear'\n").unwrap_err();
        assert!(error.to_string().contains("missing field `data`"), "{error}");
        let error = run("width=8\n").unwrap_err().to_string();
        assert!(error.contains("unknown field `width`"), "{error}");
    }

    #[test]
    fn the_capabilities_of_a_model_decide_which_runs_it_supports() {
        let can = |rest: &str, can: &[&str]| {
            let can: Vec<String> = can.iter().map(|can| (*can).to_owned()).collect();
            run(rest).unwrap().check_abilities(&can).map_err(|error| error.to_string())
        };
        let scaffold = "[algorithm]\nkind='scaffold'\n";
        can(scaffold, &["evaluate", "gradient"]).unwrap();
        can("", &["fit"]).unwrap();
        for (kind, is_supported) in
            [("scaffold", true), ("fedprox", true), ("feddyn", false), ("fedcm", false)]
        {
            let outcome =
                can(&format!("[algorithm]\nkind='{kind}'\n"), &["fit", ExternalModel::CORRECTED_FIT]);
            assert_eq!(outcome.is_ok(), is_supported, "{kind}");
        }
        assert!(can(scaffold, &["fit"]).unwrap_err().contains("corrects each local step"));
        assert!(can("", &["evaluate"]).unwrap_err().contains("not trained"));
        let private = "[local]\nsteps=2\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
            clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";
        can(private, &["clipped_gradient"]).unwrap();
        assert!(can(private, &["gradient", "fit"]).unwrap_err().contains("each example"));
    }

    #[test]
    fn a_custom_training_loop_supports_algorithms_without_step_corrections() {
        let runs = |kind: &str| run(&format!("[algorithm]\nkind='{kind}'\n")).unwrap().check_custom_loop();
        for kind in ["fedadagrad", "fedadam", "fedavg", "fedavgm", "fedinit", "fednova", "fedyogi"] {
            assert!(runs(kind).is_ok(), "{kind}");
        }
        for kind in ["ditto", "fedcm", "feddyn", "fedlada", "fedprox", "fedsam", "fedslr", "qfedavg"] {
            assert!(runs(kind).is_err(), "{kind}");
        }
        let clipped = run("[local]\nclip=1.0\n").unwrap().check_custom_loop().unwrap_err().to_string();
        assert!(clipped.contains("local.clip: a custom training loop"), "{clipped}");
        let error = runs("scaffold").unwrap_err().to_string();
        assert!(error.contains("`scaffold` corrects each local step") && error.contains("fedavg"), "{error}");
    }
}
