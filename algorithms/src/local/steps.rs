//! The local steps of one round, by a plan. The caller gives gradients, and nothing else: daemons,
//! simulator and tests differ in where gradients come from only.

use super::{DUAL, LocalPlan, Probe, SECOND, StepSize, Update, add_correction, clip_factor, norm, step};
use crate::{LocalRun, Vector, Vectors, axpy, own::StepFacts, scalar::Scalar, scale};
use libm::pow;
use std::{ops::DerefMut, sync::Arc};

/// A local run under way. Memory: `2d`, and `d` for each of: an offset, a probe that is not
/// [`Probe::Here`], a merge, `μ`; `3d` for [`Update::Amsgrad`], `2d` for [`Update::Adam`], up to `2d` for a momentum.
///
/// `M` holds weights and gradient: where another process computes gradients, memory that it sees, too.
#[derive(Debug)]
pub struct LocalSteps<S = f32, M = Vec<S>> {
    w: M,
    grad: M,
    optimizer: LocalOptimizer<S>,
}

/// State of a local run beside weights and gradient, with the passes of a step.
///
/// It knows neither the memory nor the source of gradients, and the methods with passes are never inlined, so that all
/// callers share the copy that is compiled for speed (see `[profile.quick]`).
#[derive(Debug)]
struct LocalOptimizer<S> {
    start: Vector<S>,
    /// Point of the last pass, if not at `w`.
    probe: Vec<S>,
    /// `g₁` of a merge, `μ` of FedSMOO.
    kept: Vec<S>,
    moments: Option<Moments<S>>,
    /// `−η b` of a momentum: for a heavy ball `w − w⁻`.
    velocity: Vec<S>,
    /// Vectors that a step of one's own carries beside the weights.
    carried: Vec<Vec<S>>,
    plan: LocalPlan<S>,
    size: StepSize<S>,
    steps: u32,
}

#[derive(Debug)]
struct Moments<S> {
    first: Vec<S>,
    second: Vec<S>,
    /// Largest second moment so far, `v̂`; [`Update::Amsgrad`] only.
    largest: Vec<S>,
}

impl<S: Scalar> LocalSteps<S> {
    /// A run before its first step, from the received model.
    ///
    /// # Panics
    /// If a vector of the plan has another length than the model.
    pub fn new(model: &Vector<S>, plan: &LocalPlan<S>, size: StepSize<S>) -> Self {
        let zeros = || vec![S::ZERO; model.len()];
        Self::within(model, plan, size, [zeros(), zeros()])
    }
}

impl<S: Scalar, M: DerefMut<Target = [S]> + Into<Vec<S>>> LocalSteps<S, M> {
    /// A run before its first step, with the memory for weights and gradient; its content does not matter.
    ///
    /// # Panics
    /// If the memory or a vector of the plan has another length than the model.
    pub fn within(model: &Vector<S>, plan: &LocalPlan<S>, size: StepSize<S>, memory: [M; 2]) -> Self {
        let [mut w, grad] = memory;
        let optimizer = LocalOptimizer::new(model, plan, size);
        w.copy_from_slice(&optimizer.start);
        assert_eq!(grad.len(), model.len(), "memory for the gradient: lengths differ");
        Self { w, grad, optimizer }
    }

    /// The weights after the steps so far.
    pub fn weights(&self) -> &[S] {
        &self.w
    }

    /// Steps done.
    pub fn steps(&self) -> u32 {
        self.optimizer.steps
    }

    /// One step on one mini-batch. `gradient` overwrites its second argument by the gradient at its
    /// first, and is called once or twice; what it measured at its first call is given back.
    ///
    /// # Errors
    /// Those of `gradient`; the step is then not done.
    pub fn step<T, E>(&mut self, mut gradient: impl FnMut(&[S], &mut [S]) -> Result<T, E>) -> Result<T, E> {
        let Self { w, grad, optimizer } = self;
        let measured = gradient(optimizer.first_point(w), grad)?;
        optimizer.freeze(grad);
        if optimizer.plan.probe.passes() > 1 {
            gradient(optimizer.second_point(w, grad), grad)?;
            optimizer.freeze(grad);
        }
        optimizer.update(w, grad);
        Ok(measured)
    }

    /// The finished run, for [`crate::Algorithm::finish`].
    pub fn finish(self) -> LocalRun<S> {
        let Self { w, optimizer, .. } = self;
        let mut carried = Vectors::new();
        if let Probe::Dynamic { .. } = optimizer.plan.probe {
            carried.insert(DUAL.to_owned(), Arc::new(optimizer.kept));
        }
        if let (Update::Amsgrad { .. }, Some(moments)) = (&optimizer.plan.update, optimizer.moments) {
            carried.insert(SECOND.to_owned(), Arc::new(moments.largest));
        }
        if let Update::Own(own) = &optimizer.plan.update {
            carried.extend(own.carried().cloned().zip(optimizer.carried.into_iter().map(Arc::new)));
        }
        LocalRun {
            start: optimizer.start,
            end: w.into(),
            steps: optimizer.steps,
            reach: optimizer.plan.update.reach(optimizer.steps),
            lr: optimizer.size.lr,
            carried,
            start_loss: None,
            personal: None,
        }
    }
}

impl<S: Scalar> LocalOptimizer<S> {
    fn new(model: &Vector<S>, plan: &LocalPlan<S>, size: StepSize<S>) -> Self {
        let d = model.len();
        let start = plan.offset.as_ref().map_or_else(
            || Arc::clone(model),
            |offset| {
                let mut start = model.as_ref().clone();
                axpy(&mut start, S::ONE, offset);
                Arc::new(start)
            },
        );
        let (probes, kept) = match &plan.probe {
            Probe::Here => (0, Vec::new()),
            Probe::Fixed(_) | Probe::Ascent { .. } => (d, Vec::new()),
            Probe::Merged { .. } => (d, vec![S::ZERO; d]),
            Probe::Dynamic { dual, .. } => (d, dual.as_ref().clone()),
        };
        let rolls = matches!(plan.update, Update::HeavyBall { .. } | Update::Nesterov { .. });
        let moments = match &plan.update {
            Update::Sgd
            | Update::HeavyBall { .. }
            | Update::Nesterov { .. }
            | Update::Sparse { .. }
            | Update::Own(_) => None,
            Update::Adam { .. } => {
                Some(Moments { first: vec![S::ZERO; d], second: vec![S::ZERO; d], largest: Vec::new() })
            }
            Update::Amsgrad { second, .. } => {
                assert_eq!(second.len(), d, "amsgrad: lengths differ");
                let second = second.as_ref().clone();
                Some(Moments { first: vec![S::ZERO; d], largest: second.clone(), second })
            }
        };
        Self {
            start,
            // A momentum keeps the last weights there.
            probe: vec![S::ZERO; if rolls { d } else { probes }],
            kept,
            moments,
            velocity: vec![S::ZERO; if rolls { d } else { 0 }],
            carried: match &plan.update {
                Update::Own(own) => own.carried().map(|_| vec![S::ZERO; d]).collect(),
                _ => Vec::new(),
            },
            plan: plan.clone(),
            size,
            steps: 0,
        }
    }

    /// Point at which the first gradient of a step is taken.
    #[inline(never)]
    fn first_point<'a>(&'a mut self, w: &'a [S]) -> &'a [S] {
        let Probe::Fixed(e) = &self.plan.probe else { return w };
        place(&mut self.probe, w, S::ONE, e);
        &self.probe
    }

    /// Point at which the second gradient is taken, from the first.
    #[inline(never)]
    fn second_point(&mut self, w: &[S], grad: &mut [S]) -> &[S] {
        let Self { probe, kept, .. } = self;
        match &self.plan.probe {
            Probe::Here | Probe::Fixed(_) => {}
            Probe::Ascent { rho } => place(probe, w, reach(*rho, grad), grad),
            Probe::Merged { rho, .. } => {
                place(probe, w, *rho, grad);
                kept.copy_from_slice(grad);
            }
            Probe::Dynamic { rho, anchor, .. } => {
                for ((q, mu), s) in grad.iter_mut().zip(&*kept).zip(anchor.iter()) {
                    *q = *q - *mu - *s;
                }
                let reach = reach(*rho, grad);
                place(probe, w, reach, grad);
                for ((mu, q), s) in kept.iter_mut().zip(&*grad).zip(anchor.iter()) {
                    *mu += reach * *q - *s;
                }
            }
        }
        probe
    }

    /// Sets the gradient of frozen parts to zero.
    fn freeze(&self, grad: &mut [S]) {
        for range in self.plan.frozen.iter().flat_map(|ranges| ranges.iter()) {
            grad[range.clone()].fill(S::ZERO);
        }
    }

    /// Moves the weights by the last gradient of a step.
    #[inline(never)]
    fn update(&mut self, w: &mut [S], grad: &mut [S]) {
        if let Probe::Merged { merge, .. } = self.plan.probe {
            for (g, kept) in grad.iter_mut().zip(&self.kept) {
                *g = *g * merge + (S::ONE - merge) * *kept;
            }
        }
        match self.plan.update {
            Update::Sgd => self.plain(w, grad),
            Update::Sparse { threshold } => {
                self.plain(w, grad);
                shrink(w, self.size.lr * threshold);
            }
            Update::HeavyBall { momentum } => self.heavy_ball(w, grad, momentum),
            Update::Nesterov { momentum } => self.nesterov(w, grad, momentum),
            Update::Amsgrad { .. } => self.amsgrad(w, grad),
            Update::Adam { beta1, beta2, epsilon, decoupled } => {
                self.adam(w, grad, beta1, beta2, epsilon, decoupled);
            }
            Update::Own(_) => self.own(w, grad),
        }
        for range in self.plan.frozen.iter().flat_map(|ranges| ranges.iter()) {
            w[range.clone()].copy_from_slice(&self.start[range.clone()]);
        }
        self.steps += 1;
    }

    fn plain(&self, w: &mut [S], grad: &mut [S]) {
        step(w, grad, &self.start, &self.plan, &self.size);
    }

    fn heavy_ball(&mut self, w: &mut [S], grad: &mut [S], momentum: S) {
        self.probe.copy_from_slice(w);
        self.plain(w, grad);
        for ((w, before), v) in w.iter_mut().zip(&self.probe).zip(&mut self.velocity) {
            *v = (*w - *before) + momentum * *v;
            *w = *before + *v;
        }
    }

    fn nesterov(&mut self, w: &mut [S], grad: &mut [S], momentum: S) {
        self.probe.copy_from_slice(w);
        self.plain(w, grad);
        for ((w, before), v) in w.iter_mut().zip(&self.probe).zip(&mut self.velocity) {
            *v = (*w - *before) + momentum * *v;
            *w += momentum * *v;
        }
    }

    /// Leaves the gradient scaled, clipped and shifted.
    fn correct(&self, grad: &mut [S]) {
        scale(grad, self.plan.grad_scale);
        let factor = clip_factor(grad, self.size.clip);
        scale(grad, factor);
        add_correction(grad, self.plan.shift.as_ref().map_or(&[], |v| v.as_slice()), S::ZERO, &[]);
    }

    fn adam(&mut self, w: &mut [S], grad: &mut [S], beta1: S, beta2: S, epsilon: S, decoupled: bool) {
        self.correct(grad);
        let Some(Moments { first, second, .. }) = &mut self.moments else { return };
        let StepSize { lr, weight_decay, .. } = self.size;
        // Bias correction: moments that begin at 0 have reached this share of their size.
        let found = |beta: S| 1.0 - pow(beta.wide(), f64::from(self.steps) + 1.0);
        let reach = S::of(lr.wide() / found(beta1));
        let root = S::of(found(beta2).sqrt());
        let (inside, outside) =
            if decoupled { (S::ZERO, S::ONE - lr * weight_decay) } else { (weight_decay, S::ONE) };
        let each = w.iter_mut().zip(grad.iter()).zip(self.start.iter());
        for (((w, g), start), (m, v)) in each.zip(first.iter_mut().zip(second)) {
            let g = *g + self.plan.prox * (*w - *start) + inside * *w;
            *m = beta1 * *m + (S::ONE - beta1) * g;
            *v = beta2 * *v + (S::ONE - beta2) * g * g;
            *w = outside * *w - reach * *m / (v.sqrt() / root + epsilon);
        }
    }

    fn own(&mut self, w: &mut [S], grad: &mut [S]) {
        self.correct(grad);
        let Update::Own(own) = &self.plan.update else { return };
        let StepSize { lr, weight_decay, .. } = self.size;
        for ((g, w), start) in grad.iter_mut().zip(w.iter()).zip(self.start.iter()) {
            *g += self.plan.prox * (*w - *start) + weight_decay * *w;
        }
        let mut carried: Vec<&mut [S]> = vec![w];
        carried.extend(self.carried.iter_mut().map(Vec::as_mut_slice));
        own.advance(&mut carried, grad, &self.start, StepFacts { lr, number: self.steps + 1 });
    }

    fn amsgrad(&mut self, w: &mut [S], grad: &mut [S]) {
        self.correct(grad);
        let Update::Amsgrad { beta1, beta2, mix, global, .. } = &self.plan.update else { return };
        let Some(Moments { first, second, largest }) = &mut self.moments else { return };
        for (k, w) in w.iter_mut().enumerate() {
            let g = grad[k] + self.plan.prox * (*w - self.start[k]);
            first[k] = *beta1 * first[k] + (S::ONE - *beta1) * g;
            second[k] = *beta2 * second[k] + (S::ONE - *beta2) * g * g;
            if second[k] > largest[k] {
                largest[k] = second[k];
            }
            let adaptive = *mix * first[k] / largest[k].sqrt();
            *w -= self.size.lr * (adaptive + (S::ONE - *mix) * global[k] + self.size.weight_decay * *w);
        }
    }
}

/// `to = w + a · e`.
fn place<S: Scalar>(to: &mut [S], w: &[S], a: S, e: &[S]) {
    assert!(to.len() == w.len() && to.len() == e.len(), "probe: lengths differ");
    for ((to, w), e) in to.iter_mut().zip(w).zip(e) {
        *to = *w + a * *e;
    }
}

/// `w ← sign(w) max(|w| − by, 0)`.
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

/// `ρ / (‖g‖ + 1e-7)`.
fn reach<S: Scalar>(rho: S, g: &[S]) -> S {
    S::of(rho.wide() / (norm(g) + 1e-7))
}
