//! Gradients from losses alone, for models that answer and do not compute: simultaneous perturbation (SPSA, Spall 1992)
//! as black-box prompt tuning uses it (Lin et al. 2023, "Efficient Federated Prompt Tuning for Black-box Large
//! Pre-trained Models", arXiv:2310.03123; Oh et al. 2023, "BlackVIP", arXiv:2303.14773).
//!
//! ```text
//! ĝ = mean over draws of (L(w + c Δ) − L(w − c Δ)) / (2 c Δ)      element by element
//! ```
//!
//! Both sides of a draw are losses of one mini-batch. Directions follow from a key, so that a worker that restarts asks
//! the same. ĝ has no bias but that of the reach c, and the variance `‖g‖² (d − 1) E[Δ²] E[1/Δ²]`: it grows with the number
//! of parameters, and is least for signs.

use crate::{personal::Ranges, scalar::Scalar, seed};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Distribution of the elements of a direction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Law {
    /// ±1.
    #[default]
    Signs,
    /// ±[0.5, 1), as BlackVIP's code draws them.
    Segmented,
}

/// How a gradient is estimated.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Estimator {
    /// Directions that are averaged.
    pub draws: u32,
    /// Length of a step along a direction, c.
    pub reach: f64,
    /// Distribution of the directions.
    pub law: Law,
}

/// Directions of one estimate.
#[derive(Debug, Clone, Copy)]
pub struct Directions<'a> {
    /// Key from which they follow; see [`key`].
    pub key: u64,
    /// Estimates that were made with this key before: each has directions of its own.
    pub before: u32,
    /// Parts that stay where they are, and whose gradient is 0.
    pub frozen: Option<&'a Ranges>,
}

/// Key of the directions of a worker's step.
pub fn key(seed: u64, round: u64, worker: u64, step: u32) -> u64 {
    seed::derive(seed, "spsa", &[round, worker, step.into()])
}

/// Element of the direction of a draw.
pub fn element(draw: u64, index: usize, law: Law) -> f64 {
    let word = seed::mix(draw ^ index as u64);
    let sign = if word & 1 == 1 { 1.0 } else { -1.0 };
    match law {
        Law::Signs => sign,
        Law::Segmented => sign * (0.5 + seed::unit(word) / 2.0),
    }
}

impl Estimator {
    /// Overwrites `grad` by an estimate of the gradient at `w`; gives the mean of the losses that were seen. `losses` gives
    /// those of one mini-batch at two points.
    ///
    /// # Errors
    /// Those of `losses`.
    pub fn gradient<S: Scalar, E>(
        &self,
        w: &[S],
        directions: Directions<'_>,
        grad: &mut [S],
        mut losses: impl FnMut([&[S]; 2]) -> Result<[f64; 2], E>,
    ) -> Result<f64, E> {
        let Directions { key, before, frozen } = directions;
        let mut sum = vec![0.0; w.len()];
        let mut seen = 0.0;
        let mut sides = [w.to_vec(), w.to_vec()];
        for draw in 0..self.draws {
            let draw = seed::mix(key ^ u64::from(before * self.draws + draw));
            for (index, at) in w.iter().enumerate() {
                let away = self.reach * element(draw, index, self.law);
                sides[0][index] = S::of(at.wide() + away);
                sides[1][index] = S::of(at.wide() - away);
            }
            for Range { start, end } in frozen.iter().flat_map(|ranges| ranges.iter()) {
                for side in &mut sides {
                    side[*start..*end].copy_from_slice(&w[*start..*end]);
                }
            }
            let [up, down] = losses([&sides[0], &sides[1]])?;
            let slope = (up - down) / (2.0 * self.reach);
            for (index, sum) in sum.iter_mut().enumerate() {
                *sum += slope / element(draw, index, self.law);
            }
            seen += up + down;
        }
        let draws = f64::from(self.draws);
        grad.iter_mut().zip(sum).for_each(|(grad, sum)| *grad = S::of(sum / draws));
        for range in frozen.iter().flat_map(|ranges| ranges.iter()) {
            grad[range.clone()].fill(S::ZERO);
        }
        Ok(seen / (2.0 * draws))
    }
}
