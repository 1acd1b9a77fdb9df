//! FedSMOO: dynamic regularisation with a SAM perturbation that is kept consistent across workers (Sun et
//! al., "Dynamic Regularized Sharpness Aware Minimization in Federated Learning", 2023). This follows the
//! official code after its correction of October 2024.
//!
//! Each step uses the perturbation `e = ρ q/‖q‖` with `q = g − μ_i − s`, then sets `μ_i ← μ_i + e − s`. The
//! server keeps `s = ρ u/‖u‖`, where u is the mean of the μ_i. As in the official code, s omits one term of
//! the paper's formula.
//!
//! Traffic: 2d down, 2d up. Client state: h_i, μ_i (2d). h_i must survive restarts, while losing μ_i only
//! affects the perturbation. Server state: w, H, s (3d). Each step computes two gradients. With `rho = 0` it
//! is exactly FedDyn.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::{DUAL, LocalPlan, Probe, norm},
    parts::{
        dynamic_regulariser::{self, MEMORY},
        mean::{DELTA, add_error, delta_fold, server_vector, uniform_fold},
    },
    rule::{Settings, non_negative},
    scale, zeros,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Sun et al., ICML 2023, arXiv:2305.11584", ..Rule::with_weighted_form::<FedSmoo>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedSmoo {
    /// Regularisation coefficient λ (α in the FedDyn paper), above 0.
    pub prox: f64,
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
}

impl Default for FedSmoo {
    fn default() -> Self {
        Self { prox: 0.1, rho: 0.1 }
    }
}

impl Settings for FedSmoo {
    const NAME: &'static str = "fedsmoo";

    fn check(&self) -> Result<(), ParamError> {
        dynamic_regulariser::check(Self::NAME, self.prox)?;
        non_negative(Self::NAME, "rho", self.rho)
    }
}

impl<S: Scalar> Algorithm<S> for FedSmoo {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[MEMORY, ANCHOR]
    }

    fn down(&self) -> &'static [&'static str] {
        &[ANCHOR]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn mirrored(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        vec![(DELTA, d), (DUAL, d)]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform), uniform_fold(DUAL)]
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let anchor = down[ANCHOR].clone();
        let dual = zeros(state, DUAL, anchor.len());
        let probe = Probe::Dynamic { rho: S::of(self.rho), dual, anchor };
        let shift = dynamic_regulariser::shift(state, self.prox);
        LocalPlan { shift, prox: S::of(self.prox), probe, ..LocalPlan::default() }
    }

    fn finish(&self, mut run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let carried = run.carried.remove(DUAL);
        let dual = carried.unwrap_or_else(|| zeros(state, DUAL, down[ANCHOR].len()));
        let mut finished = dynamic_regulariser::finish(run, state);
        finished.upload.insert(DUAL.to_owned(), Arc::clone(&dual));
        finished.next.insert(DUAL.to_owned(), dual);
        finished
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        dynamic_regulariser::realign(next, error);
        add_error(next, DUAL, S::ONE, error, DUAL);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        dynamic_regulariser::apply(server, mean, metadata);
        let reach = self.rho / (norm(&mean[DUAL]) + 1e-7);
        let anchor = server_vector(server, ANCHOR);
        anchor.copy_from_slice(&mean[DUAL]);
        scale(anchor, S::of(reach));
    }
}

/// Name of the global perturbation s.
const ANCHOR: &str = "s";
