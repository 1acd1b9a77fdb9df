//! Interface to custom models, which compute the loss and gradient of a mini-batch at a flat weight vector.
//!
//! The worker handles everything else: batch sampling, the optimiser step, client state, privacy and
//! compression. Every algorithm can therefore train any model that provides gradients.

mod frozen_weights;
mod local_run;
mod micro_batches;
mod planned_steps;
mod pretrained;
mod private_steps;
mod process;
mod run_context;
mod saved_state;
mod stored_states;
mod tensor_order;
mod trainer;
mod used_records;

pub use planned_steps::{PlannedSteps, PlannedStepsResult};
pub use pretrained::{check_pretrained_data, find_pretrained_binary};
pub use pretrained::{compute_precision, request_command, serve_action};
pub use process::{
    ModelProcess, ProcessCommand, ServerProcess, SharedVector, Supervision, metrics::parse_evaluation,
};
pub use run_context::{RecordLimits, RunContext};
pub use saved_state::SavedModelState;
pub use trainer::ObjectiveTrainer;

use crate::{ProgressCallback, RecordBound};
use algorithms::{Vectors, evaluation::Metrics};
use data::Split;
use spec::ExternalModel;
use std::ops::{Deref, DerefMut};

/// Name and shape of one tensor in a model's flat vector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TensorInfo {
    /// Tensor name, following PyTorch's convention.
    pub name: String,
    /// Dimensions. Empty for a scalar.
    pub shape: Vec<usize>,
}

impl TensorInfo {
    /// Number of the tensor's elements.
    pub fn scalars(&self) -> usize {
        self.shape.iter().product()
    }
}

/// A model's tensors, grouped into trainable parameters, buffers and frozen parameters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelTensors {
    /// Trainable tensors, in their order in the flat vector.
    pub trained: Vec<TensorInfo>,
    /// Buffers that the forward pass updates, such as BatchNorm statistics.
    pub buffers: Vec<TensorInfo>,
    /// Name and hash of each frozen tensor. These must be identical on all workers. The names of fixed buffers start
    /// with [`spec::FIXED_BUFFER_PREFIX`].
    pub frozen: Vec<(String, String)>,
}

/// Optional operations that a model supports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
pub struct ModelCapabilities {
    /// Gradients of mini-batches.
    pub gradient: bool,
    /// Sums of clipped gradients of single examples.
    pub clipped_gradient: bool,
    /// Complete local runs that follow the algorithm's plan.
    pub run: bool,
    /// Complete local runs with a custom training loop.
    pub fit: bool,
    /// Evaluation of metrics.
    pub evaluate: bool,
}

impl ModelCapabilities {
    /// Returns the protocol names of the supported operations.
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

/// Returns the protocol names of everything that a model supports.
fn capability_names(objective: &impl Objective) -> Vec<String> {
    let mut names = objective.abilities().names();
    names.extend(objective.corrects_steps().then(|| ExternalModel::CORRECTED_FIT.to_owned()));
    names
}

/// Mini-batch of a local run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MiniBatch {
    /// Index into the batches passed to [`Objective::begin`].
    pub number: usize,
    /// Whether this repeats the previous batch at different weights. A repeat uses the same randomness and
    /// does not update running statistics.
    pub again: bool,
}

/// Parameters for a model's custom training loop.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FitRequest {
    /// Round number.
    pub round: u64,
    /// Learning rate of this round.
    pub lr: f32,
}

/// A round of a model's custom training loop, with its place in the run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CustomLoopRound<'a> {
    /// Round number and learning rate.
    pub request: FitRequest,
    /// Number of rounds in the run, which a learning rate schedule spans.
    pub rounds: u64,
    /// The client that trains, and its examples.
    pub client: ClientData<'a>,
    /// Number of local steps according to the run file. The loop may take a different number.
    pub steps: u32,
}

/// Result of a model's custom training loop.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FitResult {
    /// Local steps, if the loop counts them.
    pub steps: Option<u32>,
    /// Mean loss over the steps, if the loop knows it.
    pub loss: Option<f64>,
}

/// Identifies the examples of one client, which is a worker or a simulated client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientData<'a> {
    /// Client name, which seeds its random sampling.
    pub name: &'a str,
    /// Index of the client in a simulation, or among workers that share a data set. `None` selects all of the
    /// model's data.
    pub number: Option<usize>,
    /// Indices of the client's examples in a shared data set. `None` selects the whole data set.
    pub examples: Option<&'a [usize]>,
}

/// Error returned by a custom model.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ObjectiveError {
    /// The data set cannot be read. The message may reach the coordinator, so it may contain names and counts
    /// but never a value.
    #[error("{0}")]
    Data(String),
    /// The model cannot be built or does not match the run's model.
    #[error("{0}")]
    Model(String),
    /// A step failed.
    #[error("{0}")]
    Training(String),
    /// The model's process exited. If the worker started the process, opening the model restarts it.
    #[error("{0}")]
    Gone(String),
    /// The round is over for this worker.
    #[error("cancelled")]
    Cancelled,
}

/// Storage for the weights or the gradient of a local run.
#[derive(Debug)]
pub enum RunMemory {
    /// Memory that is private to this process.
    Own(Vec<f32>),
    /// Memory that is shared with the model's process, which avoids copies.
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

/// A custom model that computes the loss and gradient of mini-batches at a flat weight vector.
pub trait Objective: Send {
    /// Builds the model for a run and returns its tensors. `seed` is the run's seed.
    ///
    /// # Errors
    /// Fails if the model cannot be built with these options.
    fn open(&mut self, model: &ExternalModel, seed: u64) -> Result<ModelTensors, ObjectiveError>;

    /// Returns whether the model from the last [`Self::open`] is still usable.
    fn is_open(&self) -> bool;

    /// Returns the operations that the model supports. The result is only exact once the model is open.
    fn abilities(&self) -> ModelCapabilities;

    /// Counts the examples in a split. `client` is a simulated client's index, or `None` for the worker
    /// itself.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn examples(&mut self, client: Option<usize>, split: Split) -> Result<usize, ObjectiveError>;

    /// Returns the initial values of the trainable tensors, followed by those of the buffers.
    ///
    /// # Errors
    /// Fails if the model's process has exited.
    fn initial(&mut self, seed: u64) -> Result<Vec<f32>, ObjectiveError>;

    /// Announces the example indices of the upcoming mini-batches, so that a data loader can prefetch. Batch
    /// `k` is seeded with `seed + k`. The seed is below 2^52.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn begin(
        &mut self,
        client: Option<usize>,
        batches: &[Vec<usize>],
        seed: u64,
    ) -> Result<(), ObjectiveError>;

    /// Writes the gradient of a mini-batch's mean loss at `w` to `gradient`. Returns the loss, which may be
    /// non-finite.
    ///
    /// # Errors
    /// Fails if the model cannot compute the step.
    fn gradient(&mut self, w: &[f32], batch: MiniBatch, gradient: &mut [f32]) -> Result<f64, ObjectiveError>;

    /// Announces a DP-SGD run. Until the next [`Self::open`], the seeds of private steps are secret.
    ///
    /// # Errors
    /// If the model does not guarantee that a record's gradient is independent of the other records.
    fn begin_private(&mut self) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Writes to `sum` the sum of the per-example gradients at `w`, each clipped to the bound. An example's
    /// gradient must not depend on the other examples, or on its position among them.
    ///
    /// After `false`, [`ObjectiveError::Training`] or [`ObjectiveError::Data`], `sum` is discarded and the
    /// examples are requested one at a time. Those that fail again count as zero.
    ///
    /// # Errors
    /// Fails if the step fails or the model does not provide per-example gradients.
    fn clipped_gradient(
        &mut self,
        _w: &[f32],
        _batch: usize,
        _bound: RecordBound,
        _sum: &mut [f32],
    ) -> Result<bool, ObjectiveError> {
        let text = "`dp_sgd` clips the gradient of each example, but this model does not provide per-example gradients";
        Err(ObjectiveError::Model(text.into()))
    }

    /// Makes additional weight vectors (the algorithm's `show.NAME`) available to the loss until the next
    /// local run.
    ///
    /// # Errors
    /// Fails if the model's loss does not use additional weights.
    fn show(&mut self, _shown: &Vectors) -> Result<(), ObjectiveError> {
        Err(ObjectiveError::Model(
            "the run's algorithm passes additional weights to the loss, but this model's loss does not accept them".into(),
        ))
    }

    /// Returns storage for a local run's weights and gradient that the model accesses without copying, or
    /// `None` if it has none.
    ///
    /// # Errors
    /// Fails if the model's process has exited.
    fn memory(&mut self) -> Result<Option<[RunMemory; 2]>, ObjectiveError> {
        Ok(None)
    }

    /// Computes metrics at `w` on a client's examples of a split.
    ///
    /// # Errors
    /// Fails if the examples cannot be evaluated.
    fn evaluate(
        &mut self,
        w: &[f32],
        client: ClientData<'_>,
        split: Split,
    ) -> Result<Metrics, ObjectiveError>;

    /// Returns the class of each training example, for partitioning the data set among clients.
    ///
    /// # Errors
    /// Fails if the model does not provide labels.
    fn labels(&mut self) -> Result<Vec<u32>, ObjectiveError> {
        Err(ObjectiveError::Data("this model does not provide the class labels of its examples".into()))
    }

    /// Returns the model's thread limit, if it has one. The worker's optimiser steps use the same limit.
    fn threads(&self) -> Option<usize> {
        None
    }

    /// Returns whether a custom loop needs the example indices that [`Self::begin`] announces.
    fn reads_indices(&mut self) -> bool {
        true
    }

    /// Returns whether [`Self::walk`] can run all local steps, which avoids one request per gradient.
    fn can_walk(&mut self) -> bool {
        false
    }

    /// Returns whether [`Self::walk`] also supports a plan in which Adam resumes from an earlier round.
    fn resumes_adam(&self) -> bool {
        false
    }

    /// Runs all steps of a local run inside the model, starting from the weights `start`.
    ///
    /// # Errors
    /// Fails if a step fails, `report` cancels, or the model cannot run steps itself.
    fn walk(
        &mut self,
        _start: &[f32],
        _run: PlannedSteps<'_>,
        _report: ProgressCallback<'_>,
    ) -> Result<PlannedStepsResult, ObjectiveError> {
        Err(ObjectiveError::Training("this model cannot run local steps itself".into()))
    }

    /// Returns the example indices of one epoch if the model has its own sampler, or `None` for a uniform shuffle.
    /// The seed is below 2^52.
    ///
    /// # Errors
    /// Fails if the sampler fails.
    fn sample(&mut self, _client: ClientData<'_>, _seed: u64) -> Result<Option<Vec<usize>>, ObjectiveError> {
        Ok(None)
    }

    /// Announces the source of the learning rate for the next [`Self::fit`]. With `Some`, the run file sets no rate,
    /// and the model multiplies its own rates by this factor.
    fn set_lr_scale(&mut self, _scale: Option<f64>) {}

    /// Returns whether the model's custom training loop implements [`Self::set_step_correction`].
    fn corrects_steps(&self) -> bool {
        false
    }

    /// Sets the corrections for the next [`Self::fit`]. The loop adds `prox · (w − w₀)` to each gradient. After each step
    /// that it counts, it subtracts `lr · shift` from the weights, where `lr` is the rate of the request.
    ///
    /// # Errors
    /// Fails if the model's process has exited.
    fn set_step_correction(&mut self, _prox: f32, _shift: Option<&[f32]>) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Returns the parts of the run's weights that the model receives but does not train.
    fn frozen_ranges(&self) -> Vec<std::ops::Range<usize>> {
        Vec::new()
    }

    /// Returns whether the open model carries state between rounds, and implements [`Self::save_state`].
    fn keeps_state(&self) -> bool {
        false
    }

    /// Writes the state that the model carries between rounds, such as an optimiser's moments.
    ///
    /// # Errors
    /// Fails if the state cannot be written.
    fn save_state(&mut self, _state: &SavedModelState) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Restores the state that [`Self::save_state`] wrote in the same run.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    fn load_state(&mut self, _state: &SavedModelState) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Runs the model's custom training loop, updating `w` in place.
    ///
    /// # Errors
    /// Fails if the loop fails or the model has no custom loop.
    fn fit(&mut self, _w: &mut [f32], _run: FitRequest) -> Result<FitResult, ObjectiveError> {
        Err(ObjectiveError::Training("this model has no custom training loop".into()))
    }

    /// Runs [`Self::fit`] for a model that uses the details of the round or reports its progress.
    ///
    /// # Errors
    /// Same as [`Self::fit`]. Also fails if `report` cancels.
    fn fit_with_progress(
        &mut self,
        w: &mut [f32],
        round: CustomLoopRound<'_>,
        _report: ProgressCallback<'_>,
    ) -> Result<FitResult, ObjectiveError> {
        self.fit(w, round.request)
    }

    /// Returns the number of distinct records that the last [`Self::fit`] trained on, or `None` if it is unknown. The
    /// worker counts them itself for a model that provides gradients.
    fn records_used(&self) -> Option<u64> {
        None
    }

    /// Announces the worker and the run that the following calls belong to.
    fn set_run_context(&mut self, _context: RunContext) {}

    /// Returns the columns that the open model reads from its data, with the label last, or `None` if they are unknown.
    fn columns_used(&mut self) -> Option<Vec<String>> {
        None
    }

    /// Returns the number of each training example's group in a natural partition, or `None` if the data have no key.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    fn natural_keys(&mut self) -> Result<Option<Vec<u32>>, ObjectiveError> {
        Ok(None)
    }

    /// Sets the buffers before the first step of a local run. Models without buffers ignore the call.
    ///
    /// # Errors
    /// Fails if the model's process has exited.
    fn put_buffers(&mut self, _buffers: &[f32]) -> Result<(), ObjectiveError> {
        Ok(())
    }

    /// Returns the buffers after the last step.
    ///
    /// # Errors
    /// Fails if the model's process has exited.
    fn take_buffers(&mut self) -> Result<Vec<f32>, ObjectiveError> {
        Ok(Vec::new())
    }
}
