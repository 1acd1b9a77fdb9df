//! Spreads the clients of a built-in model over a simulation's GPUs.
//!
//! The GPUs are of one kind, and a local run leaves nothing on them that the next one reads. The choice of a GPU
//! therefore does not change a result.

use crate::training::{SimulationError, SimulationSetup};
use engine::Model;
use std::sync::{Mutex, MutexGuard, PoisonError};
use training::model_for;

/// A copy of a model for each GPU after the first.
#[derive(Debug)]
pub(crate) struct ModelReplicas {
    others: Vec<Model>,
    loads: Mutex<Vec<GpuLoad>>,
}

/// The work of one GPU. The order puts the least busy one first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct GpuLoad {
    running: usize,
    started: u64,
}

/// Counts a client as running on a GPU until it is dropped.
struct Lease<'a>(&'a ModelReplicas, usize);

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        self.0.loads()[self.1].running -= 1;
    }
}

impl ModelReplicas {
    /// `first` is the model on the first GPU. A model that trains on the CPU gets no copies.
    pub(crate) fn new(setup: &SimulationSetup, first: &Model) -> Result<Self, SimulationError> {
        let mut others = Vec::new();
        for placement in setup.placement.each().iter().skip(1).filter(|_| first.device().is_some()) {
            let model = model_for(&setup.spec, &setup.train);
            others.push(
                model.map_err(|error| SimulationError::Setup(error.to_string()))?.with_placement(placement),
            );
        }
        Ok(Self { loads: Mutex::new(vec![GpuLoad::default(); others.len() + 1]), others })
    }

    fn loads(&self) -> MutexGuard<'_, Vec<GpuLoad>> {
        self.loads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `work` with `first` or a copy of it, whichever is on the least busy GPU.
    pub(crate) fn with_least_busy<T>(&self, first: &Model, work: impl FnOnce(&Model) -> T) -> T {
        if self.others.is_empty() {
            return work(first);
        }
        let mut loads = self.loads();
        let index = (0..loads.len()).min_by_key(|index| loads[*index]).unwrap_or(0);
        loads[index] = GpuLoad { running: loads[index].running + 1, started: loads[index].started + 1 };
        drop(loads);
        let _lease = Lease(self, index);
        work(index.checked_sub(1).map_or(first, |other| &self.others[other]))
    }
}
