//! Privacy bounds for long runs of Noisy-FedAvg and Noisy-FedProx. Each client adds Gaussian noise to its
//! upload, and neighbouring datasets differ in one record of one client.
//!
//! The composition bound ([`NoisyRun::composition`]) always holds, even against an adversary who sees every model.
//! The other bounds hold only against an adversary who sees just the last model. Each has its own
//! assumptions, and returns an error if they are not met.
//!
//! Theorems 3(a), 3(b) and 4 of "Convergent Differential Privacy Analysis for General Federated Learning: the
//! f-DP Perspective" (2024) are not valid bounds. Two rounds with linear losses already exceed them, because
//! the proof's interpolation needs a negative distance. They are in [`published`] for comparison, and nothing
//! else in the crate uses them.

use crate::{Mu, ParameterError, Positive, parameters::require};

pub mod published;

/// How one round affects the distance between the models of two neighbouring runs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RoundSensitivity {
    /// The sensitivity γ: how far one record can move the average of the clients' models.
    pub moved: f64,
    /// The expansion factor ρ: the most by which an existing distance between the two models is multiplied.
    pub growth: f64,
}

/// The step size in round `t` and local step `k` (both from 0), given a base step size μ and K local steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepSizeSchedule {
    /// The step size is always μ.
    Constant,
    /// The step size is μ/(k + 1), restarting in every round.
    Cyclic,
    /// The step size is μ/(t + 1).
    Stage,
    /// The step size is μ/(tK + k + 1).
    Continuous,
}

/// Parameters of local training. Each step's gradient is clipped to `clip`, so one record changes it by at
/// most twice that.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LocalTraining {
    /// V: largest norm of a clipped gradient.
    pub clip: Positive,
    /// m: number of clients, all of which take part in every round.
    pub clients: u32,
    /// K: local steps.
    pub steps: u32,
    /// μ: base step size.
    pub learning_rate: Positive,
    /// L: every local loss has an L-Lipschitz gradient.
    pub smoothness: Positive,
}

impl LocalTraining {
    fn step_sizes(self, schedule: StepSizeSchedule, round: u32) -> impl Iterator<Item = f64> {
        let base = self.learning_rate.get();
        let steps = f64::from(self.steps);
        let t = f64::from(round);
        (0..self.steps).map(move |k| match schedule {
            StepSizeSchedule::Constant => base,
            StepSizeSchedule::Cyclic => base / f64::from(k + 1),
            StepSizeSchedule::Stage => base / (t + 1.0),
            StepSizeSchedule::Continuous => base / (t * steps + f64::from(k) + 1.0),
        })
    }

    /// Returns the rounds of Noisy-FedAvg, with `γ = (2V/m) Σ η` and `ρ = Π (1 + ηL)` (theorem 2 with exact
    /// sums). Clipping is a projection, so it preserves the Lipschitz constant.
    pub fn fed_avg(self, schedule: StepSizeSchedule, rounds: u32) -> Vec<RoundSensitivity> {
        let round = |t| {
            let sum: f64 = self.step_sizes(schedule, t).sum();
            let ln_growth = self.step_sizes(schedule, t).map(|eta| (eta * self.smoothness.get()).ln_1p());
            let moved = 2.0 * self.clip.get() / f64::from(self.clients) * sum;
            RoundSensitivity { moved, growth: ln_growth.sum::<f64>().exp() }
        };
        (0..rounds).map(round).collect()
    }

    /// Returns the rounds of Noisy-FedProx with a constant step size and proximal weight α, with `γ =
    /// (2V/m)(1 − (1 − ηα)^K)/α` and `ρ = α/(α − L)`.
    ///
    /// # Errors
    /// Fails if α is not above L, or the step size exceeds `1/α`.
    pub fn fed_prox(self, alpha: Positive, rounds: u32) -> Result<Vec<RoundSensitivity>, ParameterError> {
        let eta = self.learning_rate.get();
        let smoothness = self.smoothness.get();
        let alpha = alpha.get();
        require(alpha > smoothness, "alpha", alpha, "a proximal weight above the smoothness")?;
        require(eta * alpha <= 1.0, "learning_rate", eta, "at most 1 over the proximal weight")?;
        let shrunk = -(f64::from(self.steps) * (-eta * alpha).ln_1p()).exp_m1();
        let moved = 2.0 * self.clip.get() / f64::from(self.clients) * shrunk / alpha;
        Ok(vec![RoundSensitivity { moved, growth: alpha / (alpha - smoothness) }; rounds as usize])
    }
}

/// The threat model: what the adversary can observe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreatModel {
    /// The adversary sees the averaged model of every round, as every client does.
    EveryModel,
    /// The adversary sees every individual upload, as a server without secure aggregation does.
    EveryUpload,
    /// The adversary sees only the last model, because a trusted aggregator publishes nothing else.
    LastModelOnly,
}

/// An assumption about the local losses or the server, in addition to smoothness.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Assumption {
    /// No further assumption.
    None,
    /// After adding each round's noise, the server projects the model onto a bounded set.
    Projected {
        /// Maximum distance between two models in the set.
        diameter: Positive,
    },
    /// Every local loss is strongly convex, changing one record changes its gradient by at most twice the
    /// clipping norm, and clipping never takes effect.
    StronglyConvex {
        /// The strong convexity constant β.
        convexity: Positive,
        /// The proximal weight of FedProx; `None` for FedAvg.
        proximal: Option<Positive>,
    },
}

/// A noisy federated run, reduced to the quantities that the bounds need.
#[derive(Debug, Clone, PartialEq)]
pub struct NoisyRun {
    /// The sensitivity and expansion factor of each round.
    pub rounds: Vec<RoundSensitivity>,
    /// Standard deviation of each client's noise, in units of the model (not a multiplier).
    pub noise: Positive,
    /// Number of clients, whose noise is averaged.
    pub clients: u32,
}

/// Why a bound does not apply.
#[derive(Debug, Clone, Copy, PartialEq, thiserror::Error)]
pub enum LongRunError {
    /// The adversary sees models other than the last one.
    #[error("this bound holds only if the adversary sees no intermediate model; use the composition bound")]
    ModelsAreSeen,
    /// A parameter is out of range.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
}

impl NoisyRun {
    fn mu(&self, square: f64) -> Result<Mu, ParameterError> {
        Mu::new((square * f64::from(self.clients)).sqrt() / self.noise.get())
    }

    /// Returns the composition bound `√m/σ·√Σγ²`, which holds for every schedule and loss and is tight for
    /// linear losses.
    ///
    /// Against an adversary who sees individual uploads, only one client's noise protects a shift that is m
    /// times as large.
    ///
    /// # Errors
    /// Fails if a parameter of the run is not finite.
    pub fn composition(&self, threat: ThreatModel) -> Result<Mu, ParameterError> {
        let square = self.rounds.iter().map(|round| round.moved * round.moved).sum::<f64>();
        let seen = if threat == ThreatModel::EveryUpload { f64::from(self.clients) } else { 1.0 };
        self.mu(square * seen)
    }

    /// Returns the best bound for the last model: the optimum of shifted interpolation (Bok, Su and
    /// Altschuler 2024), with distances constrained to be non-negative.
    ///
    /// # Errors
    /// Fails if the adversary sees earlier models, or a parameter of the run is out of range.
    pub fn last_model(&self, threat: ThreatModel, assumption: Assumption) -> Result<Mu, LongRunError> {
        if threat != ThreatModel::LastModelOnly {
            return Err(LongRunError::ModelsAreSeen);
        }
        let bad = self.rounds.iter().find(|round| !(round.growth > 0.0 && round.growth.is_finite()));
        require(bad.is_none(), "growth", bad.map_or(0.0, |round| round.growth), "a number above 0")?;
        let Assumption::Projected { diameter } = assumption else {
            return Ok(self.mu(interpolated(&self.rounds, 0.0))?);
        };
        // The analysis can restart at any round, because the two runs are never more than the diameter apart.
        // The bound first improves and then worsens with the number of remaining rounds, so try powers of two
        // and refine near the best.
        let last = |count: usize| {
            let tail = &self.rounds[self.rounds.len() - count..];
            interpolated(tail, diameter.get())
        };
        let all = interpolated(&self.rounds, 0.0);
        let mut best = (all, self.rounds.len());
        let mut count = 1;
        while count <= self.rounds.len() {
            best = if last(count) < best.0 { (last(count), count) } else { best };
            count *= 2;
        }
        let low = best.1 / 2;
        let high = (2 * best.1).min(self.rounds.len());
        let step = ((high - low) / 512).max(1);
        let near = (low.max(1)..=high).step_by(step).map(last).fold(best.0, f64::min);
        Ok(self.mu(near)?)
    }
}

/// Returns the rounds of a run with strongly convex losses, where each round is a contraction. The result is
/// exact for quadratic losses.
///
/// # Errors
/// Fails if `assumption` is not strong convexity, or the step size is too large for a contraction. The limit
/// is `2/(β + L)`, or `1/(α + L)` with a proximal weight α.
pub fn strongly_convex(
    local: LocalTraining,
    assumption: Assumption,
    rounds: u32,
) -> Result<Vec<RoundSensitivity>, ParameterError> {
    let Assumption::StronglyConvex { convexity, proximal } = assumption else {
        return Err(ParameterError {
            parameter: "convexity",
            value: 0.0,
            expected: "strongly convex losses",
        });
    };
    let eta = local.learning_rate.get();
    let smoothness = local.smoothness.get();
    let beta = convexity.get();
    require(beta <= smoothness, "convexity", beta, "at most the smoothness")?;
    let steps = f64::from(local.steps);
    let scale = 2.0 * local.clip.get() / f64::from(local.clients);
    let round = if let Some(alpha) = proximal.map(Positive::get) {
        require(
            eta * (alpha + smoothness) <= 1.0,
            "learning_rate",
            eta,
            "at most 1/(proximal + smoothness)",
        )?;
        let kept = (steps * (-eta * (alpha + beta)).ln_1p()).exp();
        let pull = alpha / (alpha + beta);
        RoundSensitivity { moved: scale * (1.0 - kept) / (alpha + beta), growth: kept + pull * (1.0 - kept) }
    } else {
        require(
            eta * (beta + smoothness) <= 2.0,
            "learning_rate",
            eta,
            "at most 2/(convexity + smoothness)",
        )?;
        let step = (1.0 - eta * beta).abs().max((1.0 - eta * smoothness).abs());
        let kept = step.powf(steps);
        RoundSensitivity { moved: scale * eta * (1.0 - kept) / (1.0 - step), growth: kept }
    };
    Ok(vec![round; rounds as usize])
}

/// A block of consecutive rounds whose scaled shifts are equal, in units of `e^{reference}`.
#[derive(Clone, Copy)]
struct PooledBlock {
    reference: f64,
    moved: f64,
    weight: f64,
}

impl PooledBlock {
    /// Returns the logarithm of the block's common scaled shift.
    fn level(self) -> f64 {
        (self.moved / self.weight).ln() + self.reference
    }

    fn joined(self, next: Self) -> Self {
        let reference = self.reference.min(next.reference);
        let scaled = |block: Self| (reference - block.reference).exp();
        Self {
            reference,
            moved: self.moved * scaled(self) + next.moved * scaled(next),
            weight: self.weight * scaled(self).powi(2) + next.weight * scaled(next).powi(2),
        }
    }
}

/// Returns the squared optimum of shifted interpolation, in units of the model: `min Σ s²` subject to
/// `z_{t+1} = ρ_t z_t + γ_t − s_t ≥ 0`, `s_t ≥ 0`, `z_0 = distance`, `z_T = 0`.
///
/// At the optimum, the shifts scaled by the cumulative growth are non-decreasing, and constant between the
/// rounds at which the distance is 0. The pool-adjacent-violators algorithm finds them in linear time.
pub fn interpolated(rounds: &[RoundSensitivity], distance: f64) -> f64 {
    let mut ln_growth = 0.0;
    let mut blocks: Vec<PooledBlock> = Vec::new();
    for (t, round) in rounds.iter().enumerate() {
        ln_growth += round.growth.ln();
        let start = if t == 0 { round.growth * distance } else { 0.0 };
        let mut block = PooledBlock { reference: ln_growth, moved: round.moved + start, weight: 1.0 };
        while let Some(last) = blocks.pop_if(|last| last.level() > block.level()) {
            block = last.joined(block);
        }
        blocks.push(block);
    }
    blocks.iter().map(|block| block.moved * block.moved / block.weight).sum()
}
