//! Local training and evaluation: the work that a client does with a model, its data and an algorithm's plan.
//!
//! The `Train` trait separates jobs from the engine, so the simulator and the tests can train toy objectives
//! with the real sessions, client state and transfers.

pub mod alone;
mod black_box;
mod bounded_evaluation;
mod client_round;
pub mod comparison;
mod dataset_cache;
pub mod device;
mod dp_sgd;
mod engine_trainer;
mod evaluation_details;
mod evaluation_result;
mod finish_update;
mod forward;
mod integer_encoding;
mod loaded_data;
mod local_runs;
pub mod memory;
mod noise_shares;
pub mod objective;
mod overlap;
mod prepare_upload;
mod regression_metrics;
pub mod scale_survey;
mod site_analysis;
mod thread_limit;
mod update_warnings;
mod upload_privacy;
pub mod value_survey;

pub use algorithms::compress::packing_seed;
pub use black_box::{QueryCapacity, evaluations_from};
pub use bounded_evaluation::measure_bounded;
pub use client_round::{ClientRound, ClientUpdate, ReportedMetadata, UploadPrivacy};
pub use dataset_cache::{DataShard, TrainerResources};
pub use dp_sgd::{ClippedGradients, EngineRecords, NoisySteps, RecordBound};
pub use engine_trainer::{EngineTrainer, local_run, model_for, scores, steps_due};
pub use evaluation_details::{DetailedResult, details, measure_in_detail};
pub use evaluation_result::EvaluationResult;
pub use integer_encoding::{RoundScale, answer_integers, integers};
pub use local_runs::{LocalRunFn, buffers, personal_model, steps_of_round};
pub use noise_shares::NoiseShareEncoder;
pub use overlap::{lookahead_job, overlapped_job};
pub use prepare_upload::PreparedUpload;
pub use regression_metrics::measure;
pub use site_analysis::{PooledCounts, SiteAnalysis};
pub use thread_limit::ThreadLimit;
pub use update_warnings::UPDATE_WARNINGS;
pub use upload_privacy::{
    LocalNoise, PrivacyPlan, UploadProtection, clip_upload, clips_layers, generate_key,
};

use algorithms::{LocalRun, Vector, evaluation::EvaluationDetails, local::LocalPlan};
use data::Split;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{ops::ControlFlow, sync::Arc};

/// Inputs of one local training run.
#[derive(Debug, Clone)]
pub struct TrainJob {
    /// Run specification: the model, the data and the local training settings.
    pub spec: Arc<RunSpec>,
    /// Round number, from which seeds are derived.
    pub round: u64,
    /// Learning rate of this round.
    pub lr: f32,
    /// The received model, with the length that `prepare` returned. The plan may choose another starting
    /// point.
    pub model: Vector,
    /// The algorithm's modifications to a plain SGD step.
    pub plan: LocalPlan,
    /// Initial values of the model's buffers, such as BatchNorm statistics. The final values are returned in
    /// `LocalRun::carried`, under [`BUFFERS`](algorithms::buffered::BUFFERS). With `None`, a worker's model
    /// keeps its current buffers and a simulated client's buffers are reinitialised.
    pub buffers: Option<Vector>,
    /// Noise that this worker adds itself in a private run.
    pub private: Option<LocalNoise>,
}

impl TrainJob {
    /// Returns the noise plan and key if the job trains with DP-SGD.
    pub fn noisy_steps(&self) -> Option<&LocalNoise> {
        self.private.as_ref().filter(|private| private.plan().noises_steps())
    }
}

/// Result of a completed local run.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalResult {
    /// Initial weights, final weights and the number of steps (at least 1).
    pub run: LocalRun,
    /// Number of the worker's training examples, used as its aggregation weight.
    pub examples: u64,
    /// Mean loss over the steps, or NaN if a custom training loop does not report it.
    pub loss: f64,
}

/// Inputs of one evaluation.
#[derive(Debug, Clone)]
pub struct EvaluateJob {
    /// Run specification, which names the model and the data.
    pub spec: Arc<RunSpec>,
    /// Weights to evaluate, with the length that `prepare` returned.
    pub model: Vector,
    /// Values of the model's buffers, as in [`TrainJob`].
    pub buffers: Option<Vector>,
}

/// The layout and initial values of a run's model.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InitialModel {
    /// Names and shapes of the trainable tensors, in their order in the flat vector.
    pub tensors: Vec<(String, Vec<u64>)>,
    /// Initial weights, derived from the run's seed.
    pub initial: Vec<f32>,
    /// Number of examples on which this worker trains.
    pub examples: u64,
    /// Names and shapes of the buffers, such as BatchNorm statistics. Built-in models have none.
    pub buffers: Vec<(String, Vec<u64>)>,
    /// Initial values of the buffers.
    pub first_buffers: Vec<f32>,
    /// Names and hashes of the frozen tensors, which must be identical on all workers.
    pub frozen: Vec<(String, String)>,
}

/// A custom model that this worker makes available to runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfferedModel {
    /// Name that run files use for the model. `*` matches any name.
    pub name: String,
    /// Supported operations, named as in the protocol's `ModelOffer` message.
    pub can: Vec<String>,
}

/// Result of an evaluation. It holds only counts and a sum, never records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct EvaluationScores {
    /// Number of predictions.
    pub predictions: u64,
    /// Number of correct predictions.
    pub correct: u64,
    /// Sum of the losses over the predictions.
    pub loss_sum: f64,
}

/// Report of a worker's evaluation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WorkerEvaluation {
    /// Results for the committed model, or for the worker's personalised form of it.
    pub shared: EvaluationResult,
    /// The same totals again, if they describe a personalised model.
    pub personal: Option<EvaluationScores>,
    /// Confusion and calibration statistics, if the run requests them.
    pub details: Option<EvaluationDetails>,
}

/// Progress of a job, in steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepProgress {
    /// Number of completed steps.
    pub done: u64,
    /// Total number of steps.
    pub due: u64,
}

/// Progress callback, called after each step. Returning `Break` cancels the job before the next step.
pub type ProgressCallback<'a> = &'a mut dyn FnMut(StepProgress) -> ControlFlow<()>;

/// Reason why a local run or an evaluation did not complete.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrainError {
    /// The data set is missing on this worker or cannot be partitioned.
    #[error("{0}")]
    Data(String),
    /// Answering would break a disclosure rule. The text names the rule and the columns, but no count and no value.
    #[error("{0}")]
    Disclosure(String),
    /// The data set cannot be read.
    #[error("{text}")]
    Source {
        /// Message for the data owner. It may quote a cell.
        text: String,
        /// Message without cell values, for anyone outside the site.
        without_cells: String,
    },
    /// The model cannot be built for the data.
    #[error("{0}")]
    Model(String),
    /// Training failed.
    #[error("{0}")]
    Training(String),
    /// The progress callback cancelled the job.
    #[error("cancelled")]
    Cancelled,
}

impl TrainError {
    /// Returns the error message without cell values, so that it may leave the site.
    pub fn without_cells(&self) -> String {
        match self {
            Self::Source { without_cells, .. } => without_cells.clone(),
            other => other.to_string(),
        }
    }
}

/// Trains and evaluates models on a worker's data.
///
/// Implementations are deterministic: the same job on the same data gives the same bytes. Methods run on a
/// thread that may block.
pub trait Train: Send {
    /// Lists the custom models that this trainer supports in addition to the built-in ones.
    fn offers(&self) -> Vec<OfferedModel> {
        Vec::new()
    }

    /// Starts a job of the run with the id `run`. Called before any other method for that job. A caching
    /// trainer drops data that has changed on disk, and rejects a job that would not fit in memory.
    ///
    /// # Errors
    /// Fails if the job cannot run on this machine.
    fn begin_job(&mut self, _run: &str, _spec: &RunSpec) -> Result<(), TrainError> {
        Ok(())
    }

    /// Drops cached data that only the run with the id `run` needed.
    fn release_run(&mut self, _run: &str) {}

    /// Takes the typed form of the latest [`TrainError::Source`], which itself holds only text.
    fn take_data_failure(&mut self) -> Option<causes::Message> {
        None
    }

    /// Returns all notes on the run's training split, once it is loaded. Their sentences are for the site's owner.
    fn data_notes(&mut self, _spec: &RunSpec) -> Vec<causes::Note> {
        Vec::new()
    }

    /// Counts the records in this worker's part of a split. Returns `None` if the trainer cannot count them.
    /// With a `person` column, all rows of a person count as one record.
    ///
    /// # Errors
    /// Same as [`Self::prepare`].
    fn count_records(&mut self, _spec: &RunSpec, _split: Split) -> Result<Option<u64>, TrainError> {
        Ok(None)
    }

    /// Counts the held-out people of each class. Returns `None` if the data have no classes, or if the trainer cannot
    /// count them.
    ///
    /// # Errors
    /// Same as [`Self::prepare`].
    fn held_out_per_class(&mut self, _spec: &RunSpec) -> Result<Option<Vec<u64>>, TrainError> {
        Ok(None)
    }

    /// Returns the training examples of a built-in model.
    fn training_examples(&mut self, _spec: &RunSpec) -> Result<data::Dataset, TrainError> {
        Err(TrainError::Model("this trainer cannot survey its data; remove `privacy.survey`".to_owned()))
    }

    /// Loads the run's data and model, and returns the number of parameters. Called before any weights are
    /// downloaded.
    ///
    /// # Errors
    /// Fails if the data set or the model is unavailable on this worker.
    fn prepare(&mut self, spec: &RunSpec) -> Result<usize, TrainError>;

    /// Returns how many updates from `round` on the query budget covers, or `None` if the run has no black-box model.
    /// `evaluates` is whether this worker also pays for federated evaluations.
    ///
    /// # Errors
    /// Same as [`Self::prepare`], or if the budget cannot be read.
    fn query_capacity(
        &mut self,
        _spec: &RunSpec,
        _round: u64,
        _evaluates: bool,
    ) -> Result<Option<QueryCapacity>, TrainError> {
        Ok(None)
    }

    /// Returns the names and shapes of the model's tensors, in their order in the flat vector.
    ///
    /// # Errors
    /// Same as [`Self::prepare`].
    fn tensors(&mut self, spec: &RunSpec) -> Result<Vec<(String, Vec<usize>)>, TrainError> {
        Ok(vec![("w".to_owned(), vec![self.prepare(spec)?])])
    }

    /// Performs one local training run.
    ///
    /// # Errors
    /// Fails if the loss or the weights become non-finite, or if `report` cancels.
    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError>;

    /// Returns the number of distinct records that entered the last call of [`Self::train`], or `None` if that is
    /// unknown. A record that was used in several epochs counts once.
    ///
    /// Under DP-SGD this is the number of records that the steps sample from, because the sample must stay secret.
    fn records_used(&self) -> Option<u64> {
        None
    }

    /// Announces the round whose model the current job evaluates, so that a custom model can add that round's training
    /// metrics.
    fn set_evaluated_round(&mut self, _round: u64) {}

    /// Returns the columns or fields that the run reads from this worker's data, with the label last. Returns `None`
    /// if they are unknown, or if the data have no named columns or cannot be read.
    fn columns_used(&mut self, _spec: &RunSpec) -> Option<Vec<String>> {
        None
    }

    /// Returns how many training records a pretrained model uses, leaves out and truncates, if that is known.
    fn record_counts(&mut self, _spec: &RunSpec) -> Option<spec::pretrained::protocol::RecordCounts> {
        None
    }

    /// Returns what became of the rows of this worker's table, if that is known.
    fn row_tally(&mut self, _spec: &RunSpec) -> Option<causes::RowTally> {
        None
    }

    /// Evaluates a model separately on up to `groups` groups of the held-out examples.
    fn measure_groups(
        &mut self,
        _job: &EvaluateJob,
        _groups: usize,
    ) -> Result<Vec<EvaluationResult>, TrainError> {
        Err(TrainError::Model("this trainer cannot evaluate a part of its held-out examples".to_owned()))
    }

    /// Returns a flag that kills delivered code while it is set. Such code cannot be relied on to stop between steps.
    fn interrupt_flag(&self) -> Arc<std::sync::atomic::AtomicBool> {
        Arc::default()
    }

    /// Returns the digest of the source files of the run's custom model, if the site installed it and its process reports one.
    fn code_digest(&mut self, _spec: &RunSpec) -> Option<String> {
        None
    }

    /// Returns the names and hashes of the frozen tensors and fixed buffers of the run's custom model.
    fn frozen_hashes(&mut self, _spec: &RunSpec) -> Vec<(String, String)> {
        Vec::new()
    }

    /// Returns the kind of device that the run's open model computes on, such as `cuda`, if that is known.
    fn device(&mut self, _spec: &RunSpec) -> Option<&'static str> {
        None
    }

    /// Sets the commit of a pretrained model's base for the run with the id `run`. Peers use this, because their run file
    /// does not record it.
    fn set_base_commit(&mut self, _run: &str, _commit: &str) {}

    /// Builds the run's initial model. Peers use this because they have no coordinator to send them one.
    ///
    /// # Errors
    /// Fails if the data set or the model is unavailable, or if this trainer cannot initialise a model.
    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        Err(TrainError::Model(format!("this trainer cannot create the initial model of run `{}`", spec.name)))
    }

    /// Returns the length of each layer in the flat vector, for per-layer clipping.
    ///
    /// # Errors
    /// Fails if the model is unavailable or this trainer does not know its layers.
    fn layers(&mut self, spec: &RunSpec) -> Result<Vec<usize>, TrainError> {
        Err(TrainError::Model(format!(
            "this trainer does not know the model's layers in run `{}`",
            spec.name
        )))
    }

    /// Takes a vector that is no longer needed, so that the next local run can reuse its allocation.
    fn reuse(&mut self, vector: Vec<f32>) {
        drop(vector);
    }

    /// Evaluates a model on the worker's held-out data.
    ///
    /// # Errors
    /// Fails if there is no held-out data or `report` cancels.
    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError>;

    /// Evaluates like [`Self::evaluate`], and includes the model's custom metrics. Drivers call this method.
    ///
    /// # Errors
    /// Same as [`Self::evaluate`].
    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        self.evaluate(job, report).map(EvaluationResult::from)
    }

    /// Evaluates each held-out record or person separately, and returns the sums of `layout` without noise.
    ///
    /// # Errors
    /// Fails if the trainer cannot do that, has no held-out data, or `report` cancels.
    fn measure_bounded(
        &mut self,
        _job: &EvaluateJob,
        _layout: &algorithms::evaluation::BoundedLayout,
        _report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        Err(TrainError::Model(
            "this trainer cannot evaluate single records, which a private run needs".to_owned(),
        ))
    }

    /// Combines [`Self::measure`] and [`Self::details`]. A classifier may add its scores to the metrics.
    ///
    /// # Errors
    /// Same as [`Self::evaluate`].
    fn measure_in_detail(&mut self, job: &EvaluateJob, report: ProgressCallback<'_>) -> DetailedResult {
        Ok((self.measure(job, report)?, self.details(job, report)?))
    }

    /// Computes the confusion matrix and calibration on the held-out examples. The result is empty if they do
    /// not apply.
    ///
    /// # Errors
    /// Same as [`Self::evaluate`].
    fn details(
        &mut self,
        _job: &EvaluateJob,
        _report: ProgressCallback<'_>,
    ) -> Result<EvaluationDetails, TrainError> {
        Ok(EvaluationDetails::default())
    }
}
