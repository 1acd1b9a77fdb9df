//! Reverse-mode automatic differentiation with a tape.
//!
//! Operations are recorded in a thread-local, so networks can be written as plain expressions and a tape
//! stays on one thread. Gradients are moved where possible instead of being added to zeros.

use super::{
    clipped::GradientClip,
    cuda, ops,
    tensor::{Result, Tensor, bail},
};
use std::{cell::RefCell, fmt::Debug};

thread_local! {
    static RECORDING: RefCell<Option<Vec<TapeEntry>>> = const { RefCell::new(None) };
}

/// A differentiable function of tensors.
pub(super) trait Operation: Debug {
    /// Computes the result, saving in `self` anything that the backward pass needs.
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor>;

    /// Returns the gradient of each input, given the gradient of the result. Untracked inputs may get `None`.
    fn backward(&self, inputs: &[Tensor], result: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>>;

    /// Returns the GPU implementation of this operation, if there is one. It is called before `forward`.
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        None
    }

    /// Like `backward`, but keeps the parameter gradients separate for each example. The data's first
    /// dimension is `examples`. Returns `None` if the operation does not support this.
    fn split(
        &self,
        _: &[Tensor],
        _: &Tensor,
        _: &Tensor,
        _examples: usize,
    ) -> Result<Option<PerExampleBackward>> {
        Ok(None)
    }
}

/// The per-example backward pass of one operation, before the clipping factors are known.
pub(super) struct PerExampleBackward {
    /// The gradient of the first input, if it is tracked. The other inputs are parameters.
    pub(super) input: Option<Tensor>,
    /// Squared norm of each example's gradient of the parameters.
    pub(super) squares: Vec<f64>,
    /// Computes the parameter gradients, scaling each example's contribution by its clipping factor.
    pub(super) weighted: WeightedGradientFn,
}

/// Computes parameter gradients from the examples' clipping factors.
pub(super) type WeightedGradientFn = Box<dyn FnOnce(&[f32]) -> Vec<Tensor>>;

struct TapeEntry {
    operation: Box<dyn Operation>,
    inputs: Vec<Tensor>,
    result: Tensor,
}

/// Operations of one forward pass, in order.
pub(super) struct Tape(Vec<TapeEntry>);

/// The gradients of the leaf tensors.
#[derive(Debug, Default)]
pub(super) struct Gradients(Vec<(Tensor, Tensor)>);

/// Applies `operation` to `inputs`.
pub(super) fn apply(operation: impl Operation + 'static, inputs: &[&Tensor]) -> Result<Tensor> {
    let mut operation: Box<dyn Operation> = Box::new(operation);
    if inputs.iter().any(|input| input.is_on_device()) {
        match operation.on_device() {
            Some(there) => operation = there,
            None => bail!("{operation:?} has no kernel for a GPU; train with `device = \"cpu\"`"),
        }
    }
    apply_as(operation, inputs)
}

/// Applies an operation that already matches the device of its operands.
pub(super) fn apply_as(mut operation: Box<dyn Operation>, inputs: &[&Tensor]) -> Result<Tensor> {
    let tracked = inputs.iter().any(|input| input.tracked());
    let result = operation.forward(inputs)?.tracked_if(tracked);
    if tracked {
        RECORDING.with_borrow_mut(|steps| {
            if let Some(steps) = steps {
                let inputs = inputs.iter().map(|&input| input.clone()).collect();
                steps.push(TapeEntry { operation, inputs, result: result.clone() });
            }
        });
    }
    Ok(result)
}

impl Tape {
    /// Runs `f` and records the operations that it applies to tracked tensors.
    pub(super) fn record<R>(f: impl FnOnce() -> R) -> (R, Self) {
        /// Clears the recording even if `f` panics, because it may hold borrowed buffers.
        struct End;
        impl Drop for End {
            fn drop(&mut self) {
                RECORDING.take();
            }
        }
        RECORDING.set(Some(Vec::new()));
        let _end = End;
        let result = f();
        (result, Self(RECORDING.take().unwrap_or_default()))
    }

    /// Gradients of the leaves, given the gradient `seed` of the recorded `result`.
    pub(super) fn gradients(self, result: &Tensor, seed: Tensor) -> Result<Gradients> {
        let mut found = Gradients(vec![(result.clone(), seed)]);
        for TapeEntry { operation, inputs, result } in self.0.into_iter().rev() {
            let Some(gradient) = found.take(&result) else { continue };
            let gradients = operation.backward(&inputs, &result, gradient)?;
            for (input, gradient) in inputs.iter().zip(gradients) {
                found.add(input, gradient)?;
            }
        }
        Ok(found)
    }
}

impl Tape {
    /// Returns the sum of the per-example gradients, each clipped as `clip` specifies, and their norms before
    /// clipping. Returns `None` if an operation cannot separate the examples.
    ///
    /// It takes one backward pass, because parameter gradients are formed last, once the norms are known (Bu
    /// et al. 2023, "book-keeping").
    pub(super) fn clipped(
        self,
        result: &Tensor,
        seed: Tensor,
        examples: usize,
        clip: GradientClip,
    ) -> Result<Option<(Gradients, Vec<f64>)>> {
        let mut found = Gradients(vec![(result.clone(), seed)]);
        let mut squares = vec![0.0; examples];
        let mut late = Vec::new();
        for TapeEntry { operation, inputs, result } in self.0.into_iter().rev() {
            let Some(gradient) = found.take(&result) else { continue };
            if !inputs.iter().any(Tensor::is_leaf) {
                let gradients = operation.backward(&inputs, &result, gradient)?;
                inputs.iter().zip(gradients).try_for_each(|(input, gradient)| found.add(input, gradient))?;
                continue;
            }
            let Some(split) = operation.split(&inputs, &result, &gradient, examples)? else {
                return Ok(None);
            };
            squares.iter_mut().zip(&split.squares).for_each(|(sum, square)| *sum += square);
            found.add(&inputs[0], split.input)?;
            late.push((inputs, split.weighted, split.squares));
        }
        let norms: Vec<f64> = squares.into_iter().map(f64::sqrt).collect();
        let factors: Vec<f32> = norms.iter().map(|norm| clip_factor(*norm, clip.norm())).collect();
        for (inputs, weighted, squares) in late {
            let own: Vec<f32>;
            let factors = match clip {
                GradientClip::Flat(_) => &factors,
                GradientClip::PerLayer(norm) => {
                    own = squares.into_iter().map(|square| clip_factor(square.sqrt(), norm)).collect();
                    &own
                }
            };
            for (parameter, gradient) in inputs[1..].iter().zip(weighted(factors)) {
                if found.get(parameter).is_some() {
                    // The norm for a parameter that is used twice cannot be derived from its two separate
                    // norms.
                    return Ok(None);
                }
                found.add(parameter, Some(gradient))?;
            }
        }
        Ok(Some((found, norms)))
    }
}

/// `min(1, clip / norm)`
pub(super) fn clip_factor(norm: f64, clip: f64) -> f32 {
    if norm > clip { (clip / norm) as f32 } else { 1.0 }
}

impl Gradients {
    /// Removes and returns one leaf and its gradient.
    pub(super) fn split_off(&mut self, leaf: &Tensor) -> Option<(Tensor, Tensor)> {
        self.take(leaf).map(|gradient| (leaf.clone(), gradient))
    }

    /// Collects leaves and their gradients.
    pub(super) fn from_leaves(leaves: Vec<(Tensor, Tensor)>) -> Self {
        Self(leaves)
    }

    /// Sum of the squares of all elements.
    pub(super) fn square(&self) -> f64 {
        self.0.iter().map(|(_, gradient)| ops::sum_of_squares(gradient.values())).sum()
    }

    /// Adds the gradients of `other`, or moves them if `self` is empty.
    pub(super) fn absorb(&mut self, other: Self) -> Result<()> {
        if self.0.is_empty() {
            *self = other;
            return Ok(());
        }
        other.0.into_iter().try_for_each(|(leaf, gradient)| self.add(&leaf, Some(gradient)))
    }

    /// Adds `factor` times the gradients of `other`.
    pub(super) fn add_scaled(&mut self, other: Self, factor: f32) -> Result<()> {
        for (leaf, gradient) in other.0 {
            let mut scaled = gradient.into_buffer();
            scaled.iter_mut().for_each(|v| *v *= factor);
            self.add(&leaf, Some(Tensor::new(scaled, leaf.shape())))?;
        }
        Ok(())
    }

    /// The gradient of a leaf, `None` if the result does not depend on it.
    pub(super) fn get(&self, tensor: &Tensor) -> Option<&Tensor> {
        self.0.iter().find(|(of, _)| of.is(tensor)).map(|(_, gradient)| gradient)
    }

    fn take(&mut self, tensor: &Tensor) -> Option<Tensor> {
        let place = self.0.iter().position(|(of, _)| of.is(tensor))?;
        Some(self.0.swap_remove(place).1)
    }

    fn add(&mut self, tensor: &Tensor, gradient: Option<Tensor>) -> Result<()> {
        let Some(gradient) = gradient.filter(|_| tensor.tracked()) else { return Ok(()) };
        let sum = match self.take(tensor) {
            None => gradient,
            Some(_) if gradient.is_on_device() && tensor.is_leaf() => {
                bail!("a parameter is used twice, which the GPU does not support")
            }
            Some(before) if gradient.is_on_device() => {
                cuda::ops::elementwise::added(&before, &gradient, false)?
            }
            Some(before) => {
                let late = before.late().zip(gradient.late());
                if let Some(sum) = late.and_then(|(first, second)| first.plus(second)) {
                    Tensor::from_deferred(sum, tensor.shape())
                } else {
                    let mut sum = before.into_buffer();
                    ops::add(&mut sum, gradient.values());
                    Tensor::new(sum, tensor.shape())
                }
            }
        };
        self.0.push((tensor.clone(), sum));
        Ok(())
    }
}
