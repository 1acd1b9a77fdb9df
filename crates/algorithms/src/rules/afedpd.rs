//! A-FedPD: absent workers receive a virtual dual update from the mean of the participating workers, so that
//! the duals do not drift from the model (Sun et al., "A-FedPD: Aligning Dual-Drift is All Federated
//! Primal-Dual Learning Needs", 2024). The implementation in `parts/aligned_duals.rs` does no work for absent
//! workers.
//!
//! Traffic: 2d down (3d for a returning worker), d up. Client state: λ_i (d), which must survive restarts.
//! Server state: w, Λ (2d), plus a copy of Λ on disk for each round that is some worker's most recent.
//!
//! With full participation it equals FedDyn with λ = ρ. Use at least two workers per round: with one, all
//! duals stay identical and capture nothing about the workers.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::LocalPlan,
    parts::{
        aligned_duals::{self, DUAL, THEN},
        mean::delta_fold,
    },
    rule::{Settings, positive},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Sun et al., NeurIPS 2024, arXiv:2409.18915", ..Rule::with_weighted_form::<AFedPd>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AFedPd {
    /// Penalty coefficient ρ of the augmented Lagrangian, above 0.
    pub prox: f64,
}

impl Default for AFedPd {
    fn default() -> Self {
        Self { prox: 0.1 }
    }
}

impl Settings for AFedPd {
    const NAME: &'static str = "afedpd";

    fn check(&self) -> Result<(), ParamError> {
        positive(Self::NAME, "prox", self.prox)
    }
}

impl<S: Scalar> Algorithm<S> for AFedPd {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[DUAL]
    }

    fn down(&self) -> &'static [&'static str] {
        &[DUAL]
    }

    fn recalled(&self) -> &'static [(&'static str, &'static str)] {
        &[(DUAL, THEN)]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let shift = Some(Arc::new(aligned_duals::dual(down, state)));
        LocalPlan { shift, prox: S::of(self.prox), ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        aligned_duals::finish(run, aligned_duals::dual(down, state), self.prox)
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        aligned_duals::realign(next, error, self.prox);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        aligned_duals::apply(server, mean, self.prox);
    }
}
