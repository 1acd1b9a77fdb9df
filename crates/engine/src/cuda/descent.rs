//! Runs only the weight update of a local step on a GPU, from a given gradient and without a network.
//!
//! `starling bench kernels` uses it to time and check the kernels of `steps.cu` in isolation. Adam's bias
//! correction treats every step as the first. Post-processing (thresholding and frozen ranges) is skipped.

use super::{
    array::DeviceArray, device::CudaDevice, placement::Precision, session::GpuSession, steps::StepKind,
    stream_lane::StreamLane,
};
use crate::EngineError;
use algorithms::local::{LocalPlan, StepSettings};

/// Weights on a GPU that are repeatedly updated with one fixed gradient. Calls are asynchronous.
#[derive(Debug)]
pub struct DeviceOptimiser {
    session: GpuSession,
    shape: StepKind,
    /// Target of copies.
    spare: DeviceArray,
}

impl DeviceOptimiser {
    /// Uploads the weights, the gradient and the plan's vectors to the GPU.
    ///
    /// # Errors
    /// Fails if the lengths differ, a library is missing or the GPU is out of memory.
    pub fn new(
        device: &CudaDevice,
        start: &[f32],
        gradient: &[f32],
        plan: &LocalPlan,
        size: &StepSettings,
    ) -> Result<Self, EngineError> {
        if gradient.len() != start.len() {
            return Err(EngineError::Length { what: "gradient", got: gradient.len(), expected: start.len() });
        }
        let mut session = GpuSession::new(StreamLane::new(device, Precision::F32)?, start.len())?;
        let shape = StepKind::from_plan(plan, size);
        session.make_vectors(shape)?;
        session.begin(start, plan, size)?;
        session.lane.upload(&session.gradient, gradient)?;
        let spare = session.lane.alloc_zeroed::<f32>(start.len())?;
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
