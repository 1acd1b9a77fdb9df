//! DiLoCo: local AdamW whose state persists across rounds, and Nesterov momentum on the server (Douillard et al.,
//! "DiLoCo: Distributed Low-Communication Training of Language Models", 2023). The server sets `v ← β v + Δ̄` and
//! `w ← w + η_g (Δ̄ + β v)`, as `torch.optim.SGD` does with the gradient `−Δ̄`.
//!
//! Traffic: d down, d up. Client state: both moments (2d), and 3d more with `overlap`. Server state: w, v (2d).
//!
//! With `overlap`, a worker starts a round before that round's model exists, from a prediction of it. The prediction
//! is the server step with the worker's own change in place of the mean, as in the eager updates of Kale, Douillard
//! and Donchev (2025, arXiv:2502.12996). The formula is ours. With `s_i` the start of the round that just ended:
//!
//! `b_i ← b_i + 0.15 (s_i − w)`, then `s_i ← s_i − 0.25 (s_i − w) − b_i + η_g (1 + β) Δ_i + η_g β² v`
//!
//! If all workers take part, the mean of the predictions is the next model, so the delay adds no lag to the momentum.
//! A worker moves only part of the way to `w`, because its local run has already corrected much of its deviation. A
//! full correction overshoots, and the workers then oscillate around the model. On non-IID data a worker's change
//! differs from the mean in the same direction in every round. `b_i` learns this bias, like the integral term of a PI
//! controller.

use crate::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, RoundMetadata, Rule, Scalar, Vectors, axpy,
    fold::{Fold, Weighting},
    local::{AdamState, LocalPlan, LocalUpdateRule},
    parts::mean::{DELTA, delta_fold, named_vectors, server_vector},
    rule::{OVERLAP_START, Settings, decay, non_negative},
    scale, zeros,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The registry entry of this algorithm.
pub const RULE: Rule =
    Rule { citation: "Douillard et al., 2023, arXiv:2311.08105", ..Rule::with_weighted_form::<DiLoCo>() };

/// Fraction of its last prediction error that a worker corrects in each round.
const PULL: f64 = 0.25;
/// Fraction of each prediction error that is added to the estimated bias.
const BIAS_RATE: f64 = 0.15;
/// Name of the estimated bias `b_i` in the client state.
const BIAS: &str = "overlap.bias";
const VELOCITY: &str = "v";
/// Name of `w − η_g β v` in the client state. The next model exceeds it by `η_g (1 + β)` times the next velocity, so
/// workers need not download the velocity.
const ANCHOR: &str = "overlap.anchor";

/// The algorithm's hyperparameters, set under `[algorithm]` in a run file.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DiLoCo {
    /// Outer Nesterov momentum β, at least 0 and below 1.
    pub momentum: f64,
    /// Whether workers train the next round while they upload and download. They then see the other workers' updates
    /// one round later.
    pub overlap: bool,
    /// Outer learning rate η_g.
    pub server_lr: f64,
}

impl Default for DiLoCo {
    fn default() -> Self {
        Self { momentum: 0.9, overlap: false, server_lr: 0.7 }
    }
}

impl Settings for DiLoCo {
    const NAME: &'static str = "diloco";

    fn check(&self) -> Result<(), ParamError> {
        decay(Self::NAME, "momentum", self.momentum)?;
        non_negative(Self::NAME, "server_lr", self.server_lr)
    }
}

impl DiLoCo {
    /// Returns the predicted next model, anchor and bias. Without an anchor, the velocity is taken as zero. That
    /// error at least halves in each round.
    fn predict<S: Scalar>(&self, model: &[S], start: &[S], delta: &[S], state: &Vectors<S>) -> Vectors<S> {
        let beta = S::of(self.momentum);
        let gain = S::of(self.server_lr * (1.0 + self.momentum));
        let ratio = S::of(self.momentum / (1.0 + self.momentum));
        let anchor = state.get(ANCHOR).map_or(model, |anchor| anchor.as_slice());
        let bias = zeros(state, BIAS, model.len());
        let elements = model.iter().zip(start).zip(delta).zip(anchor.iter().zip(bias.iter()));
        let (predicted, anchor, bias) = elements
            .map(|(((w, start), delta), (anchor, bias))| {
                // η_g β v
                let drift = ratio * (*w - *anchor);
                let error = *start - *w;
                let bias = *bias + S::of(BIAS_RATE) * error;
                (*start - S::of(PULL) * error - bias + gain * *delta + beta * drift, *w - drift, bias)
            })
            .collect();
        named_vectors([(OVERLAP_START, predicted), (ANCHOR, anchor), (BIAS, bias)])
    }
}

impl<S: Scalar> Algorithm<S> for DiLoCo {
    fn server_vectors(&self) -> &'static [&'static str] {
        &[VELOCITY]
    }

    fn has_client_state(&self) -> bool {
        true
    }

    fn overlaps(&self) -> bool {
        self.overlap
    }

    fn folds(&self) -> Vec<Fold> {
        vec![delta_fold(Weighting::Uniform)]
    }

    fn plan(&self, down: &Vectors<S>, state: &Vectors<S>) -> LocalPlan<S> {
        // PyTorch's defaults. A run file's `local.optimizer` replaces them.
        let [beta1, beta2, epsilon] = [0.9, 0.999, 1e-8].map(S::of);
        LocalPlan {
            update: LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled: true },
            adam_state: Some(AdamState::from_client_state(state, down[MODEL].len())),
            ..LocalPlan::default()
        }
    }

    fn finish(&self, mut run: LocalRun<S>, down: &Vectors<S>, state: &Vectors<S>) -> Finished<S> {
        let mut next = AdamState::next_client_state(&mut run, state);
        let start = Arc::clone(&run.start);
        let delta = run.into_delta();
        if self.overlap {
            next.extend(self.predict(&down[MODEL], &start, &delta, state));
        }
        Finished { upload: named_vectors([(DELTA, delta)]), next }
    }

    fn is_elementwise(&self) -> bool {
        true
    }

    fn apply(&self, server: &mut Vectors<S>, mean: &Vectors<S>, _metadata: &RoundMetadata) {
        let (beta, lr) = (S::of(self.momentum), S::of(self.server_lr));
        let velocity = server_vector(server, VELOCITY);
        scale(velocity, beta);
        axpy(velocity, S::ONE, &mean[DELTA]);
        let velocity = Arc::clone(&server[VELOCITY]);
        for ((w, delta), v) in
            server_vector(server, MODEL).iter_mut().zip(mean[DELTA].iter()).zip(velocity.iter())
        {
            *w += lr * (*delta + beta * *v);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::initial_server_state;

    #[test]
    fn predictions_average_to_the_model_and_lose_a_constant_bias() {
        let algorithm = DiLoCo { overlap: true, ..DiLoCo::default() };
        let mut server = initial_server_state(&algorithm, Arc::new(vec![0.0_f64]));
        let mut states = [Vectors::new(), Vectors::new()];
        let metadata = RoundMetadata { included: 2, population: 2, population_before: 2 };
        for round in 0..150 {
            for (state, change) in states.iter_mut().zip([3.0, -1.0]) {
                let start = Arc::clone(state.get(OVERLAP_START).unwrap_or(&server[MODEL]));
                let end = vec![start[0] + change];
                *state = algorithm.finish(LocalRun::new(start, end, 1, 0.1), &server, state).next;
            }
            algorithm.apply(&mut server, &named_vectors([(DELTA, vec![1.0])]), &metadata);
            let [first, second] = states.each_ref().map(|state| state[OVERLAP_START][0] - server[MODEL][0]);
            assert!((first + second).abs() < 1e-9, "round {round}: {first}, {second}");
            assert!(round < 100 || first.abs() < 1e-4, "round {round}: {first}");
        }
    }
}
