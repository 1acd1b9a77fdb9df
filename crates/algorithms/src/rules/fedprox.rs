//! FedProx: a proximal term keeps the local model close to the round's starting point (Li et al., "Federated
//! Optimization in Heterogeneous Networks", 2020, Algorithm 2, with a fixed number of local steps).
//!
//! Traffic: d down, d up. Client state: none. With `prox = 0` it is exactly FedAvg.

use crate::{
    Algorithm, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::LocalPlan,
    parts::mean::{DELTA, delta_fold, move_model},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule { citation: "Li et al., MLSys 2020, arXiv:1812.06127", ..Rule::new::<FedProx>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedProx {
    /// Proximal coefficient λ, at least 0. Training is unstable if `lr · (prox + weight_decay) > 2`.
    pub prox: f64,
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedProx {
    fn default() -> Self {
        Self { prox: 0.1, weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedProx {
    const NAME: &'static str = "fedprox";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "prox", self.prox)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedProx {
    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(self.weighting)]
    }

    fn plan(&self, _down: &Vectors<S>, _state: &Vectors<S>) -> LocalPlan<S> {
        LocalPlan { prox: S::of(self.prox), ..LocalPlan::default() }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        move_model(server, S::of(self.server_lr), &mean[DELTA]);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}
