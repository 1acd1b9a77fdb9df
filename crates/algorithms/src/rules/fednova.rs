//! FedNova: updates are normalised by their number of local steps, so that workers with more steps do not
//! dominate (Wang et al., "Tackling the Objective Inconsistency Problem in Heterogeneous Federated
//! Optimization", 2020, eqs. 6 and 7, for local SGD).
//!
//! The server multiplies the mean change *per step* by the mean number of steps: `w ← w + η_g τ Σ p_i Δ_i /
//! K_i`, with `τ = Σ p_i K_i`. With equal K_i it is FedAvg. With momentum, K_i is the effective number of
//! steps (the paper's `‖a_i‖₁`), and the upload is rescaled to the size that plain SGD steps would give.
//!
//! Traffic: d down, d and a scalar up. Client state: none. Server state: w.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Scale, Weighting},
    parts::mean::{DELTA, move_model, named_vectors},
    rule::{Settings, non_negative},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Wang et al., NeurIPS 2020, arXiv:2007.07481", ..Rule::new::<FedNova>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FedNova {
    /// How updates are weighted: by number of examples (`examples`) or equally (`uniform`).
    pub weighting: Weighting,
    /// Server learning rate η_g.
    pub server_lr: f64,
}

impl Default for FedNova {
    fn default() -> Self {
        Self { weighting: Weighting::Examples, server_lr: 1.0 }
    }
}

impl Settings for FedNova {
    const NAME: &'static str = "fednova";

    fn check(&self) -> Result<(), ParamError> {
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl<S: Scalar> Algorithm<S> for FedNova {
    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        vec![(DELTA, d), (STEPS, 1)]
    }

    fn folds(&self) -> Vec<Fold> {
        let Self { weighting, .. } = *self;
        vec![
            Fold { into: PER_STEP, from: DELTA, weighting, scale: Scale::InverseSteps },
            Fold { into: STEPS, from: STEPS, weighting, scale: Scale::One },
        ]
    }

    fn finish(&self, run: LocalRun<S>, _down: &Vectors<S>, _state: &Vectors<S>) -> Finished<S> {
        let steps = S::of(run.reach / UNIT);
        // The accumulator divides by the actual step count, so rescale to divide by the effective count
        // instead.
        let shorter = S::of(f64::from(run.steps.max(1)) / run.reach.max(1.0));
        let mut delta = run.into_delta();
        if shorter != S::ONE {
            for change in &mut delta {
                *change *= shorter;
            }
        }
        Finished { upload: named_vectors([(DELTA, delta), (STEPS, vec![steps])]), next: Vectors::new() }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        let steps = mean[STEPS][0] * S::of(UNIT);
        move_model(server, S::of(self.server_lr) * steps, &mean[PER_STEP]);
    }
}

const PER_STEP: &str = "per_step";
const STEPS: &str = "steps";
/// Step counts are uploaded in multiples of this unit, so that up to 131,072 steps fit the accumulator's
/// range.
const UNIT: f64 = 1_024.0;
