//! Delays the first round until the expected workers have joined.
//!
//! These are the workers that were connected when the run started. A run that is retrained without one worker
//! also waits for the other workers of the original run. With different workers, it would not reproduce the
//! model that training without the removed worker would have given.

use super::{Action, MachineTimer, Millis, roster::WorkerRoster};
use std::collections::BTreeSet;

/// The conditions that delay the first round.
#[derive(Debug, Clone, Default)]
pub(super) struct StartBarrier {
    /// Whether the driver is still reporting the connected workers.
    is_under_way: bool,
    /// Whether the driver waits for site owners to approve the run.
    awaits_approvals: bool,
    /// Workers that the run waits for until a timeout.
    awaited: BTreeSet<String>,
}

impl StartBarrier {
    pub(super) fn new(awaited: BTreeSet<String>) -> Self {
        Self { awaited, ..Self::default() }
    }

    pub(super) fn begin(&mut self) {
        self.is_under_way = true;
    }

    pub(super) fn end(&mut self) {
        self.is_under_way = false;
    }

    pub(super) fn await_approvals(&mut self, on: bool) {
        self.awaits_approvals = on;
    }

    pub(super) fn awaits_approvals(&self) -> bool {
        self.awaits_approvals
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.is_under_way || self.awaits_approvals
    }

    /// Sets the timeout for the expected workers.
    pub(super) fn arm(&self, at: Millis, out: &mut Vec<Action>) {
        if !self.awaited.is_empty() {
            out.push(Action::Arm { token: MachineTimer::Awaited, at });
        }
    }

    /// Stops waiting for the expected workers.
    pub(super) fn give_up(&mut self) {
        self.awaited.clear();
    }

    /// Returns the number of expected workers, connected or not.
    pub(super) fn awaited(&self) -> usize {
        self.awaited.len()
    }

    /// Returns the expected workers that are neither connected nor quarantined.
    pub(super) fn missing(&self, roster: &WorkerRoster) -> Vec<&str> {
        let is_missing = |worker: &&String| !roster.is_connected(worker) && !roster.is_quarantined(worker);
        self.awaited.iter().filter(is_missing).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{
            Event, RestoredState, RoundMachine,
            tests::{assigned, rules},
        },
        *,
    };

    fn join(machine: &mut RoundMachine, worker: &str) -> Vec<Action> {
        machine.handle(Event::Joined { worker: worker.to_owned() }, 1)
    }

    #[test]
    fn the_first_round_includes_all_workers_connected_at_the_start() {
        let mut machine = RoundMachine::new(rules(), RestoredState::default());
        machine.hold_start();
        machine.handle(Event::Start, 0);
        for worker in ["a", "b", "c", "d"] {
            assert_eq!(join(&mut machine, worker), [], "three would be enough");
        }
        assert_eq!(assigned(&machine.handle(Event::Gathered, 1)), ["a", "b", "c", "d"]);
    }

    #[test]
    fn no_round_opens_while_approvals_are_awaited_and_a_withdrawn_worker_is_not_drawn() {
        let mut machine = RoundMachine::new(rules(), RestoredState::default());
        machine.handle(Event::Start, 0);
        machine.handle(Event::AwaitApprovals { on: true }, 0);
        for worker in ["a", "b", "c", "d"] {
            assert_eq!(join(&mut machine, worker), []);
        }
        assert_eq!(machine.handle(Event::Withdrawn { worker: "b".to_owned() }, 1), []);
        assert_eq!(assigned(&machine.handle(Event::AwaitApprovals { on: false }, 2)), ["a", "c", "d"]);
    }

    #[test]
    fn a_run_waits_one_round_deadline_for_the_workers_of_its_source_run() {
        let awaited = ["a", "b", "c", "d"].map(str::to_owned).into();
        let mut machine = RoundMachine::new(rules(), RestoredState { awaited, ..RestoredState::default() });
        let armed = machine.handle(Event::Start, 0);
        assert!(armed.contains(&Action::Arm { token: MachineTimer::Awaited, at: 10_000 }), "{armed:?}");
        let mut begun = machine.clone();
        for worker in ["a", "b", "e", "f"] {
            assert!(assigned(&join(&mut machine, worker)).is_empty(), "three would be enough");
        }
        assert_eq!(machine.missing(), ["c", "d"]);
        assert_eq!(
            assigned(&machine.handle(Event::Timer(MachineTimer::Awaited), 10_000)),
            ["a", "b", "e", "f"]
        );
        for worker in ["a", "b", "c"] {
            join(&mut begun, worker);
        }
        assert_eq!(assigned(&join(&mut begun, "d")), ["a", "b", "c", "d"]);
    }
}
