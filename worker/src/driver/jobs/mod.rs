//! The task that executes the jobs of one lane: it reconciles client state, downloads, trains and uploads.
//!
//! This task owns the trainer and the client state, and lends them to a blocking thread for computation and
//! disk I/O. Cancellation is immediate during network waits and takes effect at the next step during
//! training. It never interrupts a write of client state.

mod analysed_tables;
mod analysis;
mod analysis_record;
mod blocking_trainer;
mod confirmation;
pub mod dry_run;
mod final_model;
mod interrupt;
mod lanes;
mod local_round;
mod lookahead;
mod masked_upload;
mod pooled_differences;
mod round;
mod run_setup;
mod score_sums;
mod screening;
mod site_check;
mod site_table;
mod vector_checks;

use super::{TaggedEvent, job_channel::JobChannel, progress::ProgressReporter, secure::MaskingHandle};
use crate::{
    session::{JobId, JobSpec, SessionEvent},
    transfer::{TransferError, UploadOutcome, VectorCache},
};
use algorithms::{Algorithm, MODEL, Vector, Vectors, model_buffers::BUFFERS};
pub(super) use analysed_tables::AnalysedTables;
pub(super) use blocking_trainer::BlockingTrainer;
use bytes::Bytes;
use data::Split;
pub(super) use lanes::{NoModel, SharedAccount};
use proto::{
    digest::Digest,
    v1::{self, DeclineReason, Phase, worker_message::Body},
};
use site::{
    Config, JobError,
    admission::JobKind,
    client_state::PendingUpload,
    config::policy::SitePolicy,
    data_description::{self, DataDescriber},
    description::Contents,
    disclosures::DisclosureKind,
    gateway::{Checked, DisclosureGateway, JobPermit, PendingDisclosure},
    limits,
    message::{self, Assignment, EvaluationAssignment, RemoteVector, RunSetupRequest},
    privacy_account::PrivacySpent,
    snapshots::SnapshotStore,
};
pub(super) use site_check::QueuedCheck;
use spec::{
    ExternalModel, RunSpec,
    names::{RunId, WorkerName},
    plan::Target,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, overlapped_job};
use vector_checks::{check_length, find_vector};

/// A job to execute, with its id and cancellation token.
pub(super) struct JobRequest {
    pub(super) id: JobId,
    pub(super) work: JobSpec,
    pub(super) cancel: CancellationToken,
}

impl From<TransferError> for JobError {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Stopping(_) => Self::Cancelled,
            other => Self::declined(DeclineReason::Transfer, other.to_string()),
        }
    }
}

/// An update that is encoded and ready to send.
struct EncodedUpload {
    header: v1::UploadHeader,
    /// The payload, in order.
    parts: Vec<Bytes>,
    /// Digest of the inputs that the update was computed from.
    basis: Digest,
    /// The ledger's total after this update, if the update was charged.
    spent: Option<PrivacySpent>,
    contents: Contents,
    kind: DisclosureKind,
}

/// Executes jobs and holds the state that they share.
pub(super) struct JobRunner {
    worker: WorkerName,
    line: JobChannel,
    cache: VectorCache,
    trainer: BlockingTrainer,
    descriptions: DataDescriber,
    snapshots: Arc<SnapshotStore>,
    pub(super) gateway: DisclosureGateway,
    lane: lanes::Lane,
    policy: SitePolicy,
    /// Runs whose step counts are in the disclosure record.
    reported: BTreeSet<RunId>,
    /// The facts that were last sent for each run.
    sent_facts: BTreeMap<RunId, summary::SiteFacts>,
    /// The runs that this site has joined late, and whose request for a description it has handled.
    described: BTreeSet<RunId>,
    masking: Option<MaskingHandle>,
    /// Whether the owner allows scores to be shown under the worker's name.
    tells_scores: bool,
    /// Number of compute threads.
    threads: usize,
    /// For each run, the basis of the last upload that was rejected as invalid, with the reason. That upload
    /// is never resent.
    faulty: BTreeMap<RunId, (Digest, String)>,
    pub(super) hook: super::hook::RunHook,
    /// Start time of the current job.
    began: Instant,
}

impl JobRunner {
    pub(super) fn new(
        config: &Config,
        line: JobChannel,
        trainer: BlockingTrainer,
        descriptions: DataDescriber,
        masking: Option<MaskingHandle>,
        snapshots: Arc<SnapshotStore>,
    ) -> Self {
        Self {
            worker: config.name.clone(),
            line,
            cache: VectorCache::default(),
            trainer,
            descriptions,
            snapshots,
            gateway: DisclosureGateway::new(config, Target::Coordinator),
            lane: lanes::Lane::main(config),
            policy: config.policy.clone(),
            reported: BTreeSet::new(),
            sent_facts: BTreeMap::new(),
            described: BTreeSet::new(),
            masking,
            tells_scores: config.tells_scores,
            threads: config.training_threads(),
            faulty: BTreeMap::new(),
            hook: super::hook::RunHook::default(),
            began: Instant::now(),
        }
    }

    /// Executes jobs until the channel closes.
    pub(super) async fn serve(
        mut self,
        mut orders: mpsc::Receiver<JobRequest>,
        mut checks: mpsc::Receiver<QueuedCheck>,
        events: mpsc::Sender<TaggedEvent>,
    ) {
        while let Some(JobRequest { id, work, cancel }) =
            site_check::answer_until_job(&mut self, &mut orders, &mut checks).await
        {
            self.lane.begin().await;
            self.began = Instant::now();
            let _interrupt = interrupt::on_cancel(&self.trainer.interrupt, &cancel);
            match work {
                JobSpec::Train(assignment) => self.train_or_decline(&assignment, &cancel).await,
                JobSpec::Evaluate(evaluation) => self.evaluate_or_report(&evaluation, &cancel).await,
                JobSpec::Open(opening) => self.open_or_decline(&opening, &cancel).await,
                JobSpec::KeepModel(model) => {
                    self.hook.track(&model.run);
                    final_model::keep(&mut self.trainer, &mut self.line, &mut self.cache, model, &cancel)
                        .await;
                }
                JobSpec::Settle { run, round, included } => {
                    self.trainer.on_round_committed(run, round, included).await;
                }
                JobSpec::Release { run } => {
                    self.cache.forget(&run);
                    self.trainer.release(run.clone()).await;
                    self.hook.ended(&run, "failed");
                }
                JobSpec::Forget { run, finished } => {
                    self.cache.forget(&run);
                    self.faulty.remove(&run);
                    if let Some(masking) = &self.masking {
                        masking.offered_scores().remove(&run);
                        masking.offered_schemas().remove(&run);
                    }
                    self.reported.remove(&run);
                    self.sent_facts.remove(&run);
                    self.described.remove(&run);
                    self.snapshots.end(&run, finished);
                    self.trainer.forget(run.clone(), finished).await;
                    self.hook.ended(&run, if finished { "finished" } else { "cancelled" });
                }
            }
            self.lane.end();
            let _ = events.send((None, SessionEvent::Ended(id))).await;
        }
    }

    async fn train_or_decline(&mut self, order: &Assignment, cancel: &CancellationToken) {
        let Assignment { run, round, spec, .. } = order;
        self.hook.track(run);
        let ended = match self.gateway.admit(run, *round, spec, JobKind::Training) {
            Err(refusal) => refusal,
            Ok(permit) => match round::run(self, order, &permit, cancel).await {
                Ok(()) => return,
                Err(ended) => {
                    if matches!(ended, JobError::Failed(..)) {
                        self.trainer.release_budget(run).await;
                    }
                    permit.disclose(ended).await
                }
            },
        };
        self.line.decline(run, *round, ended, cancel).await;
    }

    async fn open_or_decline(&mut self, order: &RunSetupRequest, cancel: &CancellationToken) {
        let kind = JobKind::before_first_round(&order.spec);
        let ended = match self.gateway.admit(&order.run, 0, &order.spec, kind) {
            Err(refusal) => refusal,
            Ok(permit) => {
                let selected = self.select_snapshot(&permit, false, cancel).await;
                let Self { trainer, line, worker, descriptions, masking, .. } = self;
                let done = if selected.is_err() {
                    selected
                } else if kind == JobKind::Schema {
                    run_setup::describe(trainer, descriptions, line, masking.as_ref(), order, &permit, cancel)
                        .await
                } else {
                    run_setup::upload_weights(trainer, line, worker, order, &permit, cancel).await
                };
                let Err(ended) = done else { return };
                permit.disclose(ended).await
            }
        };
        self.line.decline(&order.run, 0, ended, cancel).await;
    }

    /// Checks the budget, loads the data, fetches the model and trains.
    async fn train_locally(
        &mut self,
        order: &Assignment,
        algorithm: &Arc<dyn Algorithm>,
        state: Vectors,
        permit: &JobPermit,
        cancel: &CancellationToken,
    ) -> Result<PendingUpload, JobError> {
        let Assignment { run, round, spec, .. } = order;
        if spec.charges_workers() {
            // Check the budget before reading any data. The announced length is validated against the model
            // below.
            let length = find_vector(order, MODEL)?.length;
            self.trainer.admit(order, permit.plan.clone(), length as usize).await?;
        }
        let job = overlapped_job(spec, algorithm.as_ref(), *round, order.lr, &state);
        let known_length = job.as_ref().map(|job| job.model.len());
        let has_started = algorithm.overlaps() && self.trainer.has_started(run, job).await?;
        let length = match known_length.filter(|_| has_started) {
            // Loading would interrupt the training, so the data is checked after it.
            Some(length) => length,
            None => self.trainer.load_data(permit, Split::Train).await?,
        };
        self.lane.share(spec, length);
        run_setup::describe_late(self, order, cancel).await;
        let down = self.fetch_vectors(order, algorithm.as_ref(), length, cancel).await?;
        if *round == 0 {
            run_setup::check_signed_weights(&mut self.trainer, permit, &down[MODEL], down.get(BUFFERS))
                .await?;
        }
        let mut reporter = self.line.reporter(run, *round, Phase::Training, self.began);
        // The number of steps would reveal that of the records.
        let hides_steps = permit.plan.pipeline().hides_site_metrics();
        let _clock = hides_steps.then(|| reporter.report_on_timer());
        if !hides_steps && spec.local.steps.is_none() && !self.reported.contains(run) {
            let disclosure =
                PendingDisclosure::vectors(DisclosureKind::StepCounts, 0, Digest::hash(&[]), None);
            permit
                .release(
                    (),
                    disclosure,
                    Contents::without_figures("progress reports reveal the number of records"),
                )
                .await?;
            self.reported.insert(run.clone());
        }
        let watched = self.masking.as_ref().filter(|_| permit.plan.pipeline().is_masked());
        let watched = watched.map(|masking| masking.cancel_on_rejection(run, *round, cancel));
        let cancel = watched.as_ref().map_or(cancel, |(token, _)| token);
        let mut precomputed = None;
        if has_started {
            let reporter = self.line.reporter(run, *round, Phase::Training, self.began);
            precomputed = self.trainer.finish_started(reporter, cancel.clone()).await?;
            check_length(find_vector(order, MODEL)?, self.trainer.load_data(permit, Split::Train).await?)?;
        }
        run_setup::report_facts(self, permit, cancel).await?;
        let task = local_round::TrainingTask {
            order: order.clone(),
            algorithm: Arc::clone(algorithm),
            down,
            state,
            precomputed,
        };
        limits::with_time_limit(self.policy.round_seconds, cancel, |token| {
            self.trainer.train(permit.clone(), task, self.policy.round_seconds, reporter, token)
        })
        .await
    }

    /// Downloads the model and the algorithm's other vectors, for a model with `length` parameters.
    async fn fetch_vectors(
        &mut self,
        order: &Assignment,
        algorithm: &dyn Algorithm,
        length: usize,
        cancel: &CancellationToken,
    ) -> Result<Vectors, JobError> {
        let wanted = |name: &str| {
            let vector = find_vector(order, name)?;
            check_length(vector, algorithm.length_of(name, length))?;
            Ok(vector.clone())
        };
        let again = algorithm.recalled().iter().map(|(_, under)| *under);
        // Recalled vectors are optional, because a worker without an aggregated update receives none.
        let again = again.filter(|name| order.vectors.iter().any(|vector| vector.name == *name));
        let names = algorithm.down().iter().copied().chain(again);
        let (model, others) =
            (wanted(MODEL)?, names.map(wanted).collect::<Result<Vec<RemoteVector>, JobError>>()?);
        let packed =
            algorithm.packed().and_then(|name| order.vectors.iter().find(|vector| vector.name == name));
        let named = others.iter().chain([&model]).chain(packed).map(|vector| vector.digest);
        self.cache.keep(&order.run, named.chain(model.base()));
        let (run, round, spec) = (&order.run, order.round, &order.spec);
        let mut down = Vectors::new();
        down.insert(MODEL.to_owned(), self.fetch_model(run, round, spec, &model, packed, cancel).await?);
        for vector in others {
            let value = self.fetch_vector(run, round, &vector, cancel).await?;
            down.insert(vector.name, value);
        }
        Ok(down)
    }

    /// Obtains a model from the cache, by decompressing a smaller download, or by downloading it in full.
    async fn fetch_model(
        &mut self,
        run: &RunId,
        round: u64,
        spec: &Arc<RunSpec>,
        model: &RemoteVector,
        packed: Option<&RemoteVector>,
        cancel: &CancellationToken,
    ) -> Result<Vector, JobError> {
        let shorter = packed.filter(|packed| packed.length < model.length);
        let Some(packed) = shorter.filter(|_| self.cache.get(&model.digest).is_none()) else {
            return self.fetch_vector(run, round, model, cancel).await;
        };
        let words = self.fetch_vector(run, round, packed, cancel).await?;
        let made = self.trainer.unpack(Arc::clone(spec), words).await?;
        let digest = Digest::hash_vector(&made);
        if digest != model.digest {
            let detail =
                format!("`{}` decodes to the model {digest}, expected {}", packed.name, model.digest);
            return Err(JobError::declined(DeclineReason::Transfer, detail));
        }
        self.cache.insert(digest, Arc::clone(&made));
        Ok(made)
    }

    async fn fetch_vector(
        &mut self,
        run: &RunId,
        round: u64,
        wanted: &RemoteVector,
        cancel: &CancellationToken,
    ) -> Result<Vector, JobError> {
        confirmation::stop_if_withheld(wanted)?;
        if let Some(held) = self.cache.get(&wanted.digest) {
            return Ok(held);
        }
        // The transfer of a vector that came with its job is over, and its duration is unknown.
        let started = (!self.line.has_inline(wanted)).then(Instant::now);
        let mut reporter = self.line.reporter(run, round, Phase::Fetching, self.began);
        let mut bytes = 0;
        let mut report = |done, due| {
            bytes = due;
            reporter.report(done, due);
        };
        let fetching = self.line.download(&mut self.cache, run, wanted, &mut report);
        let vector = Arc::new(unless_cancelled(cancel, fetching).await??);
        let mb = bytes as f64 * 1e-6;
        let seconds = started.map(|started| started.elapsed().as_secs_f64());
        tracing::info!(%run, round, vector = wanted.name, mb, seconds, "fetched");
        self.cache.insert(wanted.digest, Arc::clone(&vector));
        Ok(vector)
    }

    /// Writes an update to the disclosure record and uploads it.
    async fn record_and_upload(
        &mut self,
        run: &RunId,
        upload: EncodedUpload,
        permit: &JobPermit,
        cancel: &CancellationToken,
    ) -> Result<(), JobError> {
        let EncodedUpload { header, parts, basis, spent, contents, kind } = upload;
        let round = header.round;
        if let Some((_, why)) = self.faulty.get(run).filter(|(faulty, _)| *faulty == basis) {
            let detail = format!("the coordinator has already rejected this update: {why}");
            return Err(JobError::declined(DeclineReason::Training, detail));
        }
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        let disclosure = PendingDisclosure::vectors(kind, bytes, digest_of(&header), spent);
        let upload = permit.release((header, parts), disclosure, contents).await?;
        let mut reporter = self.line.reporter(run, round, Phase::Uploading, self.began);
        let mut report = |done| reporter.report(done, bytes);
        let started = Instant::now();
        let verdict = unless_cancelled(cancel, self.line.upload(upload, &mut report)).await?;
        let mb = bytes as f64 * 1e-6;
        let seconds = started.elapsed().as_secs_f64();
        match verdict {
            Ok(UploadOutcome::Counted { again }) => {
                tracing::info!(%run, round, mb, seconds, again, "uploaded");
            }
            Ok(UploadOutcome::Rejected { reason, detail }) => {
                let reason_text = reason.label();
                tracing::warn!(%run, round, reason = reason_text, detail, "the coordinator rejected this update");
                if reason.is_fault() {
                    self.faulty.insert(run.clone(), (basis, detail));
                }
            }
            // The update stays pending and is resent if the round is assigned again.
            Err(error) => tracing::warn!(%run, round, %error, "the upload failed"),
        }
        Ok(())
    }

    async fn evaluate_or_report(&mut self, order: &EvaluationAssignment, cancel: &CancellationToken) {
        let EvaluationAssignment { run, round, .. } = order;
        match self.evaluate_and_record(order, cancel).await {
            Ok(report) => self.line.send(report, cancel).await,
            Err(error) => self.line.withhold_scores(run, *round, error, cancel).await,
        }
    }

    async fn evaluate_and_record(
        &mut self,
        order: &EvaluationAssignment,
        cancel: &CancellationToken,
    ) -> Result<Checked<Body>, JobError> {
        let EvaluationAssignment { run, round, spec, .. } = order;
        let permit = self.gateway.admit(run, *round, spec, JobKind::Evaluation);
        let prepared = self.trainer.prepare_personal(order, permit.is_ok()).await;
        let permit = permit?;
        prepared?;
        if let Err(error) = self.select_snapshot(&permit, false, cancel).await {
            return Err(permit.disclose(error).await);
        }
        if spec.pipeline().hides_site_metrics() {
            return match score_sums::evaluate(self, order, &permit, cancel).await {
                Ok(report) => Ok(report),
                Err(error) => Err(permit.disclose(error).await),
            };
        }
        let (scores, contents) = match self.evaluate(order, &permit, cancel, site::scores::disclosable).await
        {
            Ok(scores) => scores,
            Err(error) => return Err(permit.disclose(error).await),
        };
        let report = message::report(run, *round, scores, self.tells_scores);
        tracing::info!(%run, round, predictions = report.predictions, correct = report.correct, "evaluated");
        let disclosure = PendingDisclosure::scores(&report);
        permit.release(Body::Evaluation(report), disclosure, contents).await
    }

    async fn evaluate<T: Send + 'static>(
        &mut self,
        order: &EvaluationAssignment,
        permit: &JobPermit,
        cancel: &CancellationToken,
        apply_policy: site::scores::ApplyPolicy<T>,
    ) -> Result<T, JobError> {
        let job = self.evaluation_job(order, permit, cancel).await?;
        let reporter = self.line.reporter(&order.run, order.round, Phase::Evaluating, self.began);
        let scores = limits::with_time_limit(self.policy.round_seconds, cancel, |token| {
            self.trainer.evaluate(permit.clone(), order.round, job, reporter, token, apply_policy)
        })
        .await?;
        run_setup::report_findings(self, permit, cancel).await?;
        Ok(scores)
    }

    /// Loads the held-out data and downloads the model.
    async fn evaluation_job(
        &mut self,
        order: &EvaluationAssignment,
        permit: &JobPermit,
        cancel: &CancellationToken,
    ) -> Result<EvaluateJob, JobError> {
        let length = self.trainer.load_data(permit, Split::Test).await?;
        check_length(&order.model, length)?;
        self.lane.share(&order.spec, length);
        // A training job knows more, and reports every change.
        if order.spec.pipeline().is_evaluation() || !self.sent_facts.contains_key(&order.run) {
            run_setup::report_facts(self, permit, cancel).await?;
        }
        for vector in [&order.model].into_iter().chain(&order.packed).chain(&order.buffers) {
            self.cache.keep_also(&order.run, vector.digest);
        }
        let (run, round, spec) = (&order.run, order.round, &order.spec);
        let model = self.fetch_model(run, round, spec, &order.model, order.packed.as_ref(), cancel).await?;
        let buffers = self.fetch_buffers(order, cancel).await?;
        if spec.pipeline().is_evaluation() {
            run_setup::check_signed_weights(&mut self.trainer, permit, &model, buffers.as_ref()).await?;
        }
        Ok(EvaluateJob { spec: Arc::clone(&order.spec), model, buffers })
    }

    /// Downloads the buffers of the model to evaluate, if it has any.
    async fn fetch_buffers(
        &mut self,
        order: &EvaluationAssignment,
        cancel: &CancellationToken,
    ) -> Result<Option<Vector>, JobError> {
        let Some(buffers) = &order.buffers else { return Ok(None) };
        let length = order.spec.external().map_or(0, ExternalModel::buffer_scalars);
        check_length(buffers, length)?;
        self.fetch_vector(&order.run, order.round, buffers, cancel).await.map(Some)
    }
}

async fn unless_cancelled<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = T>,
) -> Result<T, JobError> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(JobError::Cancelled),
        done = work => Ok(done),
    }
}

/// Returns the payload digest from a header that this worker built.
fn digest_of(header: &v1::UploadHeader) -> Digest {
    Digest::from_bytes(&header.digest).expect("the header holds a valid digest")
}
