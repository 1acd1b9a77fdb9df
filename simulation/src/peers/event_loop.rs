//! The event loop of a decentralised simulation. It advances the clock to the next event, delivers messages
//! until none remain, and starts the next round for each peer that finished one.

use super::{
    PeerOutcome, PeerRoundMetrics, PeerSimulationEvent, PeerSimulationOutcome,
    fleet::{PeerProgress, PeerSnapshot, PeerTask, PeerTaskResult, SimulatedPeers},
    round_log::RoundLog,
};
use crate::{
    snapshot::{self, CheckpointSchedule},
    training::{MetricsFile, STATE, SimulationError, SimulationSetup, remove_state, save_with_buffers},
};
use engine::save_safetensors;
use gossip::machine::{
    Envelope, MessageBody, PeerAction, PeerEvent, PeerHistory, TransferKind, TransferVerdict,
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Name of the checkpoint file.
const FILE: &str = "peers";

/// Runs or resumes a decentralised simulation until it finishes. `watch` receives the starting round and the
/// metrics of each new round.
///
/// # Errors
/// Fails if setup, file access or training fails, or if a stop is requested. Checkpoints are kept.
pub fn run(
    setup: &SimulationSetup,
    watch: &mut dyn FnMut(PeerSimulationEvent<'_>),
) -> Result<PeerSimulationOutcome, SimulationError> {
    let outcome = run_keeping_state(setup, watch)?;
    remove_state(&setup.folder)?;
    Ok(outcome)
}

/// Like [`run`], but keeps the checkpoint until [`remove_state`] is called.
///
/// # Errors
/// As for [`run`].
pub fn run_keeping_state(
    setup: &SimulationSetup,
    watch: &mut dyn FnMut(PeerSimulationEvent<'_>),
) -> Result<PeerSimulationOutcome, SimulationError> {
    run_peers_with_scores(setup, watch).map(|(outcome, _)| outcome)
}

/// Like [`run_keeping_state`], and also returns the scores of the peers' own last models.
///
/// # Errors
/// As for [`run`].
pub fn run_peers_with_scores(
    setup: &SimulationSetup,
    watch: &mut dyn FnMut(PeerSimulationEvent<'_>),
) -> Result<(PeerSimulationOutcome, Option<summary::OwnModelScores>), SimulationError> {
    let state = setup.folder.join(STATE);
    std::fs::create_dir_all(&state).map_err(|error| SimulationError::file(&state, error))?;
    let mut fleet = SimulatedPeers::new(setup)?;
    let report = fleet.mixing.report(setup.spec.rounds);
    if !report.accepted() {
        let text = format!("the topology does not let the peers reach consensus\n{report}");
        return Err(SimulationError::Setup(text));
    }
    let run = Digest(*blake3::hash(setup.spec.to_json().as_bytes()).as_bytes());
    let file = state.join(FILE);
    // The checkpoint of an older release ends before the histories.
    let known = snapshot::read::<(PeerCheckpoint, Vec<PeerHistory<f32>>)>(&file)
        .or_else(|_| snapshot::read(&file).map(|known| known.map(|known| (known, Vec::new()))))?
        .filter(|(known, _)| known.run == run);
    let (clock, rounds) = match known {
        None => (VirtualClock { book: RoundLog::new(&fleet), ..VirtualClock::default() }, 0),
        Some((PeerCheckpoint { memories, clock, rounds, .. }, histories)) => {
            fleet.restore(memories, histories)?;
            (clock, rounds)
        }
    };
    watch(PeerSimulationEvent::Started { rounds });
    let drive = PeerEventLoop {
        fleet: &fleet,
        setup,
        watch,
        metrics: MetricsFile::open(&setup.folder, rounds)?,
        clock,
        run,
        pace: CheckpointSchedule::new(setup.checkpoint),
    };
    let finished = drive.go(rounds > 0)?;
    let own_models = super::own_models::score(&fleet, setup, &finished.clock.consensus)?;
    Ok((finished.outcome(serde_json::to_value(&report).unwrap_or_default())?, own_models))
}

/// The virtual time and the pending work.
#[derive(Debug, Default, Serialize, Deserialize)]
struct VirtualClock {
    now: u64,
    /// Pending work and its state machine round, keyed by completion time and peer index.
    due: BTreeMap<(u64, usize), (u64, Option<PeerTask>)>,
    /// Results that were computed ahead of their virtual time.
    ready: BTreeMap<usize, PeerTaskResult>,
    /// Time of the next tick that each peer has requested.
    wakes: BTreeMap<usize, u64>,
    finished: BTreeSet<usize>,
    consensus: Vec<f32>,
    book: RoundLog,
}

/// Checkpoint of a decentralised simulation.
#[derive(Debug, Serialize, Deserialize)]
struct PeerCheckpoint<M = Vec<PeerSnapshot>, C = VirtualClock> {
    run: Digest,
    rounds: u64,
    memories: M,
    clock: C,
}

struct PeerEventLoop<'a, 'w> {
    fleet: &'a SimulatedPeers,
    setup: &'a SimulationSetup,
    watch: &'w mut dyn FnMut(PeerSimulationEvent<'_>),
    metrics: MetricsFile<PeerRoundMetrics>,
    clock: VirtualClock,
    run: Digest,
    pace: CheckpointSchedule,
}

type Step = Result<(), SimulationError>;

impl PeerEventLoop<'_, '_> {
    fn go(mut self, resumed: bool) -> Result<Self, SimulationError> {
        if !resumed {
            let start = (0..self.fleet.len()).map(|at| (at, vec![PeerEvent::Start])).collect();
            self.instant(start)?;
        }
        while self.clock.finished.len() < self.fleet.len() {
            let stop = self.setup.stop.is_due();
            if stop || self.pace.due() {
                self.checkpoint()?;
            }
            if stop {
                return Err(SimulationError::Stopped { rounds: self.metrics.lines.len() as u64 });
            }
            let working = self.clock.due.first_key_value().map(|(key, _)| key.0);
            let Some(at) = working.into_iter().chain(self.clock.wakes.values().copied()).min() else {
                return Err(SimulationError::Failed("the peers have stalled, with no pending events".into()));
            };
            self.clock.now = self.clock.now.max(at);
            let events = self.events()?;
            self.instant(events)?;
        }
        Ok(self)
    }

    /// Writes a checkpoint.
    fn checkpoint(&mut self) -> Step {
        let Self { fleet, setup, clock, run, pace, metrics, .. } = self;
        let file = setup.folder.join(STATE).join(FILE);
        let rounds = metrics.lines.len() as u64;
        if rounds == 0 {
            return Ok(());
        }
        let histories: Vec<_> = (0..fleet.len()).map(|at| fleet.node(at).machine.history()).collect();
        pace.run_timed(|| {
            fleet.with_snapshots(|memories| {
                let record = PeerCheckpoint { run: *run, rounds, memories, clock: &*clock };
                snapshot::write(&file, &(record, &histories))
            })
        })
    }

    /// Collects the events at the current time: completed work and ticks.
    fn events(&mut self) -> Result<BTreeMap<usize, Vec<PeerEvent<f32>>>, SimulationError> {
        let mut events: BTreeMap<usize, Vec<PeerEvent<f32>>> = BTreeMap::new();
        let later = self.clock.due.split_off(&(self.clock.now + 1, 0));
        let over = std::mem::replace(&mut self.clock.due, later);
        let missing = over.keys().any(|(_, at)| !self.clock.ready.contains_key(at));
        let mut rounds = BTreeMap::new();
        let mut todo = Vec::new();
        for ((_, at), (round, work)) in over {
            rounds.insert(at, round);
            todo.extend(work.map(|work| (at, work)));
        }
        if missing {
            // Compute some later work ahead of time to keep all threads busy.
            let room = (2 * self.fleet.threads).saturating_sub(todo.len());
            let early =
                self.clock.due.iter_mut().filter_map(|((_, at), (_, work))| Some((*at, work.take()?)));
            todo.extend(early.take(room));
        }
        self.work(todo)?;
        for (at, round) in rounds {
            if let Some(finished) = self.clock.ready.remove(&at) {
                let done = self.fleet.record_result(at, finished);
                events.entry(at).or_default().push(PeerEvent::Trained { round, done });
            }
        }
        for (at, _) in self.clock.wakes.iter().filter(|(_, wake)| **wake <= self.clock.now) {
            events.entry(*at).or_default().push(PeerEvent::Tick);
        }
        Ok(events)
    }

    /// Performs work and keeps its results. A large update is validated once all pending work is done too.
    fn work(&mut self, todo: Vec<(usize, PeerTask)>) -> Step {
        let fleet = self.fleet;
        let mut done = fleet.work(todo);
        if done.iter().any(|(_, progress)| matches!(progress, Ok(PeerProgress::Unvalidated(..)))) {
            let pending =
                self.clock.due.iter_mut().filter_map(|((_, at), (_, work))| Some((*at, work.take()?)));
            done.extend(fleet.work(pending.collect()));
        }
        for (at, progress) in done {
            let finished = progress.and_then(|progress| match progress {
                PeerProgress::Done(finished) => Ok(finished),
                PeerProgress::Unvalidated(round, trained) => {
                    fleet.complete(at, round, *trained, fleet.typical_update())
                }
            });
            let failed = |error| SimulationError::Failed(format!("{}: {error}", fleet.node(at).name));
            self.clock.ready.insert(at, finished.map_err(failed)?);
        }
        Ok(())
    }

    /// Processes the events, and all messages that they cause, at the current time.
    fn instant(&mut self, mut wave: BTreeMap<usize, Vec<PeerEvent<f32>>>) -> Step {
        let mut begun = BTreeMap::new();
        while !wave.is_empty() {
            for (at, actions) in self.fleet.wave(self.clock.now, std::mem::take(&mut wave)) {
                self.clock.wakes.remove(&at);
                for action in actions {
                    match action {
                        PeerAction::Send(envelope) => {
                            self.clock.book.bytes += bytes(&envelope);
                            let to = self.fleet.index_of(envelope.to.id);
                            wave.entry(to.unwrap_or(at)).or_default().push(PeerEvent::Received(envelope));
                        }
                        PeerAction::Train { round } => drop(begun.insert(at, round)),
                        PeerAction::WakeAt(time) => drop(self.clock.wakes.insert(at, time)),
                        PeerAction::Ignored(what) => return Err(SimulationError::Failed(what)),
                        PeerAction::Epoch { .. } | PeerAction::Evicted | PeerAction::Left => {}
                    }
                }
            }
        }
        self.begin(&begun)
    }

    /// Starts the given state machine round for each peer.
    fn begin(&mut self, begun: &BTreeMap<usize, u64>) -> Step {
        let repeats = self.fleet.mixing.repeats;
        let mut ended: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (&at, &step) in begun {
            let round = step / repeats;
            if step % repeats > 0 {
                self.clock.due.insert((self.clock.now, at), (step, Some(PeerTask::Idle)));
                continue;
            }
            if round > 0 {
                ended.entry(round - 1).or_default().push(at);
            }
            if round >= self.setup.spec.rounds {
                self.clock.finished.insert(at);
                continue;
            }
            let work = self.fleet.next_task(at, round);
            let work = work.ok_or_else(|| SimulationError::Failed("a peer has no push-sum weight".into()))?;
            let end = self.clock.now + self.fleet.duration(at, round);
            self.clock.due.insert((end, at), (step, Some(work)));
        }
        for (round, peers) in ended {
            let test = self.setup.test.as_ref();
            let finished_round =
                self.clock.book.record_finished(self.fleet, round, &peers, test, self.clock.now)?;
            if let Some((line, consensus)) = finished_round {
                self.clock.consensus = consensus;
                (self.watch)(PeerSimulationEvent::Round(&line));
                self.metrics.append(line)?;
            }
        }
        Ok(())
    }

    fn outcome(self, topology: serde_json::Value) -> Result<PeerSimulationOutcome, SimulationError> {
        let participation = self.clock.book.participation(self.fleet);
        crate::training::participation::write(&self.setup.folder.join(STATE), &participation)?;
        let digest = Digest::hash_vector(&self.clock.consensus);
        let mut metadata = BTreeMap::from([
            ("format".to_owned(), "pt".to_owned()),
            ("name".to_owned(), self.setup.spec.name.clone()),
            ("round".to_owned(), self.setup.spec.rounds.saturating_sub(1).to_string()),
            ("digest".to_owned(), digest.to_string()),
        ]);
        metadata.extend(self.setup.spec.model_metadata_with(self.setup.train.schema()));
        let base = self
            .setup
            .spec
            .external()
            .into_iter()
            .flat_map(|model| proto::model_file::frozen_metadata(&model.frozen));
        metadata.extend(base.map(|(key, text)| (key.to_owned(), text)));
        let model = match self.setup.spec.external().filter(|layout| !layout.buffers.is_empty()) {
            Some(layout) => save_with_buffers(layout, &self.clock.consensus, metadata),
            None => save_safetensors(&self.fleet.model, &self.clock.consensus, &metadata),
        };
        let model = model.map_err(|error| SimulationError::Failed(error.to_string()))?;
        let mut peers: Vec<(usize, PeerOutcome)> = (0..self.fleet.len())
            .map(|at| {
                let node = self.fleet.node(at);
                let z = node.machine.model().unwrap_or_default();
                let peer = PeerOutcome {
                    name: node.name.clone(),
                    names: self.fleet.shares.names(node.share).to_vec(),
                    examples: self.fleet.shares.size(node.share),
                    w: node.machine.mass().value(),
                    digest: Digest::hash_vector(&z),
                    accuracy: self.clock.book.accuracy(at),
                };
                (node.share, peer)
            })
            .collect();
        peers.sort_by_key(|(share, _)| *share);
        Ok(PeerSimulationOutcome {
            lines: self.metrics.lines,
            digest,
            model,
            parameters: self.clock.consensus.len(),
            peers: peers.into_iter().map(|(_, peer)| peer).collect(),
            topology,
        })
    }
}

/// Returns the wire size of a message's vector and weight, counted as real peers count it.
fn bytes(envelope: &Envelope<f32>) -> u64 {
    let (payload, mass) = match &envelope.body {
        MessageBody::Transfer(transfer) => {
            (&transfer.payload, matches!(transfer.content, TransferKind::Share { .. }))
        }
        MessageBody::Verdict { verdict: TransferVerdict::Answered(payload), .. } => (payload, false),
        _ => return 0,
    };
    let words = payload.words().map_or(payload.len(), <[u32]>::len) as u64;
    words * 4 + if mass { 8 } else { 0 }
}
