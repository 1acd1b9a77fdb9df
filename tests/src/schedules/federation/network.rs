//! The virtual network. Messages of a session keep their order, as on one HTTP/2 stream; uploads and
//! their verdicts are calls of their own and may overtake. When a connection breaks, what was on its
//! way is lost, and often one side does not hear of it: heartbeats have to find out.

use super::{Happening, world::World};
use crate::schedules::Millis;
use coordinator::machine::{Decision, Federated};
use proto::v1::UploadHeader;
use std::collections::BTreeMap;
use worker::{
    message::{Command, Say},
    session::JobId,
};

/// An upload as it travels: whole or not at all.
#[derive(Debug, Clone)]
pub(super) struct Upload {
    pub(super) header: UploadHeader,
    /// The vectors end to end.
    pub(super) values: Vec<f32>,
}

/// A message.
#[derive(Debug, Clone)]
pub(super) enum Parcel {
    /// A worker speaks in its session.
    Said(Say),
    /// A worker reports how far its training is.
    Progress(u64, u64),
    /// A worker reports its evaluation of a round's model.
    Evaluated(u64, Federated),
    /// A worker's call.
    Upload(JobId, Box<Upload>),
    /// The coordinator speaks in a session.
    Ordered(Command),
    /// The answer to a call.
    Verdict(JobId, Decision),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Loss breaks the connection.
    Stream,
    /// Loss is mended by the next one.
    Beat,
    /// Loss is mended by the caller.
    Call,
}

impl Parcel {
    fn kind(&self) -> Kind {
        match self {
            Self::Said(Say::Heartbeat { .. }) | Self::Progress(..) | Self::Ordered(Command::Heartbeat) => {
                Kind::Beat
            }
            Self::Said(_) | Self::Evaluated(..) | Self::Ordered(_) => Kind::Stream,
            Self::Upload(..) | Self::Verdict(..) => Kind::Call,
        }
    }

    fn direction(&self) -> usize {
        match self {
            Self::Said(_) | Self::Progress(..) | Self::Evaluated(..) | Self::Upload(..) => UP,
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
    /// Arrival of the last ordered message, up and down.
    last: [Millis; 2],
}

/// A worker's way to the coordinator.
#[derive(Debug, Clone, Default)]
struct Line {
    /// Connection that the worker holds.
    held: Option<u64>,
    /// End of the partition that cuts it off, up and down.
    blocked: [Millis; 2],
}

/// Every connection that there ever was, and the line of each worker.
#[derive(Debug)]
pub(super) struct Network {
    connections: BTreeMap<u64, Connection>,
    issued: u64,
    lines: Vec<Line>,
}

impl Network {
    pub(super) fn new(workers: usize) -> Self {
        Self { connections: BTreeMap::new(), issued: 0, lines: vec![Line::default(); workers] }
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

    /// A worker's process is gone; gives the connection that it held.
    pub(super) fn worker_died(&mut self, worker: usize) -> Option<u64> {
        for connection in self.connections.values_mut().filter(|connection| connection.worker == worker) {
            connection.is_orphaned = true;
        }
        self.lines[worker].held.take()
    }

    /// The coordinator's process is gone; gives the connections that workers hold.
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
        // Behind a partition nobody answers, and the session's own timer has to find out.
        if !self.is_blocked(worker, UP) && !self.is_blocked(worker, DOWN) {
            let wait = self.delay();
            self.after(wait, Happening::Opened { connection: id });
        }
    }

    fn delay(&mut self) -> Millis {
        1 + self.dice.between(0, self.schedule.faults.delay_ms)
    }

    fn is_blocked(&self, worker: usize, direction: usize) -> bool {
        self.now < self.network.lines[worker].blocked[direction]
    }

    /// Sends over the connection that a worker holds.
    pub(super) fn send_from(&mut self, worker: usize, parcel: &Parcel) {
        if let Some(id) = self.network.held_by(worker) {
            self.send(id, parcel);
        }
    }

    /// Sends over a connection: late, twice or never.
    pub(super) fn send(&mut self, id: u64, parcel: &Parcel) {
        let Some(worker) = self.network.connections.get(&id).map(|connection| connection.worker) else {
            return;
        };
        let kind = parcel.kind();
        let faults = self.schedule.faults;
        let calm = self.is_calm();
        if self.is_blocked(worker, parcel.direction()) {
            return self.swallow(id, kind);
        }
        let luck = self.dice.unit();
        let copies = match luck {
            _ if calm => 1,
            luck if luck < faults.drop => 0,
            luck if luck < faults.drop + faults.duplicate && (faults.silent || kind == Kind::Call) => 2,
            _ => 1,
        };
        if copies == 0 {
            self.report.incidents.dropped += 1;
            if kind == Kind::Stream && !faults.silent {
                self.cut(id);
            }
        }
        self.report.incidents.duplicated += u64::from(copies == 2);
        for _ in 0..copies {
            let at = self.arrival(id, parcel);
            let parcel = Box::new(parcel.clone());
            self.queue.push(at, Happening::Arrival { connection: id, parcel });
        }
    }

    /// Time at which a parcel that is sent now arrives: after those of its stream, mostly.
    fn arrival(&mut self, id: u64, parcel: &Parcel) -> Millis {
        let at = self.now + self.delay();
        let overtakes = self.schedule.faults.reorder > 0.0
            && !self.is_calm()
            && self.dice.unit() < self.schedule.faults.reorder;
        if overtakes {
            self.report.incidents.reordered += 1;
        }
        let ordered = !overtakes && parcel.kind() != Kind::Call;
        match self.network.connections.get_mut(&id).filter(|_| ordered) {
            Some(connection) => {
                let last = &mut connection.last[parcel.direction()];
                *last = at.max(*last);
                *last
            }
            None => at,
        }
    }

    /// A partition takes a message. Neither side hears of it; a stream that lost one is dead.
    fn swallow(&mut self, id: u64, kind: Kind) {
        self.report.incidents.dropped += 1;
        if let Some(connection) = self.network.connections.get_mut(&id).filter(|_| kind == Kind::Stream) {
            connection.is_broken = true;
        }
    }

    /// Breaks a connection; each side hears of it, or does not.
    pub(super) fn cut(&mut self, id: u64) {
        let Some(connection) = self.network.connections.get_mut(&id) else { return };
        if std::mem::replace(&mut connection.is_broken, true) {
            return;
        }
        self.report.incidents.cuts += 1;
        if self.dice.unit() < 0.7 {
            let wait = self.delay();
            self.after(wait, Happening::WorkerLost { connection: id });
        }
        if self.dice.unit() < 0.7 {
            let wait = self.delay();
            self.after(wait, Happening::CoordinatorLost { connection: id });
        }
    }

    /// A worker closes its connection.
    pub(super) fn hang_up(&mut self, worker: usize) {
        if let Some(id) = self.network.lines[worker].held.take() {
            let wait = self.delay();
            if !self.is_blocked(worker, UP) {
                self.after(wait, Happening::CoordinatorLost { connection: id });
            }
        }
    }
}
