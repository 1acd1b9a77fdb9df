//! The `[local] optimizer` key, and which algorithms support each optimiser.
//!
//! Algorithms that only need an improved local model work with any optimiser. So do primal-dual algorithms
//! such as `feddyn` and `fedpd`, whose fixed point does not depend on how the local problem is solved.
//!
//! Other algorithms estimate a worker's mean gradient by dividing its update by the step count and the
//! learning rate. With momentum, this is correct only if the step count is replaced by the sum of the
//! gradients' weights ([`algorithms::LocalRun::reach`]). Without that correction, SCAFFOLD diverges. Adam has
//! no equivalent quantity.

use super::{ClipMode, RunSpec, SpecError, check::require, derived::first_plan};
use algorithms::{
    Algorithm, LocalRun, Vectors,
    custom::{AlgorithmProgram, MeanDivisor},
    fold::Scale,
    initial_server_state,
    local::{LocalUpdateRule, Momentum},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most common reason why an algorithm needs plain SGD.
const ASSUMES_PLAIN_SGD: &str = "assumes plain SGD when it uses a worker's steps and learning rate";

/// Optimiser for the local steps, with the same formulas as `torch.optim`. Its state is reset in each round,
/// except with `diloco` and `gossip-diloco`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Optimizer {
    /// Stochastic gradient descent.
    Sgd {
        /// Momentum factor: at least 0 and below 1. Default: 0 (no momentum).
        #[serde(default)]
        momentum: f32,
        /// Enables Nesterov momentum. Requires `momentum` above 0. Default: `false`.
        #[serde(default)]
        nesterov: bool,
    },
    /// Adam. `weight_decay` is added to the gradient.
    Adam {
        /// Decay rate of the first moment: at least 0 and below 1. Default: 0.9.
        #[serde(default = "default_beta1")]
        beta1: f32,
        /// Decay rate of the second moment: at least 0 and below 1. Default: 0.999.
        #[serde(default = "default_beta2")]
        beta2: f32,
        /// Term added to the square root of the second moment, above 0. Default: 1e-8.
        #[serde(default = "default_epsilon")]
        epsilon: f32,
    },
    /// AdamW: Adam with decoupled `weight_decay`.
    AdamW {
        /// Decay rate of the first moment: at least 0 and below 1. Default: 0.9.
        #[serde(default = "default_beta1")]
        beta1: f32,
        /// Decay rate of the second moment: at least 0 and below 1. Default: 0.999.
        #[serde(default = "default_beta2")]
        beta2: f32,
        /// Term added to the square root of the second moment, above 0. Default: 1e-8.
        #[serde(default = "default_epsilon")]
        epsilon: f32,
    },
}

pub(crate) fn default_beta1() -> f32 {
    0.9
}
pub(crate) fn default_beta2() -> f32 {
    0.999
}
fn default_epsilon() -> f32 {
    1e-8
}

impl Default for Optimizer {
    fn default() -> Self {
        Self::Sgd { momentum: 0.0, nesterov: false }
    }
}

impl Optimizer {
    /// Returns whether this is SGD without momentum.
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn momentum(self) -> Option<Momentum> {
        match self {
            Self::Sgd { momentum, nesterov } if momentum != 0.0 => Some(Momentum::new(momentum, nesterov)),
            _ => None,
        }
    }

    pub(super) fn update(self) -> LocalUpdateRule {
        match self {
            Self::Sgd { momentum: 0.0, .. } => LocalUpdateRule::Sgd,
            Self::Sgd { momentum, nesterov: false } => LocalUpdateRule::HeavyBall { momentum },
            Self::Sgd { momentum, nesterov: true } => LocalUpdateRule::Nesterov { momentum },
            Self::Adam { beta1, beta2, epsilon } => {
                LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled: false }
            }
            Self::AdamW { beta1, beta2, epsilon } => {
                LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled: true }
            }
        }
    }
}

pub(super) fn check_keys(spec: &RunSpec) -> Result<(), SpecError> {
    const KEY: &str = "local.optimizer";
    let share = |value: f32| (0.0..1.0).contains(&value);
    match spec.local.optimizer {
        Optimizer::Sgd { momentum, nesterov } => {
            require(share(momentum), KEY, || {
                format!("`momentum` is {momentum}, expected at least 0 and below 1")
            })?;
            require(momentum > 0.0 || !nesterov, KEY, || "`nesterov` needs a `momentum` above 0".into())
        }
        Optimizer::Adam { beta1, beta2, epsilon } | Optimizer::AdamW { beta1, beta2, epsilon } => {
            require(share(beta1) && share(beta2), KEY, || {
                format!("`beta1` is {beta1} and `beta2` {beta2}, expected at least 0 and below 1")
            })?;
            require(epsilon.is_finite() && epsilon > 0.0, KEY, || {
                format!("`epsilon` is {epsilon}, expected a number above 0")
            })?;
            check_adam_clipping(spec)
        }
    }
}

pub(super) fn check_adam_clipping(spec: &RunSpec) -> Result<(), SpecError> {
    require(spec.local.clip_mode == ClipMode::Clean, "local.clip_mode", || {
        "`compat` applies only to SGD; expected `clean` with Adam".into()
    })
}

pub(crate) fn keeps_adam_state(spec: &RunSpec, algorithm: &dyn Algorithm) -> bool {
    !spec.algorithm.is_custom() && first_plan(algorithm).adam_state.is_some()
}

pub(super) fn check(spec: &RunSpec, algorithm: &dyn Algorithm) -> Result<(), SpecError> {
    if keeps_adam_state(spec, algorithm) { check_adam_clipping(spec) } else { Ok(()) }
}

/// Returns why the algorithm cannot use the run's optimiser, as a phrase that continues the algorithm's name.
pub(super) fn unsupported_because(spec: &RunSpec, algorithm: &dyn Algorithm) -> Option<&'static str> {
    if spec.local.optimizer.is_plain() {
        return None;
    }
    if keeps_adam_state(spec, algorithm) {
        return spec.local.optimizer.momentum().map(|_| "keeps the state of `adamw` or `adam` across rounds");
    }
    // Inspect the formulas of a custom algorithm, because a term that uses the step count may be 0 in the
    // first round.
    let counts = spec.algorithm.program().is_some_and(|program| program.counts_steps());
    let reason = needs_plain_steps(algorithm).or(counts.then_some(ASSUMES_PLAIN_SGD))?;
    // A private run divides its sum by a public step count, which assumes plain SGD.
    let has_momentum = spec.local.optimizer.momentum().is_some() && spec.privacy.is_none();
    let is_supported =
        has_momentum && (custom_supports_momentum(spec) || !counts && supports_momentum(algorithm));
    (!is_supported).then_some(reason)
}

/// Returns whether the run has a custom algorithm that supports momentum.
///
/// The algorithm must use plain local steps, and no accumulator may divide by the raw step count. Its
/// formulas are unaffected, because `run.steps` gives them the momentum-adjusted step count.
fn custom_supports_momentum(spec: &RunSpec) -> bool {
    let counts =
        |program: &AlgorithmProgram| program.folds.iter().any(|mean| mean.over == MeanDivisor::Steps);
    let is_plain = |program: &AlgorithmProgram| program.step.is_none() && program.shown().next().is_none();
    spec.algorithm.program().is_some_and(|program| is_plain(&program) && !counts(&program))
}

/// Returns whether an algorithm supports momentum. Its result must depend on the effective step count
/// (`reach`) and not on the raw count. It must either ignore the learning rate or use only its product with
/// `reach`.
fn supports_momentum(algorithm: &dyn Algorithm) -> bool {
    let down = initial_server_state(algorithm, Arc::new(vec![0.0]));
    let state = Vectors::new();
    let own = algorithm.personal(&down, &state).map(|personal| personal.plan);
    let plans = own.into_iter().chain([algorithm.plan(&down, &state)]);
    if plans.into_iter().any(|plan| plan.update != LocalUpdateRule::Sgd) {
        return false;
    }
    let finish = |steps: u32, reach, lr| {
        let run = LocalRun::new(Arc::clone(&down[algorithms::MODEL]), vec![0.5], steps, lr);
        let mut done = algorithm.finish(LocalRun { reach, ..run }, &down, &state);
        // Normalise as the server does. Equivalent plain SGD runs then differ only in their learning rate.
        for fold in algorithm.folds().iter().filter(|fold| fold.scale == Scale::InverseSteps) {
            let read = done.upload[fold.from].iter().map(|x| x / steps as f32).collect();
            done.upload.insert(fold.into.to_owned(), Arc::new(read));
            done.upload.remove(fold.from);
        }
        done
    };
    let by_reach = finish(1, 2.0, 0.1);
    by_reach == finish(3, 2.0, 0.1) && (by_reach == finish(1, 1.0, 0.2) || by_reach == finish(1, 2.0, 0.2))
}

/// Returns why an algorithm needs plain SGD, if it does, by probing it with a one-parameter model.
fn needs_plain_steps(algorithm: &dyn Algorithm) -> Option<&'static str> {
    let down = initial_server_state(algorithm, Arc::new(vec![0.0]));
    let state = Vectors::new();
    let own = algorithm.personal(&down, &state).map(|personal| personal.plan);
    let plans = own.into_iter().chain([algorithm.plan(&down, &state)]);
    if plans.into_iter().any(|plan| plan.update != LocalUpdateRule::Sgd) {
        return Some("has its own local update rule");
    }
    let finish = |steps, lr| {
        let run = LocalRun::new(Arc::clone(&down[algorithms::MODEL]), vec![0.5], steps, lr);
        algorithm.finish(run, &down, &state)
    };
    let divides = algorithm.folds().iter().any(|fold| fold.scale != Scale::One);
    (divides || finish(1, 0.1) != finish(2, 0.2)).then_some(ASSUMES_PLAIN_SGD)
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{fold::UploadMetadata, local::LocalPlan};

    const GOOD: &str = "name='o'\nrounds=2\nmodel={kind='linear'}\ndata={name='d'}\n";

    fn read(optimizer: &str, rest: &str) -> Result<RunSpec, SpecError> {
        RunSpec::from_toml(&format!("{GOOD}{rest}[local]\noptimizer={{{optimizer}}}\n"))
    }

    #[test]
    fn an_optimizer_takes_the_place_of_plain_steps_alone() {
        let spec = read("kind='sgd',momentum=0.9", "").unwrap();
        assert_eq!(RunSpec::from_json(&spec.to_json()).unwrap(), spec);
        let plan = spec.with_optimizer(LocalPlan { prox: 0.5, ..LocalPlan::default() });
        assert_eq!((plan.prox, &plan.update), (0.5, &LocalUpdateRule::HeavyBall { momentum: 0.9 }));
        assert_eq!(read("kind='adamw'", "").unwrap().with_optimizer(plan.clone()), plan);
        let adam = read("kind='adam',beta2=0.99", "").unwrap().with_optimizer(LocalPlan::default());
        assert_eq!(
            adam.update,
            LocalUpdateRule::Adam { beta1: 0.9, beta2: 0.99, epsilon: 1e-8, decoupled: false }
        );
        let plain = read("kind='sgd'", "").unwrap();
        assert_eq!(plain, RunSpec::from_toml(GOOD).unwrap());
        assert!(!plain.to_json().contains("optimizer"), "stored run files keep their bytes");
    }

    #[test]
    fn diloco_uses_adamw_with_the_settings_of_the_run_file() {
        let diloco = "algorithm={kind='diloco'}\n";
        for (optimizer, beta2) in [("kind='sgd'", 0.999), ("kind='adamw',beta2=0.95", 0.95)] {
            let spec = read(optimizer, diloco).unwrap();
            assert_eq!(spec.local.lr, 0.001);
            let plan = spec.with_optimizer(first_plan(spec.make_algorithm().unwrap().as_ref()));
            assert_eq!(
                plan.update,
                LocalUpdateRule::Adam { beta1: 0.9, beta2, epsilon: 1e-8, decoupled: true }
            );
        }
        let error = read("kind='sgd',momentum=0.9", diloco).unwrap_err().to_string();
        assert!(error.contains("the state of `adamw` or `adam`"), "{error}");
    }

    #[test]
    fn rules_that_count_on_plain_sgd_are_refused_by_name() {
        let mut refused = Vec::new();
        for rule in algorithms::rules::RULES {
            let section = format!("algorithm={{kind='{}'}}\n", rule.name);
            assert!(read("kind='sgd'", &section).is_ok(), "{}", rule.name);
            if let Err(error) = read("kind='adam'", &section) {
                let text = error.to_string();
                assert!(
                    text.contains(&format!("`{}`", rule.name)) && text.contains("such as fedavg, fedprox"),
                    "{text}"
                );
                refused.push(rule.name);
            }
        }
        for kind in ["fedcm", "fedgamma", "fedlada", "fedlesam-s", "fednova", "fedslr", "qfedavg", "scaffold"]
        {
            assert!(refused.contains(&kind), "{kind}");
        }
        for kind in ["fedadam", "fedavg", "feddyn", "fedprox", "fedsam"] {
            assert!(!refused.contains(&kind), "{kind}");
        }
        assert!(read("kind='adam'", "algorithm={kind='ditto',base='scaffold'}\n").is_err());
    }

    #[test]
    fn algorithms_that_use_effective_steps_accept_momentum() {
        let takes = |kind: &str, more: &str| {
            read("kind='sgd',momentum=0.9", &format!("algorithm={{kind='{kind}'}}\n{more}")).is_ok()
        };
        for kind in ["scaffold", "fedcm", "fedgamma", "fedlesam-s", "fednova", "mofedsam", "fedavg", "feddyn"]
        {
            assert!(takes(kind, ""), "{kind}");
        }
        for kind in ["qfedavg", "fedlada", "fedslr"] {
            assert!(!takes(kind, ""), "{kind}");
        }
        let spec = read("kind='sgd',momentum=0.5", "algorithm={kind='scaffold'}\n").unwrap();
        let folds = spec.folds(spec.make_algorithm().unwrap().as_ref());
        let metadata = spec.aggregation_metadata(UploadMetadata { examples: 1, steps: 2, lr: 0.1 });
        let factors: Vec<f64> = folds.iter().map(|fold| fold.factor(&metadata)).collect();
        assert_eq!(factors[0], 1.0);
        assert!((factors[1] - 1.0 / (2.5 * 0.1)).abs() < 1e-6, "two steps reach 1 + 1.5: {factors:?}");
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let peers = |kind: &str| {
            format!("mode='decentralised'\nalgorithm={{kind='{kind}'}}\ntopology={{kind='ring',nodes=8}}\n")
        };
        for (optimizer, rest, want) in [
            ("kind='adm'", "", "did you mean `adam`"),
            ("kind='sgd',momentun=0.9", "", "did you mean `momentum`"),
            ("kind='sgd',momentum=1.0", "", "`momentum` is 1"),
            ("kind='sgd',nesterov=true", "", "needs a `momentum`"),
            ("kind='adam',beta2=1.0", "", "`beta2` 1"),
            ("kind='adamw',epsilon=0.0", "", "`epsilon` is 0"),
            ("kind='adam'", &peers("gradient-tracking"), "`gradient-tracking`"),
            ("kind='adam'", &peers("dfedavgm"), "`dfedavgm`"),
        ] {
            let error = read(optimizer, rest).unwrap_err().to_string();
            assert!(error.contains(want), "{optimizer}: {error}");
        }
        read("kind='adam'", &peers("dpsgd")).unwrap();
        let error = read("kind='adam'}\nclip_mode='compat'\nschedule={kind='constant'", "").unwrap_err();
        assert!(error.to_string().starts_with("local.clip_mode"), "{error}");
    }
}
