//! Values that follow from a checked run file: the learning rate of a round, the shape of an upload, who adds noise.
//!
//! Coordinator, workers and simulator ask here, so that they cannot read a file differently. Most answers depend on
//! several sections; the keys and the checks of each section are in its own file.

use super::{
    CompressionSpec, DataSpec, EvaluationSpec, ExternalModel, HistorySpec, LocalSpec, ModelSpec, Order,
    PersonalSpec, Predicts, Queries, RunSpec, SHARES, SecureSpec, SpecError, buffers, check::require,
    combiner, predicts::OF_NUMBERS, schema, secure::MEMBERS,
};
use algorithms::{
    Algorithm, Vectors,
    buffered::{BUFFERS, Buffered},
    combine::{Combiner, Needs},
    compress::{Compressor, Packing, packing_seed, vector_seed},
    evaluation::{Criteria, TRAIN_LOSS},
    fold::{Fold, UploadFacts},
    fresh_server,
    local::{LocalPlan, Update},
    personal::{Effort, Own},
    ring::{self, Bounds, Ring},
    schedule::LearningRate,
    seed,
};
use privacy::{
    RunFacts, Sampling,
    rotation::{Rotation, padded},
    spec::MechanismKind,
};
use std::collections::BTreeMap;
use std::{num::NonZeroU64, sync::Arc};

impl RunSpec {
    // === Model and data ===

    /// Whether workers are asked what their data look like, if all can tell. A private run does not pay for that.
    pub fn asks_for_schema(&self) -> bool {
        let is_built_in = !matches!(self.model, ModelSpec::External(_) | ModelSpec::Flat { .. });
        is_built_in && self.data.schema.is_none() && self.privacy.is_none()
    }

    /// Notes in a file of the run's model, so that it can be used without the run file: the data's schema and
    /// the network, of a text also `data.sequence`. Nothing for a run without a schema, but for a text's: its alphabet is
    /// the plain one.
    pub fn notes(&self) -> BTreeMap<String, String> {
        self.notes_with(self.data.schema.as_ref())
    }

    /// Notes in a file of a model whose schema the data alone decide.
    pub fn notes_with(&self, schema: Option<&schema::Schema>) -> BTreeMap<String, String> {
        let reads_text = matches!(self.model, ModelSpec::CharLstm { .. } | ModelSpec::CharGpt { .. });
        if schema.is_none() && !reads_text {
            return BTreeMap::new();
        }
        let network = serde_json::to_string(&self.model).expect("names and finite numbers only");
        let schema = schema.map(|schema| ("schema".to_owned(), schema.to_json()));
        let sequence = reads_text.then(|| ("sequence".to_owned(), self.data.sequence.to_string()));
        schema.into_iter().chain(sequence).chain([("network".to_owned(), network)]).collect()
    }

    /// The model, if it is somebody's own.
    pub fn external(&self) -> Option<&ExternalModel> {
        if let ModelSpec::External(model) = &self.model { Some(model) } else { None }
    }

    /// The section `[data]`, with what the rest of the file says of the column to predict.
    pub fn data_to_read(&self) -> DataSpec {
        let judged = self.evaluation.best.as_ref().map(|best| best.metric.as_str());
        let is_built_in = !matches!(self.model, ModelSpec::External(_));
        let is_number = is_built_in && judged.is_some_and(|metric| OF_NUMBERS.contains(&metric));
        let predicts = self.data.predicts.or(is_number.then_some(Predicts::Number));
        DataSpec { predicts, ..self.data.clone() }
    }

    /// Seed of the division, and of everything that belongs to the data and not to the training.
    pub fn division_seed(&self) -> u64 {
        self.data.partition_seed.unwrap_or(self.seed)
    }

    // === Local training ===

    /// Learning rate of a round, computed in `f64`: `lr · lr_decay^t`, times the schedule's factor.
    pub fn lr(&self, round: u64) -> f32 {
        let LocalSpec { lr, lr_decay, schedule, warmup, .. } = self.local;
        let rate = LearningRate { schedule: schedule.unwrap_or_default(), warmup };
        (f64::from(lr) * f64::from(lr_decay).powf(round as f64) * rate.factor(round, self.rounds)) as f32
    }

    /// Examples in a mini-batch of a round.
    pub fn batch(&self, round: u64) -> usize {
        let LocalSpec { batch, growth, .. } = self.local;
        growth.map_or(batch, |growth| growth.batch(batch, round)).max(1)
    }

    /// The plan of a local run whose steps are the run's: its optimizer takes the place of plain SGD. What has a
    /// step of its own keeps it.
    #[must_use]
    pub fn with_optimizer(&self, plan: LocalPlan) -> LocalPlan {
        match plan.update {
            Update::Sgd => LocalPlan { update: self.local.optimizer.update(), ..plan },
            _ => plan,
        }
    }

    /// The scalars of an upload as folds divide by them: after steps with momentum those of plain steps that lead as far.
    #[must_use]
    pub fn fold_facts(&self, facts: UploadFacts) -> UploadFacts {
        let momentum = self.local.optimizer.momentum();
        let lr = momentum.map_or(facts.lr, |momentum| momentum.plain_lr(facts.steps, facts.lr));
        UploadFacts { lr, ..facts }
    }

    // === Algorithm, buffers and personal parts ===

    /// The algorithm that the run is done by: that of `[algorithm]`, with the model's buffers beside it unless each
    /// worker keeps its own.
    ///
    /// # Errors
    /// If a key of the algorithm is wrong, or `[personal]` names no tensor of the model.
    pub fn make_algorithm(&self) -> Result<Box<dyn Algorithm>, SpecError> {
        let algorithm = self.algorithm.make()?;
        if !buffers::are_shared(self)? {
            return Ok(algorithm);
        }
        Ok(Box::new(Buffered::new(algorithm, buffers::lengths(self).map(|(_, scalars)| scalars).collect())))
    }

    /// The server's vectors before the first round. Buffers are among them even if each worker keeps its own: a file
    /// of the model is not whole without.
    ///
    /// # Errors
    /// If there are more or fewer buffers than the model has.
    pub fn first_vectors(
        &self,
        algorithm: &dyn Algorithm,
        weights: Vec<f32>,
        buffers: Vec<f32>,
    ) -> Result<Vectors, SpecError> {
        let expected = self.external().map_or(0, ExternalModel::buffer_scalars);
        require(buffers.len() == expected, "model", || {
            format!("{} scalars of buffers, expected {expected}", buffers.len())
        })?;
        let mut server = fresh_server(algorithm, Arc::new(weights));
        if !buffers.is_empty() {
            server.insert(BUFFERS.to_owned(), Arc::new(buffers));
        }
        Ok(server)
    }

    /// Whether each worker has a model of its own beside, or in parts of, the shared one.
    pub fn has_personal_models(&self, algorithm: &dyn Algorithm) -> bool {
        algorithm.effort().is_some() || self.keeps_parts()
    }

    /// Whether parts of the model are each worker's own.
    pub fn keeps_parts(&self) -> bool {
        self.personal.as_ref().is_some_and(|own| !own.tensors.is_empty())
    }

    /// Parts of a model of these tensors (name and dimensions), and of its buffers, that are a worker's own.
    ///
    /// # Errors
    /// If a pattern matches none.
    pub fn own(&self, tensors: &[(String, Vec<usize>)]) -> Result<Option<Own>, SpecError> {
        let Some(personal) = &self.personal else { return Ok(None) };
        let length =
            |(name, dimensions): &(String, Vec<usize>)| (name.clone(), dimensions.iter().product::<usize>());
        let tensors: Vec<_> = tensors.iter().map(length).collect();
        Own::with_buffers(&personal.tensors, &tensors, &buffers::lengths(self).collect::<Vec<_>>())
            .map_err(|error| SpecError::new("personal.tensors", error.to_string()))
    }

    /// The personal tensors' part of a round that comes before the shared one, if there is one.
    pub fn first_part(&self) -> Option<&PersonalSpec> {
        self.personal.as_ref().filter(|own| own.order == Order::Alternate && !own.tensors.is_empty())
    }

    /// A personal run's part of the specification: its length in the place of the shared one's.
    #[must_use]
    pub fn for_effort(&self, effort: &Effort) -> Self {
        let mut spec = self.clone();
        if let Some(epochs) = effort.epochs {
            (spec.local.epochs, spec.local.steps) = (epochs, None);
        }
        if effort.steps.is_some() {
            spec.local.steps = effort.steps;
        }
        spec
    }

    // === Uploads ===

    /// Whether a worker keeps something between rounds: the algorithm's client state, a personal model, or what
    /// compression lost.
    pub fn has_client_state(&self, algorithm: &dyn Algorithm) -> bool {
        algorithm.has_client_state()
            || self.has_personal_models(algorithm)
            || self.compression.is_some_and(|compression| compression.feedback)
    }

    /// Whether uploads travel otherwise than as they are: compressed, or without what is a worker's own. In a
    /// private run all of it travels, since what is promised is of sums of whole uploads; in a secure one, since
    /// masks lie on whole uploads.
    pub fn packs_uploads(&self) -> bool {
        let is_whole = self.privacy.is_some() || self.secure.is_some();
        self.compression.is_some() || (self.keeps_parts() && !is_whole)
    }

    /// How uploads travel, if not as they are, for a model of these tensors (name and dimensions).
    ///
    /// # Errors
    /// If a key is out of its range, or names no tensor.
    pub fn packing(
        &self,
        algorithm: &dyn Algorithm,
        tensors: &[(String, Vec<usize>)],
    ) -> Result<Option<Packing>, SpecError> {
        let own = self.own(tensors)?;
        if !self.packs_uploads() {
            return Ok(None);
        }
        let CompressionSpec { compressor, feedback } =
            self.compression.unwrap_or(CompressionSpec { compressor: Compressor::None {}, feedback: false });
        let shapes: Vec<Vec<usize>> = tensors.iter().map(|(_, dimensions)| dimensions.clone()).collect();
        let length = shapes.iter().map(|dimensions| dimensions.iter().product::<usize>()).sum();
        let packing = Packing::for_uploads(compressor, feedback, algorithm.upload(length), &shapes)
            .map_err(|error| SpecError::new("compression", error.to_string()))?;
        Ok(Some(match own {
            Some(own) => packing.without(own),
            None => packing,
        }))
    }

    /// Whether clients add the noise together.
    pub fn has_shares(&self) -> bool {
        self.privacy.as_ref().is_some_and(|privacy| privacy.mechanism().law().is_some())
    }

    /// Names and lengths of the vectors that a worker sends, in order, for a model of `length` scalars.
    pub fn upload(&self, algorithm: &dyn Algorithm, length: usize) -> Vec<(&'static str, usize)> {
        let shapes = algorithm.upload(length);
        if self.has_shares() {
            vec![(SHARES, padded(shapes.iter().map(|(_, length)| length).sum()))]
        } else {
            shapes
        }
    }

    /// Folds of an upload as it arrives, as the combiner weighs them: none of noise shares, of which only the
    /// sum counts.
    pub fn folds(&self, algorithm: &dyn Algorithm) -> Vec<Fold> {
        if self.has_shares() {
            return Vec::new();
        }
        combiner::weighed(self, algorithm.folds())
    }

    /// The public rotation of a round.
    pub fn rotation(&self, round: u64) -> Rotation {
        Rotation::new(seed::derive(self.seed, "rotation", &[round]))
    }

    /// The combiner, if it must see all updates of a round at once.
    pub fn spooled(&self) -> Option<Combiner> {
        self.combiner.filter(|combiner| combiner.needs() != Needs::Each)
    }

    // === Evaluation and history ===

    /// How the run's rounds are judged, if they are.
    pub fn criteria(&self) -> Option<Criteria> {
        let EvaluationSpec { best, stop, every, .. } = &self.evaluation;
        let best = best.clone()?;
        // Updates tell their loss in every round.
        let every = if best.metric == TRAIN_LOSS { 1 } else { *every };
        Some(Criteria { best, stop: *stop, every })
    }

    /// Whether the coordinator's own held-out set tells which round is the best.
    pub fn is_judged_centrally(&self) -> bool {
        let EvaluationSpec { best, federated, .. } = &self.evaluation;
        best.as_ref().is_some_and(|best| best.metric != TRAIN_LOSS) && !federated
    }

    /// Whether the server's vectors are kept as they are after so many rounds.
    pub fn keeps_state_after(&self, rounds: u64) -> bool {
        let is_due = |history: &HistorySpec| history.every > 0 && rounds.is_multiple_of(history.every);
        rounds < self.rounds && self.history.as_ref().is_some_and(is_due)
    }

    /// The specification as workers need it: older ones know no keys that concern the coordinator alone.
    #[must_use]
    pub fn for_workers(&self) -> Self {
        Self { history: None, ..self.clone() }
    }

    // === Privacy ===

    /// Whether the coordinator clips, sums and adds noise.
    pub fn has_central_noise(&self) -> bool {
        use MechanismKind as Kind;
        self.privacy.as_ref().is_some_and(|privacy| {
            matches!(
                privacy.mechanism(),
                Kind::CentralGaussian | Kind::CentralDiscreteGaussian | Kind::DpFtrl
            )
        })
    }

    /// A warning for a private run whose schema appears to be measured from the data, which its ε does not cover.
    pub fn measured_schema_warning(&self) -> Option<String> {
        let schema = self.data.schema.as_ref().filter(|_| self.privacy.is_some())?;
        let (what, remedy) = match schema.content() {
            schema::Content::Table(_) => (
                "means and deviations",
                "give each number a public `range`; `starling schema DATA --template` prints a schema to fill in",
            ),
            schema::Content::Images(_) => {
                ("means and deviations", "use public constants, such as 0.5 and 0.25")
            }
            schema::Content::Text(_) => {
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

    /// Whether each worker adds the noise itself, before anything leaves it.
    pub fn has_local_noise(&self) -> bool {
        self.privacy.as_ref().is_some_and(|privacy| privacy.mechanism().is_local())
    }

    /// The probability with which each client is drawn in secret, if the guarantee counts on it.
    pub fn secret_rate(&self) -> Option<f64> {
        match self.privacy.as_ref().filter(|_| self.has_central_noise())?.sampling() {
            Sampling::Poisson { rate } => Some(rate.get()),
            _ => None,
        }
    }

    /// The fixed denominator of a private mean: the number of clients that a round expects, `q·N`.
    pub fn expected_clients(&self) -> f64 {
        let population = self.cohort.population.unwrap_or(1) as f64;
        let share = self.secret_rate().or(self.cohort.fraction);
        match self.cohort.size {
            Some(size) => size as f64,
            None => population * share.unwrap_or(1.0),
        }
    }

    /// Facts that the plan of a private run depends on, for a model of `length` scalars.
    pub fn privacy_facts(&self, algorithm: &dyn Algorithm, length: usize) -> RunFacts {
        let whole = |number: u64| NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN);
        let steps = self.privacy.as_ref().is_some_and(|p| p.mechanism() == MechanismKind::DpSgd);
        // The clip acts on a gradient, or on all that is uploaded.
        let parameters = if steps {
            length as u64
        } else {
            algorithm.upload(length).iter().map(|(_, length)| *length as u64).sum()
        };
        RunFacts {
            rounds: whole(self.rounds),
            parameters: whole(parameters),
            clients: whole(self.expected_clients().round() as u64),
            local_steps: whole(self.local.steps.unwrap_or(1).into()),
        }
    }

    /// Facts that the plan of a private peer depends on, for a model of `length` scalars.
    pub fn peer_facts(&self, length: usize) -> RunFacts {
        let whole = |number: u64| NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN);
        RunFacts {
            rounds: whole(self.rounds),
            parameters: whole(length as u64),
            clients: NonZeroU64::MIN,
            local_steps: NonZeroU64::MIN,
        }
    }

    /// Whether a round's updates are added up as integers of a private sum, and not folded into means.
    pub fn has_private_sum(&self) -> bool {
        self.has_central_noise() || self.has_shares()
    }

    /// Whether each worker pays for its uploads from a ledger of its own, since the noise holds against the coordinator.
    pub fn charges_workers(&self) -> bool {
        self.has_local_noise() || (self.secure.is_some() && self.has_shares())
    }

    // === Secure aggregation ===

    /// Fewest updates with which a round is committed. A sum of two is for those who ask for two, and none for one.
    pub fn least_updates(&self) -> usize {
        let cohort = &self.cohort;
        if self.secure.is_none() {
            return cohort.min_updates;
        }
        let is_pair = cohort.size == Some(2) || cohort.min_workers.max(cohort.min_updates) == 2;
        if is_pair { 2 } else { cohort.min_updates.max(MEMBERS) }
    }

    /// Advice to whoever submits a run that is meant for two or three workers.
    pub fn few_workers(&self) -> Option<&'static str> {
        self.secure?;
        match self.cohort.size.unwrap_or(self.cohort.min_workers).max(self.least_updates()) {
            2 => Some(
                "two workers: each can tell the other's update from the model, and three or more hide it. If that will \
                 do, both owners write `least = 2` under [secure] in their workers' configuration",
            ),
            3 => Some("with three workers every round needs all of them; from four on, one may be away"),
            _ => None,
        }
    }

    /// Advice to whoever submits a run with masks and without noise.
    pub fn masks_alone(&self) -> Option<&'static str> {
        (self.secure.is_some() && self.privacy.is_none()).then_some(
            "masks hide an update within its round, but sums of rounds with other members can tell updates apart: noise \
             shares beside them prevent that, as in deploy/samples/run-secure-private.toml",
        )
    }

    /// Whether masked updates are integers of 32 bits, and not of 64.
    pub fn has_narrow_sums(&self) -> bool {
        self.secure.is_some_and(|secure| secure.bits == 32)
    }

    /// Rule by which updates become integers in a round with so many members. Noise shares are integers already.
    pub fn ring(&self, members: usize) -> Ring {
        match self.secure {
            Some(SecureSpec { range: Some(range), weight, .. }) => {
                Ring::Narrow(Bounds { members, range, weight: weight.unwrap_or(1) })
            }
            _ => Ring::Wide,
        }
    }

    /// Number of integers in a masked update, for a model of `length` scalars.
    pub fn ring_length(&self, algorithm: &dyn Algorithm, length: usize) -> usize {
        let summed = self.summed(algorithm, length);
        if self.has_private_sum() {
            return summed.iter().map(|(_, length)| length).sum();
        }
        ring::length(&self.folds(algorithm), &summed)
    }

    /// Names and lengths of the vectors that masked updates are the integers of.
    pub fn summed(&self, algorithm: &dyn Algorithm, length: usize) -> Vec<(&'static str, usize)> {
        let packing = self.common_packing(algorithm, length);
        packing.map_or_else(|| self.upload(algorithm, length), |packing| packing.left())
    }

    /// How masked updates are made smaller, if they are: all workers of a round keep the same places.
    pub fn common_packing(&self, algorithm: &dyn Algorithm, length: usize) -> Option<Packing> {
        let CompressionSpec { compressor, feedback } = self.compression.filter(|_| self.secure.is_some())?;
        // Tensors matter to other compressors only, and the keys were checked.
        Packing::for_uploads(compressor, feedback, algorithm.upload(length), &[vec![length]]).ok()
    }

    /// Places that were kept of a vector of masked updates in a round, and its length; `None` if all of it was.
    pub fn common_places(&self, packing: &Packing, round: u64, vector: &str) -> Option<(Vec<usize>, usize)> {
        packing.places(vector, vector_seed(packing_seed(self.seed, ""), round, vector))
    }

    // === Models that only answer ===

    /// Name of the provider whose model the run asks.
    pub fn provider(&self) -> Option<&str> {
        if let ModelSpec::BlackBox { provider, .. } = &self.model { Some(provider) } else { None }
    }

    /// Queries of one local run of a round, if its model only answers. `passes`: gradients of a step.
    pub fn queries_of_steps(&self, round: u64, passes: u64) -> Option<u64> {
        self.provider()?;
        let estimate = self.local.estimate?;
        let steps = u64::from(self.local.steps?);
        let sides = 2 * u64::from(estimate.draws);
        Some(steps.saturating_mul(passes * sides).saturating_mul(self.batch(round) as u64))
    }

    /// Queries that a worker must have left before it begins a local run, if the model only answers: those of that run, and
    /// before the first round those of all rounds, if it is sure to take part in them and has one local run in each: of
    /// several, the later ones would be asked for what the first has used. `besides`: examples that each local run asks for
    /// beside its steps, which the worker knows.
    pub fn queries_due(&self, round: u64, passes: u64, besides: u64) -> Option<u64> {
        let update = self.queries_of_steps(round, passes)?.saturating_add(besides);
        let cohort = &self.cohort;
        let all = cohort.size.is_none() && cohort.fraction.is_none_or(|fraction| fraction >= 1.0);
        let is_sure = round == 0 && all && self.asynchronous.is_none() && self.privacy.is_none();
        if !is_sure || self.first_part().is_some() || self.make_algorithm().ok()?.effort().is_some() {
            return Some(update);
        }
        let all_besides = besides.saturating_mul(self.rounds.max(1));
        Some(update.max(self.queries()?.always.saturating_add(all_besides)))
    }

    /// Queries of the whole run, if its model only answers: without evaluations, and without what is asked again because
    /// an answer was lost.
    pub fn queries(&self) -> Option<Queries> {
        let update = self.queries_of_update()?;
        let always = of_rounds(&update, 0, self.rounds.max(1))?;
        let run = self.cohort.size.map(|size| always.saturating_mul(size as u64));
        Some(Queries { update: update(self.rounds.saturating_sub(1))?, run, always })
    }

    /// Queries of one update by its round, if the model only answers.
    pub fn queries_of_update(&self) -> Option<impl Fn(u64) -> Option<u64>> {
        self.provider()?;
        let algorithm = self.make_algorithm().ok()?;
        let passes = first_plan(algorithm.as_ref()).probe.passes();
        let extra = algorithm.effort().map(|effort| self.for_effort(&effort));
        let first = self.first_part().map(|first| self.for_effort(&first.effort()));
        Some(move |round: u64| {
            let others = [&extra, &first].into_iter().flatten();
            others.fold(self.queries_of_steps(round, passes), |sum, spec| {
                Some(sum?.saturating_add(spec.queries_of_steps(round, passes)?))
            })
        })
    }

    /// Whether each update asks for all examples of its worker as well, if the model only answers: so many that no run file
    /// knows them.
    pub fn asks_for_all(&self) -> bool {
        let first_loss = |algorithm: Box<dyn Algorithm>| first_plan(algorithm.as_ref()).start_loss;
        self.provider().is_some() && self.make_algorithm().is_ok_and(first_loss)
    }
}

/// Plan of a worker's first steps with a model of one weight: it shows what a rule asks for.
fn first_plan(algorithm: &dyn Algorithm) -> LocalPlan {
    let down = fresh_server(algorithm, Arc::new(vec![0.0]));
    algorithm.plan(&down, &Vectors::new())
}

/// Sum of `update` over the rounds `from..to`. Batches grow and never shrink: what is the same in the first and the last
/// of them is the same in all.
fn of_rounds(update: &impl Fn(u64) -> Option<u64>, from: u64, to: u64) -> Option<u64> {
    let first = update(from)?;
    let last = update(to - 1)?;
    if first == last {
        return Some(first.saturating_mul(to - from));
    }
    let middle = u64::midpoint(from, to);
    Some(of_rounds(update, from, middle)?.saturating_add(of_rounds(update, middle, to)?))
}
