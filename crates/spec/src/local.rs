//! The `[local]` section: the duration, mini-batches, learning rate and optimiser of training on a worker.

use super::{
    EstimateSpec, OmittedLr, Optimizer, RunSpec, SpecError, check::require, gradient_estimate, omitted_lr,
    optimizer,
};
use algorithms::schedule::{BatchGrowth, LearningRateSchedule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum mini-batch size, in examples.
const BATCH_MAX: usize = 1_000_000;

/// Local training on each worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default, remote = "Self")]
#[schemars(!remote)]
pub struct LocalSpec {
    /// Number of passes over the worker's data in each round. Ignored if `steps` is set. Default: 1.
    pub epochs: u32,
    /// Exact number of local steps in each round. Overrides `epochs`. Default: 10 for `linear` and `mlp`, unless the file
    /// has `epochs`, `[privacy]` or `[data.partition]`.
    pub steps: Option<u32>,
    /// Mini-batch size, from 1 to 1,000,000 examples. Default: 50.
    pub batch: usize,
    /// Schedule by which `batch` grows over the rounds. Default: a constant batch size.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub growth: Option<BatchGrowth>,
    /// Gradient accumulation: the number of micro-batches into which each mini-batch is split, from 1 to
    /// `batch`. A step then needs only the memory of one micro-batch. Default: 1.
    #[serde(skip_serializing_if = "is_one")]
    #[schemars(!skip_serializing_if)]
    pub accumulate: usize,
    /// Initial learning rate, above 0. If it is not set, a custom model's own optimiser keeps its rates.
    /// With `diloco`, the default is 0.001.
    /// Default: 0.05.
    #[serde(default = "omitted_lr::absent", skip_serializing_if = "omitted_lr::is_absent")]
    #[schemars(!default, !skip_serializing_if)]
    pub lr: f32,
    /// Whether the run file omits `lr`.
    #[serde(skip)]
    pub omitted_lr: OmittedLr,
    /// Learning rate decay per round: above 0 and at most 1. Round t uses `lr · lr_decay^t`, multiplied by
    /// the factors from `schedule` and `warmup`. Default: 1.
    pub lr_decay: f32,
    /// Learning rate schedule over the rounds. By default, only `lr_decay` applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<LearningRateSchedule>,
    /// Number of rounds over which the learning rate rises linearly to its initial value. Must be less than
    /// `rounds`. Default: 0.
    #[serde(skip_serializing_if = "is_zero")]
    #[schemars(!skip_serializing_if)]
    pub warmup: u64,
    /// Weight decay, at least 0. It is not affected by gradient clipping. Default: 0.
    pub weight_decay: f32,
    /// Maximum L2 norm of a local gradient, taken over all parameters. Default: no clipping.
    pub clip: Option<f32>,
    /// Which vector `clip` applies to. Default: `clean`.
    pub clip_mode: ClipMode,
    /// Optimiser for the local steps. With `diloco`, AdamW replaces plain SGD. Default: plain SGD.
    #[serde(skip_serializing_if = "Optimizer::is_plain")]
    #[schemars(!skip_serializing_if)]
    pub optimizer: Optimizer,
    /// Estimates gradients from loss values (zeroth-order optimisation). Default: exact gradients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub estimate: Option<EstimateSpec>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(number: &usize) -> bool {
    *number == 1
}

/// Which vector gradient clipping applies to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ClipMode {
    /// Clips only the loss gradient. The proximal and correction terms are added unclipped.
    #[default]
    Clean,
    /// Clips the gradient plus the correction vector, and applies the proximal term partly before and partly
    /// after clipping. This reproduces FL-Simulator's code.
    Compat,
}

impl Default for LocalSpec {
    fn default() -> Self {
        Self {
            epochs: 1,
            steps: None,
            batch: 50,
            growth: None,
            accumulate: 1,
            lr: 0.05,
            omitted_lr: OmittedLr(true),
            lr_decay: 1.0,
            schedule: None,
            warmup: 0,
            weight_decay: 0.0,
            clip: None,
            clip_mode: ClipMode::Clean,
            optimizer: Optimizer::default(),
            estimate: None,
        }
    }
}

pub(super) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let local = &spec.local;
    require(local.steps != Some(0), "local.steps", || "expected at least 1".into())?;
    require(local.epochs >= 1 || local.steps.is_some(), "local.epochs", || "expected at least 1".into())?;
    check_batch(spec)?;
    require(local.lr.is_finite() && local.lr > 0.0, "local.lr", || "expected a number above 0".into())?;
    require(local.lr_decay > 0.0 && local.lr_decay <= 1.0, "local.lr_decay", || "expected in (0, 1]".into())?;
    if let Some(schedule) = local.schedule {
        schedule.validate().map_err(|error| SpecError::new("local.schedule", error.to_string()))?;
    }
    require(local.warmup < spec.rounds, "local.warmup", || {
        format!("{} rounds, expected fewer than the run's {}", local.warmup, spec.rounds)
    })?;
    require(local.weight_decay.is_finite() && local.weight_decay >= 0.0, "local.weight_decay", || {
        "expected at least 0".into()
    })?;
    require(local.clip.is_none_or(|clip| clip.is_finite() && clip > 0.0), "local.clip", || {
        "expected a number above 0; leave the key out for no clipping".into()
    })?;
    gradient_estimate::check(spec)?;
    optimizer::check_keys(spec)
}

fn check_batch(spec: &RunSpec) -> Result<(), SpecError> {
    let LocalSpec { batch, growth, accumulate, .. } = spec.local;
    require((1..=BATCH_MAX).contains(&batch), "local.batch", || "expected 1 to 1,000,000".into())?;
    if let Some(growth) = growth {
        growth.validate(batch).map_err(|error| SpecError::new("local.growth", error.to_string()))?;
        require(growth.max() <= BATCH_MAX, "local.growth", || {
            format!("`max` is {}, expected at most 1,000,000", growth.max())
        })?;
    }
    require((1..=batch).contains(&accumulate), "local.accumulate", || {
        format!("{accumulate} parts of a mini-batch of {batch}, expected 1 to {batch}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "name='l'\nrounds=9\n[model]\nkind='linear'\n[data]\nname='d'\n[local]\nbatch=10\n";

    #[test]
    fn batches_grow_and_survive_the_wire() {
        let plain = RunSpec::from_toml(GOOD).unwrap();
        assert!((0..9).all(|round| plain.batch(round) == 10));
        let old = plain.to_json();
        assert!(
            !old.contains("growth") && !old.contains("accumulate"),
            "stored run files keep their bytes: {old}"
        );
        let keys = "growth={kind='step',every=4,factor=2.5,max=40}\naccumulate=5\n";
        let spec = RunSpec::from_toml(&[GOOD, keys].concat()).unwrap();
        assert_eq!([0, 4, 8].map(|round| spec.batch(round)), [10, 25, 40]);
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
    }

    #[test]
    fn contradictions_are_named() {
        let private = "steps=2\n[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
            clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}\n";
        RunSpec::from_toml(&[GOOD, private].concat()).unwrap();
        for (keys, rest, want) in [
            ("accumulate=0\n", "", "local.accumulate: 0 parts"),
            ("accumulate=11\n", "", "expected 1 to 10"),
            ("growth={kind='linear',add=1,max=9}\n", "", "local.growth: `max` is 9"),
            ("growth={kind='linear',add=1,max=9000000}\n", "", "at most 1,000,000"),
            ("growth={kind='step',every=2,factor=0.5,max=20}\n", "", "`factor` is 0.5"),
            ("growth={kind='steps',every=2,factor=2.0,max=20}\n", "", "did you mean `step`"),
            ("growth={kind='linear',add=1,max=20,factor=2}\n", "", "unknown field `factor`"),
            ("growth={kind='linear',add=1,max=20}\n", private, "changes the batch size"),
            ("accumulate=2\n", private, "splits batches"),
        ] {
            let error = RunSpec::from_toml(&[GOOD, keys, rest].concat()).unwrap_err().to_string();
            assert!(error.contains(want), "{keys}: {error}");
        }
    }
}
