//! Values derived from a validated run file, such as a round's learning rate, the upload layout and who adds
//! noise.
//!
//! The coordinator, the workers and the simulator all use these methods, so they interpret a run file
//! identically. Most values depend on several sections. Each section's keys and validation are in that
//! section's module.

use super::{
    CompressionSpec, DataSpec, EvaluationSpec, ExternalModel, HistorySpec, LocalSpec, ModelSpec,
    PersonalSpec, PredictionTarget, QueryCounts, RunSpec, SHARES, SecureSpec, SpecError, TrainingOrder,
    buffers, check::require, combiner, prediction_target::REGRESSION_METRICS, schema,
    secure::DEFAULT_MIN_MEMBERS,
};
use algorithms::{
    Algorithm, Vectors,
    combine::{Combiner, CombinerInput},
    compress::{Compressor, UploadCodec, packing_seed, vector_seed},
    evaluation::{SelectionCriteria, TRAIN_LOSS},
    fold::{Fold, UploadMetadata},
    initial_server_state,
    local::{LocalPlan, LocalUpdateRule},
    model_buffers::{BUFFERS, BufferAggregation},
    personal::{PersonalLayers, PersonalTraining},
    ring::{IntegerEncoding, NarrowBounds},
    schedule::WarmupSchedule,
    seed,
};
use privacy::{
    RunDimensions, Sampling,
    rotation::{Rotation, padded},
    spec::MechanismKind,
};
use std::{num::NonZeroU64, sync::Arc};

impl RunSpec {
    /// Returns the metadata that makes a model file usable without the run file: the data schema, the network
    /// and, for text models, `data.sequence`.
    ///
    /// A run without a schema has none of these, unless it trains a pretrained model or a text model. A text model then
    /// uses the default ASCII alphabet. A private run adds its guarantee.
    pub fn model_metadata(&self) -> std::collections::BTreeMap<String, String> {
        self.model_metadata_with(self.data.schema.as_ref())
    }

    /// Returns the model file metadata, using `schema` in place of the run file's schema.
    pub fn model_metadata_with(
        &self,
        schema: Option<&schema::Schema>,
    ) -> std::collections::BTreeMap<String, String> {
        crate::model_metadata::for_run(self, schema)
    }

    // === Model and data ===

    /// Returns whether the run negotiates a data schema with its workers, provided that all of them support
    /// it. A private run never does, because the privacy budget does not cover the statistics involved.
    pub fn asks_for_schema(&self) -> bool {
        let is_built_in = self.model.is_built_in();
        (is_built_in || self.analysis.is_some()) && self.data.schema.is_none() && self.privacy.is_none()
    }

    /// Returns the custom model, or `None` if the run trains a built-in model.
    pub fn external(&self) -> Option<&ExternalModel> {
        if let ModelSpec::External(model) = &self.model { Some(model) } else { None }
    }

    /// Returns the `[data]` section, with `predicts` inferred from `evaluation.best` if it is not set.
    pub fn data_to_read(&self) -> DataSpec {
        let best_metric = self.evaluation.best.as_ref().map(|best| best.metric.as_str());
        let is_built_in = !matches!(self.model, ModelSpec::External(_));
        let is_number = is_built_in && best_metric.is_some_and(|metric| REGRESSION_METRICS.contains(&metric));
        let predicts = self.data.predicts.or(is_number.then_some(PredictionTarget::Number));
        DataSpec { predicts, ..self.data.clone() }
    }

    /// Returns the seed for partitioning and for all other randomness that belongs to the data and not to
    /// training.
    pub fn partition_seed(&self) -> u64 {
        self.data.partition_seed.unwrap_or(self.seed)
    }

    // === Local training ===

    /// Returns the learning rate of a round, computed in `f64` as `lr · lr_decay^t` times the schedule's
    /// factor.
    pub fn lr(&self, round: u64) -> f32 {
        let LocalSpec { lr, lr_decay, schedule, warmup, .. } = self.local;
        let rate = WarmupSchedule { schedule: schedule.unwrap_or_default(), warmup };
        (f64::from(lr) * f64::from(lr_decay).powf(round as f64) * rate.factor(round, self.rounds)) as f32
    }

    /// Returns the mini-batch size of a round.
    pub fn batch(&self, round: u64) -> usize {
        let LocalSpec { batch, growth, .. } = self.local;
        growth.map_or(batch, |growth| growth.batch(batch, round)).max(1)
    }

    /// Applies the run's local optimiser to a plan with plain SGD or resumed Adam. Any other plan is unchanged.
    #[must_use]
    pub fn with_optimizer(&self, plan: LocalPlan) -> LocalPlan {
        let accepts = matches!(plan.update, LocalUpdateRule::Sgd) || plan.adam_state.is_some();
        if accepts && !self.local.optimizer.is_plain() {
            LocalPlan { update: self.local.optimizer.update(), ..plan }
        } else {
            plan
        }
    }

    /// Adjusts an upload's metadata for aggregation. With momentum, the learning rate is replaced by the
    /// plain SGD rate that would move the weights equally far.
    #[must_use]
    pub fn aggregation_metadata(&self, metadata: UploadMetadata) -> UploadMetadata {
        let momentum = self.local.optimizer.momentum();
        let lr = momentum.map_or(metadata.lr, |momentum| momentum.plain_lr(metadata.steps, metadata.lr));
        UploadMetadata { lr, ..metadata }
    }

    // === Algorithm, buffers and personalised parameters ===

    /// Builds the algorithm of `[algorithm]`, wrapped to aggregate the model's buffers unless all of them
    /// stay local.
    ///
    /// # Errors
    /// Fails if an algorithm key is invalid, or if a `[personalisation]` pattern matches no tensor of the model.
    pub fn make_algorithm(&self) -> Result<Box<dyn Algorithm>, SpecError> {
        let algorithm = self.algorithm.make()?;
        if !buffers::are_shared(self)? {
            return Ok(algorithm);
        }
        Ok(Box::new(BufferAggregation::new(
            algorithm,
            buffers::lengths(self).map(|(_, scalars)| scalars).collect(),
        )))
    }

    /// Returns the server state before the first round. It includes the buffers even if workers keep theirs
    /// local, because an exported model would be incomplete without them.
    ///
    /// # Errors
    /// Fails if the length of `buffers` does not match the model.
    pub fn initial_server_state(
        &self,
        algorithm: &dyn Algorithm,
        weights: Vec<f32>,
        buffers: Vec<f32>,
    ) -> Result<Vectors, SpecError> {
        let expected = self.external().map_or(0, ExternalModel::buffer_scalars);
        require(buffers.len() == expected, "model", || {
            format!("{} buffer elements, expected {expected}", buffers.len())
        })?;
        let mut server = initial_server_state(algorithm, Arc::new(weights));
        if !buffers.is_empty() {
            server.insert(BUFFERS.to_owned(), Arc::new(buffers));
        }
        Ok(server)
    }

    /// Returns whether each worker has a personalised model: a second model, or private parts of the shared one.
    pub fn has_personal_models(&self, algorithm: &dyn Algorithm) -> bool {
        algorithm.effort().is_some() || self.has_personal_tensors()
    }

    /// Like [`Self::has_personal_models`], for callers that have not built the algorithm.
    pub fn is_personalised(&self) -> bool {
        self.make_algorithm().is_ok_and(|algorithm| self.has_personal_models(algorithm.as_ref()))
    }

    /// Returns whether some tensors of the model stay local to each worker.
    pub fn has_personal_tensors(&self) -> bool {
        self.personal.as_ref().is_some_and(|own| !own.tensors.is_empty())
    }

    /// Returns the parameters and buffers that stay local to each worker. `tensors` lists the model's names
    /// and shapes.
    ///
    /// # Errors
    /// Fails if a pattern matches no tensor.
    pub fn personal_tensors(
        &self,
        tensors: &[(String, Vec<usize>)],
    ) -> Result<Option<PersonalLayers>, SpecError> {
        let Some(personal) = &self.personal else { return Ok(None) };
        let length =
            |(name, dimensions): &(String, Vec<usize>)| (name.clone(), dimensions.iter().product::<usize>());
        let tensors: Vec<_> = tensors.iter().map(length).collect();
        PersonalLayers::with_buffers(&personal.tensors, &tensors, &buffers::lengths(self).collect::<Vec<_>>())
            .map_err(|error| SpecError::new("personal.tensors", error.to_string()))
    }

    /// Returns the `[personalisation]` section if each round starts with a phase that trains only the personalised
    /// tensors.
    pub fn personal_phase(&self) -> Option<&PersonalSpec> {
        self.personal.as_ref().filter(|own| own.order == TrainingOrder::Alternate && !own.tensors.is_empty())
    }

    /// Returns a copy of the specification whose local epochs or steps are those of the personalised training
    /// phase.
    #[must_use]
    pub fn for_effort(&self, effort: &PersonalTraining) -> Self {
        let mut spec = if effort.lr.is_some() { self.with_explicit_lr() } else { self.clone() };
        if let Some(epochs) = effort.epochs {
            (spec.local.epochs, spec.local.steps) = (epochs, None);
        }
        if effort.steps.is_some() {
            spec.local.steps = effort.steps;
        }
        spec
    }

    // === Uploads ===

    /// Returns whether a worker keeps state between rounds: the algorithm's client state, a personalised
    /// model, or the compression residual.
    pub fn has_client_state(&self, algorithm: &dyn Algorithm) -> bool {
        algorithm.has_client_state()
            || self.has_personal_models(algorithm)
            || self.compression.is_some_and(|compression| compression.feedback)
    }

    /// Returns whether uploads are encoded, either by compression or by omitting the personalised tensors.
    ///
    /// Private and secure runs never omit tensors, because both the privacy guarantee and the masks cover
    /// whole uploads.
    pub fn packs_uploads(&self) -> bool {
        let is_whole = self.privacy.is_some() || self.secure.is_some();
        self.compression.is_some() || (self.has_personal_tensors() && !is_whole)
    }

    /// Returns the upload encoding, or `None` if uploads are sent unchanged. `tensors` lists the model's
    /// names and shapes.
    ///
    /// # Errors
    /// Fails if a key is out of range or matches no tensor.
    pub fn packing(
        &self,
        algorithm: &dyn Algorithm,
        tensors: &[(String, Vec<usize>)],
    ) -> Result<Option<UploadCodec>, SpecError> {
        let own = self.personal_tensors(tensors)?;
        if !self.packs_uploads() {
            return Ok(None);
        }
        let CompressionSpec { compressor, feedback } =
            self.compression.unwrap_or(CompressionSpec { compressor: Compressor::None {}, feedback: false });
        let shapes: Vec<Vec<usize>> = tensors.iter().map(|(_, dimensions)| dimensions.clone()).collect();
        let length = shapes.iter().map(|dimensions| dimensions.iter().product::<usize>()).sum();
        let packing = UploadCodec::for_uploads(compressor, feedback, algorithm.upload(length), &shapes)
            .map_err(|error| SpecError::new("compression", error.to_string()))?;
        Ok(Some(match own {
            Some(own) => packing.without(own),
            None => packing,
        }))
    }

    /// Returns whether the run uses distributed DP, in which each client adds a share of the noise.
    pub fn has_noise_shares(&self) -> bool {
        self.privacy.as_ref().is_some_and(|privacy| privacy.mechanism().law().is_some())
    }

    /// Returns the names and lengths of the vectors that a worker uploads, in order, for a model of `length`
    /// parameters.
    pub fn upload(&self, algorithm: &dyn Algorithm, length: usize) -> Vec<(&'static str, usize)> {
        let shapes = algorithm.upload(length);
        if self.has_noise_shares() {
            vec![(SHARES, padded(shapes.iter().map(|(_, length)| length).sum()))]
        } else {
            shapes
        }
    }

    /// Returns the accumulators for incoming uploads, weighted as the combiner requires. There are none with
    /// noise shares, because only their integer sum is used.
    pub fn folds(&self, algorithm: &dyn Algorithm) -> Vec<Fold> {
        if self.has_noise_shares() {
            return Vec::new();
        }
        combiner::apply_weighting(self, algorithm.folds())
    }

    /// Returns the public random rotation of a round.
    pub fn rotation(&self, round: u64) -> Rotation {
        Rotation::new(seed::derive(self.seed, "rotation", &[round]))
    }

    /// Returns the combiner if it needs all updates of a round at once.
    pub fn spooled_combiner(&self) -> Option<Combiner> {
        self.combiner.filter(|combiner| combiner.needs() != CombinerInput::Each)
    }

    // === Evaluation and history ===

    /// Returns the criteria for best-model selection and early stopping, if `evaluation.best` is set.
    pub fn criteria(&self) -> Option<SelectionCriteria> {
        let EvaluationSpec { best, stop, every, .. } = &self.evaluation;
        let best = best.clone()?;
        // The training loss is reported with the updates of every round.
        let every = if best.metric == TRAIN_LOSS { 1 } else { *every };
        Some(SelectionCriteria { best, stop: *stop, every })
    }

    /// Returns whether the best round is selected on the coordinator's held-out set.
    pub fn is_evaluated_centrally(&self) -> bool {
        let EvaluationSpec { best, federated, .. } = &self.evaluation;
        best.as_ref().is_some_and(|best| best.metric != TRAIN_LOSS) && !federated
    }

    /// Returns whether `[history]` retains a checkpoint of the server state after `rounds` rounds.
    pub fn keeps_state_after(&self, rounds: u64) -> bool {
        let is_due = |history: &HistorySpec| history.every > 0 && rounds.is_multiple_of(history.every);
        rounds < self.rounds && self.history.as_ref().is_some_and(is_due)
    }

    /// Returns the specification to send to workers. Keys that only the coordinator reads are removed.
    #[must_use]
    pub fn for_workers(&self) -> Self {
        let mut spec = crate::with_buffer_hashes(Self { history: None, download: None, ..self.clone() }, []);
        (spec.cohort.workers, spec.prefer_secure) = (None, false);
        spec.data.schema = spec.data.schema.take().map(schema::Schema::without_spellings);
        (spec.description, spec.tags, spec.share_result, spec.cohort.require_all) = Default::default();
        spec
    }

    // === Privacy ===

    /// Returns whether the run uses central DP, in which the coordinator clips, sums and adds noise.
    pub fn has_central_noise(&self) -> bool {
        use MechanismKind as Kind;
        self.privacy.as_ref().is_some_and(|privacy| {
            matches!(
                privacy.mechanism(),
                Kind::CentralGaussian | Kind::CentralDiscreteGaussian | Kind::DpFtrl
            )
        })
    }

    /// Returns a warning if a private run's schema appears to be computed from the data, which its ε does not
    /// cover.
    pub fn measured_schema_warning(&self) -> Option<String> {
        let schema = self.data.schema.as_ref().filter(|_| self.privacy.is_some())?;
        let (what, remedy) = match schema.content() {
            schema::SchemaContent::Table(_) => (
                "means and deviations",
                "give each number a public `range`; `starling schema DATA --template` prints a schema to fill in",
            ),
            schema::SchemaContent::Images(_) => {
                ("means and deviations", "use public constants, such as 0.5 and 0.25")
            }
            schema::SchemaContent::Text(_) => {
                ("characters", "use an alphabet that does not come from the sites' texts")
            }
        };
        schema::looks_measured(schema).then(|| {
            format!(
                "the {what} in `[data.schema]` look measured from the data. If they are, the run's privacy guarantee \
                 does not cover them: {remedy}"
            )
        })
    }

    /// Returns whether each worker adds the full noise itself before uploading.
    pub fn has_local_noise(&self) -> bool {
        self.privacy.as_ref().is_some_and(|privacy| privacy.mechanism().is_local())
    }

    /// Returns the secret Poisson sampling rate of clients, if the privacy guarantee relies on it.
    pub fn secret_rate(&self) -> Option<f64> {
        match self.privacy.as_ref().filter(|_| self.has_central_noise())?.sampling() {
            Sampling::Poisson { rate } => Some(rate.get()),
            _ => None,
        }
    }

    /// Returns the expected number of clients in a round, `q·N`, which is the fixed denominator of a private
    /// mean.
    pub fn expected_clients(&self) -> f64 {
        let population = self.cohort.population.unwrap_or(1) as f64;
        let share = self.secret_rate().or(self.cohort.fraction);
        match self.cohort.size {
            Some(size) => size as f64,
            None => population * share.unwrap_or(1.0),
        }
    }

    /// Returns the inputs to a private run's privacy plan, for a model of `length` parameters.
    pub fn privacy_facts(&self, algorithm: &dyn Algorithm, length: usize) -> RunDimensions {
        let whole = |number: u64| NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN);
        let steps = self.privacy.as_ref().is_some_and(|p| p.mechanism() == MechanismKind::DpSgd);
        // DP-SGD clips a gradient. Other mechanisms clip the whole upload.
        let parameters = if steps {
            length as u64
        } else {
            algorithm.upload(length).iter().map(|(_, length)| *length as u64).sum()
        };
        RunDimensions {
            rounds: whole(self.rounds),
            parameters: whole(parameters),
            clients: whole(self.expected_clients().round() as u64),
            local_steps: whole(self.local.steps.unwrap_or(1).into()),
        }
    }

    /// Returns the inputs to a private peer's privacy plan, for a model of `length` parameters.
    pub fn peer_facts(&self, length: usize) -> RunDimensions {
        let is_dp_sgd =
            self.pipeline().is_gossip() && self.pipeline().noise() == Some(crate::plan::Noise::Records);
        let whole = |number: u64| NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN);
        RunDimensions {
            rounds: whole(self.rounds),
            parameters: whole(length as u64),
            clients: NonZeroU64::MIN,
            local_steps: whole(self.local.steps.filter(|_| is_dp_sgd).unwrap_or(1).into()),
        }
    }

    /// Returns whether updates are aggregated as an integer sum for differential privacy, and not as ordinary
    /// means.
    pub fn has_private_sum(&self) -> bool {
        self.has_central_noise() || self.has_noise_shares()
    }

    /// Returns whether each worker charges its uploads to a local privacy ledger. This is the case when the
    /// guarantee also holds against the coordinator.
    pub fn charges_workers(&self) -> bool {
        self.has_local_noise() || (self.secure.is_some() && self.has_noise_shares())
    }

    // === Secure aggregation ===

    /// Returns the minimum number of updates needed to commit a round. Secure aggregation needs at least
    /// three, or two if the run file explicitly asks for two.
    pub fn required_updates(&self) -> usize {
        let cohort = &self.cohort;
        if self.secure.is_none() {
            return cohort.min_updates;
        }
        let is_pair = cohort.size == Some(2) || cohort.min_workers.max(cohort.min_updates) == 2;
        if is_pair { 2 } else { cohort.min_updates.max(DEFAULT_MIN_MEMBERS) }
    }

    /// Returns a warning to show when a secure run is submitted for only two or three workers.
    pub fn few_workers_warning(&self) -> Option<&'static str> {
        self.secure?;
        match self.cohort.size.unwrap_or(self.cohort.min_workers).max(self.required_updates()) {
            2 => Some(
                "with two workers, each can infer the other's update from the model; three or more \
                 prevent this. To accept the risk, both site owners must set `min_updates = 2` under \
                 [secure] in their worker configuration",
            ),
            3 if self.analysis.is_none() => {
                Some("with three workers every round needs all of them; with four or more, one may drop out")
            }
            _ => None,
        }
    }

    /// Returns a warning to show when a run with secure aggregation is submitted without differential
    /// privacy.
    pub fn masks_without_noise_warning(&self) -> Option<&'static str> {
        (self.secure.is_some() && self.privacy.is_none() && self.analysis.is_none()).then_some(
            "secure aggregation hides an update within its round, but comparing the sums of rounds \
             with different members can reveal it. Add noise shares to prevent this, as in \
             deploy/samples/run-secure-private.toml",
        )
    }

    /// Returns whether masked updates use 32-bit integers instead of 64-bit integers.
    pub fn has_narrow_sums(&self) -> bool {
        self.secure.is_some_and(|secure| secure.bits == 32)
    }

    /// Returns the integer encoding of updates in a round with `members` workers. Noise shares are already
    /// integers.
    pub fn ring(&self, members: usize) -> IntegerEncoding {
        match self.secure {
            Some(SecureSpec { bits: 32, range: Some(range), weight }) => {
                IntegerEncoding::Narrow(NarrowBounds { members, range, weight: weight.unwrap_or(1) })
            }
            _ => IntegerEncoding::Wide,
        }
    }

    /// Returns the number of integers in a masked update, for a model of `length` parameters.
    pub fn ring_length(&self, algorithm: &dyn Algorithm, length: usize) -> usize {
        let summed = self.summed_vectors(algorithm, length);
        if self.has_private_sum() {
            return summed.iter().map(|(_, length)| length).sum();
        }
        crate::secure::sum_format(self, 1).length(&self.folds(algorithm), &summed)
    }

    /// Returns the names and lengths of the vectors that a masked update encodes.
    pub fn summed_vectors(&self, algorithm: &dyn Algorithm, length: usize) -> Vec<(&'static str, usize)> {
        let packing = self.common_packing(algorithm, length);
        packing.map_or_else(|| self.upload(algorithm, length), |packing| packing.kept_lengths())
    }

    /// Returns the compression of masked updates, if any. All workers of a round keep the same indices.
    pub fn common_packing(&self, algorithm: &dyn Algorithm, length: usize) -> Option<UploadCodec> {
        let CompressionSpec { compressor, feedback } = self.compression.filter(|_| self.secure.is_some())?;
        // Only other compressors use tensor shapes, and the keys have already been validated.
        UploadCodec::for_uploads(compressor, feedback, algorithm.upload(length), &[vec![length]]).ok()
    }

    /// Returns the indices of `vector` that masked updates keep in a round, and the vector's full length.
    /// Returns `None` if the vector is not compressed.
    pub fn common_indices(
        &self,
        packing: &UploadCodec,
        round: u64,
        vector: &str,
    ) -> Option<(Vec<usize>, usize)> {
        packing.kept_positions(vector, vector_seed(packing_seed(self.seed, ""), round, vector))
    }

    // === Black-box models ===

    /// Returns the name of the provider that serves the run's black-box model.
    pub fn provider(&self) -> Option<&str> {
        if let ModelSpec::BlackBox { provider, .. } = &self.model { Some(provider) } else { None }
    }

    /// Returns the number of black-box queries in one local training phase. `passes` is the number of
    /// gradients per step.
    pub fn queries_of_steps(&self, round: u64, passes: u64) -> Option<u64> {
        self.provider()?;
        let estimate = self.local.estimate?;
        let steps = u64::from(self.local.steps?);
        let sides = 2 * u64::from(estimate.draws);
        Some(steps.saturating_mul(passes * sides).saturating_mul(self.batch(round) as u64))
    }

    /// Returns how many black-box queries must remain in a worker's budget before it starts a local training
    /// phase.
    ///
    /// This is normally the cost of that phase. Before round 0 it is the cost of the whole run, if the worker
    /// is certain to take part in every round and has one phase per round. With several phases, the later
    /// ones would be required to have the budget that the first has already used. `besides` is the number of
    /// extra examples that each phase queries outside its steps.
    pub fn queries_due(&self, round: u64, passes: u64, besides: u64) -> Option<u64> {
        let update = self.queries_of_steps(round, passes)?.saturating_add(besides);
        let cohort = &self.cohort;
        let all = cohort.size.is_none() && cohort.fraction.is_none_or(|fraction| fraction >= 1.0);
        let is_sure = round == 0 && all && self.asynchronous.is_none() && self.privacy.is_none();
        if !is_sure || self.personal_phase().is_some() || self.make_algorithm().ok()?.effort().is_some() {
            return Some(update);
        }
        let all_besides = besides.saturating_mul(self.rounds.max(1));
        Some(update.max(self.queries()?.always.saturating_add(all_besides)))
    }

    /// Returns the query counts of a black-box run, excluding evaluation and retries after lost responses.
    pub fn queries(&self) -> Option<QueryCounts> {
        let update = self.queries_of_update()?;
        let always = sum_over_rounds(&update, 0, self.rounds.max(1))?;
        let run = self.cohort.size.map(|size| always.saturating_mul(size as u64));
        Some(QueryCounts { update: update(self.rounds.saturating_sub(1))?, run, always })
    }

    /// Returns a function from the round number to the queries of one update, if the run has a black-box
    /// model.
    pub fn queries_of_update(&self) -> Option<impl Fn(u64) -> Option<u64>> {
        self.provider()?;
        let algorithm = self.make_algorithm().ok()?;
        let passes = first_plan(algorithm.as_ref()).probe.passes();
        let extra = algorithm.effort().map(|effort| self.for_effort(&effort));
        let first = self.personal_phase().map(|first| self.for_effort(&first.effort()));
        Some(move |round: u64| {
            let others = [&extra, &first].into_iter().flatten();
            others.fold(self.queries_of_steps(round, passes), |sum, spec| {
                Some(sum?.saturating_add(spec.queries_of_steps(round, passes)?))
            })
        })
    }

    /// Returns whether each update also queries the black-box model on all of the worker's examples. That
    /// number cannot be derived from the run file.
    pub fn queries_all_examples(&self) -> bool {
        let first_loss = |algorithm: Box<dyn Algorithm>| first_plan(algorithm.as_ref()).start_loss;
        self.provider().is_some() && self.make_algorithm().is_ok_and(first_loss)
    }
}

/// Returns the algorithm's first local plan for a one-parameter model, which reveals what it needs from
/// workers.
pub(super) fn first_plan(algorithm: &dyn Algorithm) -> LocalPlan {
    let down = initial_server_state(algorithm, Arc::new(vec![0.0]));
    algorithm.plan(&down, &Vectors::new())
}

/// Sums `update` over the rounds `from..to`. Batches never shrink, so if the first and last rounds of a range
/// cost the same, all of its rounds do.
fn sum_over_rounds(update: &impl Fn(u64) -> Option<u64>, from: u64, to: u64) -> Option<u64> {
    let first = update(from)?;
    let last = update(to - 1)?;
    if first == last {
        return Some(first.saturating_mul(to - from));
    }
    let middle = u64::midpoint(from, to);
    Some(sum_over_rounds(update, from, middle)?.saturating_add(sum_over_rounds(update, middle, to)?))
}
