//! FedAvg: the server adds the mean of the local changes to the model (McMahan et al.,
//! "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017, Algorithm 1).
//!
//! Traffic: d down, d up. Client state: none. Server state: w.

use crate::{
    Algorithm, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    parts::mean::{DELTA, delta_fold, move_model},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "McMahan et al., AISTATS 2017, arXiv:1602.05629", ..Rule::new::<FedAvg>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedAvg {
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedAvg {
    fn default() -> Self {
        Self { weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedAvg {
    const NAME: &'static str = "fedavg";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedAvg {
    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(self.weighting)]
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        move_model(server, S::of(self.server_lr), &mean[DELTA]);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}
