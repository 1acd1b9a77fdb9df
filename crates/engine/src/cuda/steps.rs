//! Runs a plan's local training steps on a GPU. It mirrors `algorithms::local::LocalSteps` on the CPU.

use super::{
    array::DeviceArray,
    batch::DeviceBatch,
    session::{CapturedTask, GpuSession, NUMBERS, SQUARE_BLOCKS},
    stream_lane::args,
};
use crate::{EngineError, Model};
use algorithms::{
    Vector, Vectors,
    local::{ADAM_FIRST, ADAM_SECOND, DUAL, LocalPlan, LocalUpdateRule, Probe, SECOND, StepSettings},
};
use std::sync::Arc;

/// The options that determine which kernels a step launches. Numeric hyperparameters are read from GPU memory
/// instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::struct_excessive_bools, reason = "each flag enables one kernel")]
pub(super) struct StepKind {
    probe: ProbeShape,
    update: UpdateShape,
    shifted: bool,
    scaled: bool,
    clipped: bool,
    compat: bool,
    frozen: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeShape {
    Here,
    Fixed,
    Ascent,
    Merged,
    Dynamic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UpdateShape {
    Sgd,
    Sparse,
    Amsgrad,
    HeavyBall,
    Nesterov,
    Adam,
    AdamW,
}

impl UpdateShape {
    /// Returns whether the update is plain SGD, with or without momentum.
    fn descends(self) -> bool {
        matches!(self, Self::Sgd | Self::HeavyBall | Self::Nesterov)
    }

    fn has_moments(self) -> bool {
        matches!(self, Self::Amsgrad | Self::Adam | Self::AdamW)
    }
}

/// Indices into the `numbers` array. They must match `steps.cu`.
const RHO: usize = 5;
const ONE: usize = 11;
const REACH: usize = 14;

impl StepKind {
    pub(super) fn from_plan(plan: &LocalPlan, size: &StepSettings) -> Self {
        let probe = match plan.probe {
            Probe::Here => ProbeShape::Here,
            Probe::Fixed(_) => ProbeShape::Fixed,
            Probe::Ascent { .. } => ProbeShape::Ascent,
            Probe::Merged { .. } => ProbeShape::Merged,
            Probe::Dynamic { .. } => ProbeShape::Dynamic,
        };
        let update = match plan.update {
            // Custom update rules run on the CPU.
            LocalUpdateRule::Sgd | LocalUpdateRule::Own(_) => UpdateShape::Sgd,
            LocalUpdateRule::Sparse { .. } => UpdateShape::Sparse,
            LocalUpdateRule::Amsgrad { .. } => UpdateShape::Amsgrad,
            LocalUpdateRule::HeavyBall { .. } => UpdateShape::HeavyBall,
            LocalUpdateRule::Nesterov { .. } => UpdateShape::Nesterov,
            LocalUpdateRule::Adam { decoupled: false, .. } => UpdateShape::Adam,
            LocalUpdateRule::Adam { decoupled: true, .. } => UpdateShape::AdamW,
        };
        Self {
            probe,
            update,
            shifted: plan.shift.is_some(),
            scaled: plan.grad_scale != 1.0,
            clipped: size.clip.is_some(),
            compat: size.compat && !update.has_moments(),
            frozen: plan.frozen.is_some(),
        }
    }

    /// Returns the names of the vectors that the step needs besides the weights and gradient.
    fn vectors(self) -> Vec<&'static str> {
        let mut names = vec!["start"];
        match self.probe {
            ProbeShape::Here => {}
            ProbeShape::Fixed => names.extend(["probe", "fixed"]),
            ProbeShape::Ascent => names.push("probe"),
            ProbeShape::Merged => names.extend(["probe", "kept"]),
            ProbeShape::Dynamic => names.extend(["probe", "dual", "anchor"]),
        }
        match self.update {
            UpdateShape::Sgd | UpdateShape::Sparse => {}
            UpdateShape::Amsgrad => names.extend(["first", "second", "largest", "global"]),
            UpdateShape::Adam | UpdateShape::AdamW => names.extend(["first", "second"]),
            UpdateShape::HeavyBall | UpdateShape::Nesterov => names.push("velocity"),
        }
        if self.shifted {
            names.push("shift");
        }
        if self.frozen {
            names.push("frozen");
        }
        names
    }
}

/// Returns a round's hyperparameters in the order that the kernels expect.
fn numbers(plan: &LocalPlan, size: &StepSettings) -> [f32; NUMBERS] {
    let (rho, merge) = match plan.probe {
        Probe::Here | Probe::Fixed(_) => (0.0, 0.0),
        Probe::Ascent { rho } | Probe::Dynamic { rho, .. } => (rho, 0.0),
        Probe::Merged { rho, merge } => (rho, merge),
    };
    let (momentum, beta1, beta2, mix) = match plan.update {
        LocalUpdateRule::Sgd | LocalUpdateRule::Own(_) | LocalUpdateRule::Sparse { .. } => {
            (0.0, 0.0, 0.0, 0.0)
        }
        LocalUpdateRule::HeavyBall { momentum } | LocalUpdateRule::Nesterov { momentum } => {
            (momentum, 0.0, 0.0, 0.0)
        }
        LocalUpdateRule::Amsgrad { beta1, beta2, mix, .. } => (0.0, beta1, beta2, mix),
        LocalUpdateRule::Adam { beta1, beta2, .. } => (0.0, beta1, beta2, 0.0),
    };
    let threshold = if let LocalUpdateRule::Sparse { threshold } = plan.update { threshold } else { 0.0 };
    let epsilon = if let LocalUpdateRule::Adam { epsilon, .. } = plan.update { epsilon } else { 0.0 };
    let StepSettings { lr, weight_decay, clip, .. } = *size;
    let prox = plan.prox;
    let scale = plan.grad_scale;
    let clip = clip.unwrap_or(0.0);
    let given = [
        lr,
        weight_decay,
        clip,
        prox,
        scale,
        rho,
        merge,
        momentum,
        beta1,
        beta2,
        mix,
        1.0,
        threshold,
        epsilon,
    ];
    // The entries between these and the last one are computed during each step.
    let mut numbers = [0.0; NUMBERS];
    numbers[..given.len()].copy_from_slice(&given);
    numbers[NUMBERS - 1] = plan.resumed_adam().map_or(0.0, |state| state.steps as f32);
    numbers
}

impl GpuSession {
    /// Allocates the vectors that steps of this kind need.
    pub(super) fn make_vectors(&mut self, shape: StepKind) -> Result<(), EngineError> {
        shape.vectors().into_iter().try_for_each(|name| self.vector(name).map(drop))
    }

    /// Initialises the weights, hyperparameters and optimiser state for a round that starts from `start`.
    pub(super) fn begin(
        &mut self,
        start: &[f32],
        plan: &LocalPlan,
        size: &StepSettings,
    ) -> Result<(), EngineError> {
        self.lane.upload(&self.numbers, &numbers(plan, size))?;
        self.place_weights(start)?;
        let own = self.vector("start")?;
        self.lane.copy(&own, &self.weights)?;
        if let Some(shift) = &plan.shift {
            self.set("shift", shift)?;
        }
        if let Some(ranges) = &plan.frozen {
            let mut frozen = vec![0.0f32; start.len()];
            ranges.iter().for_each(|range| frozen[range.clone()].fill(1.0));
            self.set("frozen", &Arc::new(frozen))?;
        }
        match &plan.probe {
            Probe::Here | Probe::Ascent { .. } | Probe::Merged { .. } => {}
            Probe::Fixed(e) => self.set("fixed", e)?,
            Probe::Dynamic { dual, anchor, .. } => {
                self.set("dual", dual)?;
                self.set("anchor", anchor)?;
            }
        }
        match &plan.update {
            LocalUpdateRule::Sgd | LocalUpdateRule::Own(_) | LocalUpdateRule::Sparse { .. } => {}
            LocalUpdateRule::HeavyBall { .. } | LocalUpdateRule::Nesterov { .. } => self.zero("velocity")?,
            LocalUpdateRule::Adam { .. } => {
                if let Some(state) = &plan.adam_state {
                    self.set("first", &state.first)?;
                    self.set("second", &state.second)?;
                } else {
                    self.zero("first")?;
                    self.zero("second")?;
                }
            }
            LocalUpdateRule::Amsgrad { second, global, .. } => {
                self.zero("first")?;
                self.set("second", second)?;
                self.set("largest", second)?;
                self.set("global", global)?;
            }
        }
        Ok(())
    }

    fn set(&mut self, name: &'static str, values: &Vector) -> Result<(), EngineError> {
        let expected = self.weights.len();
        if values.len() != expected {
            return Err(EngineError::Length { what: "local training vector", got: values.len(), expected });
        }
        let array = self.vector(name)?;
        self.lane.upload(&array, values.as_slice())
    }

    fn zero(&mut self, name: &'static str) -> Result<(), EngineError> {
        let array = self.vector(name)?;
        self.lane.clear(&array)
    }

    /// Downloads the optimiser state that is carried over to the next round.
    pub(super) fn carried(&self, plan: &LocalPlan) -> Result<Vectors, EngineError> {
        let mut carried = Vectors::new();
        let mut take = |key: &str, name: &str| {
            let mut values = vec![0.0f32; self.weights.len()];
            self.lane.download(&mut values, self.known(name)?)?;
            carried.insert(key.to_owned(), Arc::new(values));
            Ok::<_, EngineError>(())
        };
        if let Probe::Dynamic { .. } = plan.probe {
            take(DUAL, "dual")?;
        }
        if let LocalUpdateRule::Amsgrad { .. } = plan.update {
            take(SECOND, "largest")?;
        }
        if plan.resumed_adam().is_some() {
            take(ADAM_FIRST, "first")?;
            take(ADAM_SECOND, "second")?;
        }
        Ok(carried)
    }

    fn known(&self, name: &str) -> Result<&DeviceArray, EngineError> {
        self.vectors.get(name).ok_or_else(|| EngineError::Device(format!("there is no vector `{name}`")))
    }

    /// Enqueues one training step on the current batch.
    pub(super) fn step(&self, model: &Model, feed: &DeviceBatch, shape: StepKind) -> Result<(), EngineError> {
        self.compute_gradient(model, feed, shape)?;
        self.descend(shape)?;
        if !shape.update.descends() || shape.frozen {
            self.post_process(shape)?;
            return self.round_weights();
        }
        Ok(())
    }

    /// Applies soft thresholding and restores frozen weights after the update.
    fn post_process(&self, shape: StepKind) -> Result<(), EngineError> {
        let w = &self.weights;
        let n = self.weights.len();
        if shape.update == UpdateShape::Sparse {
            self.lane.launch_elementwise("shrink", n, args![w, &self.numbers, n])?;
        }
        if shape.frozen {
            let start = self.known("start")?;
            let frozen = self.known("frozen")?;
            self.lane.launch_elementwise("restore", n, args![w, start, frozen, n])?;
        }
        Ok(())
    }

    /// Enqueues the weight update from the current gradient.
    pub(super) fn descend(&self, shape: StepKind) -> Result<(), EngineError> {
        let w = &self.weights;
        let grad = &self.gradient;
        let n = self.weights.len();
        let start = self.known("start")?;
        let numbers = &self.numbers;
        let shift = if shape.shifted { Some(self.known("shift")?) } else { None };
        if shape.scaled || shape.compat {
            self.lane.launch_elementwise(
                "correct",
                n,
                args![grad, shift, start, numbers, shape.compat, n],
            )?;
        }
        if shape.clipped {
            self.factor(true)?;
        }
        if shape.update == UpdateShape::Amsgrad {
            let [first, second] = [self.known("first")?, self.known("second")?];
            let largest = self.known("largest")?;
            let global = self.known("global")?;
            let state = args![w, grad, start, shift, first, second, largest, global];
            let rest = args![numbers, shape.clipped, n];
            return self.lane.launch_elementwise("amsgrad", n, &[state.as_slice(), rest.as_slice()].concat());
        }
        if shape.update.has_moments() {
            let state = args![w, grad, start, shift, self.known("first")?, self.known("second")?];
            let rest = args![numbers, shape.clipped, shape.update == UpdateShape::AdamW, n];
            self.lane.launch_grid("adam_start", 1, 1, args![numbers, &self.tallies.state])?;
            return self.lane.launch_elementwise("adam", n, &[state.as_slice(), rest.as_slice()].concat());
        }
        let ahead = shape.update == UpdateShape::Nesterov;
        let rolls = ahead || shape.update == UpdateShape::HeavyBall;
        let velocity = if rolls { Some(self.known("velocity")?) } else { None };
        let vectors = args![w, self.narrow.as_ref(), grad, start, shift, velocity];
        let rest = args![numbers, shape.clipped, shape.compat, ahead, n];
        self.lane.launch_elementwise(
            "descend",
            n / 4 + n % 4,
            &[vectors.as_slice(), rest.as_slice()].concat(),
        )
    }

    /// Enqueues the step's gradient, at the current weights or at the perturbed point that the plan
    /// specifies.
    fn compute_gradient(
        &self,
        model: &Model,
        feed: &DeviceBatch,
        shape: StepKind,
    ) -> Result<(), EngineError> {
        let w = &self.weights;
        let grad = &self.gradient;
        let n = self.weights.len();
        if shape.probe == ProbeShape::Here {
            return self.masked_gradient(model, w, feed, shape, true);
        }
        let probe = self.known("probe")?;
        if shape.probe == ProbeShape::Fixed {
            self.place(probe, self.known("fixed")?, ONE)?;
            return self.masked_gradient(model, probe, feed, shape, true);
        }
        self.masked_gradient(model, w, feed, shape, true)?;
        match shape.probe {
            ProbeShape::Merged => {
                self.lane.copy(self.known("kept")?, grad)?;
                self.place(probe, grad, RHO)?;
            }
            ProbeShape::Dynamic => {
                let dual = self.known("dual")?;
                let anchor = self.known("anchor")?;
                self.lane.launch_elementwise("dual_direction", n, args![grad, dual, anchor, n])?;
                self.factor(false)?;
                self.place(probe, grad, REACH)?;
                self.lane.launch_elementwise("dual_step", n, args![dual, grad, anchor, &self.numbers, n])?;
            }
            ProbeShape::Here | ProbeShape::Fixed | ProbeShape::Ascent => {
                self.factor(false)?;
                self.place(probe, grad, REACH)?;
            }
        }
        self.masked_gradient(model, probe, feed, shape, false)?;
        if shape.probe == ProbeShape::Merged {
            self.lane.launch_elementwise("merge", n, args![grad, self.known("kept")?, &self.numbers, n])?;
        }
        Ok(())
    }

    /// Enqueues the gradient at `at`, with frozen parameters masked to zero.
    fn masked_gradient(
        &self,
        model: &Model,
        at: &DeviceArray,
        feed: &DeviceBatch,
        shape: StepKind,
        counted: bool,
    ) -> Result<(), EngineError> {
        self.backward(model, at, feed, counted)?;
        if shape.frozen {
            let grad = &self.gradient;
            let n = self.gradient.len();
            self.lane.launch_elementwise("mask", n, args![grad, self.known("frozen")?, n])?;
        }
        Ok(())
    }

    /// Sets `to = w + numbers[which] · e`, the point for the next gradient.
    fn place(&self, to: &DeviceArray, e: &DeviceArray, which: usize) -> Result<(), EngineError> {
        let n = self.weights.len();
        self.lane.launch_elementwise(
            "place",
            n,
            args![to, self.narrow.as_ref(), &self.weights, e, &self.numbers, which, n],
        )
    }

    /// Computes the clipping factor, or the ascent step length, from the gradient's norm.
    fn factor(&self, clip: bool) -> Result<(), EngineError> {
        let grad = &self.gradient;
        let n = self.gradient.len();
        self.lane.launch_grid("squares", SQUARE_BLOCKS, 1, args![grad, &self.partial, n])?;
        self.lane.launch_grid("factor", 1, 1, args![&self.partial, &self.numbers, SQUARE_BLOCKS, clip])
    }
}

/// Returns the task and kernel options for a local step of `plan`.
pub(super) fn task(plan: &LocalPlan, size: &StepSettings) -> (CapturedTask, StepKind) {
    let shape = StepKind::from_plan(plan, size);
    (CapturedTask::Step(shape), shape)
}
