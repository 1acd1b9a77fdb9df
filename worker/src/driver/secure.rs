//! Steps of secure aggregation, beside the running job: a helper that trains for hours still votes.
//!
//! One task answers the coordinator. Jobs share its keys and commitments, and learn from it whether the members of their
//! round were accepted: without that no update leaves.

use super::{jobs::Ended, witness::Witness};
use crate::{
    config::Config,
    message::{SecureRequest, SecureStep},
    secure::{SecureFault, SecureRounds},
    session::SecureWork,
    transfer::Line,
};
use proto::{
    names::RunId,
    secure::{self, Pieces},
    v1::{self, DeclineReason, WorkerMessage, worker_message::Body},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// Steps that may wait. One that is not taken is asked for again when the worker connects.
const STEPS: usize = 64;

/// The last round of each run whose members were told, and whether they were accepted.
type Met = BTreeMap<RunId, (u64, bool)>;

/// Keys and commitments, as jobs see them.
#[derive(Debug, Clone)]
pub(super) struct Masking {
    rounds: Arc<Mutex<SecureRounds>>,
    met: watch::Receiver<Met>,
}

/// Way from the driver to the desk.
pub(super) struct SecureOrders {
    met: Arc<watch::Sender<Met>>,
    steps: mpsc::Sender<SecureWork>,
}

/// Answers the coordinator.
pub(super) struct SecureDesk {
    rounds: Arc<Mutex<SecureRounds>>,
    met: Arc<watch::Sender<Met>>,
    line: Line,
    steps: mpsc::Receiver<SecureWork>,
    pieces: Pieces,
}

/// Opens keys and commitments, if the worker's owner has a secret for them.
pub(super) fn open(
    config: &Config,
    line: &Line,
) -> Result<Option<(Masking, SecureOrders, SecureDesk)>, SecureFault> {
    let Some(settings) = &config.secure else { return Ok(None) };
    let rounds = SecureRounds::open(&config.state_dir, &config.name, settings)?;
    let rounds = Arc::new(Mutex::new(rounds));
    let (told, met) = watch::channel(Met::new());
    let told = Arc::new(told);
    let (orders, steps) = mpsc::channel(STEPS);
    let pieces = Pieces::default();
    let desk =
        SecureDesk { rounds: Arc::clone(&rounds), met: Arc::clone(&told), line: line.clone(), steps, pieces };
    Ok(Some((Masking { rounds, met }, SecureOrders { met: told, steps: orders }, desk)))
}

impl SecureOrders {
    /// Passes work on, in order.
    pub(super) fn give(&self, work: SecureWork) {
        if let SecureWork::Assigned { run } = &work {
            // At once: the job that begins next looks here.
            self.met.send_modify(|met| met.retain(|of, (_, accepted)| of != run || *accepted));
        } else if self.steps.try_send(work).is_err() {
            tracing::warn!("more steps of secure aggregation at once than can be taken: one is left out");
        }
    }
}

impl Masking {
    /// Works with keys and commitments on a thread that may block.
    pub(super) async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SecureRounds) -> Result<T, SecureFault> + Send + 'static,
    ) -> Result<T, Ended> {
        blocking(&self.rounds, work).await.ok_or(Ended::Cancelled)?.map_err(Ended::from)
    }

    /// Waits until the members of a round are accepted. If they are not, the coordinator knows.
    pub(super) async fn accepted(&mut self, run: &RunId, round: u64) -> Result<(), Ended> {
        let is_told = |met: &Met| met.get(run).is_some_and(|(told, _)| *told == round);
        let met = self.met.wait_for(is_told).await.map_err(|_| Ended::Cancelled)?;
        if met[run].1 { Ok(()) } else { Err(Ended::Cancelled) }
    }

    /// A token that is also cancelled when the members of the round are refused, so that nobody trains in vain; for as
    /// long as the handle lives.
    pub(super) fn unless_refused(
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
            if masking.accepted(&run, round).await.is_err() {
                refused.cancel();
            }
        });
        (token, AbortOnDropHandle::new(watching))
    }
}

impl From<SecureFault> for Ended {
    fn from(fault: SecureFault) -> Self {
        Self::Declined(DeclineReason::Secure, fault.to_string())
    }
}

/// Runs on a thread that may block; `None`: the runtime is shutting down, or there is a bug that was logged.
async fn blocking<T: Send + 'static>(
    rounds: &Arc<Mutex<SecureRounds>>,
    work: impl FnOnce(&mut SecureRounds) -> T + Send + 'static,
) -> Option<T> {
    let rounds = Arc::clone(rounds);
    // What counts is on the disk, so that a step that has panicked leaves nothing half done here.
    let done = spawn_blocking(move || work(&mut rounds.lock().unwrap_or_else(PoisonError::into_inner)));
    done.await.inspect_err(|error| tracing::error!(%error, "a step of secure aggregation failed")).ok()
}

impl SecureDesk {
    /// Answers until nobody asks any more. The witness knows whose coordinator asks.
    pub(super) async fn serve(mut self, witness: Arc<Witness>) {
        while let Some(work) = self.steps.recv().await {
            match work {
                SecureWork::Assigned { .. } => {}
                SecureWork::Step(request) => self.answer(request, witness.history()).await,
                SecureWork::Closed { run, round } => {
                    self.note(move |rounds| rounds.closed(&run, round)).await;
                }
                SecureWork::Over { run } => {
                    self.met.send_modify(|met| {
                        met.remove(&run);
                    });
                    self.note(move |rounds| rounds.over(&run)).await;
                }
            }
        }
    }

    async fn note(&self, work: impl FnOnce(&mut SecureRounds) -> Result<(), SecureFault> + Send + 'static) {
        if let Some(Err(error)) = blocking(&self.rounds, work).await {
            tracing::warn!(%error, "not written down");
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
            rounds.serve(history);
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
        // To whoever asked: another session asks again.
        let live = self.line.0.borrow().clone();
        if let Some(live) = live {
            let _ = live.out.send(WorkerMessage { body: Some(body) }).await;
        }
    }
}

/// The answer to a step; `None`: there is nothing to say.
fn answer(rounds: &mut SecureRounds, run: &RunId, round: u64, step: SecureStep) -> Option<Body> {
    let name = run.to_string();
    match step {
        SecureStep::Introduce => Some(match rounds.introduce(run) {
            Ok(introduction) => Body::Introduction(secure::introduce(run.as_str(), &introduction)),
            Err(error) => Body::Decline(decline(run, 0, objection(rounds, run, 0, &error))),
        }),
        SecureStep::Mask(told) => {
            let met =
                secure::circle(&told).map_err(SecureFault::from).and_then(|circle| rounds.meet(run, circle));
            met.err().map(|error| {
                let last = rounds.last(run);
                let can_settle = error.can_settle();
                Body::Decline(v1::Decline {
                    last,
                    can_settle,
                    ..decline(run, round, objection(rounds, run, round, &error))
                })
            })
        }
        SecureStep::Close(told) => {
            let salts = secure::salts(&told).map_err(SecureFault::from);
            let voted = salts.and_then(|salts| rounds.vote(run, round, salts));
            let objection =
                voted.as_ref().err().map(|error| objection(rounds, run, round, error)).unwrap_or_default();
            let signature = voted.unwrap_or_default();
            let last = rounds.last(run);
            Some(Body::Vote(v1::Vote { run: name, round, signature, objection, last }))
        }
        SecureStep::Open(told) => {
            let revealed = rounds.reveal(run, round, secure::opening(told));
            let objection =
                revealed.as_ref().err().map(|error| objection(rounds, run, round, error)).unwrap_or_default();
            let shares = revealed.unwrap_or_default();
            let last = rounds.last(run);
            Some(Body::Shares(v1::Shares { run: name, round, shares, objection, last }))
        }
    }
}

/// Tells the owner why the worker takes no part in a step, once while it is asked for the same thing; gives the reason.
fn objection(rounds: &mut SecureRounds, run: &RunId, round: u64, error: &SecureFault) -> String {
    let detail = error.to_string();
    if rounds.is_news(&detail) {
        tracing::warn!(%run, round, detail, "no part in this step of secure aggregation");
    }
    detail
}

fn decline(run: &RunId, round: u64, detail: String) -> v1::Decline {
    let run = run.to_string();
    let reason = DeclineReason::Secure.into();
    v1::Decline { run, round, reason, detail, ..v1::Decline::default() }
}
