//! The one local step that every federated method here is an instance of.
//!
//! With `g` the mini-batch gradient, `s` its scale, `v` a vector that is constant during the round,
//! `λ` the prox coefficient, `w₀` the round's start, `C` the clipping norm and `η` the learning rate:
//!
//! * `clean` (default): `w ← w − η ( clip(s·g) + v + λ (w − w₀) + wd·w )`
//! * `compat`: `w ← w − η ( clip(s·g + v − λ w₀) + (wd + λ) w )`, as FL-Simulator's code does: the
//!   prox term is split around the clip, which shrinks `w` where the clip is active.
//!
//! `clip(x) = x · min(1, C / (‖x‖ + 1e-6))`, norm over the whole vector. Without an active clip the
//! two agree. Where `g` is taken, and what an adaptive method makes of it, is in [`Probe`] and
//! [`Update`]; [`LocalSteps`] does the steps of a round.

mod parts;
mod pass;
mod reach;
mod steps;

#[allow(deprecated, reason = "programs that use it")]
pub use crate::renamed::Walk;
pub use parts::{OneThread, StepTask, Threads};
pub use reach::Momentum;
pub use steps::LocalSteps;

use crate::{Vector, own::OwnStep, personal::Ranges, scalar::Scalar};
use parts::{PART, StepSlices};
use pass::{Pass, squares};

/// How the local steps of an algorithm differ from plain SGD.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalPlan<S = f32> {
    /// `s`, the scale of the mini-batch gradient.
    pub grad_scale: S,
    /// `v`, added to every gradient of the round.
    pub shift: Option<Vector<S>>,
    /// `λ`, the pull towards the round's start.
    pub prox: S,
    /// `w₀` is the received model plus this; absent: the model itself.
    pub offset: Option<Vector<S>>,
    /// Point at which the gradient is taken.
    pub probe: Probe<S>,
    /// Optimizer that moves the weights by the gradient.
    pub update: Update<S>,
    /// Whether the mean loss over the worker's examples at `w₀` is needed as well.
    pub start_loss: bool,
    /// Parts that no step changes, and whose gradient counts as zero.
    pub frozen: Option<Ranges>,
}

impl<S: Scalar> Default for LocalPlan<S> {
    fn default() -> Self {
        Self {
            grad_scale: S::ONE,
            shift: None,
            prox: S::ZERO,
            offset: None,
            probe: Probe::Here,
            update: Update::Sgd,
            start_loss: false,
            frozen: None,
        }
    }
}

/// Points at which the gradient of a step is taken. Every pass of a step uses the same mini-batch; scale, shift,
/// clip, prox and weight decay act on the last pass alone.
#[derive(Debug, Clone, PartialEq)]
pub enum Probe<S = f32> {
    /// At `w`. One pass.
    Here,
    /// At `w + e`, with `e` constant during the round (FedLESAM). One pass.
    Fixed(Vector<S>),
    /// At `w + ρ g / (‖g‖ + 1e-7)`, with `g` the gradient at `w` (SAM). Two passes.
    Ascent {
        /// `ρ`.
        rho: S,
    },
    /// `(1 − α) g₁ + α g₂`, with `g₁` the gradient at `w` and `g₂` that at `w + ρ g₁`, not normalised
    /// (FedSpeed as published). Two passes.
    Merged {
        /// `ρ`.
        rho: S,
        /// `α`.
        merge: S,
    },
    /// At `w + e` with `e = ρ q / (‖q‖ + 1e-7)`, `q = g − μ − s`; then `μ ← μ + e − s` (FedSMOO). Two
    /// passes. The run ends with `μ` as [`DUAL`].
    Dynamic {
        /// `ρ`.
        rho: S,
        /// `μ` before the first step.
        dual: Vector<S>,
        /// `s`, the server's perturbation.
        anchor: Vector<S>,
    },
}

impl<S: Scalar> Probe<S> {
    /// Gradients of a step.
    pub fn passes(&self) -> u64 {
        match self {
            Self::Here | Self::Fixed(_) => 1,
            Self::Ascent { .. } | Self::Merged { .. } | Self::Dynamic { .. } => 2,
        }
    }

    /// SAM; without a perturbation it is one pass at `w`.
    pub fn ascent(rho: S) -> Self {
        if rho == S::ZERO { Self::Here } else { Self::Ascent { rho } }
    }

    /// FedSpeed's merge; without a perturbation or a share it is one pass at `w`.
    pub fn merged(rho: S, merge: S) -> Self {
        if rho == S::ZERO || merge == S::ZERO { Self::Here } else { Self::Merged { rho, merge } }
    }
}

/// Name of what [`Probe::Dynamic`] carries out of a run.
pub const DUAL: &str = "mu";
/// Name of what [`Update::Amsgrad`] carries out of a run.
pub const SECOND: &str = "v";

/// Optimizer of the local steps. Its gradient `G` is scaled and clipped, with shift and prox.
#[derive(Debug, Clone, PartialEq)]
pub enum Update<S = f32> {
    /// `w ← w − η (G + wd·w)`.
    Sgd,
    /// FedLADA: `m ← β₁ m + (1−β₁) G`, `v ← β₂ v + (1−β₂) G²`, `v̂ ← max(v̂, v)`,
    /// `w ← w − η ( α m/√v̂ + (1−α) g_a + wd·w )`; `m` starts at 0, `v` and `v̂` at `second`, which must
    /// be positive. The run ends with `v̂` as [`SECOND`].
    Amsgrad {
        /// `β₁`.
        beta1: S,
        /// `β₂`.
        beta2: S,
        /// `α`.
        mix: S,
        /// `v` and `v̂` before the first step.
        second: Vector<S>,
        /// `g_a`, the mean direction of the last round.
        global: Vector<S>,
    },
    /// SGD, and then `w ← sign(w) max(|w| − η κ, 0)` in each element: the proximal step of `κ ‖w‖₁`.
    Sparse {
        /// `κ`.
        threshold: S,
    },
    /// Heavy ball from rest: `w⁺ = w − η (G + wd·w) + θ (w − w⁻)`, with `w⁻ = w₀` before the first step
    /// (Polyak 1964; DFedAvgM). While η is constant, as in a round, that is `torch.optim.SGD` with momentum.
    HeavyBall {
        /// `θ`.
        momentum: S,
    },
    /// Nesterov's momentum from rest, as `torch.optim.SGD` has it: `b ← θ b + G + wd·w`,
    /// `w ← w − η (G + wd·w + θ b)`.
    Nesterov {
        /// `θ`.
        momentum: S,
    },
    /// Adam from rest (Kingma and Ba 2015), as `torch.optim.Adam` has it: with `H = G + wd·w` in step t,
    /// `m ← β₁ m + (1−β₁) H`, `v ← β₂ v + (1−β₂) H²`, `w ← w − η (m / (1−β₁ᵗ)) / (√(v / (1−β₂ᵗ)) + ε)`. It clips as
    /// `clean` does.
    Adam {
        /// `β₁`.
        beta1: S,
        /// `β₂`.
        beta2: S,
        /// `ε`.
        epsilon: S,
        /// Weight decay as in `torch.optim.AdamW` (Loshchilov and Hutter 2019): `H = G`, and
        /// `w ← (1 − η wd) w` before the step.
        decoupled: bool,
    },
    /// Formulas of one's own. They clip as `clean` does.
    Own(OwnStep<S>),
}

/// Step size and regularisation of one round; constant inside the round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StepSize<S = f32> {
    /// Learning rate.
    pub lr: S,
    /// Weight decay, outside the clip.
    pub weight_decay: S,
    /// Clipping norm `C`.
    pub clip: Option<S>,
    /// The `compat` form above instead of the `clean` one.
    pub compat: bool,
}

/// One local step by [`Update::Sgd`], in place. `grad` is used as scratch and left undefined.
///
/// # Panics
/// If the four vectors differ in length.
pub fn step<S: Scalar>(w: &mut [S], grad: &mut [S], start: &[S], plan: &LocalPlan<S>, size: &StepSize<S>) {
    S::step(w, grad, start, plan, size);
}

/// Generic form of [`step`].
pub(crate) fn step_of<S: Scalar>(
    w: &mut [S],
    grad: &mut [S],
    start: &[S],
    plan: &LocalPlan<S>,
    size: &StepSize<S>,
) {
    let pass = Pass { start, plan, update: &Update::Sgd, size, steps: 0 };
    pass.run(StepSlices::whole(w, grad, &mut []), &OneThread);
}

/// L2 norm, accumulated in `f64` over parts in a fixed order.
#[inline(never)]
pub fn norm<S: Scalar>(x: &[S]) -> f64 {
    x.chunks(PART).map(squares).fold(0.0, |sum, part| sum + part).sqrt()
}

#[cfg(test)]
mod tests;
