//! q-FedAvg: workers with a high loss get more weight, which evens out accuracy across workers (Li et al.,
//! "Fair Resource Allocation in Federated Learning", 2020, Algorithm 2, with `L = 1/η`).
//!
//! The update is `w ← w + Σ F_i^q Δ_i / Σ ( q F_i^{q−1} ‖Δ_i‖²/η + F_i^q )`, where `F_i` is the worker's loss
//! at the start of the round. With `q = 0` it is exactly FedAvg with uniform weighting.
//!
//! Traffic: d down, d and a scalar up. Client state: none. Server state: w. Computing `F_i` costs one extra
//! forward pass over the worker's examples.

use crate::{
    Algorithm, Finished, LocalRun, ParamError, RoundMetadata, Rule, Scalar, Vectors,
    fold::{Fold, Weighting},
    local::{LocalPlan, norm},
    parts::mean::{DELTA, delta_fold, move_model, named_vectors, uniform_fold},
    rule::{Settings, in_range},
    scale,
};
use libm::pow;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Li et al., ICLR 2020, arXiv:1905.10497", ..Rule::with_weighted_form::<QFedAvg>() };

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct QFedAvg {
    /// Fairness exponent q, from 0 to 16. 0 weights all workers equally, and larger values favour workers
    /// with a high loss.
    pub q: f64,
}

impl Default for QFedAvg {
    fn default() -> Self {
        Self { q: 1.0 }
    }
}

impl Settings for QFedAvg {
    const NAME: &'static str = "qfedavg";

    fn check(&self) -> Result<(), ParamError> {
        in_range(Self::NAME, "q", self.q, |q| (0.0..=16.0).contains(&q), "0 to 16")
    }
}

impl<S: Scalar> Algorithm<S> for QFedAvg {
    fn upload(&self, d: usize) -> Vec<(&'static str, usize)> {
        vec![(DELTA, d), (NORMALISER, 1)]
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform), uniform_fold(NORMALISER)]
    }

    fn plan(&self, _down: &Vectors<S>, _state: &Vectors<S>) -> LocalPlan<S> {
        LocalPlan { start_loss: true, ..LocalPlan::default() }
    }

    fn finish(&self, run: LocalRun<S>, _down: &Vectors<S>, _state: &Vectors<S>) -> Finished<S> {
        // A worker without data has no loss, so use the neutral value 1.
        let loss = run.start_loss.map_or(1.0, |loss| loss.max(0.0)) + LOSS_MIN;
        let weight = pow(loss, self.q);
        let lr = run.lr.wide();
        let mut delta = run.into_delta();
        let squares = norm(&delta) * norm(&delta);
        let normaliser = (self.q * pow(loss, self.q - 1.0) * squares / lr + weight) / UNIT;
        scale(&mut delta, S::of(weight));
        let upload = named_vectors([(DELTA, delta), (NORMALISER, vec![S::of(normaliser)])]);
        Finished { upload, next: Vectors::new() }
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _facts: &RoundMetadata) {
        let normaliser = mean[NORMALISER][0].wide() * UNIT;
        if normaliser > 0.0 {
            move_model(server, S::of(1.0 / normaliser), &mean[DELTA]);
        }
    }
}

const NORMALISER: &str = "normaliser";
/// Added to the loss to keep `F^{q−1}` finite when the loss is 0.
const LOSS_MIN: f64 = 1e-10;
/// The normaliser is uploaded in multiples of this unit, so that values up to 131,072 fit the accumulator's
/// range.
const UNIT: f64 = 1_024.0;
