//! The virtual network. Session messages stay in order, as on one HTTP/2 stream. Uploads and their verdicts
//! are separate calls and may be reordered. A broken connection loses its in-flight messages, and often one
//! side finds out only through missing heartbeats.

use super::{SimEvent, world::World};
use crate::schedules::Millis;
use coordinator::machine::{PredictionTotals, UploadDecision};
use proto::v1::UploadHeader;
use site::message::{CoordinatorCommand, OutgoingMessage};
use std::collections::BTreeMap;
use worker::session::JobId;

/// A simulated upload, which is delivered whole or not at all.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) header: UploadHeader,
    /// The concatenated vectors.
    pub(super) values: Vec<f32>,
}

/// A message.
#[derive(Debug, Clone)]
pub(super) enum SimMessage {
    /// A session message from a worker.
    Session(OutgoingMessage),
    /// A worker's training progress.
    Progress(u64, u64),
    /// A worker reports its evaluation of a round's model.
    Evaluated(u64, PredictionTotals),
    /// An upload call from a worker.
    Upload(JobId, Box<Upload>),
    /// A session message from the coordinator.
    Ordered(CoordinatorCommand),
    /// The verdict on an upload.
    Verdict(JobId, UploadDecision),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeliveryKind {
    /// Loss breaks the connection.
    Stream,
    /// A periodic message. The next one makes up for a loss.
    Beat,
    /// The caller retries after a loss.
    Call,
}

impl SimMessage {
    fn kind(&self) -> DeliveryKind {
        match self {
            Self::Session(OutgoingMessage::Heartbeat { .. })
            | Self::Progress(..)
            | Self::Ordered(CoordinatorCommand::Heartbeat) => DeliveryKind::Beat,
            Self::Session(_) | Self::Evaluated(..) | Self::Ordered(_) => DeliveryKind::Stream,
            Self::Upload(..) | Self::Verdict(..) => DeliveryKind::Call,
        }
    }

    fn direction(&self) -> usize {
        match self {
            Self::Session(_) | Self::Progress(..) | Self::Evaluated(..) | Self::Upload(..) => UP,
            Self::Ordered(_) | Self::Verdict(..) => DOWN,
        }
    }
}

/// Direction from worker to coordinator.
pub(super) const UP: usize = 0;
/// Direction from coordinator to worker.
pub(super) const DOWN: usize = 1;

#[derive(Debug)]
struct Connection {
    worker: usize,
    /// Whether a message of its stream was lost.
    is_broken: bool,
    /// Whether a process that was at one of its ends has died.
    is_orphaned: bool,
    /// Arrival time of the last ordered message in each direction.
    last: [Millis; 2],
}

/// A worker's network link to the coordinator.
#[derive(Debug, Clone, Default)]
struct WorkerLink {
    /// Connection that the worker holds.
    held: Option<u64>,
    /// End time of the current partition in each direction.
    blocked: [Millis; 2],
}

/// All past and present connections, and each worker's link.
#[derive(Debug)]
pub(super) struct Network {
    connections: BTreeMap<u64, Connection>,
    issued: u64,
    lines: Vec<WorkerLink>,
}

impl Network {
    pub(super) fn new(workers: usize) -> Self {
        Self { connections: BTreeMap::new(), issued: 0, lines: vec![WorkerLink::default(); workers] }
    }

    /// Connection that a worker holds.
    pub(super) fn held_by(&self, worker: usize) -> Option<u64> {
        self.lines[worker].held
    }

    /// Worker that holds this connection, unless it has another one by now.
    pub(super) fn holder(&self, id: u64) -> Option<usize> {
        let worker = self.connections.get(&id)?.worker;
        (self.held_by(worker) == Some(id)).then_some(worker)
    }

    /// Worker at the other end, if the connection is whole and neither end has died since it was opened.
    pub(super) fn worker_of(&self, id: u64) -> Option<usize> {
        let connection = self.connections.get(&id)?;
        (!connection.is_broken && !connection.is_orphaned).then_some(connection.worker)
    }

    /// Cuts a worker off in one direction.
    pub(super) fn block(&mut self, worker: usize, direction: usize, until: Millis) {
        self.lines[worker].blocked[direction] = until;
    }

    /// Handles a worker crash and returns the connection that it held.
    pub(super) fn worker_died(&mut self, worker: usize) -> Option<u64> {
        for connection in self.connections.values_mut().filter(|connection| connection.worker == worker) {
            connection.is_orphaned = true;
        }
        self.lines[worker].held.take()
    }

    /// Handles a coordinator crash and returns the connections that workers hold.
    pub(super) fn coordinator_died(&mut self) -> Vec<u64> {
        for connection in self.connections.values_mut() {
            connection.is_orphaned = true;
        }
        self.lines.iter().filter_map(|line| line.held).collect()
    }
}

impl World {
    /// A worker opens a connection.
    pub(super) fn connect(&mut self, worker: usize) {
        let network = &mut self.network;
        network.issued += 1;
        let id = network.issued;
        network.lines[worker].held = Some(id);
        let connection = Connection { worker, is_broken: false, is_orphaned: false, last: [0; 2] };
        network.connections.insert(id, connection);
        // During a partition there is no response, so the session's own timeout must detect the failure.
        if !self.is_blocked(worker, UP) && !self.is_blocked(worker, DOWN) {
            let wait = self.delay();
            self.after(wait, SimEvent::Opened { connection: id });
        }
    }

    fn delay(&mut self) -> Millis {
        1 + self.dice.between(0, self.schedule.faults.delay_ms)
    }

    fn is_blocked(&self, worker: usize, direction: usize) -> bool {
        self.now < self.network.lines[worker].blocked[direction]
    }

    /// Sends over the connection that a worker holds.
    pub(super) fn send_from(&mut self, worker: usize, parcel: &SimMessage) {
        if let Some(id) = self.network.held_by(worker) {
            self.send(id, parcel);
        }
    }

    /// Sends a message, which may be delayed, duplicated or dropped.
    pub(super) fn send(&mut self, id: u64, parcel: &SimMessage) {
        let Some(worker) = self.network.connections.get(&id).map(|connection| connection.worker) else {
            return;
        };
        let kind = parcel.kind();
        let faults = self.schedule.faults;
        let calm = self.faults_stopped();
        if self.is_blocked(worker, parcel.direction()) {
            return self.drop_silently(id, kind);
        }
        let luck = self.dice.unit();
        let copies = match luck {
            _ if calm => 1,
            luck if luck < faults.drop => 0,
            luck if luck < faults.drop + faults.duplicate
                && (faults.silent || kind == DeliveryKind::Call) =>
            {
                2
            }
            _ => 1,
        };
        if copies == 0 {
            self.report.incidents.dropped += 1;
            if kind == DeliveryKind::Stream && !faults.silent {
                self.cut(id);
            }
        }
        self.report.incidents.duplicated += u64::from(copies == 2);
        for _ in 0..copies {
            let at = self.arrival(id, parcel);
            let parcel = Box::new(parcel.clone());
            self.queue.push(at, SimEvent::Arrival { connection: id, parcel });
        }
    }

    /// Returns the arrival time of a message sent now. It follows earlier messages on its stream unless it is
    /// reordered.
    fn arrival(&mut self, id: u64, parcel: &SimMessage) -> Millis {
        let at = self.now + self.delay();
        let overtakes = self.schedule.faults.reorder > 0.0
            && !self.faults_stopped()
            && self.dice.unit() < self.schedule.faults.reorder;
        if overtakes {
            self.report.incidents.reordered += 1;
        }
        let ordered = !overtakes && parcel.kind() != DeliveryKind::Call;
        match self.network.connections.get_mut(&id).filter(|_| ordered) {
            Some(connection) => {
                let last = &mut connection.last[parcel.direction()];
                *last = at.max(*last);
                *last
            }
            None => at,
        }
    }

    /// Drops a message in a partition without notifying either side. A stream that loses a message is broken.
    fn drop_silently(&mut self, id: u64, kind: DeliveryKind) {
        self.report.incidents.dropped += 1;
        if let Some(connection) =
            self.network.connections.get_mut(&id).filter(|_| kind == DeliveryKind::Stream)
        {
            connection.is_broken = true;
        }
    }

    /// Breaks a connection. Each side is notified with probability 0.7.
    pub(super) fn cut(&mut self, id: u64) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        if std::mem::replace(&mut connection.is_broken, true) {
            return;
        }
        self.report.incidents.cuts += 1;
        if self.dice.unit() < 0.7 {
            let wait = self.delay();
            self.after(wait, SimEvent::WorkerLost { connection: id });
        }
        if self.dice.unit() < 0.7 {
            let wait = self.delay();
            self.after(wait, SimEvent::CoordinatorLost { connection: id });
        }
    }

    /// A worker closes its connection.
    pub(super) fn hang_up(&mut self, worker: usize) {
        if let Some(id) = self.network.lines[worker].held.take() {
            let wait = self.delay();
            if !self.is_blocked(worker, UP) {
                self.after(wait, SimEvent::CoordinatorLost { connection: id });
            }
        }
    }
}
