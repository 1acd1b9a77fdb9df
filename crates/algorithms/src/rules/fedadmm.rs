//! FedADMM: FedPD with partial participation. Workers contribute dual-corrected models (see
//! `parts/primal_dual.rs`).
//!
//! * `form = "mean"` (default): the server averages the corrected models of the round's workers (Wang,
//!   Marella and Anderson, "FedADMM: A Federated Primal-Dual Algorithm Allowing Partial Participation",
//!   2022). It can oscillate when workers take turns. With one worker per round it diverges for small ρ.
//! * `form = "tracking"`: the server adds the mean *change* of the corrected models, `2 Δ̄` (Gong, Li and
//!   Freris, "FedADMM: A Robust Federated Deep Learning Framework with Adaptivity to System Heterogeneity",
//!   2022).
//!
//! Traffic: d down, d up. Client state: h_i = λ_i/ρ (d). Training recovers from a lost h_i, because no server
//! state depends on it. Server state: w.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::LocalPlan,
    parts::{
        dynamic_regulariser,
        mean::{DELTA, delta_fold, move_model},
        primal_dual,
    },
    rule::{Settings, non_negative, positive},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule = Rule {
    citation: "Wang, Marella and Anderson, CDC 2022, arXiv:2203.15104",
    ..Rule::with_weighted_form::<FedAdmm>()
};

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedAdmm {
    /// Server update: `mean` averages the dual-corrected models, and `tracking` adds their mean change.
    pub form: FedAdmmVariant,
    /// Penalty coefficient ρ of the augmented Lagrangian, above 0.
    pub prox: f64,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedAdmm {
    fn default() -> Self {
        Self { form: FedAdmmVariant::Mean, prox: 0.1, server_lr: 1.0 }
    }
}

impl Settings for FedAdmm {
    const NAME: &'static str = "fedadmm";

    fn check(&self) -> Result<(), ParamError> {
        positive(Self::NAME, "prox", self.prox)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedAdmm {
    fn has_client_state(&self) -> bool {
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
        match self.form {
            FedAdmmVariant::Mean => primal_dual::finish(run, state),
            FedAdmmVariant::Tracking => dynamic_regulariser::finish(run, state),
        }
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        if self.form == FedAdmmVariant::Tracking {
            dynamic_regulariser::realign(next, error);
        }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        let times = match self.form {
            FedAdmmVariant::Mean => S::ONE,
            FedAdmmVariant::Tracking => S::of(2.0),
        };
        move_model(server, times * S::of(self.server_lr), &mean[DELTA]);
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}

/// How the server uses the dual-corrected models.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FedAdmmVariant {
    /// Averages the corrected models.
    #[default]
    Mean,
    /// Adds the mean change of the corrected models.
    Tracking,
}
