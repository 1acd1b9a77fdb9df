//! FedSpeed: dynamic regularisation with gradients from an ascent step (Sun et al., "FedSpeed: Larger Local
//! Interval, Less Communication Round, and Higher Generalization Accuracy", 2023).
//!
//! * `form = "code"` (default) follows the official code, which is FedDyn with SAM. The server adds the mean
//!   of the duals of *all* workers.
//! * `form = "paper"` uses the unnormalised gradient `(1−α) g(w) + α g(w + ρ g(w))`, and the server averages
//!   the dual-corrected models of the *round's* workers. The author confirmed the difference (FL-Simulator,
//!   issue 6). This form oscillates under partial participation: with two of four workers per round, it stays
//!   1.2 away from an optimum that the `code` form reaches to within 5e-16.
//!
//! Traffic: d down, d up. Client state: h_i (d), which must survive restarts in the `code` form. Server
//! state: w, H (2d), where the `paper` form leaves H at 0. Each step computes two gradients. With `rho = 0`,
//! the `code` form is exactly FedDyn and the `paper` form is exactly FedADMM.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::{LocalPlan, Probe},
    parts::{
        dynamic_regulariser::{self, MEMORY},
        mean::{DELTA, delta_fold, move_model},
        primal_dual,
    },
    rule::{Settings, in_range, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Sun et al., ICLR 2023, arXiv:2302.10429", ..Rule::with_weighted_form::<FedSpeed>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedSpeed {
    /// Which version to run: `code` (the official code) or `paper`.
    pub form: FedSpeedVariant,
    /// Regularisation coefficient, above 0. It is the inverse of the paper's λ.
    pub prox: f64,
    /// Radius ρ of the sharpness-aware perturbation, at least 0. 0 disables it.
    pub rho: f64,
    /// Weight α of the second gradient, from 0 to 1. Used only with `form = "paper"`.
    pub alpha: f64,
}

impl Default for FedSpeed {
    fn default() -> Self {
        Self { form: FedSpeedVariant::Code, prox: 0.1, rho: 0.1, alpha: 1.0 }
    }
}

impl Settings for FedSpeed {
    const NAME: &'static str = "fedspeed";

    fn check(&self) -> Result<(), ParamError> {
        dynamic_regulariser::check(Self::NAME, self.prox)?;
        non_negative(Self::NAME, "rho", self.rho)?;
        in_range(Self::NAME, "alpha", self.alpha, |alpha| (0.0..=1.0).contains(&alpha), "0 to 1")
    }
}

impl<S: Scalar> Algorithm<S> for FedSpeed {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[MEMORY]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn mirrored(&self) -> &'static [&'static str] {
        match self.form {
            FedSpeedVariant::Code => &[MEMORY],
            FedSpeedVariant::Paper => &[],
        }
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn plan(&self, _down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        let rho = S::of(self.rho);
        let probe = match self.form {
            FedSpeedVariant::Code => Probe::ascent(rho),
            FedSpeedVariant::Paper => Probe::merged(rho, S::of(self.alpha)),
        };
        let shift = dynamic_regulariser::shift(state, self.prox);
        LocalPlan { shift, prox: S::of(self.prox), probe, ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, _down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        match self.form {
            FedSpeedVariant::Code => dynamic_regulariser::finish(run, state),
            FedSpeedVariant::Paper => primal_dual::finish(run, state),
        }
    }

    fn realign(&self, next: &mut Vectors<S>, error: &Vectors<S>, _run: (u32, S)) {
        if self.form == FedSpeedVariant::Code {
            dynamic_regulariser::realign(next, error);
        }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, metadata: &RoundMetadata) {
        match self.form {
            FedSpeedVariant::Code => dynamic_regulariser::apply(server, mean, metadata),
            FedSpeedVariant::Paper => move_model(server, S::ONE, &mean[DELTA]),
        }
    }

    fn is_elementwise(&self) -> bool {
        true
    }
}

/// The version of FedSpeed to run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FedSpeedVariant {
    /// The algorithm in the official code.
    #[default]
    Code,
    /// The algorithm in the paper.
    Paper,
}
