//! Finds the workers that keep a run from continuing. The answers are only displayed, and never affect training.

use super::{MemberState, RoundMachine, RunPhase};
use std::cell::LazyCell;

/// Returns the disconnected workers that have been candidates, or any known ones before the first round. This does not
/// depend on who was sampled.
pub(crate) fn disconnected_workers(machine: &RoundMachine) -> impl Iterator<Item = &String> {
    let members = machine.members();
    machine.roster.disconnected().filter(|worker| members.is_empty() || members.contains(*worker))
}

/// Returns the disconnected workers that the run waits for. In an open round, this reveals that they were sampled.
pub(crate) fn missing_workers(machine: &RoundMachine) -> impl Iterator<Item = &String> {
    let RoundMachine { phase, open, roster, rules, pace, .. } = machine;
    let is_short = LazyCell::new(|| open.is_short(rules));
    let is_idle = LazyCell::new(|| !open.cohort.keys().any(|worker| machine.is_waiting_for(worker)));
    let helpers = LazyCell::new(|| machine.awaited_helpers().unwrap_or_default().0);
    disconnected_workers(machine).filter(move |worker| match phase {
        RunPhase::Waiting => roster.is_short(),
        RunPhase::Training if pace.is_buffered() => *is_idle,
        RunPhase::Training => match open.cohort.get(*worker) {
            Some(MemberState::Training) => true,
            Some(MemberState::Counted(_)) | None => false,
            Some(_) => *is_short,
        },
        RunPhase::Evaluating => machine.evaluation.awaiting.contains(*worker),
        RunPhase::Closing => {
            helpers.contains(worker) && !helpers.iter().any(|helper| roster.is_connected(helper))
        }
        _ => false,
    })
}

/// Returns whether a worker's time to reconnect has passed.
pub(crate) fn is_gone(machine: &RoundMachine, worker: &str) -> bool {
    machine.roster.is_gone(worker)
}

/// Returns those of `workers` that are connected and delay the open round, each with the cause.
pub(crate) fn delaying_workers<'a>(
    machine: &'a RoundMachine,
    workers: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = (&'a String, &'static str)> {
    let is_short = LazyCell::new(|| machine.open.is_short(&machine.rules));
    workers.filter(|worker| machine.is_connected(worker)).filter_map(move |worker| {
        let cause = match machine.cohort().get(worker)? {
            MemberState::Training if machine.is_stuck(worker) => "no progress",
            MemberState::Training if machine.open.shortfalls > 0 => "past the deadline",
            MemberState::Declined if *is_short => "declined",
            MemberState::Rejected(_) if *is_short => "update rejected",
            _ => return None,
        };
        Some((worker, cause))
    })
}

/// Returns the whole minutes for which a round or an evaluation has waited, if any, and the workers that it waits for. In a
/// round, this reveals that they were sampled.
pub(crate) fn long_wait(machine: &RoundMachine) -> Option<(u64, Box<dyn Iterator<Item = &String> + '_>)> {
    let RoundMachine { phase, open, evaluation, pace, now, .. } = machine;
    let training = open.cohort.iter().filter(|(_, member)| **member == MemberState::Training);
    let (since, workers): (_, Box<dyn Iterator<Item = _>>) = match phase {
        RunPhase::Training if !pace.is_buffered() => {
            (open.opened_at, Box::new(training.map(|(worker, _)| worker)))
        }
        RunPhase::Evaluating => (evaluation.asked_at, Box::new(evaluation.awaiting.iter())),
        _ => return None,
    };
    let minutes = now.saturating_sub(since) / 60_000;
    (minutes > 0).then_some((minutes, workers))
}
