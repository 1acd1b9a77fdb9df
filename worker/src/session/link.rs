//! State machine for the connection to the coordinator: connect, handshake, heartbeats, timeout and
//! reconnect.
//!
//! A silent coordinator counts as dead after a timeout, regardless of the TCP state. A short-lived session
//! does not reset the backoff. Otherwise a coordinator that fails on the first message would be retried in a
//! tight loop.

use super::{Incompatible, LogLevel, SessionAction, Time, backoff};
use algorithms::seed;
use proto::{
    limits,
    v1::ErrorCode,
    version::{self, PROTOCOL_VERSION},
};
use site::message::{CoordinatorCommand, OutgoingMessage};
use spec::names::WorkerName;
use std::time::Duration;

/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the reply to Hello. A restarted coordinator must first read its store.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Session duration after which the backoff is reset.
const STABLE_SESSION: Duration = Duration::from_secs(10);
/// Number of retries with a short backoff after losing a leader, during which a standby should take over.
const TAKEOVER_RETRIES: u32 = 60;
/// The backoff step that those retries do not exceed (0.8 s).
const TAKEOVER_ATTEMPT: u32 = 2;

/// Purpose of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// Try to connect again.
    Retry,
    /// Connecting or the handshake timed out.
    Deadline,
    /// A heartbeat is due.
    Heartbeat,
    /// The coordinator may have been silent for too long.
    Silence,
}

/// Identifies an armed timer. It becomes stale at the next state change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimerToken {
    generation: u64,
    timer: TimerKind,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum LinkState {
    Disconnected,
    Connecting,
    Greeting,
    Connected { since: Time, heard: Time, sequence: u64, heartbeat: Duration, silence: Duration },
    Stopped,
}

/// The connection half of the session state machine.
#[derive(Debug)]
pub(super) struct CoordinatorLink {
    state: LinkState,
    generation: u64,
    /// Number of failures since the last stable session.
    attempt: u32,
    /// Remaining retries with a short backoff.
    takeover_retries: u32,
    /// Total number of backoff delays sampled.
    draws: u64,
    key: u64,
}

impl CoordinatorLink {
    pub(super) fn new(name: &WorkerName) -> Self {
        let key = seed::hash_name(name.as_str());
        Self { state: LinkState::Disconnected, generation: 0, attempt: 0, takeover_retries: 0, draws: 0, key }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.state, LinkState::Connected { .. })
    }

    pub(super) fn expect_standby(&mut self) {
        self.takeover_retries = TAKEOVER_RETRIES;
    }

    pub(super) fn start(&mut self, now: Time, out: &mut Vec<SessionAction>) {
        if self.state == LinkState::Disconnected && self.generation == 0 {
            self.connect(now, out);
        }
    }

    pub(super) fn opened(&mut self, now: Time, out: &mut Vec<SessionAction>) {
        if self.state == LinkState::Connecting {
            self.enter(LinkState::Greeting);
            out.push(SessionAction::Send(OutgoingMessage::Hello));
            self.arm(TimerKind::Deadline, now + HELLO_TIMEOUT, out);
        }
    }

    pub(super) fn fired(&mut self, token: TimerToken, now: Time, out: &mut Vec<SessionAction>) {
        if token.generation != self.generation {
            return;
        }
        match (token.timer, &mut self.state) {
            (TimerKind::Retry, LinkState::Disconnected) => self.connect(now, out),
            (TimerKind::Deadline, LinkState::Connecting) => {
                self.lost(&timeout_message("connection", CONNECT_TIMEOUT), now, out);
            }
            (TimerKind::Deadline, LinkState::Greeting) => {
                self.lost(&timeout_message("handshake response", HELLO_TIMEOUT), now, out);
            }
            (TimerKind::Heartbeat, LinkState::Connected { sequence, heartbeat, .. }) => {
                out.push(SessionAction::Send(OutgoingMessage::Heartbeat { sequence: *sequence }));
                *sequence += 1;
                let next = now + *heartbeat;
                self.arm(TimerKind::Heartbeat, next, out);
            }
            (TimerKind::Silence, LinkState::Connected { heard: last_received, silence, .. }) => {
                let due = *last_received + *silence;
                let silence = *silence;
                if due <= now {
                    self.lost(&timeout_message("heartbeat", silence), now, out);
                } else {
                    self.arm(TimerKind::Silence, due, out);
                }
            }
            _ => {}
        }
    }

    /// Handles connection-level messages and returns the others for the scheduler.
    pub(super) fn received(
        &mut self,
        command: CoordinatorCommand,
        now: Time,
        out: &mut Vec<SessionAction>,
    ) -> Option<CoordinatorCommand> {
        match (&mut self.state, command) {
            (LinkState::Greeting, CoordinatorCommand::Welcome { heartbeat, silence }) => {
                self.welcomed(heartbeat, silence, now, out);
                None
            }
            (
                LinkState::Greeting | LinkState::Connected { .. },
                CoordinatorCommand::Refusal { code, detail, protocol },
            ) => {
                self.refused(code, &detail, protocol, now, out);
                None
            }
            (LinkState::Greeting, _) => {
                self.lost("the coordinator sent a message before completing the handshake", now, out);
                None
            }
            (LinkState::Connected { heard: last_received, .. }, command) => {
                *last_received = now;
                Some(command)
            }
            _ => None,
        }
    }

    /// Drops a lost or timed-out connection and schedules a reconnect.
    pub(super) fn lost(&mut self, why: &str, now: Time, out: &mut Vec<SessionAction>) {
        match self.state {
            LinkState::Disconnected | LinkState::Stopped => return,
            LinkState::Connected { since, .. } if now.saturating_sub(since) >= STABLE_SESSION => {
                self.attempt = 0;
            }
            _ => {}
        }
        if self.takeover_retries > 0 {
            self.takeover_retries -= 1;
            self.attempt = self.attempt.min(TAKEOVER_ATTEMPT);
        }
        let wait = backoff::delay(self.key, self.draws, self.attempt);
        self.draws += 1;
        self.attempt = self.attempt.saturating_add(1);
        self.enter(LinkState::Disconnected);
        out.push(SessionAction::Disconnect);
        let text = format!("disconnected: {why}; trying again in {:.1} s", wait.as_secs_f64());
        out.push(SessionAction::Log(LogLevel::Warn, text));
        self.arm(TimerKind::Retry, now + wait, out);
    }

    pub(super) fn stop(&mut self, out: &mut Vec<SessionAction>) {
        self.end(Ok(()), out);
    }

    fn connect(&mut self, now: Time, out: &mut Vec<SessionAction>) {
        self.enter(LinkState::Connecting);
        out.push(SessionAction::Connect);
        self.arm(TimerKind::Deadline, now + CONNECT_TIMEOUT, out);
    }

    fn welcomed(&mut self, heartbeat: Duration, silence: Duration, now: Time, out: &mut Vec<SessionAction>) {
        let (heartbeat, silence) = periods(heartbeat, silence);
        self.enter(LinkState::Connected { since: now, heard: now, sequence: 0, heartbeat, silence });
        out.push(SessionAction::Up);
        out.push(SessionAction::Log(LogLevel::Info, "connected".into()));
        self.arm(TimerKind::Heartbeat, now + heartbeat, out);
        self.arm(TimerKind::Silence, now + silence, out);
    }

    fn refused(
        &mut self,
        code: ErrorCode,
        detail: &str,
        protocol: u32,
        now: Time,
        out: &mut Vec<SessionAction>,
    ) {
        let why = format!("refused ({}): {detail}", code.label());
        if code == ErrorCode::Incompatible && protocol < PROTOCOL_VERSION {
            // Nothing is wrong at this site, so the worker waits for that upgrade.
            return self.lost(
                &version::mismatch("the coordinator or relay", protocol, "this worker"),
                now,
                out,
            );
        }
        // Only incompatibility is permanent. A name in use usually belongs to this worker's previous
        // connection, and a draining coordinator will return.
        if code == ErrorCode::Incompatible {
            return self.end(Err(Incompatible(detail.to_owned())), out);
        }
        self.lost(&why, now, out);
    }

    fn end(&mut self, result: Result<(), Incompatible>, out: &mut Vec<SessionAction>) {
        if self.state != LinkState::Stopped {
            self.enter(LinkState::Stopped);
            out.push(SessionAction::Disconnect);
            out.push(SessionAction::Exit(result));
        }
    }

    fn enter(&mut self, state: LinkState) {
        self.state = state;
        self.generation += 1;
    }

    fn arm(&self, timer: TimerKind, at: Time, out: &mut Vec<SessionAction>) {
        out.push(SessionAction::Arm { token: TimerToken { generation: self.generation, timer }, at });
    }
}

fn timeout_message(what: &str, after: Duration) -> String {
    format!("no {what} within {:.1} s", after.as_secs_f64())
}

/// Clamps the coordinator's heartbeat and silence periods, using defaults for unspecified ones. A zero period
/// would cause a busy loop, and a silence limit below two heartbeats would cause false timeouts.
fn periods(heartbeat: Duration, silence: Duration) -> (Duration, Duration) {
    let or = |given: Duration, default| if given.is_zero() { default } else { given };
    let heartbeat = or(heartbeat, limits::HEARTBEAT).clamp(Duration::from_millis(10), Duration::from_mins(1));
    let silence = or(silence, limits::SILENCE).clamp(heartbeat * 2, Duration::from_mins(10));
    (heartbeat, silence)
}
