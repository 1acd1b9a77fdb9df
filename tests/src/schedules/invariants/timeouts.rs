//! Invariant: whenever the round machine waits, either a timer will end the wait or the reason has been
//! published.

use crate::schedules::Millis;
use coordinator::machine::{MachineTimer, RunPhase};
use std::collections::BTreeSet;

/// Coordinator state outside the machine that the check needs.
#[derive(Debug, Clone)]
pub struct WaitContext<'a> {
    /// Whether a commit is on its way to the disk.
    pub committing: bool,
    /// Whether a `Waiting` event was published since the last round opened.
    pub said_waiting: bool,
    /// Workers that the round waits for and that are not connected.
    pub lost: Vec<&'a str>,
}

/// Checks that `phase` of `round` will end, given the pending `timers`.
///
/// # Errors
/// Fails if nothing will end the phase.
pub fn armed(
    phase: &RunPhase,
    round: u64,
    timers: &BTreeSet<(Millis, MachineTimer)>,
    outside: &WaitContext<'_>,
) -> Result<(), String> {
    let any = |which: &dyn Fn(&MachineTimer) -> bool| timers.iter().any(|(_, token)| which(token));
    let ends = match phase {
        RunPhase::Training => {
            any(&|token| matches!(token, MachineTimer::Deadline { round: of, .. } if *of == round))
        }
        RunPhase::Evaluating => {
            any(&|token| matches!(token, MachineTimer::Evaluation { round: of } if of + 1 == round))
        }
        RunPhase::Closing => {
            any(&|token| matches!(token, MachineTimer::Closing { round: of } if *of == round))
        }
        RunPhase::Committing => outside.committing,
        RunPhase::Waiting => outside.said_waiting,
        // Central evaluation or an operator ends these phases.
        RunPhase::Judging | RunPhase::Paused | RunPhase::Ended(_) => true,
    };
    let given_up =
        |lost: &str| any(&|token| matches!(token, MachineTimer::Rejoin { worker, .. } if worker == lost));
    if let Some(lost) = outside.lost.iter().find(|lost| !given_up(lost)) {
        return Err(format!("{lost} is lost and waited for, and nothing gives it up"));
    }
    if ends { Ok(()) } else { Err(format!("nothing ends `{}` of round {round}", phase.label())) }
}
