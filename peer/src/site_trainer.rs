//! Runs a peer's jobs through the site layer.
//!
//! Everything that other peers receive derives from the final weights of local runs. Each local run is therefore
//! admitted, noised, charged and recorded here, before the gossip node sees its result. The privacy guarantee then holds
//! against an observer of all messages. A round that is repeated after a crash is charged again. Once the budget is
//! exhausted, the peer stops training but continues to mix.

use super::{
    runs::{KnownRun, unusable},
    serve::SharedPeerState,
};
use algorithms::{
    Algorithm, LocalRun, MODEL, Vectors,
    evaluation::{BoundedLayout, EvaluationDetails, Metrics},
};
use data::Split;
use platform::sync::lock;
use proto::{
    digest::Digest,
    signature::{SignedWeights, weights_digest},
};
use site::{
    Config, JobError, WorkerError,
    admission::JobKind,
    client_state, consent,
    description::Contents,
    disclosures::DisclosureKind,
    disk,
    facts::{FactSource, release_facts},
    gateway::{JobPermit, PendingDisclosure},
    jobs, limits,
    noised_scores::{ChargedSums, NoisedEvaluation},
    privacy_account::PrivacyAccount,
    results::{ResultRecorder, SiteMetrics},
    scores,
    trainers::initial_weights::first_model,
};
use spec::{
    RunSpec,
    noised_totals::NoisedTotals,
    plan::{RunPlan, Target},
    private_evaluation::{PrivateEvaluation, noise_plan},
};
use std::{
    fs::File,
    ops::ControlFlow,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};
use training::{
    ClientRound, ClientUpdate, EvaluateJob, EvaluationResult, EvaluationScores, InitialModel, LocalNoise,
    LocalResult, ProgressCallback, Train, TrainError, TrainJob, UploadPrivacy, WorkerEvaluation,
    clips_layers, forward_train, generate_key,
};

/// After this many failed local runs in a row, a peer loses its weight in the mixing until it trains again.
pub(crate) const FAILURES_MAX: u32 = 3;

/// The file with the facts that this site has released in a run.
const FACTS: &str = "facts.json";

/// The trainer of a process, which serves one run after another.
pub(crate) type SharedTrainer = Arc<Mutex<Box<dyn Train>>>;

/// The site's controls and records for one run.
pub(crate) struct SiteJobs {
    run: Arc<KnownRun>,
    /// The run file, with its negotiated schema.
    pub(crate) spec: Arc<RunSpec>,
    trainer: SharedTrainer,
    shared: Arc<SharedPeerState>,
    /// The ledgers of a private run.
    account: Mutex<Option<PrivacyAccount>>,
    /// The lock of a `ledger_dir`, which other processes may share.
    _ledger_lock: Option<File>,
    pub(crate) results: Mutex<ResultRecorder>,
    has_succeeded: AtomicBool,
    /// The facts that this process has last released.
    sent_facts: Mutex<Option<summary::SiteFacts>>,
}

/// Converts a job's failure into the error that ends the run at this site.
pub(crate) fn fatal(error: JobError) -> WorkerError {
    match error {
        JobError::Declined(..) => WorkerError::Run(disk::local_text(&error)),
        other => WorkerError::Training(other.to_string()),
    }
}

impl SiteJobs {
    pub(crate) fn new(
        run: Arc<KnownRun>,
        spec: Arc<RunSpec>,
        ledger_dir: &Path,
        trainer: SharedTrainer,
        shared: Arc<SharedPeerState>,
    ) -> Result<Self, WorkerError> {
        let (mut account, mut ledger_lock) = (None, None);
        if spec.charges_workers() {
            if ledger_dir != run.site.state_dir {
                std::fs::create_dir_all(ledger_dir).map_err(|error| unusable(ledger_dir, error))?;
                ledger_lock = Some(client_state::lock(ledger_dir)?);
            }
            site::people::record(ledger_dir, &run.site.datasets)?;
            account = Some(PrivacyAccount::open(&Config {
                state_dir: ledger_dir.to_owned(),
                ..(*run.site).clone()
            })?);
        }
        shared.view().spent = account.as_ref().and_then(|account| account.spent(&spec));
        let results = Mutex::new(ResultRecorder::new(&run.site, || 0));
        Ok(Self {
            run,
            spec,
            trainer,
            shared,
            account: Mutex::new(account),
            _ledger_lock: ledger_lock,
            results,
            has_succeeded: AtomicBool::new(false),
            sent_facts: Mutex::default(),
        })
    }

    pub(crate) fn permit(&self, round: u64, kind: JobKind) -> Result<JobPermit, JobError> {
        self.run.gateway.admit(&self.run.id, round, &self.spec, kind)
    }

    /// Returns the noised scales of a private run as JSON.
    pub(crate) fn survey(&self) -> Result<(String, site::description::Contents), JobError> {
        let (permit, mut account) = (self.permit(0, JobKind::Schema)?, lock(&self.account));
        let account = account.as_mut().ok_or(JobError::Cancelled)?;
        let (scales, contents, spent) =
            site::noised_scales::survey(lock(&self.trainer).as_mut(), account, &permit)?;
        self.shared.view().spent = spent;
        Ok((scales, contents))
    }

    /// Returns whether others may see this site's loss and scores in its status.
    pub(crate) fn tells_scores(&self) -> bool {
        self.run.site.tells_scores && !self.spec.pipeline().is_private()
    }

    /// Refuses this peer's initial model if the proposer signed another one.
    pub(crate) fn check_signed_weights(
        &self,
        opened: &InitialModel,
        is_from_file: bool,
    ) -> Result<(), String> {
        if self.run.is_finished() {
            return Ok(());
        }
        let Some(signed) = consent::signed_weights(&self.run.site, &self.run.id, &self.spec)
            .map_err(|refusal| refusal.text)?
        else {
            return Ok(());
        };
        let matches = if signed == SignedWeights::Seed {
            !is_from_file && self.spec.external().is_none()
        } else {
            let own = first_model(opened.clone());
            let digest =
                weights_digest(&[(&own.parts.tensors, &own.weights), (&own.parts.buffers, &own.buffers)]);
            digest.map(SignedWeights::Digest) == Some(signed)
        };
        if matches { Ok(()) } else { Err(consent::other_weights(signed).text) }
    }

    /// Checks the open model's data against the policy, and reserves the budget of a run that `is_new`.
    pub(crate) fn begin(&self, is_new: bool) -> Result<(), JobError> {
        let Self { run, spec, .. } = self;
        let released = run.read(FACTS).ok().flatten();
        if let Some(facts) = released {
            self.shared.view().site_facts.entry(run.site.name.to_string()).or_default().update(facts);
        }
        if run.is_finished() {
            return Ok(());
        }
        let permit = self.permit(0, run.job_kind())?;
        let length = jobs::load_data(lock(&self.trainer).as_mut(), &permit, Split::Train)?;
        if let Some(account) = lock(&self.account).as_mut().filter(|_| is_new) {
            account.admit(&run.ledger_id(), 0, &permit.plan, length)?;
        }
        if is_new && self.tells_scores() && permit.discloses() {
            let text = "each round's loss and scores, in this peer's status (`report_metrics`)";
            permit.release_blocking(
                (),
                PendingDisclosure::vectors(DisclosureKind::Scores, 0, Digest::hash(&[]), None)
                    .described(text.to_owned()),
                Contents::without_figures("each round is checked before it is shown"),
            )?;
        }
        lock(&self.results).begin(&run.id, spec, length, true);
        self.publish_facts(lock(&self.trainer).as_mut(), &permit)
    }

    /// Releases the site's facts to the members, if they have changed. They are stored, so that a change of the code is
    /// noticed after a restart.
    fn publish_facts(&self, trainer: &mut dyn Train, permit: &JobPermit) -> Result<(), JobError> {
        let mut sent = lock(&self.sent_facts);
        if let Some(facts) =
            release_facts(FactSource::Trainer(trainer), &mut lock(&self.results), permit, sent.as_ref())?
        {
            let facts = sent.insert(facts.into_inner()).clone();
            let mut view = self.shared.view();
            let own = view.site_facts.entry(self.run.site.name.to_string()).or_default();
            own.update(facts);
            let own = own.clone();
            drop(view);
            if let Err(error) = self.run.write(FACTS, &own) {
                tracing::warn!(%error, "this site's facts were not stored");
            }
        }
        Ok(())
    }

    /// Frees the budget that the run has reserved and not spent.
    pub(crate) fn release_budget(&self) {
        if let Some(Err(error)) =
            lock(&self.account).as_mut().map(|account| account.release(&self.run.ledger_id()))
        {
            tracing::warn!(%error, "the run's unspent privacy budget stays reserved for a day");
        }
    }

    /// Adds the held-out scores of a round's model to the site's own results.
    pub(crate) fn record_scores(&self, round: u64, scores: &EvaluationResult) {
        lock(&self.results).record_evaluation(&self.run.id, &self.spec, round, scores);
    }

    /// Returns the scores that the policy lets leave the site, with their description.
    pub(crate) fn disclosable_scores(
        &self,
        shared: EvaluationResult,
    ) -> Result<(WorkerEvaluation, Contents), JobError> {
        let permit = self.permit(0, JobKind::Evaluation)?;
        if site::facts::has_own_code(&self.spec) {
            self.publish_facts(lock(&self.trainer).as_mut(), &permit)?;
        }
        scores::disclosable(
            lock(&self.trainer).as_mut(),
            &permit,
            WorkerEvaluation { shared, ..WorkerEvaluation::default() },
        )
    }

    /// Trains, and turns a failure into a round without an update. Only a failure that is unlikely to pass is an error: this
    /// peer has never trained, or no member can train any more.
    fn train_or_skip(&self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, JobError> {
        let error = match self.train(job, report) {
            Err(error @ JobError::Failed(..)) => error,
            other => {
                self.has_succeeded.store(true, Ordering::Relaxed);
                self.shared.view().failures = 0;
                return other;
            }
        };
        let (has_succeeded, me) = (self.has_succeeded.load(Ordering::Relaxed), self.run.site.name.as_str());
        let mut view = self.shared.view();
        view.failures += 1;
        let is_hopeless =
            !has_succeeded || view.trainers(me).all(|(name, trainer)| name == me || trainer.is_idle());
        if is_hopeless && view.failures >= FAILURES_MAX || !has_succeeded && job.round + 1 == self.spec.rounds
        {
            return Err(error);
        }
        drop(view);
        tracing::warn!(round = job.round, %error, "training failed, so this peer has no update in this round");
        lock(&self.results).record(&self.run.id, &SiteMetrics::from_training(job.round, None));
        Ok(no_update(job, 0))
    }

    /// Admits a round of a model with `length` parameters, and returns its noise. Returns `None` if the budget is used up.
    fn admit_round(
        &self,
        round: u64,
        length: usize,
    ) -> Result<Option<(JobPermit, Option<LocalNoise>)>, JobError> {
        let permit = self.permit(round, JobKind::Training)?;
        let mut account = lock(&self.account);
        let refusal = account
            .as_mut()
            .and_then(|account| account.admit(&self.run.ledger_id(), round, &permit.plan, length).err());
        self.shared.view().is_exhausted = refusal.is_some();
        if let Some(reason) = refusal {
            let text = format!(
                "the privacy budget is used up, so this peer has stopped training but continues to mix: {reason}"
            );
            self.shared.view().warnings.insert("budget", text);
            return Ok(None);
        }
        let private =
            account.as_mut().map(|account| account.local_noise(&permit.plan, length)).transpose()?.flatten();
        Ok(Some((permit, private)))
    }

    /// Charges and records an update before it leaves. Repeating the same one costs nothing.
    fn charge(
        &self,
        permit: &JobPermit,
        round: u64,
        length: usize,
        values: &[f32],
        contents: Contents,
    ) -> Result<(), JobError> {
        let mut account = lock(&self.account);
        if permit.discloses() || account.is_some() {
            let digest = Digest::hash_vector(values);
            let charge = |account: &mut PrivacyAccount| {
                account.charge(&self.run.ledger_id(), round, &permit.plan, length, digest)
            };
            let spent = account.as_mut().map(charge).transpose()?.flatten();
            self.shared.view().spent = spent;
            let disclosure =
                PendingDisclosure::vectors(DisclosureKind::Update, values.len() as u64 * 4, digest, spent);
            permit.release_blocking((), disclosure, contents)?;
        }
        Ok(())
    }

    fn record_training(&self, length: usize, metrics: &SiteMetrics) {
        let mut results = lock(&self.results);
        results.begin(&self.run.id, &self.spec, length, false);
        results.record(&self.run.id, metrics);
    }

    /// Trains a round as a coordinator's worker does, from the vectors in `down`. `spec` also lists the model's buffers. The
    /// update must pass [`Self::release_update`] before it leaves. Returns `None` if the budget is used up.
    pub(crate) fn compute_update(
        &self,
        spec: &Arc<RunSpec>,
        algorithm: &dyn Algorithm,
        round: u64,
        down: Vectors,
        report: ProgressCallback<'_>,
    ) -> Result<Option<(ClientUpdate, Contents)>, JobError> {
        let length = down[MODEL].len();
        let Some((permit, private)) = self.admit_round(round, length)? else { return Ok(None) };
        let mut trainer = lock(&self.trainer);
        jobs::load_data(trainer.as_mut(), &permit, Split::Train)?;
        self.publish_facts(trainer.as_mut(), &permit)?;
        let layers = if clips_layers(spec) { trainer.layers(&self.spec)? } else { Vec::new() };
        let key = generate_key()?.release(0);
        let privacy =
            UploadPrivacy { private: private.as_ref(), layers: &layers, ..UploadPrivacy::none(&key, round) };
        let (client, lr) = (self.run.site.name.as_str(), spec.lr(round));
        let client = ClientRound { spec, algorithm, packing: None, own: None, client, lr, privacy };
        let (mut metrics, mut examples) = (SiteMetrics::from_training(round, None), 0);
        let mut train = |job: &TrainJob| {
            // The trainer has opened its model with the run file that lacks the buffers.
            let opened = if Arc::ptr_eq(&job.spec, spec) { &self.spec } else { &job.spec };
            let job = TrainJob { spec: Arc::clone(opened), ..job.clone() };
            let result = self.within_time_limit(report, |report| trainer.train(&job, report));
            metrics = SiteMetrics::from_training(round, result.as_ref().ok());
            // DP-SGD does not measure the loss.
            metrics.train_loss.take_if(|_| job.noisy_steps().is_some());
            examples = result.as_ref().map_or(0, |result| result.examples);
            match result {
                Err(error) if jobs::is_covered_by_noise(spec, &error) => {
                    Err(TrainError::Training(error.to_string()))
                }
                result => result,
            }
        };
        let update = client.run(down, &Vectors::new(), &mut train, &mut |_| {});
        self.record_training(length, &metrics);
        let (update, used) = (update?, trainer.records_used());
        self.publish_facts(trainer.as_mut(), &permit)?;
        Ok(Some((update, jobs::describe_update(trainer.as_mut(), &permit, examples, used)?)))
    }

    /// Charges and records an update of [`Self::compute_update`]. One from an earlier process has no `contents`.
    pub(crate) fn release_update(
        &self,
        round: u64,
        length: usize,
        values: &[f32],
        contents: Option<Contents>,
    ) -> Result<(), JobError> {
        let contents = contents.unwrap_or_else(|| Contents::without_figures("checked before it was stored"));
        self.charge(&self.permit(round, JobKind::Training)?, round, length, values, contents)
    }

    /// Returns the decoder of the run's noised scores, if it has any. The model has `length` parameters.
    pub(crate) fn noised_totals(&self, length: usize) -> Result<Option<NoisedTotals>, WorkerError> {
        let decoder = |(settings, privacy)| {
            let plan = RunPlan::from_validated(Arc::clone(&self.spec), Target::Peer)?;
            NoisedTotals::new(settings, &noise_plan(&self.spec, privacy, plan.privacy_dimensions(length))?)
        };
        let decoder = PrivateEvaluation::from_spec(&self.spec).zip(self.spec.privacy.as_ref()).map(decoder);
        decoder.transpose().map_err(|error| WorkerError::Run(error.to_string()))
    }

    /// Evaluates a model of a private run, and returns its sums once they are noised, charged and recorded.
    pub(crate) fn noised_scores(
        &self,
        permit: &JobPermit,
        round: u64,
        job: &EvaluateJob,
        settings: &PrivateEvaluation,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, JobError> {
        let task = Digest::hash(&[&round.to_le_bytes()[..], &Digest::hash_vector(&job.model).0].concat());
        let request = NoisedEvaluation {
            permit: permit.clone(),
            round,
            task,
            job: job.clone(),
            settings: settings.clone(),
        };
        let (mut trainer, mut account) = (lock(&self.trainer), lock(&self.account));
        let account = account.as_mut().expect("a run with noised scores has a ledger");
        let keep = |exact: Metrics| {
            lock(&self.results)
                .record(&self.run.id, &SiteMetrics::from_evaluation(round, &exact.into(), false));
        };
        let ChargedSums { sums, spent, contents } = request.run(trainer.as_mut(), account, report, keep)?;
        self.shared.view().spent = spent;
        let bytes: &[u8] = bytemuck::cast_slice(&sums);
        let disclosure = PendingDisclosure::vectors(
            DisclosureKind::Scores,
            bytes.len() as u64,
            Digest::hash(bytes),
            spent,
        )
        .described(format!("with noise: {}", settings.layout.describe()));
        Ok(permit.release_blocking(sums, disclosure, contents)?.into_inner())
    }

    fn train(&self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, JobError> {
        let (spec, round, length) = (&self.spec, job.round, job.model.len());
        let Some((permit, private)) = self.admit_round(round, length)? else { return Ok(no_update(job, 0)) };
        let job = TrainJob { private, ..job.clone() };
        let mut trainer = lock(&self.trainer);
        jobs::load_data(trainer.as_mut(), &permit, Split::Train)?;
        self.publish_facts(trainer.as_mut(), &permit)?;
        let mut result = self.within_time_limit(report, |report| match trainer.train(&job, report) {
            Err(error) if jobs::is_covered_by_noise(spec, &error) => {
                Ok(no_update(&job, spec.local.steps.unwrap_or(1)))
            }
            result => result,
        })?;
        // A custom model may report the examples of each local run instead.
        if spec.external().is_none() && result.examples > 0 {
            self.shared.view().examples = result.examples;
        }
        let used = trainer.records_used();
        self.publish_facts(trainer.as_mut(), &permit)?;
        let contents = jobs::describe_update(trainer.as_mut(), &permit, result.examples, used)?;
        if job.noisy_steps().is_some() {
            // DP-SGD does not measure the loss.
            result.loss = f64::NAN;
        } else if let Some(noise) = &job.private {
            let layers = if clips_layers(spec) { trainer.layers(spec)? } else { Vec::new() };
            result.run.end = with_noise(std::mem::take(&mut result.run.end), &job.model, noise, &layers)?;
        }
        self.charge(&permit, round, length, &result.run.end, contents)?;
        self.record_training(length, &SiteMetrics::from_training(round, Some(&result)));
        Ok(result)
    }

    /// Runs `work`, and stops it after `policy.round_seconds`.
    fn within_time_limit<T>(
        &self,
        report: ProgressCallback<'_>,
        work: impl FnOnce(ProgressCallback<'_>) -> Result<T, TrainError>,
    ) -> Result<T, TrainError> {
        let (limit, started) = (self.run.site.policy.round_seconds, Instant::now());
        let exceeded = || limit.filter(|seconds| started.elapsed() > Duration::from_secs(seconds.get()));
        match (
            work(&mut |progress| {
                if exceeded().is_some() { ControlFlow::Break(()) } else { report(progress) }
            }),
            exceeded(),
        ) {
            (Err(TrainError::Cancelled), Some(seconds)) => {
                Err(train_error(limits::time_limit_error(seconds, limits::TRAINING_ADVICE)))
            }
            (result, _) => result,
        }
    }
}

impl Drop for SiteJobs {
    /// Frees the run's reserved budget and its data. A run that resumes reserves its remaining rounds again.
    fn drop(&mut self) {
        self.release_budget();
        if let Ok(mut trainer) = self.trainer.try_lock() {
            trainer.release_run(self.run.id.as_str());
        }
    }
}

fn no_update(job: &TrainJob, steps: u32) -> LocalResult {
    LocalResult {
        run: LocalRun::new(Arc::clone(&job.model), job.model.to_vec(), steps, job.lr),
        examples: 0,
        loss: f64::NAN,
    }
}

/// Clips and noises the change from `model` to `end`, and returns the weights that it leads to.
fn with_noise(
    mut end: Vec<f32>,
    model: &[f32],
    noise: &LocalNoise,
    layers: &[usize],
) -> Result<Vec<f32>, TrainError> {
    end.iter_mut().zip(model).for_each(|(end, start)| *end -= start);
    let mut update = Vectors::from([(MODEL.to_owned(), Arc::new(end))]);
    noise.protection(layers).apply(&mut update)?;
    Ok(update[MODEL].iter().zip(model).map(|(change, start)| start + change).collect())
}

fn train_error(error: JobError) -> TrainError {
    match error {
        JobError::Cancelled => TrainError::Cancelled,
        other => TrainError::Training(disk::local_text(&other)),
    }
}

/// The only trainer that the gossip node can reach.
pub(crate) struct SiteTrainer(pub(super) Arc<SiteJobs>);

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the site's trainer")]
impl Train for SiteTrainer {
    forward_train!(self => lock(&self.0.trainer);
        offers, begin_job, release_run, device, count_records, held_out_per_class, frozen_hashes, prepare, query_capacity, tensors,
        records_used, set_evaluated_round, columns_used, record_counts, row_tally, measure_groups, interrupt_flag, code_digest, set_base_commit,
        layers, take_data_failure, data_notes, training_examples,
    );

    fn open(&mut self, spec: &RunSpec) -> Result<InitialModel, TrainError> {
        let mut trainer = lock(&self.0.trainer);
        trainer.begin_job(self.0.run.id.as_str(), spec)?;
        trainer.open(spec)
    }

    fn train(&mut self, job: &TrainJob, report: ProgressCallback<'_>) -> Result<LocalResult, TrainError> {
        self.0.train_or_skip(job, report).map_err(train_error)
    }

    fn reuse(&mut self, vector: Vec<f32>) {
        // The event loop calls this, and must not wait for the evaluation of the final model.
        if let Ok(mut trainer) = self.0.trainer.try_lock() {
            trainer.reuse(vector);
        }
    }

    fn evaluate(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationScores, TrainError> {
        Ok(self.measure(job, report)?.scores)
    }

    fn measure_in_detail(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> training::DetailedResult {
        self.0.within_time_limit(report, |report| lock(&self.0.trainer).measure_in_detail(job, report))
    }

    fn measure(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationResult, TrainError> {
        let site = &self.0;
        let result = site.within_time_limit(report, |report| lock(&site.trainer).measure(job, report))?;
        let may_show = site.tells_scores()
            && site.disclosable_scores(result.clone()).is_ok_and(|(_, contents)| contents.notes.is_empty());
        site.shared.view().may_show_scores = may_show;
        Ok(result)
    }

    fn measure_bounded(
        &mut self,
        job: &EvaluateJob,
        layout: &BoundedLayout,
        report: ProgressCallback<'_>,
    ) -> Result<Vec<i64>, TrainError> {
        self.0.within_time_limit(report, |report| lock(&self.0.trainer).measure_bounded(job, layout, report))
    }

    fn details(
        &mut self,
        job: &EvaluateJob,
        report: ProgressCallback<'_>,
    ) -> Result<EvaluationDetails, TrainError> {
        self.0.within_time_limit(report, |report| lock(&self.0.trainer).details(job, report))
    }
}
