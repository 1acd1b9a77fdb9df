//! The loops of one local step over the weights, the gradient and the optimiser state.
//!
//! Large models are memory-bound, so each vector is traversed once. An optimiser that needs several loops
//! runs them block by block, while the block is in cache. Only clipping needs an extra pass beforehand, to
//! compute the norm.

#![allow(clippy::inline_always, reason = "must be inlined into `vectorised` to use wide SIMD")]

use super::{
    LocalPlan, LocalUpdateRule, StepSettings,
    chunks::{StepExecutor, StepSlices},
};
use crate::{axpy, scalar::Scalar, scale};
use kernels::simd::vectorised;
use libm::pow;

/// Number of elements per vector that the optimiser's loops process at a time.
const BLOCK: usize = 1_024;

/// The read-only inputs of a step.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepPass<'a, S> {
    pub(super) start: &'a [S],
    pub(super) plan: &'a LocalPlan<S>,
    /// The optimiser to apply, overriding the plan's. [`LocalUpdateRule::Own`] only prepares the gradient and leaves
    /// the weights unchanged.
    pub(super) update: &'a LocalUpdateRule<S>,
    pub(super) size: &'a StepSettings<S>,
    /// Number of steps already taken.
    pub(super) steps: u32,
}

/// Adam's bias correction terms `1 − βᵗ`, which compensate for moments that start at 0.
#[derive(Debug, Clone, Copy, Default)]
struct BiasCorrection {
    first: f64,
    second: f64,
}

impl<S: Scalar> StepPass<'_, S> {
    /// Updates the weights, using the gradient as scratch space.
    ///
    /// # Panics
    /// If the vectors differ in length.
    #[inline(never)]
    pub(super) fn run(&self, mut whole: StepSlices<'_, S>, threads: &dyn StepExecutor) {
        let length = whole.w.len();
        assert!(whole.grad.len() == length && self.start.len() == length, "step: lengths differ");
        assert!(
            self.shift().is_empty() || self.shift().len() == length,
            "step: the shift has the wrong length"
        );
        let factor = self.size.clip.map(|clip| {
            let squares = whole.reborrow().sum(threads, &|mut part| {
                self.prepare(&mut part);
                sum_of_squares(part.grad)
            });
            S::of((clip.wide() / (squares.sqrt() + 1e-6)).min(1.0))
        });
        let bias = self.bias_correction();
        whole.sum(threads, &|mut part| {
            while !part.w.is_empty() {
                let mut block = part.take(BLOCK);
                if factor.is_none() {
                    self.prepare(&mut block);
                }
                vectorised(
                    #[inline(always)]
                    || self.apply(block, factor.unwrap_or(S::ONE), bias),
                );
            }
            0.0
        });
    }

    fn shift(&self) -> &[S] {
        self.plan.shift.as_ref().map_or(&[], |shift| shift.as_slice())
    }

    /// Returns whether the step uses the `compat` form, which splits the proximal term around the clip.
    fn is_compat(&self) -> bool {
        self.size.compat
            && !matches!(
                self.update,
                LocalUpdateRule::Adam { .. } | LocalUpdateRule::Amsgrad { .. } | LocalUpdateRule::Own(_)
            )
    }

    /// Transforms the gradient into the vector to be clipped.
    fn prepare(&self, part: &mut StepSlices<'_, S>) {
        if self.plan.grad_scale != S::ONE {
            scale(part.grad, self.plan.grad_scale);
        }
        if self.is_compat() {
            self.add_shift(part);
            if self.plan.prox != S::ZERO {
                let start = part.matching(self.start);
                axpy(part.grad, -self.plan.prox, start);
            }
        }
    }

    fn add_shift(&self, part: &mut StepSlices<'_, S>) {
        let shift = part.matching(self.shift());
        if !shift.is_empty() {
            axpy(part.grad, S::ONE, shift);
        }
    }

    /// Clips the prepared gradient by `factor` and adds the shift.
    fn correct(&self, block: &mut StepSlices<'_, S>, factor: S) {
        if factor != S::ONE {
            scale(block.grad, factor);
        }
        self.add_shift(block);
    }

    fn bias_correction(&self) -> BiasCorrection {
        let LocalUpdateRule::Adam { beta1, beta2, .. } = *self.update else {
            return BiasCorrection::default();
        };
        let earlier = self.plan.resumed_adam().map_or(0, |state| state.steps);
        let share = |beta: S| 1.0 - pow(beta.wide(), f64::from(earlier) + f64::from(self.steps) + 1.0);
        BiasCorrection { first: share(beta1), second: share(beta2) }
    }

    #[inline(always)]
    fn apply(&self, mut block: StepSlices<'_, S>, factor: S, bias: BiasCorrection) {
        match *self.update {
            LocalUpdateRule::Sgd => self.descend(&mut block, factor),
            LocalUpdateRule::Sparse { threshold } => {
                self.descend(&mut block, factor);
                shrink(block.w, self.size.lr * threshold);
            }
            LocalUpdateRule::HeavyBall { momentum } | LocalUpdateRule::Nesterov { momentum } => {
                self.momentum_step(block, factor, momentum);
            }
            LocalUpdateRule::Adam { .. } => {
                self.correct(&mut block, factor);
                self.adam(block, bias);
            }
            LocalUpdateRule::Amsgrad { .. } => {
                self.correct(&mut block, factor);
                self.amsgrad(block);
            }
            LocalUpdateRule::Own(_) => {
                self.correct(&mut block, factor);
                let start = block.matching(self.start);
                for ((g, w), start) in block.grad.iter_mut().zip(&*block.w).zip(start) {
                    *g += self.plan.prox * (*w - *start) + self.size.weight_decay * *w;
                }
            }
        }
    }

    /// Applies plain SGD, without reading vectors whose term is zero.
    #[inline(always)]
    fn descend(&self, block: &mut StepSlices<'_, S>, factor: S) {
        let StepSettings { lr, weight_decay, .. } = *self.size;
        let prox = self.plan.prox;
        let shift = block.matching(self.shift());
        let start = block.matching(self.start);
        let each = block.w.iter_mut().zip(&*block.grad);
        if self.is_compat() {
            return each.for_each(|(w, g)| *w -= lr * (factor * *g + (weight_decay + prox) * *w));
        }
        let is_shifted = !shift.is_empty();
        let is_pulled = prox != S::ZERO;
        match (is_shifted, is_pulled) {
            (false, false) => each.for_each(|(w, g)| *w -= lr * (*g * factor + weight_decay * *w)),
            (true, false) => {
                each.zip(shift).for_each(|((w, g), v)| *w -= lr * (*g * factor + *v + weight_decay * *w));
            }
            (false, true) => each.zip(start).for_each(|((w, g), s)| {
                *w -= lr * (*g * factor + prox * (*w - *s) + weight_decay * *w);
            }),
            (true, true) => each.zip(shift).zip(start).for_each(|(((w, g), v), s)| {
                *w -= lr * (*g * factor + *v + prox * (*w - *s) + weight_decay * *w);
            }),
        }
    }

    /// Applies heavy-ball or Nesterov momentum. The state vector is `−η b`, which for heavy ball equals `w −
    /// w⁻`.
    #[inline(always)]
    fn momentum_step(&self, mut block: StepSlices<'_, S>, factor: S, momentum: S) {
        let mut before = [S::ZERO; BLOCK];
        before[..block.w.len()].copy_from_slice(block.w);
        self.descend(&mut block, factor);
        let looks_ahead = matches!(self.update, LocalUpdateRule::Nesterov { .. });
        let StepSlices { w, kept: [velocity, ..], .. } = block;
        for ((w, before), v) in w.iter_mut().zip(&before).zip(velocity) {
            *v = (*w - *before) + momentum * *v;
            *w = if looks_ahead { *w + momentum * *v } else { *before + *v };
        }
    }

    /// Applies Adam. The state vectors are the first and second moments.
    #[inline(always)]
    fn adam(&self, block: StepSlices<'_, S>, bias: BiasCorrection) {
        let LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled } = *self.update else { return };
        let StepSettings { lr, weight_decay, .. } = *self.size;
        let prox = self.plan.prox;
        let reach = S::of(lr.wide() / bias.first);
        let root = S::of(bias.second.sqrt());
        let (inside, outside) =
            if decoupled { (S::ZERO, S::ONE - lr * weight_decay) } else { (weight_decay, S::ONE) };
        // Without a proximal term `start` is multiplied by zero, so use a finite vector that is already in
        // cache.
        let start = if prox == S::ZERO { &*block.grad } else { block.matching(self.start) };
        let [first, second, _] = block.kept;
        let each = block.w.iter_mut().zip(&*block.grad).zip(start);
        for (((w, g), start), (m, v)) in each.zip(first.iter_mut().zip(second)) {
            let g = *g + prox * (*w - *start) + inside * *w;
            *m = beta1 * *m + (S::ONE - beta1) * g;
            *v = beta2 * *v + (S::ONE - beta2) * g * g;
            *w = outside * *w - reach * *m / (v.sqrt() / root + epsilon);
        }
    }

    /// Applies AMSGrad. The state vectors are both moments and the running maximum of the second.
    #[inline(always)]
    fn amsgrad(&self, block: StepSlices<'_, S>) {
        let LocalUpdateRule::Amsgrad { beta1, beta2, mix, ref global, .. } = *self.update else { return };
        let StepSettings { lr, weight_decay, .. } = *self.size;
        let prox = self.plan.prox;
        let read = block.grad.iter().zip(block.matching(self.start)).zip(block.matching(global));
        let [first, second, largest] = block.kept;
        let moments = first.iter_mut().zip(second).zip(largest);
        for ((w, ((g, start), global)), ((m, v), largest)) in block.w.iter_mut().zip(read).zip(moments) {
            let g = *g + prox * (*w - *start);
            *m = beta1 * *m + (S::ONE - beta1) * g;
            *v = beta2 * *v + (S::ONE - beta2) * g * g;
            *largest = if *v > *largest { *v } else { *largest };
            let adaptive = mix * *m / largest.sqrt();
            *w -= lr * (adaptive + (S::ONE - mix) * *global + weight_decay * *w);
        }
    }
}

/// Applies soft thresholding: `w ← sign(w) max(|w| − by, 0)`.
#[inline(always)]
fn shrink<S: Scalar>(w: &mut [S], by: S) {
    for w in w {
        *w = if *w > by {
            *w - by
        } else if *w < -by {
            *w + by
        } else {
            S::ZERO
        };
    }
}

/// Returns the sum of squares, accumulated in eight `f64` lanes.
#[inline(never)]
pub(super) fn sum_of_squares<S: Scalar>(x: &[S]) -> f64 {
    let (chunks, rest) = x.as_chunks::<8>();
    let mut lanes = [0.0_f64; 8];
    vectorised(
        #[inline(always)]
        || {
            for chunk in chunks {
                for (lane, v) in lanes.iter_mut().zip(chunk) {
                    *lane += v.wide() * v.wide();
                }
            }
        },
    );
    lanes.iter().sum::<f64>() + rest.iter().map(|v| v.wide() * v.wide()).sum::<f64>()
}
