//! One local run: what a worker does with a model, its data and a plan.
//!
//! The trait stands between the job and the engine, so that the simulator and the tests can train toy
//! objectives under the same sessions, states and transfers.

mod asking;
mod client_round;
mod cores;
mod details;
mod device;
mod examples;
mod integers;
mod loaded;
mod local;
mod local_runs;
mod measured;
pub mod memory;
pub mod objective;
mod outgoing;
mod private;
mod quantity;
mod shares;
mod steps;
mod update;

pub use algorithms::compress::packing_seed;
pub use client_round::{ClientRound, ClientUpdate, ReportedFacts, UploadPrivacy};
pub use cores::Cores;
pub use details::details;
pub use examples::{Resources, Share};
pub use integers::{RoundScale, integers};
pub use local::{EngineTrainer, local_run, model_for, scores, steps_due};
pub use local_runs::{Engine, buffers, personal_model, steps_of_round};
pub use measured::Measured;
pub use outgoing::Outgoing;
pub use private::{LocalNoise, PrivacyPlan, UploadProtection, clip_upload, clips_layers, draw_key};
pub use quantity::measure;
pub use shares::ShareMaker;
pub use steps::{ClippedGradients, EngineRecords, NoisySteps, RecordBound};

use algorithms::{LocalRun, Vector, evaluation::Details, local::LocalPlan};
use data::Split;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{ops::ControlFlow, sync::Arc};

/// A local run to be done.
#[derive(Debug, Clone)]
pub struct TrainJob {
    /// Model, data and local training.
    pub spec: Arc<RunSpec>,
    /// The round: seeds derive from it.
    pub round: u64,
    /// Learning rate of this round.
    pub lr: f32,
    /// The received model, of `prepare`'s length; the plan may start elsewhere.
    pub model: Vector,
    /// How a local step differs from plain SGD.
    pub plan: LocalPlan,
    /// Buffers that the forward pass moves, before the first step: the run ends with them in
    /// `LocalRun::carried`, under [`BUFFERS`](algorithms::buffered::BUFFERS). `None`: a worker's model goes
    /// on with those that it has, a simulated client's begins anew.
    pub buffers: Option<Vector>,
    /// Noise that this worker adds itself in a private run.
    pub private: Option<LocalNoise>,
}

impl TrainJob {
    /// Plan and key of DP-SGD, if the steps are private.
    pub fn noisy_steps(&self) -> Option<&LocalNoise> {
        self.private.as_ref().filter(|private| private.plan().noises_steps())
    }
}

/// A local run that was done.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalResult {
    /// Start, end and steps, at least 1.
    pub run: LocalRun,
    /// Training examples that the worker holds: its weight.
    pub examples: u64,
    /// Mean loss over the steps; not a number if a training loop of the model's own does not tell it.
    pub loss: f64,
}

/// An evaluation to be done.
#[derive(Debug, Clone)]
pub struct EvaluateJob {
    /// Model and data.
    pub spec: Arc<RunSpec>,
    /// The model, of `prepare`'s length.
    pub model: Vector,
    /// Buffers of its forward pass, as for [`TrainJob`].
    pub buffers: Option<Vector>,
}

/// A run's model before anybody trained it.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Opened {
    /// Names and shapes, in the order in which the tensors lie in the flat vector.
    pub tensors: Vec<(String, Vec<u64>)>,
    /// The first weights, a function of the run's seed.
    pub initial: Vec<f32>,
    /// Number of examples on which this worker trains.
    pub examples: u64,
    /// Names and shapes of what the forward pass moves, such as BatchNorm's means; built-in models have no such.
    pub buffers: Vec<(String, Vec<u64>)>,
    /// First values of the buffers.
    pub first_buffers: Vec<f32>,
    /// Names and marks of what is never trained and must be equal everywhere.
    pub frozen: Vec<(String, String)>,
}

/// Model of a worker's owner that runs may ask for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// Name in run files; `*`: any.
    pub name: String,
    /// Abilities, as `ModelOffer` on the wire lists them.
    pub can: Vec<String>,
}

/// Result of an evaluation: counts and a sum, never data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Scores {
    /// Predictions made.
    pub predictions: u64,
    /// Correct predictions.
    pub correct: u64,
    /// Sum of the losses over the predictions.
    pub loss_sum: f64,
}

/// Report of a worker's evaluation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Judged {
    /// The committed model.
    pub shared: Measured,
    /// The worker's personal model, in a run that has them.
    pub personal: Option<Scores>,
    /// Details, if the run asks for them.
    pub details: Option<Details>,
}

/// Steps done and due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Steps done.
    pub done: u64,
    /// Steps due.
    pub due: u64,
}

/// Called after each step; `Break` cancels before the next.
pub type Report<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// Why a local run did not come to its end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrainError {
    /// No such data set here, or it cannot be divided.
    #[error("{0}")]
    Data(String),
    /// The data set cannot be read.
    #[error("{text}")]
    Source {
        /// Text for the owner of the data: may quote a cell.
        text: String,
        /// Text for everybody else.
        without_cells: String,
    },
    /// The model cannot be built for the data.
    #[error("{0}")]
    Model(String),
    /// Training failed.
    #[error("{0}")]
    Training(String),
    /// The report cancelled the work.
    #[error("cancelled")]
    Cancelled,
}

impl TrainError {
    /// Text that may leave the site: the error, but for cells of its data.
    pub fn without_cells(&self) -> String {
        match self {
            Self::Source { without_cells, .. } => without_cells.clone(),
            other => other.to_string(),
        }
    }
}

/// Trains and evaluates; a function of its arguments and of the worker's data: the same job gives the
/// same bytes. Runs on a thread that may block.
pub trait Train: Send {
    /// Models of the worker's owner that this trainer can train, beside the built-in ones.
    fn offers(&self) -> Vec<Offer> {
        Vec::new()
    }

    /// Announces a job of the run with the id `run`, before any other method is called for that job. A trainer that
    /// caches data drops here what has changed on disk, and refuses a job that would not fit in memory.
    ///
    /// # Errors
    /// If the job cannot be done on this machine.
    fn begin_job(&mut self, _run: &str, _spec: &RunSpec) -> Result<(), TrainError> {
        Ok(())
    }

    /// Drops cached data that only the run with the id `run` needed.
    fn release_run(&mut self, _run: &str) {}

    /// Number of records in this worker's part of a split; `None` if the trainer cannot count them.
    ///
    /// # Errors
    /// Those of [`Self::prepare`].
    fn count_records(&mut self, _spec: &RunSpec, _split: Split) -> Result<Option<u64>, TrainError> {
        Ok(None)
    }

    /// Loads what the run needs and says how many scalars its model has, before anything is fetched.
    ///
    /// # Errors
    /// If the data set or the model is not possible here.
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError>;

    /// Name and dimensions of the model's tensors, in the order in which they lie in the flat vector.
    ///
    /// # Errors
    /// Those of [`Self::prepare`].
    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        Ok(vec![("w".to_owned(), vec![self.prepare(spec)?])])
    }

    /// Does one local run.
    ///
    /// # Errors
    /// If the loss or the weights become infinite, or `report` cancels.
    fn train(&mut self, job: &TrainJob, report: Report<'_>) -> Result<LocalResult, TrainError>;

    /// A run's model before anybody trained it: what peers begin with, whom no coordinator tells.
    ///
    /// # Errors
    /// If the data set or the model is not possible here, or this trainer only trains what it is given.
    fn open(&mut self, spec: &RunSpec) -> Result<Opened, TrainError> {
        Err(TrainError::Model(format!("this trainer cannot begin the run `{}` by itself", spec.name)))
    }

    /// Lengths of the model's layers in its vector, for runs that clip them apart.
    ///
    /// # Errors
    /// If the model is not possible here, or this trainer knows none.
    fn layers(&mut self, spec: &RunSpec) -> Result<Vec<usize>, TrainError> {
        Err(TrainError::Model(format!("this trainer knows no layers of the run `{}`", spec.name)))
    }

    /// Takes a vector that is not needed any more, whose memory the next local run may use.
    fn reuse(&mut self, vector: Vec<f32>) {
        drop(vector);
    }

    /// Evaluates on the worker's held-out data.
    ///
    /// # Errors
    /// If there is none, or `report` cancels.
    fn evaluate(&mut self, job: &EvaluateJob, report: Report<'_>) -> Result<Scores, TrainError>;

    /// Evaluates as [`Self::evaluate`] does, with metrics that the model names itself: what drivers ask for.
    ///
    /// # Errors
    /// Those of [`Self::evaluate`].
    fn measure(&mut self, job: &EvaluateJob, report: Report<'_>) -> Result<Measured, TrainError> {
        self.evaluate(job, report).map(Measured::from)
    }

    /// Confusion matrix and calibration on the held-out examples; empty where there is nothing to tell.
    ///
    /// # Errors
    /// Those of [`Self::evaluate`].
    fn details(&mut self, _job: &EvaluateJob, _report: Report<'_>) -> Result<Details, TrainError> {
        Ok(Details::default())
    }
}
