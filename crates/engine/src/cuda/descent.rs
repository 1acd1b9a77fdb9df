//! The last part of a local step on a GPU, without a network: from a given gradient to the weights.
//!
//! It lets `starling bench kernels` time and check the kernels of `steps.cu` apart from a model's. Each step is the
//! first one for Adam's corrections, and what follows the descent (a threshold, frozen parts) is left out.

use super::array::Array;
use super::device::Device;
use super::lane::Lane;
use super::placement::Precision;
use super::session::Session;
use super::steps::Shape;
use crate::EngineError;
use algorithms::local::{LocalPlan, StepSize};

/// Weights on a GPU that descend along one gradient. Calls return before their work is done.
#[derive(Debug)]
pub struct Descent {
    session: Session,
    shape: Shape,
    /// Target of copies.
    spare: Array,
}

impl Descent {
    /// Brings weights, gradient and the vectors of a plan to the GPU.
    ///
    /// # Errors
    /// Fails if the lengths differ, a library is missing or there is no memory.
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

    /// Asks for a step.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn step(&self) -> Result<(), EngineError> {
        self.session.descend(self.shape)
    }

    /// Asks for a copy of the weights within the GPU's memory.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn copy(&self) -> Result<(), EngineError> {
        self.session.lane.copy(&self.spare, &self.session.weights)
    }

    /// Waits until all is done that was asked for.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn wait(&self) -> Result<(), EngineError> {
        self.session.lane.wait()
    }

    /// The weights after the steps so far.
    ///
    /// # Errors
    /// Those of the driver.
    pub fn weights(&self) -> Result<Vec<f32>, EngineError> {
        let mut weights = vec![0.0; self.session.weights.len()];
        self.session.lane.download(&mut weights, &self.session.weights)?;
        Ok(weights)
    }
}
