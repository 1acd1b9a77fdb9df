//! The virtual coordinator's sessions, mirroring `coordinator::service`. It tracks connected workers,
//! timeouts and name conflicts.

use super::{SimEvent, network::SimMessage, world::World};
use crate::schedules::Millis;
use coordinator::machine::Event;
use proto::{limits, v1::ErrorCode, version::PROTOCOL_VERSION};
use site::message::{CoordinatorCommand, OutgoingMessage};
use std::collections::BTreeMap;

const SILENCE: Millis = limits::SILENCE.as_millis() as Millis;

/// One worker's session.
#[derive(Debug)]
struct Session {
    connection: u64,
    seen: Millis,
}

/// Sessions by worker.
#[derive(Debug, Default)]
pub(super) struct Sessions(BTreeMap<usize, Session>);

/// Name of a worker.
pub(super) fn name(worker: usize) -> String {
    format!("w{worker}")
}

/// Number of a worker, from its name.
pub(super) fn number(worker: &str) -> Option<usize> {
    worker.strip_prefix('w')?.parse().ok()
}

impl Sessions {
    /// Handles a message from a worker and returns the resulting machine event, if any.
    pub(super) fn receive(
        &mut self,
        world: &mut World,
        connection: u64,
        worker: usize,
        message: SimMessage,
    ) -> Option<Event> {
        let known = self.0.get_mut(&worker).filter(|session| session.connection == connection);
        match (known, message) {
            (Some(_), SimMessage::Progress(round, done)) => {
                Some(Event::Progress { worker: name(worker), round, mark: (0, done) })
            }
            (Some(_), SimMessage::Evaluated(round, report)) => {
                Some(Event::Evaluated { worker: name(worker), round, report: report.into() })
            }
            (Some(session), SimMessage::Session(outgoing)) => {
                session.seen = world.now;
                match outgoing {
                    OutgoingMessage::Heartbeat { .. } => {
                        world.send(connection, &SimMessage::Ordered(CoordinatorCommand::Heartbeat));
                        None
                    }
                    OutgoingMessage::Decline { round, reason, detail, .. } => Some(Event::Declined {
                        worker: name(worker),
                        round,
                        reason,
                        detail,
                        cause: proto::cause::general_code(reason).into(),
                    }),
                    OutgoingMessage::Hello | OutgoingMessage::Answer(_) => None,
                }
            }
            (None, SimMessage::Session(OutgoingMessage::Hello)) => self.enter(world, connection, worker),
            _ => None,
        }
    }

    fn enter(&mut self, world: &mut World, connection: u64, worker: usize) -> Option<Event> {
        if self.0.get(&worker).is_some_and(|old| world.now - old.seen < SILENCE / 2) {
            let detail = format!("`{}` is already connected", name(worker));
            let refusal =
                CoordinatorCommand::Refusal { code: ErrorCode::Name, detail, protocol: PROTOCOL_VERSION };
            world.send(connection, &SimMessage::Ordered(refusal));
            return None;
        }
        self.0.insert(worker, Session { connection, seen: world.now });
        let welcome = CoordinatorCommand::Welcome { heartbeat: limits::HEARTBEAT, silence: limits::SILENCE };
        world.send(connection, &SimMessage::Ordered(welcome));
        world.after(SILENCE, SimEvent::Quiet { connection });
        world.note(&format!("the coordinator welcomes {}", name(worker)));
        Some(Event::Joined { worker: name(worker) })
    }

    fn worker_on(&self, connection: u64) -> Option<usize> {
        self.0.iter().find(|(_, session)| session.connection == connection).map(|(worker, _)| *worker)
    }

    /// Ends the session if it has timed out, and otherwise schedules the next check.
    pub(super) fn check_timeout(&mut self, world: &mut World, connection: u64) -> Option<Event> {
        let due = self.0[&self.worker_on(connection)?].seen + SILENCE;
        if due <= world.now {
            return self.leave(world, connection, "no sign of life");
        }
        world.queue.push(due, SimEvent::Quiet { connection });
        None
    }

    /// Ends the session on a connection.
    pub(super) fn leave(&mut self, world: &mut World, connection: u64, why: &str) -> Option<Event> {
        let worker = self.worker_on(connection)?;
        self.0.remove(&worker);
        world.note(&format!("the coordinator loses {}: {why}", name(worker)));
        Some(Event::Left { worker: name(worker) })
    }

    /// Sends a command to a worker if it is connected.
    pub(super) fn send_command(&self, world: &mut World, worker: &str, command: CoordinatorCommand) {
        let session = number(worker).and_then(|worker| self.0.get(&worker));
        if let Some(session) = session {
            world.send(session.connection, &SimMessage::Ordered(command));
        }
    }
}
