//! A model on this worker's examples, whoever wrote it: loss and gradient of mini-batches at flat weights.
//!
//! Everything else of a local run is the worker's: which examples a step takes, the step itself, client state,
//! privacy, compression. So every algorithm trains every model that answers for gradients.

mod arrangement;
#[cfg(feature = "candle")]
mod candle;
mod planned;
mod private_steps;
mod process;
mod trainer;

#[cfg(feature = "candle")]
pub use candle::{Candle, Examples};
pub use planned::{PlannedSteps, Walked};
pub use process::{Command, Process, ServerProcess, SharedVector, wait_until_closed};
pub use trainer::ObjectiveTrainer;

use crate::{RecordBound, Report};
use algorithms::{Vectors, evaluation::Metrics};
use data::Split;
use spec::ExternalModel;
use std::ops::{Deref, DerefMut};

/// Part of a model's flat vector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorInfo {
    /// Name, as PyTorch gives it.
    pub name: String,
    /// Dimensions; none for a single number.
    pub shape: Vec<usize>,
}

impl TensorInfo {
    /// Number of the tensor's elements.
    pub fn scalars(&self) -> usize {
        self.shape.iter().product()
    }
}

/// Tensors of a model, by how they change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Anatomy {
    /// Moved by gradients, by the run's algorithm, in their order in the flat vector.
    pub trained: Vec<TensorInfo>,
    /// Moved by the forward pass, as BatchNorm's means are.
    pub buffers: Vec<TensorInfo>,
    /// Name and mark of each part that is never trained and must be equal on all workers.
    pub frozen: Vec<(String, String)>,
}

/// Optional questions that a model answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a question that a model answers or not")]
pub struct Abilities {
    /// Gradients of mini-batches.
    pub gradient: bool,
    /// Sums of clipped gradients of single examples.
    pub clipped_gradient: bool,
    /// Whole local runs by the run's plan.
    pub run: bool,
    /// Whole local runs by a training loop of its own.
    pub fit: bool,
    /// Metrics on examples.
    pub evaluate: bool,
}

impl Abilities {
    /// Names of the abilities on the wire.
    pub fn names(self) -> Vec<String> {
        let all = [
            (self.gradient, "gradient"),
            (self.clipped_gradient, "clipped_gradient"),
            (self.run, "run"),
            (self.fit, "fit"),
            (self.evaluate, "evaluate"),
        ];
        all.into_iter().filter(|(can, _)| *can).map(|(_, name)| name.to_owned()).collect()
    }
}

/// Mini-batch of a local run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MiniBatch {
    /// Place in what [`Objective::begin`] announced.
    pub number: usize,
    /// Whether it is the same batch as the last time at other weights: equal draws, and statistics do not
    /// count it again.
    pub again: bool,
}

/// Local run that a model does by a training loop of its own.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Fit {
    /// Round of the run.
    pub round: u64,
    /// Learning rate that the run gives the round.
    pub lr: f32,
}

/// Result of a training loop of the model's own.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Fitted {
    /// Local steps, if the loop counts them.
    pub steps: Option<u32>,
    /// Mean loss over the steps, if the loop knows it.
    pub loss: Option<f64>,
}

/// Examples of one client: a worker, or one of a simulation's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientData<'a> {
    /// Name, from which its random draws derive.
    pub name: &'a str,
    /// Number of the client in a simulation, or among workers that share data; `None`: it has all that the
    /// model has.
    pub number: Option<usize>,
    /// Part of a data set that all clients share; `None`: the whole.
    pub examples: Option<&'a [usize]>,
}

/// Why a model did not answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ObjectiveError {
    /// The data set cannot be read. The text may reach the coordinator: names and counts, never a value.
    #[error("{0}")]
    Data(String),
    /// The model cannot be made or is another one than the run's.
    #[error("{0}")]
    Model(String),
    /// A step failed.
    #[error("{0}")]
    Training(String),
    /// The model's process ended; opening the model starts another one, if this program may.
    #[error("{0}")]
    Gone(String),
    /// The round is over for this worker.
    #[error("cancelled")]
    Cancelled,
}

/// Memory in which a local run keeps its weights, or their gradient.
#[derive(Debug)]
pub enum RunMemory {
    /// Memory of this program alone.
    Own(Vec<f32>),
    /// Memory that the model's process sees, too, so that nothing is copied.
    Shared(SharedVector),
}

impl Deref for RunMemory {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        match self {
            Self::Own(vector) => vector,
            Self::Shared(vector) => vector,
        }
    }
}

impl DerefMut for RunMemory {
    fn deref_mut(&mut self) -> &mut [f32] {
        match self {
            Self::Own(vector) => vector,
            Self::Shared(vector) => vector,
        }
    }
}

impl From<RunMemory> for Vec<f32> {
    fn from(memory: RunMemory) -> Self {
        match memory {
            RunMemory::Own(vector) => vector,
            RunMemory::Shared(vector) => vector.to_vec(),
        }
    }
}

/// Loss and gradient of mini-batches at flat weights.
pub trait Objective: Send {
    /// Makes the model for a run and tells what it is made of. `seed` is the run's.
    ///
    /// # Errors
    /// If the model cannot be made with these options.
    fn open(&mut self, model: &ExternalModel, seed: u64) -> Result<Anatomy, ObjectiveError>;

    /// Whether the model of the last [`Self::open`] still answers.
    fn is_open(&self) -> bool;

    /// Abilities of the model; exact once it is open.
    fn abilities(&self) -> Abilities;

    /// Number of examples of a split; `client` is one of a simulation's, `None` the worker itself.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn examples(&mut self, client: Option<usize>, split: Split) -> Result<usize, ObjectiveError>;

    /// Weights before any training: what is trained, then buffers.
    ///
    /// # Errors
    /// If the model is gone.
    fn initial(&mut self, seed: u64) -> Result<Vec<f32>, ObjectiveError>;

    /// Announces the mini-batches to come by the numbers of their examples, so that a loader can read ahead.
    /// Random draws of batch `k` derive from `seed + k`; the seed is below 2^52.
    ///
    /// # Errors
    /// If the data cannot be read.
    fn begin(
        &mut self,
        client: Option<usize>,
        batches: &[Vec<usize>],
        seed: u64,
    ) -> Result<(), ObjectiveError>;

    /// Overwrites `gradient` by that of the mean loss over a mini-batch at `w`; gives the loss, which may not be
    /// finite.
    ///
    /// # Errors
    /// If the step fails.
    fn gradient(&mut self, w: &[f32], batch: MiniBatch, gradient: &mut [f32]) -> Result<f64, ObjectiveError>;

    /// Announces a DP-SGD run. Until the next [`Self::open`], the seeds of private steps are secret.
    ///
    /// # Errors
    /// If the model does not guarantee that a record's gradient is independent of the other records.
    fn begin_private(&mut self) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Overwrites `sum` by the sum of the gradients of a mini-batch's examples at `w`, each clipped to the bound.
    /// An example's gradient must not depend on the other examples, or on its position among them.
    ///
    /// After `false`, [`ObjectiveError::Training`] or [`ObjectiveError::Data`], `sum` is discarded and the examples
    /// are requested one at a time. Those that fail again count as zero.
    ///
    /// # Errors
    /// If the step fails, or the model does not tell gradients of single examples.
    fn clipped_gradient(
        &mut self,
        _w: &[f32],
        _batch: usize,
        _bound: RecordBound,
        _sum: &mut [f32],
    ) -> Result<bool, ObjectiveError> {
        let text = "`dp_sgd` clips the gradient of each example, which this model does not tell";
        Err(ObjectiveError::Model(text.into()))
    }

    /// Shows other weights to the loss, by `show.NAME`, until the next local run.
    ///
    /// # Errors
    /// If the model's loss looks at none.
    fn show(&mut self, _shown: &Vectors) -> Result<(), ObjectiveError> {
        Err(ObjectiveError::Model(
            "the run's algorithm shows weights to the loss, and this model's looks at none".into(),
        ))
    }

    /// Memory that the model looks at, for the weights and the gradient of a local run. Weights and gradients that
    /// lie there are not copied. `None`: there is none.
    ///
    /// # Errors
    /// If the model is gone.
    fn memory(&mut self) -> Result<Option<[RunMemory; 2]>, ObjectiveError> {
        Ok(None)
    }

    /// Metrics over a client's examples of a split at `w`.
    ///
    /// # Errors
    /// If the examples cannot be measured.
    fn evaluate(
        &mut self,
        w: &[f32],
        client: ClientData<'_>,
        split: Split,
    ) -> Result<Metrics, ObjectiveError>;

    /// Class of each training example, for a data set that is divided among clients.
    ///
    /// # Errors
    /// If the model does not tell them.
    fn labels(&mut self) -> Result<Vec<u32>, ObjectiveError> {
        Err(ObjectiveError::Data("this model does not tell the classes of its examples".into()))
    }

    /// Most threads that it computes with, if that is limited; the steps between its gradients keep to it, too.
    fn threads(&self) -> Option<usize> {
        None
    }

    /// Whether [`Self::walk`] does the steps of a local run, so that nobody asks for one gradient after the other.
    fn can_walk(&mut self) -> bool {
        false
    }

    /// Does the steps of a local run from `start` on.
    ///
    /// # Errors
    /// If a step fails, `report` cancels, or the model leaves the steps to its caller.
    fn walk(
        &mut self,
        _start: &[f32],
        _run: PlannedSteps<'_>,
        _report: Report<'_>,
    ) -> Result<Walked, ObjectiveError> {
        Err(ObjectiveError::Training("this model does no steps by itself".into()))
    }

    /// Does a whole local run by a loop of the model's own, from `w` and into it.
    ///
    /// # Errors
    /// If the loop fails, or the model has none.
    fn fit(&mut self, _w: &mut [f32], _run: Fit) -> Result<Fitted, ObjectiveError> {
        Err(ObjectiveError::Training("this model has no training loop of its own".into()))
    }

    /// Sets the buffers before the first step of a local run; models without buffers ignore it.
    ///
    /// # Errors
    /// If the model is gone.
    fn put_buffers(&mut self, _buffers: &[f32]) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Buffers after the last step.
    ///
    /// # Errors
    /// If the model is gone.
    fn take_buffers(&mut self) -> Result<Vec<f32>, ObjectiveError> {
        Ok(Vec::new())
    }
}
