//! FedDyn: a dynamic regulariser aligns the local optima with the global optimum (Acar et al., "Federated
//! Learning Based on Dynamic Regularization", 2021, Algorithm 1). See `parts/dynamic_regulariser.rs`.
//!
//! Traffic: d down, d up. Client state: h_i (d), which must survive restarts. Server state: w, H (2d). `prox
//! = 0` is rejected: it is *not* FedAvg, because the server would still add H.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::LocalPlan,
    parts::{
        dynamic_regulariser::{self, MEMORY},
        mean::delta_fold,
    },
    rule::Settings,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Acar et al., ICLR 2021, arXiv:2111.04263", ..Rule::with_weighted_form::<FedDyn>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedDyn {
    /// Regularisation coefficient λ (α in the FedDyn paper), above 0.
    pub prox: f64,
}

impl Default for FedDyn {
    fn default() -> Self {
        Self { prox: 0.1 }
    }
}

impl Settings for FedDyn {
    const NAME: &'static str = "feddyn";

    fn check(&self) -> Result<(), ParamError> {
        dynamic_regulariser::check(Self::NAME, self.prox)
    }
}

impl<S: Scalar> Algorithm<S> for FedDyn {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn mirrored(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn plan(&self, _down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let shift = dynamic_regulariser::shift(state, self.prox);
        LocalPlan { shift, prox: S::of(self.prox), ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, _down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        dynamic_regulariser::finish(run, state)
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        dynamic_regulariser::realign(next, error);
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        dynamic_regulariser::apply(server, mean, metadata);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}
