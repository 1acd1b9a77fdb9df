//! State machine for the connection to the coordinator: connect, handshake, heartbeats, timeout and
//! reconnect.
//!
//! A silent coordinator counts as dead after a timeout, regardless of the TCP state. A short-lived session
//! does not reset the backoff. Otherwise a coordinator that fails on the first message would be retried in a
//! tight loop.

use super::{Action, Incompatible, Level, Time, backoff};
use crate::message::{Command, Say};
use algorithms::seed;
use proto::{PROTOCOL_OLDEST, PROTOCOL_VERSION, limits, names::WorkerName, v1::ErrorCode};
use std::time::Duration;

/// Timeout for opening a connection.
const OPEN: Duration = Duration::from_secs(5);
/// Timeout for the reply to Hello. A restarted coordinator must first read its store.
const GREET: Duration = Duration::from_secs(10);
/// Session duration after which the backoff is reset.
const GOOD: Duration = Duration::from_secs(10);

/// Purpose of a timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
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
pub struct Token {
    generation: u64,
    timer: Timer,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Disconnected,
    Connecting,
    Greeting,
    Connected { since: Time, heard: Time, sequence: u64, heartbeat: Duration, silence: Duration },
    Stopped,
}

/// The connection half of the session state machine.
#[derive(Debug)]
pub(super) struct Link {
    state: State,
    generation: u64,
    /// Number of failures since the last stable session.
    attempt: u32,
    /// Total number of backoff delays sampled.
    draws: u64,
    key: u64,
}

impl Link {
    pub(super) fn new(name: &WorkerName) -> Self {
        let key = seed::word(name.as_str());
        Self { state: State::Disconnected, generation: 0, attempt: 0, draws: 0, key }
    }

    pub(super) fn is_connected(&self) -> bool {
        matches!(self.state, State::Connected { .. })
    }

    pub(super) fn start(&mut self, now: Time, out: &mut Vec<Action>) {
        if self.state == State::Disconnected && self.generation == 0 {
            self.connect(now, out);
        }
    }

    pub(super) fn opened(&mut self, now: Time, out: &mut Vec<Action>) {
        if self.state == State::Connecting {
            self.enter(State::Greeting);
            out.push(Action::Send(Say::Hello));
            self.arm(Timer::Deadline, now + GREET, out);
        }
    }

    pub(super) fn fired(&mut self, token: Token, now: Time, out: &mut Vec<Action>) {
        if token.generation != self.generation {
            return;
        }
        match (token.timer, &mut self.state) {
            (Timer::Retry, State::Disconnected) => self.connect(now, out),
            (Timer::Deadline, State::Connecting) => self.lost(&late("connection", OPEN), now, out),
            (Timer::Deadline, State::Greeting) => self.lost(&late("answer to the greeting", GREET), now, out),
            (Timer::Heartbeat, State::Connected { sequence, heartbeat, .. }) => {
                out.push(Action::Send(Say::Heartbeat { sequence: *sequence }));
                *sequence += 1;
                let next = now + *heartbeat;
                self.arm(Timer::Heartbeat, next, out);
            }
            (Timer::Silence, State::Connected { heard, silence, .. }) => {
                let due = *heard + *silence;
                let silence = *silence;
                if due <= now {
                    self.lost(&late("sign of life", silence), now, out);
                } else {
                    self.arm(Timer::Silence, due, out);
                }
            }
            _ => {}
        }
    }

    /// Handles connection-level messages and returns the others for the scheduler.
    pub(super) fn received(&mut self, command: Command, now: Time, out: &mut Vec<Action>) -> Option<Command> {
        match (&mut self.state, command) {
            (State::Greeting, Command::Welcome { version, heartbeat, silence }) => {
                self.welcomed(version, heartbeat, silence, now, out);
                None
            }
            (State::Greeting | State::Connected { .. }, Command::Refusal { code, detail }) => {
                self.refused(code, &detail, now, out);
                None
            }
            (State::Greeting, _) => {
                self.lost("the coordinator sent a message before completing the handshake", now, out);
                None
            }
            (State::Connected { heard, .. }, command) => {
                *heard = now;
                Some(command)
            }
            _ => None,
        }
    }

    /// Drops a lost or timed-out connection and schedules a reconnect.
    pub(super) fn lost(&mut self, why: &str, now: Time, out: &mut Vec<Action>) {
        match self.state {
            State::Disconnected | State::Stopped => return,
            State::Connected { since, .. } if now.saturating_sub(since) >= GOOD => self.attempt = 0,
            _ => {}
        }
        let wait = backoff::delay(self.key, self.draws, self.attempt);
        self.draws += 1;
        self.attempt = self.attempt.saturating_add(1);
        self.enter(State::Disconnected);
        out.push(Action::Disconnect);
        let text = format!("disconnected: {why}; trying again in {:.1} s", wait.as_secs_f64());
        out.push(Action::Log(Level::Warn, text));
        self.arm(Timer::Retry, now + wait, out);
    }

    pub(super) fn stop(&mut self, out: &mut Vec<Action>) {
        self.end(Ok(()), out);
    }

    fn connect(&mut self, now: Time, out: &mut Vec<Action>) {
        self.enter(State::Connecting);
        out.push(Action::Connect);
        self.arm(Timer::Deadline, now + OPEN, out);
    }

    fn welcomed(
        &mut self,
        version: u32,
        heartbeat: Duration,
        silence: Duration,
        now: Time,
        out: &mut Vec<Action>,
    ) {
        if !(PROTOCOL_OLDEST..=PROTOCOL_VERSION).contains(&version) {
            let why = format!(
                "it wants protocol version {version}, this worker speaks {PROTOCOL_OLDEST} to {PROTOCOL_VERSION}"
            );
            return self.end(Err(Incompatible(why)), out);
        }
        let (heartbeat, silence) = periods(heartbeat, silence);
        self.enter(State::Connected { since: now, heard: now, sequence: 0, heartbeat, silence });
        out.push(Action::Up);
        out.push(Action::Log(Level::Info, "connected".into()));
        self.arm(Timer::Heartbeat, now + heartbeat, out);
        self.arm(Timer::Silence, now + silence, out);
    }

    fn refused(&mut self, code: ErrorCode, detail: &str, now: Time, out: &mut Vec<Action>) {
        let why = format!("refused ({}): {detail}", code.label());
        // Only incompatibility is permanent. A name in use usually belongs to this worker's previous
        // connection, and a draining coordinator will return.
        if code == ErrorCode::Incompatible {
            return self.end(Err(Incompatible(why)), out);
        }
        self.lost(&why, now, out);
    }

    fn end(&mut self, result: Result<(), Incompatible>, out: &mut Vec<Action>) {
        if self.state != State::Stopped {
            self.enter(State::Stopped);
            out.push(Action::Disconnect);
            out.push(Action::Exit(result));
        }
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.generation += 1;
    }

    fn arm(&self, timer: Timer, at: Time, out: &mut Vec<Action>) {
        out.push(Action::Arm { token: Token { generation: self.generation, timer }, at });
    }
}

fn late(what: &str, after: Duration) -> String {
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
