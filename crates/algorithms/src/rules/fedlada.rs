//! FedLADA: local AMSGrad with a shared second moment, corrected by the previous round's mean direction g_a
//! (Sun et al., "Efficient Federated Learning via Local Adaptive Amended Optimizer with Linear Speedup",
//! 2023, Algorithm 1). See `local::LocalUpdateRule::Amsgrad` for the step.
//!
//! Traffic: 3d down (w, v, g_a), 2d up, since the server derives g_a from the changes. Client state: none.
//! Server state: w, v, g_a (3d).
//!
//! Clip the gradients, because an upload is rejected unless the elements of v̂ stay below 128. With `alpha =
//! 0` the model never changes. `alpha` scales the local step, so the learning rate must be much larger than
//! Adam's. `docs/reference/results.md` has tuned values for both.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::{LocalPlan, LocalUpdateRule, SECOND},
    parts::mean::{DELTA, delta_fold, direction_fold, move_model, server_vector, uniform_fold, upload_delta},
    rule::{Settings, decay, in_range, non_negative},
    scale,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Sun et al., 2023, arXiv:2308.00522", ..Rule::with_weighted_form::<FedLada>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedLada {
    /// Weight α of the local adaptive step, from 0 to 1. The previous round's mean direction gets the
    /// remaining weight.
    pub alpha: f64,
    /// Decay rate β₁ of the first moment, at least 0 and below 1.
    pub beta1: f64,
    /// Decay rate β₂ of the second moment, at least 0 and below 1.
    pub beta2: f64,
    /// Stability term ε, from 1e-5 to 10. The second moment starts at ε², which bounds every step.
    pub epsilon: f64,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedLada {
    fn default() -> Self {
        Self { alpha: 0.1, beta1: 0.9, beta2: 0.99, epsilon: 0.01, server_lr: 1.0 }
    }
}

impl Settings for FedLada {
    const NAME: &'static str = "fedlada";

    fn check(&self) -> Result<(), ParamError> {
        in_range(Self::NAME, "alpha", self.alpha, |alpha| (0.0..=1.0).contains(&alpha), "0 to 1")?;
        decay(Self::NAME, "beta1", self.beta1)?;
        decay(Self::NAME, "beta2", self.beta2)?;
        // ε² must not round to zero in the mean, which has a resolution of 2^-43.
        in_range(
            Self::NAME,
            "epsilon",
            self.epsilon,
            |epsilon| (1e-5..=10.0).contains(&epsilon),
            "1e-5 to 10",
        )?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedLada {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[SECOND, GLOBAL]
    }

    fn initial(&self, name: &str) -> S {
        if name == SECOND { S::of(self.epsilon) * S::of(self.epsilon) } else { S::ZERO }
    }

    fn down(&self) -> &'static [&'static str] {
        &[SECOND, GLOBAL]
    }

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        vec![(DELTA, d), (SECOND, d)]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform), uniform_fold(SECOND), direction_fold(GLOBAL)]
    }

    fn plan(&self, down: &Vectors<S>, _state: &Vectors<S>) -> LocalPlan<S> {
        let update = LocalUpdateRule::Amsgrad {
            beta1: S::of(self.beta1),
            beta2: S::of(self.beta2),
            mix: S::of(self.alpha),
            second: down[SECOND].clone(),
            global: down[GLOBAL].clone(),
        };
        LocalPlan { update, ..LocalPlan::default() }
    }

    fn finish(&self, mut run: LocalRun<S>, down: &Vectors<S>, _state: &Vectors<S>) -> Finished<S> {
        let second = run.carried.remove(SECOND).unwrap_or_else(|| down[SECOND].clone());
        let mut finished = upload_delta(run);
        finished.upload.insert(SECOND.to_owned(), second);
        finished
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        move_model(server, S::of(self.server_lr), &mean[DELTA]);
        let floor = S::of(self.epsilon) * S::of(self.epsilon);
        for (v, mean) in server_vector(server, SECOND).iter_mut().zip(mean[SECOND].iter()) {
            // The floor stops a Byzantine client from making honest workers divide by 0.
            *v = if *mean > floor { *mean } else { floor };
        }
        let global = server_vector(server, GLOBAL);
        global.copy_from_slice(&mean[GLOBAL]);
        scale(global, -S::ONE);
    }
}

/// Name of the mean direction g_a.
const GLOBAL: &str = "g";
