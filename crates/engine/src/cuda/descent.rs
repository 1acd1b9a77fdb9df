//! Runs only the weight update of a local step on a GPU, from a given gradient and without a network.
//!
//! `starling bench kernels` uses it to time and check the kernels of `steps.cu` in isolation. Adam's bias
//! correction treats every step as the first. Post-processing (thresholding and frozen ranges) is skipped.

use super::array::Array;
use super::device::Device;
use super::lane::Lane;
use super::placement::Precision;
use super::session::Session;
use super::steps::Shape;
use crate::EngineError;
use algorithms::local::{LocalPlan, StepSize};

/// Weights on a GPU that are repeatedly updated with one fixed gradient. Calls are asynchronous.
#[derive(Debug)]
pub struct Descent {
    session: Session,
    shape: Shape,
    /// Target of copies.
    spare: Array,
}

impl Descent {
    /// Uploads the weights, the gradient and the plan's vectors to the GPU.
    ///
    /// # Errors
    /// Fails if the lengths differ, a library is missing or the GPU is out of memory.
    pub fn new(
        device: &Device,
        start: &[f32],
        gradient: &[f32],
        plan: &LocalPlan,
        size: &StepSize,
    ) -> Result<Self, EngineError> {
        if gradient.len() != start.len() {
            return Err(EngineError::Length { what: "gradient", got: gradient.len(), expected: start.len() });
        }
        let mut session = Session::new(Lane::new(device, Precision::F32)?, start.len())?;
        let shape = Shape::of(plan, size);
        session.make_vectors(shape)?;
        session.begin(start, plan, size)?;
        session.lane.upload(&session.gradient, gradient)?;
        let spare = session.lane.fresh::<f32>(start.len())?;
        Ok(Self { session, shape, spare })
    }

    /// Enqueues one update step.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn step(&self) -> Result<(), EngineError> {
        self.session.descend(self.shape)
    }

    /// Enqueues a copy of the weights within GPU memory.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn copy(&self) -> Result<(), EngineError> {
        self.session.lane.copy(&self.spare, &self.session.weights)
    }

    /// Waits for all enqueued work to finish.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn wait(&self) -> Result<(), EngineError> {
        self.session.lane.wait()
    }

    /// Downloads the current weights.
    ///
    /// # Errors
    /// If the driver fails.
    pub fn weights(&self) -> Result<Vec<f32>, EngineError> {
        let mut weights = vec![0.0; self.session.weights.len()];
        self.session.lane.download(&mut weights, &self.session.weights)?;
        Ok(weights)
    }
}
