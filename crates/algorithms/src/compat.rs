//! Released names and signatures that have been replaced. This module holds only aliases and thin wrappers.
//!
//! Each `in_*` module is re-exported by the public module that it is named after.

#![allow(deprecated, reason = "released names stay available")]

use crate::{
    average::AveragingConfig,
    compress::{CompressError, Compressor, UploadCodec},
    evaluation::{PredictionSummary, assess_logits},
    local::LocalSteps,
    rule::{ParamError, in_range},
    schedule::{BatchGrowth, LearningRateSchedule},
};

impl UploadCodec {
    /// Calls [`UploadCodec::for_uploads`], taking the compressor and the feedback flag as a pair.
    ///
    /// # Errors
    /// As for [`UploadCodec::for_uploads`].
    #[deprecated(note = "use `UploadCodec::for_uploads`")]
    pub fn new(
        how: (Compressor, bool),
        shapes: Vec<(&'static str, usize)>,
        tensors: &[Vec<usize>],
    ) -> Result<Self, CompressError> {
        Self::for_uploads(how.0, how.1, shapes, tensors)
    }
}

/// Calls [`assess_logits`], taking `classes` and `top` as a pair.
#[deprecated(note = "use `assess_logits`")]
pub fn read(logits: &[f32], labels: &[u32], sizes: (usize, usize)) -> PredictionSummary {
    assess_logits(logits, labels, sizes.0, sizes.1)
}

/// Calls [`in_range`], taking the algorithm name and the key as a pair.
///
/// # Errors
/// As for [`in_range`].
#[deprecated(note = "use `in_range`")]
pub fn within(
    key: (&'static str, &'static str),
    value: f64,
    holds: impl Fn(f32) -> bool,
    expected: &'static str,
) -> Result<(), ParamError> {
    in_range(key.0, key.1, value, holds, expected)
}

/// Earlier name of [`LocalSteps`].
#[deprecated(note = "use `LocalSteps`")]
pub type Walk<S = f32, M = Vec<S>> = LocalSteps<S, M>;

impl AveragingConfig {
    /// [`AveragingConfig::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`AveragingConfig::validate`] does.
    #[deprecated(note = "use `AveragingConfig::validate`")]
    pub fn check(&self, rounds: u64) -> Result<(), String> {
        self.validate(rounds).map_err(|error| error.to_string())
    }
}

impl LearningRateSchedule {
    /// [`LearningRateSchedule::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`LearningRateSchedule::validate`] does.
    #[deprecated(note = "use `LearningRateSchedule::validate`")]
    pub fn check(&self) -> Result<(), String> {
        self.validate().map_err(|error| error.to_string())
    }
}

impl BatchGrowth {
    /// [`BatchGrowth::validate`] with the error as text.
    ///
    /// # Errors
    /// Fails as [`BatchGrowth::validate`] does.
    #[deprecated(note = "use `BatchGrowth::validate`")]
    pub fn check(&self, first: usize) -> Result<(), String> {
        self.validate(first).map_err(|error| error.to_string())
    }
}

/// Earlier name of [`crate::evaluation::ConfidenceBin`].
#[deprecated(note = "use `ConfidenceBin`")]
pub type Part = crate::evaluation::ConfidenceBin;

pub(crate) mod in_root {
    use crate::vectors::{Vectors, concatenate};
    use std::borrow::Cow;

    #[doc(hidden)]
    #[deprecated(note = "use `model_buffers`")]
    pub use crate::model_buffers as buffered;

    #[doc(hidden)]
    #[deprecated(note = "use `custom`")]
    pub use crate::custom as own;

    #[doc(hidden)]
    #[deprecated(note = "use `concatenate`")]
    pub fn end_to_end(vectors: &Vectors) -> Cow<'_, [f32]> {
        concatenate(vectors)
    }

    pub use super::in_rule::RoundFacts;

    pub use super::in_rule::fresh_server;
}

pub(crate) mod in_average {
    use crate::{
        Vectors,
        average::{AverageKind, AveragingConfig, EmaConfig, SwaConfig},
    };

    #[doc(hidden)]
    #[deprecated(note = "use `AveragingConfig`")]
    pub type Averages = AveragingConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `EmaConfig`")]
    pub type Ema = EmaConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `SwaConfig`")]
    pub type Swa = SwaConfig;

    #[doc(hidden)]
    #[deprecated(note = "use `AverageKind`")]
    pub use crate::average::AverageKind as Average;

    impl AveragingConfig {
        #[doc(hidden)]
        #[deprecated(note = "use `enabled`")]
        pub fn kept(&self) -> impl Iterator<Item = (AverageKind, u64)> {
            Self::enabled(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `update`")]
        pub fn take(&self, server: &mut Vectors, round: u64) {
            Self::update(self, server, round);
        }
    }
}

pub(crate) mod in_cohort {

    #[doc(hidden)]
    #[deprecated(note = "use `sampler`")]
    pub use crate::cohort::sampler as draw;
}

pub(crate) mod in_cohort_diverse {
    use crate::cohort::diverse::{LabelProfile, MultinoulliBudget};

    #[doc(hidden)]
    #[deprecated(note = "use `LabelProfile`")]
    pub type Profile<'a> = LabelProfile<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `MultinoulliBudget`")]
    pub type Effort = MultinoulliBudget;
}

pub(crate) mod in_cohort_sampler {
    use crate::cohort::sampler::CohortCandidate;

    #[doc(hidden)]
    #[deprecated(note = "use `CohortSampler`")]
    pub use crate::cohort::sampler::CohortSampler as Sampler;

    #[doc(hidden)]
    #[deprecated(note = "use `QuotaPolicy`")]
    pub use crate::cohort::sampler::QuotaPolicy as Quotas;

    #[doc(hidden)]
    #[deprecated(note = "use `DiversityMethod`")]
    pub use crate::cohort::sampler::DiversityMethod as Method;

    #[doc(hidden)]
    #[deprecated(note = "use `CohortCandidate`")]
    pub type Candidate<'a> = CohortCandidate<'a>;
}

pub(crate) mod in_combine {
    use crate::combine::{Combiner, PairwiseDistances};

    #[doc(hidden)]
    #[deprecated(note = "use `PairwiseDistances`")]
    pub type Distances = PairwiseDistances;

    #[doc(hidden)]
    #[deprecated(note = "use `CombinerInput`")]
    pub use crate::combine::CombinerInput as Needs;

    impl Combiner {
        #[doc(hidden)]
        #[deprecated(note = "use `min_updates`")]
        pub fn needed(&self) -> usize {
            Self::min_updates(self)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `CombinePlan`")]
    pub use crate::combine::CombinePlan as Choice;
}

pub(crate) mod in_combine_attacks {
    use crate::combine::attacks::alie_z_score;

    #[doc(hidden)]
    #[deprecated(note = "use `ByzantineAttack`")]
    pub use crate::combine::attacks::ByzantineAttack as Attack;

    #[doc(hidden)]
    #[deprecated(note = "use `alie_z_score`")]
    pub fn little_enough(workers: usize, attackers: usize) -> f64 {
        alie_z_score(workers, attackers)
    }
}

pub(crate) mod in_compress {
    use crate::compress::{CompressedUpdate, EncodedVector, MatrixShape, UploadCodec};

    #[doc(hidden)]
    #[deprecated(note = "use `CompressedUpdate`")]
    pub type Feedback = CompressedUpdate;

    #[doc(hidden)]
    #[deprecated(note = "use `MatrixShape`")]
    pub type Matrix = MatrixShape;

    #[doc(hidden)]
    #[deprecated(note = "use `UploadCodec`")]
    pub type Packing = UploadCodec;

    #[doc(hidden)]
    #[deprecated(note = "use `EncodedVector`")]
    pub type Packed = EncodedVector;

    impl UploadCodec {
        #[doc(hidden)]
        #[deprecated(note = "use `wire_lengths`")]
        pub fn wire(&self) -> Vec<(&'static str, usize)> {
            Self::wire_lengths(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `kept_lengths`")]
        pub fn left(&self) -> Vec<(&'static str, usize)> {
            Self::kept_lengths(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `kept_positions`")]
        pub fn places(&self, name: &str, seed: u64) -> Option<(Vec<usize>, usize)> {
            Self::kept_positions(self, name, seed)
        }
    }
}

pub(crate) mod in_custom {
    use crate::{
        RoundMetadata, Vectors,
        custom::{
            AlgorithmProgram, CustomStep, FormulaInputs, MeanSpec, PeerProgram, ServerStep, ServerStepError,
            ServerStepInput, intern_names,
        },
    };

    #[doc(hidden)]
    #[deprecated(note = "use `ServerStepInput`")]
    pub type ServerQuestion<'a> = ServerStepInput<'a>;

    impl AlgorithmProgram {
        #[doc(hidden)]
        #[deprecated(note = "use `has_external_step`")]
        pub fn is_beside(&self) -> bool {
            Self::has_external_step(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `run_external_step`")]
        pub fn step_beside(
            &self,
            step: Option<&dyn ServerStep>,
            server: &Vectors,
            means: &mut Vectors,
            metadata: &RoundMetadata,
            waits: &dyn Fn() -> bool,
        ) -> Result<(), ServerStepError> {
            Self::run_external_step(self, step, server, means, metadata, waits)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `FormulaNode`")]
    pub use crate::custom::FormulaNode as Node;

    #[doc(hidden)]
    #[deprecated(note = "use `ElementwiseOp`")]
    pub use crate::custom::ElementwiseOp as Op;

    #[doc(hidden)]
    #[deprecated(note = "use `VectorSource`")]
    pub use crate::custom::VectorSource as Source;

    #[doc(hidden)]
    #[deprecated(note = "use `FormulaInputs`")]
    pub type Inputs<'a, 'f, S> = FormulaInputs<'a, 'f, S>;

    #[doc(hidden)]
    #[deprecated(note = "use `intern_names`")]
    pub fn lasting(names: &[&str]) -> &'static [&'static str] {
        intern_names(names)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `CustomStep`")]
    pub type OwnStep<S = f32> = CustomStep<S>;

    #[doc(hidden)]
    #[deprecated(note = "use `TrainingOutput`")]
    pub use crate::custom::TrainingOutput as Task;

    impl PeerProgram {
        #[doc(hidden)]
        #[deprecated(note = "use `extra_vector_count`")]
        pub fn beside(&self) -> usize {
            Self::extra_vector_count(self)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmProgram`")]
    pub type Program = AlgorithmProgram;

    #[doc(hidden)]
    #[deprecated(note = "use `MeanSpec`")]
    pub type Mean = MeanSpec;

    #[doc(hidden)]
    #[deprecated(note = "use `MeanDivisor`")]
    pub use crate::custom::MeanDivisor as Over;
}

pub(crate) mod in_estimate {
    use crate::estimate::{
        PerturbationDirections, PerturbationDistribution, SpsaEstimator, direction_element, direction_key,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `PerturbationDistribution`")]
    pub use crate::estimate::PerturbationDistribution as Law;

    #[doc(hidden)]
    #[deprecated(note = "use `SpsaEstimator`")]
    pub type Estimator = SpsaEstimator;

    #[doc(hidden)]
    #[deprecated(note = "use `PerturbationDirections`")]
    pub type Directions<'a> = PerturbationDirections<'a>;

    #[doc(hidden)]
    #[deprecated(note = "use `direction_key`")]
    pub fn key(seed: u64, round: u64, worker: u64, step: u32) -> u64 {
        direction_key(seed, round, worker, step)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `direction_element`")]
    pub fn element(draw: u64, index: usize, law: PerturbationDistribution) -> f64 {
        direction_element(draw, index, law)
    }
}

pub(crate) mod in_evaluation {
    use crate::evaluation::{
        BestMetric, CalibrationEstimate, CalibrationSample, ClassMetrics, ClientSpread, ConfusionCell,
        ConfusionMatrix, EarlyStopping, EvaluationDetails, MetricGoal, ModelSelection, PooledEvaluation,
        PredictionSummary, RoundScore, ScoreBin, ScoreHistograms, SelectionCriteria, local_accuracies,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `ClassMetrics`")]
    pub type ByClass = ClassMetrics;

    #[doc(hidden)]
    #[deprecated(note = "use `CalibrationSample`")]
    pub type Sample = CalibrationSample;

    #[doc(hidden)]
    #[deprecated(note = "use `CalibrationEstimate`")]
    pub type Calibration = CalibrationEstimate;

    #[doc(hidden)]
    #[deprecated(note = "use `ClientSpread`")]
    pub type Spread = ClientSpread;

    #[doc(hidden)]
    #[deprecated(note = "use `local_accuracies`")]
    pub fn own_accuracies<'a>(
        hits: &[bool],
        examples: usize,
        clients: impl Iterator<Item = &'a [u32]>,
    ) -> Vec<f64> {
        local_accuracies(hits, examples, clients)
    }

    impl ClientSpread {
        #[doc(hidden)]
        #[deprecated(note = "use `from_scores`")]
        pub fn of(values: Vec<f64>) -> Option<Self> {
            Self::from_scores(values)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `from_losses`")]
        pub fn of_losses(values: Vec<f64>) -> Option<Self> {
            Self::from_losses(values)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `MetricTransform`")]
    pub use crate::evaluation::MetricTransform as Function;

    #[doc(hidden)]
    #[deprecated(note = "use `MetricGoal`")]
    pub use crate::evaluation::MetricGoal as Goal;

    impl MetricGoal {
        #[doc(hidden)]
        #[deprecated(note = "use `for_metric`")]
        pub fn of(name: &str) -> Self {
            Self::for_metric(name)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `PredictionSummary`")]
    pub type Assessment = PredictionSummary;

    #[doc(hidden)]
    #[deprecated(note = "use `ConfusionMatrix`")]
    pub type Confusion = ConfusionMatrix;

    #[doc(hidden)]
    #[deprecated(note = "use `ScoreBin`")]
    pub type ScorePart = ScoreBin;

    #[doc(hidden)]
    #[deprecated(note = "use `ScoreHistograms`")]
    pub type Ranking = ScoreHistograms;

    #[doc(hidden)]
    #[deprecated(note = "use `BestMetric`")]
    pub type Criterion = BestMetric;

    #[doc(hidden)]
    #[deprecated(note = "use `EarlyStopping`")]
    pub type Patience = EarlyStopping;

    #[doc(hidden)]
    #[deprecated(note = "use `SelectionCriteria`")]
    pub type Criteria = SelectionCriteria;

    #[doc(hidden)]
    #[deprecated(note = "use `RoundScore`")]
    pub type Scored = RoundScore;

    #[doc(hidden)]
    #[deprecated(note = "use `ModelSelection`")]
    pub type Selection = ModelSelection;

    impl ModelSelection {
        #[doc(hidden)]
        #[deprecated(note = "use `record`")]
        pub fn judge(&mut self, round: u64, value: Option<f64>, criteria: &SelectionCriteria) {
            Self::record(self, round, value, criteria);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `should_stop`")]
        pub fn is_over(&self, criteria: &SelectionCriteria) -> bool {
            Self::should_stop(self, criteria)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `may_stop`")]
        pub fn may_be_over(&self, criteria: &SelectionCriteria, committed: u64, rounds: u64) -> bool {
            Self::may_stop(self, criteria, committed, rounds)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `reset_patience`")]
        pub fn rest(&mut self) {
            Self::reset_patience(self);
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ConfusionCell`")]
    pub type Cell = ConfusionCell;

    #[doc(hidden)]
    #[deprecated(note = "use `EvaluationDetails`")]
    pub type Details = EvaluationDetails;

    #[doc(hidden)]
    #[deprecated(note = "use `PooledEvaluation`")]
    pub type Tally = PooledEvaluation;

    impl EvaluationDetails {
        #[doc(hidden)]
        #[deprecated(note = "use `from_summary`")]
        pub fn of(seen: &PredictionSummary) -> Self {
            Self::from_summary(seen)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `is_consistent`")]
        pub fn is_possible(&self, predictions: u64, correct: u64) -> bool {
            Self::is_consistent(self, predictions, correct)
        }
    }
}

pub(crate) mod in_fold {
    use crate::fold::{Accumulator, UploadMetadata, find_out_of_range};

    #[doc(hidden)]
    #[deprecated(note = "use `UploadMetadata`")]
    pub type UploadFacts = UploadMetadata;

    #[doc(hidden)]
    #[deprecated(note = "use `find_out_of_range`")]
    pub fn impossible(sum: &[i64], uploads: usize) -> Option<usize> {
        find_out_of_range(sum, uploads)
    }

    impl Accumulator {
        #[doc(hidden)]
        #[deprecated(note = "use `begin_parallel_add`")]
        pub fn parts(&mut self, metadata: &UploadMetadata) -> (&mut [i64], f64) {
            Self::begin_parallel_add(self, metadata)
        }
    }
}

pub(crate) mod in_local {
    use crate::{
        Vector,
        local::{LocalPlan, LocalSteps, LocalUpdateRule, Momentum, StepSettings},
        scalar::Scalar,
    };
    use std::ops::DerefMut;

    #[doc(hidden)]
    #[deprecated(note = "use `StepExecutor`")]
    pub use crate::local::StepExecutor as Threads;

    impl Momentum {
        #[doc(hidden)]
        #[deprecated(note = "use `effective_steps`")]
        pub fn reach(self, steps: u32) -> f64 {
            Self::effective_steps(self, steps)
        }
    }

    impl<S: Scalar> LocalUpdateRule<S> {
        #[doc(hidden)]
        #[deprecated(note = "use `effective_steps`")]
        pub fn reach(&self, steps: u32) -> f64 {
            Self::effective_steps(self, steps)
        }
    }

    #[doc(hidden)]
    #[deprecated(note = "use `LocalUpdateRule`")]
    pub use crate::local::LocalUpdateRule as Update;

    #[doc(hidden)]
    #[deprecated(note = "use `StepSettings`")]
    pub type StepSize<S = f32> = StepSettings<S>;

    impl<S: Scalar, M: DerefMut<Target = [S]> + Into<Vec<S>>> LocalSteps<S, M> {
        #[doc(hidden)]
        #[deprecated(note = "use `with_memory`")]
        pub fn within(model: &Vector<S>, plan: &LocalPlan<S>, size: StepSettings<S>, memory: [M; 2]) -> Self {
            Self::with_memory(model, plan, size, memory)
        }
    }
}

pub(crate) mod in_model_buffers {
    use crate::model_buffers::BufferAggregation;

    #[doc(hidden)]
    #[deprecated(note = "use `BufferAggregation`")]
    pub type Buffered<S = f32> = BufferAggregation<S>;
}

pub(crate) mod in_personal {
    use crate::{
        Vectors,
        personal::{IndexRanges, PersonalLayers, PersonalTraining},
        scalar::Scalar,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `PersonalTraining`")]
    pub type Effort = PersonalTraining;

    #[doc(hidden)]
    #[deprecated(note = "use `IndexRanges`")]
    pub type Ranges = IndexRanges;

    #[doc(hidden)]
    #[deprecated(note = "use `PersonalLayers`")]
    pub type Own = PersonalLayers;

    impl PersonalLayers {
        #[doc(hidden)]
        #[deprecated(note = "use `personal`")]
        pub fn own(&self) -> &IndexRanges {
            Self::personal(self)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `zero_personal`")]
        pub fn blank<S: Scalar>(&self, upload: &mut Vectors<S>) {
            Self::zero_personal::<S>(self, upload);
        }

        #[doc(hidden)]
        #[deprecated(note = "use `expand_shared`")]
        pub fn spread<S: Scalar>(&self, parts: &[S]) -> Vec<S> {
            self.expand_shared(parts)
        }
    }
}

pub(crate) mod in_ring {
    use crate::{
        fold::Fold,
        ring::{DecodedTotals, NarrowBounds, encoded_length},
    };

    #[doc(hidden)]
    #[deprecated(note = "use `RingVector`")]
    pub use crate::ring::RingVector as Integers;

    #[doc(hidden)]
    #[deprecated(note = "use `encoded_length`")]
    pub fn length(folds: &[Fold], shapes: &[(&'static str, usize)]) -> usize {
        encoded_length(folds, shapes)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `IntegerEncoding`")]
    pub use crate::ring::IntegerEncoding as Ring;

    #[doc(hidden)]
    #[deprecated(note = "use `NarrowBounds`")]
    pub type Bounds = NarrowBounds;

    #[doc(hidden)]
    #[deprecated(note = "use `DecodedTotals`")]
    pub type Totals = DecodedTotals;
}

pub(crate) mod in_rule {
    use crate::{
        Vector, Vectors,
        rule::{Algorithm, RoundMetadata, Rule, Settings, initial_server_state},
        scalar::Scalar,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `RoundMetadata`")]
    pub type RoundFacts = RoundMetadata;

    #[doc(hidden)]
    #[deprecated(note = "use `initial_server_state`")]
    pub fn fresh_server<S: Scalar>(algorithm: &dyn Algorithm<S>, model: Vector<S>) -> Vectors<S> {
        initial_server_state::<S>(algorithm, model)
    }

    impl Rule {
        #[doc(hidden)]
        #[deprecated(note = "use `new`")]
        pub const fn of<A: Settings + Algorithm<f32> + Algorithm<f64> + 'static>() -> Self {
            Self::new::<A>()
        }
    }
}

pub(crate) mod in_rules_fedadmm {

    #[doc(hidden)]
    #[deprecated(note = "use `FedAdmmVariant`")]
    pub use crate::rules::fedadmm::FedAdmmVariant as Form;
}

pub(crate) mod in_rules_fedspeed {

    #[doc(hidden)]
    #[deprecated(note = "use `FedSpeedVariant`")]
    pub use crate::rules::fedspeed::FedSpeedVariant as Form;
}

pub(crate) mod in_scalar {
    use crate::scalar::AlgorithmConstructor;

    #[doc(hidden)]
    #[deprecated(note = "use `AlgorithmConstructor`")]
    pub type Maker<S> = AlgorithmConstructor<S>;
}

pub(crate) mod in_schedule {
    use crate::schedule::WarmupSchedule;

    #[doc(hidden)]
    #[deprecated(note = "use `LearningRateSchedule`")]
    pub use crate::schedule::LearningRateSchedule as Schedule;

    #[doc(hidden)]
    #[deprecated(note = "use `WarmupSchedule`")]
    pub type LearningRate = WarmupSchedule;

    #[doc(hidden)]
    #[deprecated(note = "use `BatchGrowth`")]
    pub use crate::schedule::BatchGrowth as Growth;
}

pub(crate) mod in_seed {
    use crate::seed::{hash_name, unit_interval};

    #[doc(hidden)]
    #[deprecated(note = "use `hash_name`")]
    pub fn word(name: &str) -> u64 {
        hash_name(name)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `unit_interval`")]
    pub fn unit(word: u64) -> f64 {
        unit_interval(word)
    }
}

pub(crate) mod in_staleness {
    use crate::{Scalar, staleness::fedasync_change};

    #[doc(hidden)]
    #[deprecated(note = "use `StalenessWeight`")]
    pub use crate::staleness::StalenessWeight as Staleness;

    #[doc(hidden)]
    #[deprecated(note = "use `fedasync_change`")]
    pub fn mix<S: Scalar>(change: &mut [S], base: &[S], w: &[S], share: S) {
        fedasync_change::<S>(change, base, w, share);
    }
}

pub(crate) mod in_subspace {
    use crate::subspace::{
        DenseLayer, GradientAscent, GramMatrix, InputSubspace, accumulate_inputs, dense_layers, max_width,
        orthogonal_component,
    };

    #[doc(hidden)]
    #[deprecated(note = "use `GradientAscent`")]
    pub type Climb = GradientAscent;

    #[doc(hidden)]
    #[deprecated(note = "use `DenseLayer`")]
    pub type Layer = DenseLayer;

    #[doc(hidden)]
    #[deprecated(note = "use `GramMatrix`")]
    pub use crate::subspace::GramMatrix as Gram;

    #[doc(hidden)]
    #[deprecated(note = "use `InputSubspace`")]
    pub use crate::subspace::InputSubspace as Directions;

    #[doc(hidden)]
    #[deprecated(note = "use `accumulate_inputs`")]
    pub fn observe(layers: &[DenseLayer], w: &[f64], example: &[f64], sums: &mut [GramMatrix]) {
        accumulate_inputs(layers, w, example, sums);
    }

    #[doc(hidden)]
    #[deprecated(note = "use `orthogonal_component`")]
    pub fn across(layers: &[DenseLayer], change: &[f64], kept: &[InputSubspace]) -> Vec<f64> {
        orthogonal_component(layers, change, kept)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `dense_layers`")]
    pub fn layers_of(tensors: &[(String, Vec<usize>)]) -> Option<Vec<DenseLayer>> {
        dense_layers(tensors)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `max_width`")]
    pub fn widest(layers: &[DenseLayer]) -> usize {
        max_width(layers)
    }

    impl InputSubspace {
        #[doc(hidden)]
        #[deprecated(note = "use `project_out`")]
        pub fn leave_alone(&self, change: &mut [f64]) {
            Self::project_out(self, change);
        }
    }
}
