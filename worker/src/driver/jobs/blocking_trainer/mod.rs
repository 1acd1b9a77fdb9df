//! Runs the blocking parts of a job by lending the trainer and the client state to a blocking thread.
//!
//! A panic there is a bug in the engine or a data reader. It is caught and the job is declined, so that one
//! run cannot take the worker down for the others.

mod budget;
mod personal;

use super::{
    AnalysedTables, Contents, JobError, JobPermit, ProgressReporter, SharedAccount,
    local_round::{TrainingTask, local_run},
    lookahead::{LookaheadTrainer, TimedResult},
};
use algorithms::{MODEL, Vector, Vectors};
use analyses::Question;
use causes::{Code, Message, PublicMessage};
use data::Split;
use proto::{digest::Digest, v1::DeclineReason};
use site::{
    client_state::{AssignmentAction, ClientStateStore, DurableClientState, PendingUpload, UpdateMetadata},
    facts::{FactSource, release_facts},
    gateway::Checked,
    jobs::{self, begin_job},
    message::{Assignment, FinalModel},
    noised_scores::{ChargedSums, NoisedEvaluation},
    results::{ModelVectors, ResultRecorder},
    scores, spec_error,
};
use spec::{RunSpec, names::RunId, plan::RunPlan};
use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};
use summary::SiteFacts;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use training::{
    EvaluateJob, InitialModel, QueryCapacity, StepProgress, Train, TrainJob, WorkerEvaluation, lookahead_job,
};

const STORED_RESULT: &str = "a stored result that was checked when it was computed";

/// Next step for an assignment.
pub(super) enum NextStep {
    /// Train from this client state.
    Train(Vectors),
    /// Resend the pending upload.
    Offer(PendingUpload),
    /// Do nothing, because the update was already aggregated.
    Counted,
}

/// The trainer, client state and privacy ledgers that a job uses on its blocking thread.
struct JobContext {
    trainer: LookaheadTrainer,
    states: ClientStateStore,
    account: SharedAccount,
    results: ResultRecorder,
    tables: AnalysedTables,
    /// The digest and the description of each run's last update.
    updates: BTreeMap<RunId, (Digest, Contents)>,
}

/// Owns the `JobContext` and lends it to one blocking job at a time.
pub(in crate::driver) struct BlockingTrainer {
    context: Option<JobContext>,
    /// The trainer's [`Train::interrupt_flag`], which is needed while the trainer is lent.
    pub(super) interrupt: Arc<std::sync::atomic::AtomicBool>,
}

impl BlockingTrainer {
    pub(in crate::driver) fn new(
        trainer: Box<dyn Train>,
        states: ClientStateStore,
        account: SharedAccount,
        results: ResultRecorder,
        tables: AnalysedTables,
    ) -> Self {
        let interrupt = trainer.interrupt_flag();
        let trainer = LookaheadTrainer::new(trainer);
        Self {
            context: Some(JobContext { trainer, states, account, results, tables, updates: BTreeMap::new() }),
            interrupt,
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut JobContext) -> Result<T, JobError> + Send + 'static,
    ) -> Result<T, JobError> {
        let mut context = self.context.take().ok_or(JobError::Cancelled)?;
        let lent = spawn_blocking(move || {
            let done = catch_unwind(AssertUnwindSafe(|| work(&mut context)));
            (context, done)
        });
        // The task fails to run only if the runtime is shutting down.
        let (context, done) = lent.await.map_err(|_| JobError::Cancelled)?;
        self.context = Some(context);
        done.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(JobError::panicked(text))
        })
    }

    /// Reconciles the client state with the coordinator's record and returns the next step.
    pub(super) async fn next(&mut self, order: &Assignment, stateful: bool) -> Result<NextStep, JobError> {
        let (order, basis) = (order.clone(), order.basis());
        self.run_blocking(move |context| {
            let Assignment { run, round, committed, .. } = &order;
            let keeps = must_persist_state(&order.spec, stateful);
            context.inherit_personal(run, &order.spec)?;
            let durable = context.states.get(run, &order.spec.algorithm.kind, keeps)?;
            if order.begins_anew {
                durable.reset_shared_state(basis);
            }
            match durable.on_assignment(*round, basis, *committed, stateful) {
                AssignmentAction::Counted => Ok(NextStep::Counted),
                AssignmentAction::Offer => {
                    Ok(durable.pending.clone().map_or(NextStep::Counted, NextStep::Offer))
                }
                AssignmentAction::Train => Ok(NextStep::Train(durable.state.clone())),
                AssignmentAction::Lost { ours } => {
                    Err(JobError::Declined(DeclineReason::State, lost_state_message(ours, *committed)))
                }
            }
        })
        .await
    }

    /// Announces a job that does not use the trainer's data, so that the trainer can refuse one that exceeds the memory.
    pub(super) async fn announce(&mut self, run: &RunId, spec: &Arc<RunSpec>) -> Result<(), JobError> {
        let (run, spec) = (run.clone(), Arc::clone(spec));
        self.run_blocking(move |context| Ok(context.trainer.acquire().begin_job(run.as_str(), &spec)?)).await
    }

    /// Loads the data of an admitted job, checks that `split` has enough records, and returns the model's length.
    pub(super) async fn load_data(&mut self, permit: &JobPermit, split: Split) -> Result<usize, JobError> {
        let permit = permit.clone();
        self.run_blocking(move |context| {
            let length = jobs::load_data(context.trainer.acquire(), &permit, split)?;
            context.results.begin(&permit.run, permit.plan.spec(), length, split == Split::Train);
            Ok(length)
        })
        .await
    }

    /// Like [`Self::load_data`], but records no results.
    pub(super) async fn check_data(&mut self, permit: &JobPermit, split: Split) -> Result<(), JobError> {
        let permit = permit.clone();
        self.run_blocking(move |context| jobs::load_data(context.trainer.acquire(), &permit, split).map(drop))
            .await
    }

    /// Returns how many of the remaining updates the query budget covers. A pending upload needs no further query.
    pub(super) async fn query_capacity(
        &mut self,
        order: &Assignment,
        evaluates: bool,
    ) -> Result<Option<QueryCapacity>, JobError> {
        let Assignment { run, round, spec, .. } = order.clone();
        self.run_blocking(move |context| {
            let capacity = context.trainer.acquire().query_capacity(&spec, round, evaluates)?;
            let is_paid = context.states.has_upload(&run, round);
            Ok(capacity.map(|capacity| capacity.with_paid_updates(is_paid.into())))
        })
        .await
    }

    /// Releases the site's facts, unless they equal those that were `sent` or the trainer is busy with the next round.
    pub(super) async fn facts(
        &mut self,
        permit: JobPermit,
        sent: Option<SiteFacts>,
    ) -> Result<Option<Checked<SiteFacts>>, JobError> {
        self.run_blocking(move |it| {
            let source = if permit.plan.pipeline().is_analysis() {
                it.tables.notes(&permit.run).map(FactSource::Analysis)
            } else {
                it.trainer.if_idle().map(FactSource::Trainer)
            };
            source.map_or(Ok(None), |source| release_facts(source, &mut it.results, &permit, sent.as_ref()))
        })
        .await
    }

    /// Builds the run's initial model.
    pub(super) async fn open(&mut self, run: RunId, spec: Arc<RunSpec>) -> Result<InitialModel, JobError> {
        self.run_blocking(move |context| {
            begin_job(context.trainer.acquire(), &run, &spec)?;
            Ok(context.trainer.acquire().open(&spec)?)
        })
        .await
    }

    /// Returns the number of parameters of an admitted job's model.
    pub(super) async fn model_length(&mut self, permit: &JobPermit) -> Result<usize, JobError> {
        let (run, plan) = (permit.run.clone(), permit.plan.clone());
        self.run_blocking(move |context| {
            context.trainer.acquire().begin_job(run.as_str(), &plan)?;
            Ok(context.trainer.acquire().prepare(&plan)?)
        })
        .await
    }

    /// Returns whether `job` was started in the background. Any other background work of the run is discarded.
    pub(super) async fn has_started(&mut self, run: &RunId, job: Option<TrainJob>) -> Result<bool, JobError> {
        let run = run.clone();
        self.run_blocking(move |context| Ok(context.trainer.keep_if_equivalent(&run, job.as_ref()))).await
    }

    /// Waits for the job that [`Self::has_started`] confirmed. Returns `None` if it must be repeated.
    pub(super) async fn finish_started(
        &mut self,
        mut reporter: ProgressReporter,
        cancel: CancellationToken,
    ) -> Result<Option<TimedResult>, JobError> {
        self.run_blocking(move |context| {
            context.trainer.finish(&mut |progress| {
                reporter.report(progress.done, progress.due);
                check_cancelled(&cancel)
            })
        })
        .await
    }

    /// Trains and stores the upload as pending, before anything leaves the machine.
    /// With overlap, the next round then starts in the background, for at most `limit` seconds.
    pub(super) async fn train(
        &mut self,
        permit: JobPermit,
        task: TrainingTask,
        limit: Option<NonZeroU64>,
        mut reporter: ProgressReporter,
        cancel: CancellationToken,
    ) -> Result<PendingUpload, JobError> {
        self.run_blocking(move |context| {
            let run = task.order.run.clone();
            let round = task.order.round;
            let mut report = |progress: StepProgress| {
                reporter.report(progress.done, progress.due);
                check_cancelled(&cancel)
            };
            let kind = task.order.spec.algorithm.kind.clone();
            let stateful = task.order.spec.has_client_state(task.algorithm.as_ref());
            let keeps = must_persist_state(&task.order.spec, stateful);
            let length = task.down[MODEL].len();
            context.results.record_first_model(&run, round, &task.down[MODEL]);
            let private = context.account.lock().local_noise(&permit.plan, length)?;
            let worker = context.states.worker().clone();
            let (order, algorithm) = (task.order.clone(), Arc::clone(&task.algorithm));
            let (pending, local, used) =
                local_run(context.trainer.acquire(), task, &worker, private.as_ref(), &mut report)?;
            let contents =
                jobs::describe_update(context.trainer.acquire(), &permit, local.examples.unwrap_or(0), used)?;
            context.updates.insert(run.clone(), (pending.digest, contents));
            let UpdateMetadata { steps, train_loss, seconds, .. } = pending.facts;
            tracing::info!(%run, round, steps, train_loss, seconds, "trained");
            if let Some(job) = lookahead_job(&order.spec, algorithm.as_ref(), round, &pending.next) {
                context.trainer.start(run.clone(), job, limit);
            }
            let durable: &mut DurableClientState = context.states.get(&run, &kind, keeps)?;
            durable.pending = Some(pending.clone());
            context.states.save(&run)?;
            if stateful && private.is_some() {
                // The coordinator could confirm this round without ever taking its upload. The next upload would then
                // carry this one's state, such as the compression residual, so it is charged now.
                context.account.lock().charge(
                    &order.run,
                    order.round,
                    &permit.plan,
                    length,
                    pending.digest,
                )?;
            }
            context.results.record(&run, &local);
            Ok(pending)
        })
        .await
    }

    /// Returns what a pending update was computed from.
    pub(super) async fn describe_update(
        &mut self,
        permit: &JobPermit,
        pending: &PendingUpload,
    ) -> Result<Contents, JobError> {
        let known = self.context.as_ref().and_then(|context| context.updates.get(&permit.run));
        if let Some((_, contents)) = known.filter(|(digest, _)| *digest == pending.digest) {
            return Ok(contents.clone());
        }
        // The owner may have raised the minimum since a stored upload was checked.
        if permit.has_minimum() {
            self.check_data(permit, Split::Train).await?;
        }
        Ok(Contents::without_figures(STORED_RESULT))
    }

    /// Returns what a pending answer was computed from.
    pub(super) async fn describe_answer(
        &mut self,
        order: &Assignment,
        permit: &JobPermit,
    ) -> Result<Contents, JobError> {
        let (order, has_minimum) = (order.clone(), permit.has_minimum());
        self.with_tables(move |tables| {
            if has_minimum {
                tables.load(&order)?;
            }
            Ok(tables.contents(&order)?.unwrap_or_else(|| Contents::without_figures(STORED_RESULT)))
        })
        .await
    }

    /// Works on the rows and the stored record of this site's analyses.
    pub(super) async fn with_tables<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut AnalysedTables) -> Result<T, JobError> + Send + 'static,
    ) -> Result<T, JobError> {
        self.run_blocking(move |context| work(&mut context.tables)).await
    }

    /// Answers a question and stores the answer as pending, before anything leaves the machine.
    pub(super) async fn answer(
        &mut self,
        order: Assignment,
        plan: RunPlan,
        question: Question,
        cancel: CancellationToken,
    ) -> Result<PendingUpload, JobError> {
        self.run_blocking(move |context| {
            let Assignment { run, spec, .. } = &order;
            let noise = context.account.lock().local_noise(&plan, 0)?;
            let pending = context.tables.answer(&order, &question, noise.as_ref())?;
            context.results.begin(run, spec, 0, true);
            if cancel.is_cancelled() {
                return Err(JobError::Cancelled);
            }
            context.states.get(run, &spec.algorithm.kind, must_persist_state(spec, false))?.pending =
                Some(pending.clone());
            context.states.save(run)?;
            Ok(pending)
        })
        .await
    }

    /// Reconstructs the model from the algorithm's compressed download.
    pub(super) async fn unpack(&mut self, spec: Arc<RunSpec>, words: Vector) -> Result<Vector, JobError> {
        self.run_blocking(move |context| {
            let algorithm = spec.make_algorithm().map_err(spec_error)?;
            let tensors = context.trainer.acquire().tensors(&spec)?;
            let shapes: Vec<Vec<usize>> = tensors.into_iter().map(|(_, dimensions)| dimensions).collect();
            let made = algorithm.unpack(&words, &shapes).ok_or_else(|| {
                let detail = "the compressed model cannot be decoded".to_owned();
                JobError::declined(DeclineReason::Transfer, detail)
            })?;
            Ok(Arc::new(made))
        })
        .await
    }

    /// Evaluates the committed model, or the worker's personalised form of it.
    pub(super) async fn evaluate<T: Send + 'static>(
        &mut self,
        permit: JobPermit,
        round: u64,
        job: EvaluateJob,
        reporter: ProgressReporter,
        cancel: CancellationToken,
        apply_policy: scores::ApplyPolicy<T>,
    ) -> Result<T, JobError> {
        let (mut report, _clock) = without_counts(reporter, cancel);
        self.run_blocking(move |context| {
            let report = &mut report;
            context.trainer.acquire().set_evaluated_round(round);
            let own = context.personal(&permit.run, &job)?;
            let (shared, details) =
                scores::measure(context.trainer.acquire(), own.as_ref().unwrap_or(&job), report)?;
            context.results.record_evaluation(&permit.run, &job.spec, round, &shared);
            let evaluation = WorkerEvaluation { personal: own.map(|_| shared.scores), shared, details };
            apply_policy(context.trainer.acquire(), &permit, evaluation)
        })
        .await
    }

    /// Evaluates the committed model of a private run, and charges the result.
    pub(super) async fn evaluate_with_noise(
        &mut self,
        request: NoisedEvaluation,
        reporter: ProgressReporter,
        cancel: CancellationToken,
    ) -> Result<ChargedSums, JobError> {
        let (mut report, _clock) = without_counts(reporter, cancel);
        self.run_blocking(move |JobContext { trainer, account, results, .. }| {
            request.run(trainer.acquire(), &mut account.lock(), &mut report, |exact| {
                let NoisedEvaluation { permit, job, round, .. } = &request;
                results.record_evaluation(&permit.run, &job.spec, *round, &exact.into());
            })
        })
        .await
    }

    /// Validates the announcement of a final model. Returns the run's specification if the model is to be kept.
    pub(super) async fn expect_final_model(
        &mut self,
        announced: &FinalModel,
    ) -> Result<Option<RunSpec>, JobError> {
        let announced = announced.clone();
        self.run_blocking(move |context| context.results.expect(&announced).map_err(JobError::from)).await
    }

    /// Stores a run's final model and this worker's personalised form of it.
    pub(super) async fn keep_final_model(
        &mut self,
        spec: RunSpec,
        announced: FinalModel,
        shared: ModelVectors,
    ) -> Result<(), JobError> {
        self.run_blocking(move |context| {
            if spec.pipeline().is_analysis() {
                let evaluate = |report: &_| context.tables.evaluate_locally(&announced.run, &spec, report);
                return Ok(context.results.keep_report(&announced.run, &shared.weights, evaluate)?);
            }
            context.keep_models(&spec, &announced, &shared)
        })
        .await
    }

    pub(super) async fn on_round_committed(&mut self, run: RunId, round: u64, included: bool) {
        let settled = self
            .run_blocking(move |context| {
                let made = context.states.upload(&run);
                let known = context.states.on_round_committed(&run, round, included)?;
                let dropped = made.into_values().filter_map(|vector| Arc::try_unwrap(vector).ok());
                if known && !included {
                    context.trainer.discard(&run);
                }
                if let Some(trainer) = context.trainer.if_idle() {
                    dropped.for_each(|vector| trainer.reuse(vector));
                }
                if known || included {
                    tracing::info!(%run, round, included, "round closed");
                }
                Ok(())
            })
            .await;
        log_state_error(settled);
    }

    /// Drops the cached data and the reserved budget of a run, and keeps its client state.
    pub(super) async fn release(&mut self, run: RunId) {
        let released = self.run_blocking(move |context| {
            context.trainer.discard(&run);
            context.trainer.acquire().release_run(run.as_str());
            context.tables.release(&run);
            context.account.lock().release(&run)
        });
        log_state_error(released.await);
    }

    pub(super) async fn forget(&mut self, run: RunId, finished: bool) {
        let forget = if finished { ClientStateStore::archive } else { ClientStateStore::forget };
        let forgotten = self.run_blocking(move |context| {
            context.trainer.discard(&run);
            context.trainer.acquire().release_run(run.as_str());
            context.updates.remove(&run);
            context.results.end(&run, finished);
            let released = context.account.lock().release(&run).and(context.tables.forget(&run));
            forget(&mut context.states, &run)?;
            released
        });
        log_state_error(forgotten.await);
    }
}

/// Logs a failure to update the state. The next assignment can still reconcile from the file.
fn log_state_error(settled: Result<(), JobError>) {
    if let Err(error @ (JobError::Declined(..) | JobError::Failed(..))) = settled {
        tracing::warn!(detail = error.to_string(), "the client state could not be updated on disk");
    }
}

/// Returns whether a run's state must be persisted. This includes noised uploads, which would otherwise be
/// charged twice, and masked uploads, of which two versions must never be in flight.
fn must_persist_state(spec: &RunSpec, stateful: bool) -> bool {
    stateful || spec.has_local_noise() || spec.has_noise_shares() || spec.pipeline().is_masked()
}

/// Returns a progress callback whose reports show only that the job is running, for as long as the handle exists.
fn without_counts(
    mut reporter: ProgressReporter,
    cancel: CancellationToken,
) -> (impl FnMut(StepProgress) -> ControlFlow<()>, tokio_util::task::AbortOnDropHandle<()>) {
    let clock = reporter.report_on_timer();
    let report = move |_| {
        reporter.report(0, 0);
        check_cancelled(&cancel)
    };
    (report, clock)
}

fn check_cancelled(cancel: &CancellationToken) -> ControlFlow<()> {
    if cancel.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

fn lost_state_message(ours: Option<u64>, counted: Option<u64>) -> PublicMessage {
    let round =
        |round: Option<u64>| round.map_or_else(|| "no round".into(), |round| format!("round {round}"));
    let code = if ours > counted { Code::CoordinatorBehind } else { Code::ClientStateLost };
    Message::new(code).public("accepted", round(counted)).public("stored", round(ours)).into_public()
}
