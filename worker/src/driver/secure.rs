//! Handles secure aggregation steps concurrently with the running job, so that a helper can vote during long
//! training.
//!
//! One task answers the coordinator. Jobs share its keys and commitments, and wait for it to accept their
//! round's masking group before they send an update.

use super::{masked_scores::PendingScores, rollback_detection::RoundHistory};
use crate::{session::SecureWork, transfer::SessionWatch};
use platform::sync::lock;
use proto::{
    secure::{self, OpenAssembler},
    v1::{self, DeclineReason, WorkerMessage, worker_message::Body},
};
use site::{
    JobError,
    config::Config,
    message::{SecureRequest, SecureStep},
    secure::{SecureAggregationError, SecureRounds},
};
use spec::names::RunId;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Capacity of the queue of steps. A dropped step is requested again when the worker reconnects.
const STEPS: usize = 64;

/// For each run, the last round whose masking group was announced, and whether the group was accepted.
type GroupDecisions = BTreeMap<RunId, (u64, bool)>;

/// A job's handle to the secure aggregation keys and commitments.
#[derive(Clone)]
pub(super) struct MaskingHandle {
    offered: Arc<Mutex<BTreeMap<RunId, Arc<PendingScores>>>>,
    described: Arc<Mutex<BTreeMap<RunId, Arc<super::masked_schema::PendingSchema>>>>,
    rounds: Arc<Mutex<SecureRounds>>,
    met: watch::Receiver<GroupDecisions>,
}

/// Sends secure aggregation work from the driver to the responder task.
pub(super) struct SecureWorkSender {
    met: Arc<watch::Sender<GroupDecisions>>,
    steps: mpsc::Sender<SecureWork>,
}

/// The task that answers the coordinator's secure aggregation requests.
pub(super) struct SecureResponder {
    rounds: Arc<Mutex<SecureRounds>>,
    met: Arc<watch::Sender<GroupDecisions>>,
    line: SessionWatch,
    steps: mpsc::Receiver<SecureWork>,
    pieces: OpenAssembler,
}

/// Opens the keys and commitments. Returns `None` if the owner has not configured secure aggregation.
pub(super) fn open(
    config: &Config,
    line: &SessionWatch,
) -> Result<Option<(MaskingHandle, SecureWorkSender, SecureResponder)>, SecureAggregationError> {
    let Some(settings) = &config.secure else { return Ok(None) };
    let rounds = SecureRounds::open(&config.state_dir, &config.name, settings)?;
    let rounds = Arc::new(Mutex::new(rounds));
    let (announced, met) = watch::channel(GroupDecisions::new());
    let announced = Arc::new(announced);
    let (orders, steps) = mpsc::channel(STEPS);
    let pieces = OpenAssembler::default();
    let desk = SecureResponder {
        rounds: Arc::clone(&rounds),
        met: Arc::clone(&announced),
        line: line.clone(),
        steps,
        pieces,
    };
    Ok(Some((
        MaskingHandle { offered: Arc::default(), described: Arc::default(), rounds, met },
        SecureWorkSender { met: announced, steps: orders },
        desk,
    )))
}

impl SecureWorkSender {
    /// Forwards work to the responder, preserving its order.
    pub(super) fn submit(&self, work: SecureWork) {
        if let SecureWork::Assigned { run } = &work {
            // Clear an earlier rejection immediately, because the next job checks it when it starts.
            self.met.send_modify(|met| met.retain(|of, (_, accepted)| of != run || *accepted));
        } else if self.steps.try_send(work).is_err() {
            tracing::warn!("the queue of secure aggregation steps is full, so one step was dropped");
        }
    }
}

impl MaskingHandle {
    /// Locks the latest evaluation result of each run.
    pub(super) fn offered_scores(&self) -> MutexGuard<'_, BTreeMap<RunId, Arc<PendingScores>>> {
        lock(&self.offered)
    }

    /// Locks the latest description of each run's data.
    pub(super) fn offered_schemas(
        &self,
    ) -> MutexGuard<'_, BTreeMap<RunId, Arc<super::masked_schema::PendingSchema>>> {
        lock(&self.described)
    }

    /// Runs `work` with the keys and commitments on a blocking thread.
    pub(super) async fn with_rounds<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SecureRounds) -> Result<T, SecureAggregationError> + Send + 'static,
    ) -> Result<T, JobError> {
        blocking(&self.rounds, work).await.ok_or(JobError::Cancelled)?.map_err(JobError::from)
    }

    /// Waits until a round's masking group is accepted. If it is rejected, the responder notifies the
    /// coordinator.
    pub(super) async fn wait_for_group(&mut self, run: &RunId, round: u64) -> Result<(), JobError> {
        let is_decided =
            |met: &GroupDecisions| met.get(run).is_some_and(|(announced, _)| *announced == round);
        let met = self.met.wait_for(is_decided).await.map_err(|_| JobError::Cancelled)?;
        if met[run].1 { Ok(()) } else { Err(JobError::Cancelled) }
    }

    /// Returns a child token that is also cancelled if the round's masking group is rejected, which avoids
    /// wasted training. The watch ends when the handle is dropped.
    pub(super) fn cancel_on_rejection(
        &self,
        run: &RunId,
        round: u64,
        cancel: &CancellationToken,
    ) -> (CancellationToken, AbortOnDropHandle<()>) {
        let token = cancel.child_token();
        let mut masking = self.clone();
        let run = run.clone();
        let refused = token.clone();
        let watching = tokio::spawn(async move {
            if masking.wait_for_group(&run, round).await.is_err() {
                refused.cancel();
            }
        });
        (token, AbortOnDropHandle::new(watching))
    }
}

/// Runs `work` on a blocking thread. Returns `None` if the runtime is shutting down or `work` panicked, which
/// is logged.
async fn blocking<T: Send + 'static>(
    rounds: &Arc<Mutex<SecureRounds>>,
    work: impl FnOnce(&mut SecureRounds) -> T + Send + 'static,
) -> Option<T> {
    let rounds = Arc::clone(rounds);
    // Ignore poisoning. The authoritative state is on disk, so a panic leaves nothing half done.
    let done = spawn_blocking(move || work(&mut lock(&rounds)));
    done.await.inspect_err(|error| tracing::error!(%error, "a step of secure aggregation failed")).ok()
}

impl SecureResponder {
    /// Answers requests until the channel closes. `round_history` supplies the current coordinator's history id.
    pub(super) async fn serve(mut self, round_history: Arc<RoundHistory>) {
        while let Some(work) = self.steps.recv().await {
            match work {
                SecureWork::Assigned { .. } => {}
                SecureWork::Step(request) => self.answer(request, round_history.history()).await,
                SecureWork::Closed { run, round } => {
                    self.persist(move |rounds| rounds.on_round_committed(&run, round)).await;
                }
                SecureWork::Over { run } => {
                    self.met.send_modify(|met| {
                        met.remove(&run);
                    });
                    self.persist(move |rounds| rounds.on_run_ended(&run)).await;
                }
            }
        }
    }

    async fn persist(
        &self,
        work: impl FnOnce(&mut SecureRounds) -> Result<(), SecureAggregationError> + Send + 'static,
    ) {
        if let Some(Err(error)) = blocking(&self.rounds, work).await {
            tracing::warn!(%error, "cannot save the secure aggregation state");
        }
    }

    async fn answer(&mut self, request: SecureRequest, history: u64) {
        let SecureRequest { run, round, mut step } = request;
        if let SecureStep::Open(piece) = step {
            let Some(whole) = self.pieces.join(piece) else { return };
            step = SecureStep::Open(whole);
        }
        let of = run.clone();
        let is_members = matches!(step, SecureStep::Mask(_));
        let answered = blocking(&self.rounds, move |rounds| {
            rounds.set_history(history);
            answer(rounds, &of, round, step)
        });
        let Some(answer) = answered.await else { return };
        if is_members {
            let accepted = answer.is_none();
            self.met.send_modify(|met| {
                met.insert(run, (round, accepted));
            });
        }
        let Some(body) = answer else { return };
        // Do not wait for a session, because a new session repeats the request.
        let live = self.line.0.borrow().clone();
        if let Some(live) = live {
            let _ = live.out.send(WorkerMessage { body: Some(body) }).await;
        }
    }
}

/// Computes the response to a step, or `None` if the step needs no response.
fn answer(rounds: &mut SecureRounds, run: &RunId, round: u64, step: SecureStep) -> Option<Body> {
    let name = run.to_string();
    match step {
        SecureStep::Introduce => Some(match rounds.introduce(run) {
            Ok(introduction) => Body::Introduction(secure::introduction_message(run.as_str(), &introduction)),
            Err(error) => Body::Decline(decline(run, 0, log_objection(rounds, run, 0, &error))),
        }),
        SecureStep::Mask(announced) => {
            let met = secure::parse_masking_group(&announced)
                .map_err(SecureAggregationError::from)
                .and_then(|group| rounds.accept_group(run, group));
            met.err().map(|error| {
                let last = rounds.last(run);
                let can_settle = error.can_settle();
                Body::Decline(proto::v1::Decline {
                    last,
                    can_settle,
                    ..decline(run, round, log_objection(rounds, run, round, &error))
                })
            })
        }
        SecureStep::Close(announced) => {
            let salts = secure::salts(&announced).map_err(SecureAggregationError::from);
            let voted = salts.and_then(|salts| rounds.vote(run, round, salts));
            let objection =
                voted.as_ref().err().map_or_default(|error| log_objection(rounds, run, round, error));
            let signature = voted.unwrap_or_default();
            let last = rounds.last(run);
            Some(Body::Vote(v1::Vote { run: name, round, signature, objection, last }))
        }
        SecureStep::Open(announced) => {
            let revealed = rounds.reveal(run, round, secure::parse_opening(announced));
            let objection =
                revealed.as_ref().err().map_or_default(|error| log_objection(rounds, run, round, error));
            let shares = revealed.unwrap_or_default();
            let last = rounds.last(run);
            Some(Body::Shares(v1::Shares { run: name, round, shares, objection, last }))
        }
    }
}

/// Returns the reason for declining a step and logs it for the owner, unless it repeats the previous reason.
fn log_objection(
    rounds: &mut SecureRounds,
    run: &RunId,
    round: u64,
    error: &SecureAggregationError,
) -> String {
    let detail = error.to_string();
    if rounds.is_new_objection(&detail) {
        tracing::warn!(%run, round, detail, "declining this step of secure aggregation");
    }
    detail
}

fn decline(run: &RunId, round: u64, text: String) -> proto::v1::Decline {
    let message = causes::PublicMessage { text, cause: causes::Code::MaskingRefused.into() };
    proto::v1::Decline::new(run.as_str(), round, DeclineReason::Secure, message)
}
