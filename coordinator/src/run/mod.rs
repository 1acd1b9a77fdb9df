//! One run as a task: the actor that owns its machine, and the handle by which the services reach it.

mod actor;
pub(crate) mod aggregate;
mod aggregator;
mod agree;
mod approvals;
pub(crate) mod asynchronous;
mod background;
mod buffers;
pub(crate) mod combine;
mod commit;
mod commit_lock;
mod context;
mod display;
mod eligible;
mod ending;
mod event_log;
mod introductions;
pub(crate) mod masked;
mod messages;
mod metrics;
mod packed;
pub(crate) mod payload;
mod private;
mod recovery;
mod reset;
mod resume;
mod rounds;
mod secure;
pub(crate) mod sums;
mod together;

pub(crate) use actor::Actor;
pub(crate) use aggregator::Contribution;
pub(crate) use context::RunContext;
pub(crate) use eligible::{Unfit, check_relay, fits, trains};
pub(crate) use private::payment;
pub(crate) use reset::check_reset;

use crate::{
    Config,
    machine::{self, Action, Decision, Event, Facts},
    store::{Replaced, RunRecord},
};
use aggregate::Survey;
use algorithms::{
    Algorithm, Vector,
    compress::Packing,
    fold::{Fold, UploadFacts},
};
use buffers::Buffers;
use page::view::{BrokenTransfers, Cohort};
use payload::{Payload, Receptacle};
use private::PrivacyRules;
use proto::{
    chunk::ChunkError,
    digest::Digest,
    limits,
    model::FirstModel,
    secure::{RING, width_of},
    spec::{RunSpec, SpecError},
    v1::{Chunk, Introduction, OfferAnswer, Progress, RunDetail, RunSignature, RunSummary},
};
use resume::ResumeError;
use secure::NewestCircle;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

/// Commands that wait for one run's actor before senders have to.
const QUEUE: usize = 1_024;

/// Messages of the services to a run.
#[derive(Debug)]
pub(crate) enum Command {
    /// An event for the machine.
    Machine(Event),
    /// A connected worker cannot take part, and why; `None`: it is gone.
    Unfit { worker: String, why: Option<String> },
    /// Question whether a worker may upload.
    Offer { worker: String, round: u64, reply: oneshot::Sender<Decision> },
    /// A vetted payload.
    Deliver { upload: Box<Contribution>, reply: oneshot::Sender<Decision> },
    /// Question whether a relay may send the sum of these workers' updates.
    OfferSum { workers: Vec<String>, round: u64, reply: oneshot::Sender<Decision> },
    /// Keys of a worker in a run with secure aggregation.
    Introduced { worker: String, said: Box<Introduction> },
    /// A worker's answer to the offer of the run.
    OfferAnswered { worker: String, answer: OfferAnswer },
    /// A new signature, and the specification that it signs. The answer is `None` if that is not the run's.
    Sign { signature: RunSignature, signed: Box<RunSpec>, reply: oneshot::Sender<Option<RunSummary>> },
    /// A payload or header that failed vetting.
    Refuse { event: Event, reply: oneshot::Sender<Decision> },
    /// The model that the run begins with, from the worker that was asked. Without an answer the store failed, and
    /// it is to be sent again.
    Begin { worker: String, model: Box<FirstModel>, reply: oneshot::Sender<Decision> },
    /// An operator's command.
    Control { command: machine::Command, reply: oneshot::Sender<RunSummary> },
    /// More rounds, if the run is finished; else why not.
    Extend { rounds: u64, reply: oneshot::Sender<Result<RunSummary, ResumeError>> },
    /// Another try, if the run has failed; else why not.
    Revive { reply: oneshot::Sender<Result<RunSummary, ResumeError>> },
    /// Every worker is to begin with an empty client state, and why. `is_restored`: the run was set back.
    ResetStates { reason: String, is_restored: bool },
    /// Another run has taken this one's place. False: what was written last is not on the disk yet.
    GiveWay { to: Successor, reply: oneshot::Sender<bool> },
    /// Question for everything about the run.
    Show { reply: oneshot::Sender<RunDetail> },
    /// Question for the little that a page tells of the present round, and for rejections by reason.
    Look { reply: oneshot::Sender<Look> },
    /// Progress of a worker in its round.
    Progress { worker: String, progress: Progress },
    /// The central evaluation of a round is done.
    Central { round: u64, result: Result<Option<metrics::Evaluated>, String> },
    /// The disk has the round.
    Committed(Box<(u64, Result<commit::Done, commit::Refused>)>),
}

/// The verdict among the actions with which the machine has answered an update.
fn decision_in(actions: &[Action]) -> Decision {
    actions
        .iter()
        .find_map(|action| match action {
            Action::Verdict { decision, .. } => Some(decision.clone()),
            _ => None,
        })
        .expect("the machine answers every update")
}

/// The part of a run's page that only its task knows.
#[derive(Debug)]
pub(crate) struct Look {
    pub(crate) cohort: Cohort,
    /// Refused updates by reason, since the coordinator started.
    pub(crate) rejections: BTreeMap<String, u64>,
    /// Seconds of the newest commit.
    pub(crate) commit_seconds: Option<f64>,
    /// Rounds that changed nothing since the coordinator started, in a secure run.
    pub(crate) void_rounds: Option<u64>,
}

/// A run that has taken the place of another one, in which a worker was counted.
#[derive(Debug, Clone)]
pub(crate) struct Successor {
    /// Its id.
    pub(crate) run: String,
    /// Digest of its model, hexadecimal.
    pub(crate) model_digest: String,
    pub(crate) replaced: Replaced,
}

/// A vetted payload and its scalars.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) worker: String,
    pub(crate) round: u64,
    pub(crate) facts: Facts,
    pub(crate) fold_facts: UploadFacts,
    pub(crate) payload: Payload,
}

/// An upload on its way.
#[derive(Debug)]
pub(crate) struct Incoming {
    receptacle: Receptacle,
    survey: Survey,
    slot: OwnedSemaphorePermit,
}

/// An upload that has arrived whole.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub(crate) payload: Payload,
    pub(crate) survey: Survey,
    /// Place among the uploads that are received at the same time.
    pub(crate) slot: OwnedSemaphorePermit,
}

impl Incoming {
    /// Bytes received: where the rest starts.
    pub(crate) fn received(&self) -> u64 {
        self.receptacle.received()
    }

    /// Whether every byte is there.
    pub(crate) fn is_complete(&self) -> bool {
        self.receptacle.is_complete()
    }

    /// Adds the next chunk; an error leaves the received part as it was.
    pub(crate) fn push(&mut self, chunk: &Chunk) -> Result<(), ChunkError> {
        self.receptacle.push(chunk, &mut self.survey)
    }

    /// Brings what has arrived to its place, if that is a file.
    pub(crate) async fn settle(&mut self) -> io::Result<()> {
        match &mut self.receptacle {
            Receptacle::Memory(..) => Ok(()),
            Receptacle::File(spill) => spill.settle(&self.survey).await,
        }
    }

    /// The upload, if all of it arrived and it is the announced one.
    pub(crate) fn finish(self) -> Result<Arrived, ChunkError> {
        let Self { receptacle, survey, slot } = self;
        Ok(Arrived { payload: receptacle.finish()?, survey, slot })
    }
}

/// An upload whose stream broke; the rest may follow.
#[derive(Debug)]
pub(crate) struct Parked {
    round: u64,
    incoming: Incoming,
}

/// Facts of a run that follow from its record, and memory for its uploads: the services use both without asking the
/// actor.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) id: String,
    pub(crate) spec: RunSpec,
    /// The run file as workers get it.
    spec_json: String,
    /// Workers that may not take part.
    without: BTreeSet<String>,
    /// Id of the run whose place this one takes.
    pub(crate) replaces: Option<String>,
    algorithm: Arc<dyn Algorithm>,
    /// Scalars of the model.
    pub(crate) length: usize,
    /// Names and lengths of the vectors in an upload, in order.
    pub(crate) upload: Vec<(&'static str, usize)>,
    /// Compression of uploads, if the run asks for it.
    pub(crate) packing: Option<Packing>,
    /// The same vectors as they travel: names and four-byte words.
    pub(crate) wire: Vec<(&'static str, usize)>,
    pub(crate) folds: Vec<Fold>,
    pub(crate) bytes_up: AtomicU64,
    pub(crate) bytes_down: AtomicU64,
    /// Uploads whose stream broke.
    broken_up: AtomicU64,
    /// Downloads that ended early.
    pub(crate) broken_down: AtomicU64,
    pub(crate) buffers: Buffers,
    slots: Arc<Semaphore>,
    /// Places among the payloads in memory.
    in_memory: Arc<Semaphore>,
    /// Folder for the payloads that have none; `None`: all are in memory.
    spill_folder: Option<PathBuf>,
    /// Whether its disk has failed: all payloads are in memory from then on.
    has_failed: AtomicBool,
    /// Uploads that wait for a slot.
    waiting: AtomicUsize,
    parked: Mutex<BTreeMap<String, Parked>>,
    pub(crate) privacy: PrivacyRules,
    pub(crate) circle: NewestCircle,
    /// Rounds whose lines of metrics will not change any more.
    pub(crate) told: AtomicU64,
}

impl Shared {
    /// The facts that follow from a record.
    fn new(record: &RunRecord, privacy: PrivacyRules, config: &Config) -> Result<Self, SpecError> {
        let algorithm = record.laid_out()?;
        let length = record.length as usize;
        let upload = record.spec.upload(algorithm.as_ref(), length);
        let folds = record.spec.folds(algorithm.as_ref());
        let masked = record.spec.secure.map(|_| {
            let words = masked::words_of(width_of(&record.spec));
            (RING, record.spec.ring_length(algorithm.as_ref(), length) * words)
        });
        let plain = || upload.iter().map(|(_, length)| *length).sum();
        let payload = masked.map_or_else(plain, |(_, words)| words) as u64 * 4;
        let packing =
            if record.has_model() { record.spec.packing(algorithm.as_ref(), &record.tensors)? } else { None };
        let slots = config.upload_slots(payload);
        let spills = sums::adds_up(&record.spec);
        let in_memory = if spills { config.uploads_in_memory(payload) } else { slots };
        Ok(Self {
            id: record.id.clone(),
            spec: record.spec.clone(),
            spec_json: record.spec.for_workers().to_json(),
            without: record.history.without.clone(),
            replaces: record.history.replaces.as_ref().map(|replaced| replaced.run.clone()),
            wire: match (masked, &packing) {
                (Some(ring), _) => vec![ring],
                (None, Some(packing)) => packing.wire(),
                (None, None) => upload.clone(),
            },
            packing,
            length,
            upload,
            folds,
            algorithm,
            bytes_up: 0.into(),
            bytes_down: 0.into(),
            broken_up: 0.into(),
            broken_down: 0.into(),
            buffers: Buffers::new(slots),
            slots: Arc::new(Semaphore::new(slots)),
            in_memory: Arc::new(Semaphore::new(in_memory)),
            spill_folder: spills.then(|| config.data_dir.join(combine::FOLDER)),
            has_failed: false.into(),
            waiting: 0.into(),
            parked: Mutex::default(),
            privacy,
            circle: NewestCircle::default(),
            // The newest line may still wait for its evaluation.
            told: record.round.saturating_sub(1).into(),
        })
    }

    /// Whether it is known what the run trains.
    pub(crate) fn has_model(&self) -> bool {
        self.spec.external().is_none_or(|model| !model.tensors.is_empty())
    }

    /// Four-byte words of an upload on its way.
    pub(crate) fn words(&self) -> usize {
        self.wire.iter().map(|(_, words)| words).sum()
    }

    /// Names and lengths of the sums of a round, in order.
    pub(crate) fn sums(&self) -> Vec<(&'static str, usize)> {
        let length = |fold: &Fold| self.upload.iter().find(|(name, _)| *name == fold.from);
        self.folds.iter().map(|fold| (fold.into, length(fold).map_or(0, |(_, length)| *length))).collect()
    }

    /// A place to receive a payload into: the parked part of a broken transfer, or an empty one once a
    /// slot is free. Parked parts give way to live ones.
    pub(crate) async fn place(
        &self,
        worker: &str,
        round: u64,
        digest: Digest,
        receptacle: impl FnOnce() -> (Receptacle, Survey) + Send,
    ) -> Incoming {
        if let Some(parked) = self.parked().remove(worker)
            && parked.round == round
            && parked.incoming.receptacle.announced() == digest
        {
            return parked.incoming;
        }
        if self.slots.available_permits() == 0 {
            let evicted = self.parked().pop_first();
            drop(evicted);
        }
        let slot = {
            // A caller that gives up is no longer waiting.
            let _waits = Waits::new(&self.waiting);
            Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed")
        };
        let (receptacle, survey) = receptacle();
        Incoming { receptacle, survey, slot }
    }

    /// Bytes that a transfer must move in so much time. While others wait for its place, so many that it
    /// could be done within a round.
    pub(crate) fn pace(&self, elapsed: Duration) -> u64 {
        if self.waiting.load(Ordering::Relaxed) == 0 {
            return limits::PACE_BYTES;
        }
        let round = Duration::from_secs(self.spec.cohort.deadline_s).as_secs_f64();
        let share = self.words() as f64 * 4.0 * elapsed.as_secs_f64() / round;
        limits::PACE_BYTES.max(share as u64)
    }

    /// Keeps the received part of a broken transfer.
    pub(crate) fn park(&self, worker: &str, round: u64, incoming: Incoming) {
        self.broken_up.fetch_add(1, Ordering::Relaxed);
        if incoming.received() > 0 {
            self.parked().insert(worker.to_owned(), Parked { round, incoming });
        }
    }

    /// Transfers that broke off; `None` if that would tell who takes part.
    pub(crate) fn broken_transfers(&self) -> Option<BrokenTransfers> {
        (!self.privacy.hides_cohort()).then(|| BrokenTransfers {
            down: self.broken_down.load(Ordering::Relaxed),
            up: self.broken_up.load(Ordering::Relaxed),
        })
    }

    /// Keeps the memory of vectors that nobody else holds.
    pub(crate) fn reuse(&self, vectors: impl IntoIterator<Item = Vector>) {
        for vector in vectors.into_iter().filter_map(|vector| Arc::try_unwrap(vector).ok()) {
            self.buffers.give(vector);
        }
    }

    /// Forgets every parked part.
    pub(crate) fn drop_parked(&self) {
        self.parked().clear();
    }

    fn parked(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Parked>> {
        self.parked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes moved since the last call, down and up.
    pub(crate) fn take_bytes(&self) -> (u64, u64) {
        (self.bytes_down.swap(0, Ordering::Relaxed), self.bytes_up.swap(0, Ordering::Relaxed))
    }
}

/// A caller that waits for a slot, counted until this is dropped.
struct Waits<'a>(&'a AtomicUsize);

impl<'a> Waits<'a> {
    fn new(waiting: &'a AtomicUsize) -> Self {
        waiting.fetch_add(1, Ordering::Relaxed);
        Self(waiting)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A run, for the services.
#[derive(Debug, Clone)]
pub(crate) struct RunHandle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) number: u64,
    commands: mpsc::Sender<Command>,
    pub(crate) summary: watch::Receiver<RunSummary>,
    /// The sequence number after the newest event, and whether the run has ended.
    pub(crate) log: watch::Receiver<(u64, bool)>,
}

impl RunHandle {
    /// Tells whether the run has ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.log.borrow().1
    }

    /// Sends a command; false when the run's task is gone (the coordinator is stopping).
    pub(crate) async fn send(&self, command: Command) -> bool {
        self.commands.send(command).await.is_ok()
    }

    /// Sends a command from a thread that may block: it is not dropped when many workers come at once.
    pub(crate) fn send_blocking(&self, command: Command) {
        if self.commands.blocking_send(command).is_err() {
            tracing::warn!(run = self.shared.id, "a command came while the coordinator stopped");
        }
    }

    /// Sends a command if there is room; for senders that must not wait.
    pub(crate) fn try_send(&self, command: Command) {
        if let Err(error) = self.commands.try_send(command) {
            tracing::warn!(run = self.shared.id, %error, "a command was dropped");
        }
    }

    /// Asks something that may stay without an answer, when the run has no time for it.
    pub(crate) async fn ask_if_idle<T>(
        &self,
        patience: Duration,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.commands.try_send(command(reply)).ok()?;
        tokio::time::timeout(patience, answer).await.ok()?.ok()
    }

    /// Sends a command that wants an answer.
    pub(crate) async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        answer.await.ok()
    }
}
