//! SCAFFOLD: control variates correct client drift (Karimireddy et al., "SCAFFOLD: Stochastic Controlled
//! Averaging for Federated Learning", 2020, Algorithm 1, option II). See `parts/control_variates.rs`.
//!
//! Traffic: 2d down, d up. Client state: c_i (d), which must survive restarts, because a lost c_i permanently
//! biases the result. Server state: w, c (2d). The mean of all c_i always equals c.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::Fold,
    local::LocalPlan,
    parts::control_variates::{self, CONTROL},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    citation: "Karimireddy et al., ICML 2020, arXiv:1910.06378",
    ..Rule::with_weighted_form::<Scaffold>()
};

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Scaffold {
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for Scaffold {
    fn default() -> Self {
        Self { server_lr: 1.0 }
    }
}

impl Settings for Scaffold {
    const NAME: &'static str = "scaffold";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for Scaffold {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[CONTROL]
    }

    fn down(&self) -> &'static [&'static str] {
        &[CONTROL]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn mirrored(&self) -> &'static [&'static str] {
        &[CONTROL]
    }

    fn folds(&self) -> Vec<Fold> {
        control_variates::folds()
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        LocalPlan { shift: Some(control_variates::shift(down, state)), ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        control_variates::finish(run, down, state)
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, run: (u32, S)) {
        let (steps, lr) = run;
        control_variates::realign(next, error, steps, lr);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        control_variates::apply(server, mean, metadata, self.server_lr);
    }
}
