//! FedPD: every worker minimises an augmented Lagrangian, and the server averages the dual-corrected models
//! of all workers (Zhang et al., "FedPD: A Federated Learning Framework with Adaptivity to Non-IID Data",
//! 2021, Algorithm 1, communicating in every round). See `parts/primal_dual.rs`.
//!
//! Traffic: d down, d up. Client state: h_i = λ_i/ρ (d). Training recovers from a lost h_i, because no server
//! state depends on it. Server state: w.
//!
//! Partial participation is rejected: use FedADMM for that. With full participation FedPD equals FedDyn with
//! λ = ρ.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::LocalPlan,
    parts::{
        dynamic_regulariser,
        mean::{DELTA, delta_fold, move_model},
        primal_dual,
    },
    rule::{Settings, positive},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Zhang et al., IEEE TSP 2021, arXiv:2005.11418", ..Rule::with_weighted_form::<FedPd>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedPd {
    /// Penalty coefficient ρ of the augmented Lagrangian, above 0.
    pub prox: f64,
}

impl Default for FedPd {
    fn default() -> Self {
        Self { prox: 0.1 }
    }
}

impl Settings for FedPd {
    const NAME: &'static str = "fedpd";

    fn check(&self) -> Result<(), ParamError> {
        positive(Self::NAME, "prox", self.prox)
    }
}

impl<S: Scalar> Algorithm<S> for FedPd {
    fn has_client_state(&self) -> bool {
        true
    }

    fn needs_everyone(&self) -> bool {
        true
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn plan(&self, _down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let shift = dynamic_regulariser::shift(state, self.prox);
        LocalPlan { shift, prox: S::of(self.prox), ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, _down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        primal_dual::finish(run, state)
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        move_model(server, S::ONE, &mean[DELTA]);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}
