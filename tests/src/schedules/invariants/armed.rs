//! Invariant: whenever the round machine waits, either a timer will end the wait or the reason has been
//! published.

use crate::schedules::Millis;
use coordinator::machine::{Phase, Token};
use std::collections::BTreeSet;

/// Coordinator state outside the machine that the check needs.
#[derive(Debug, Clone)]
pub struct Outside<'a> {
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
    phase: &Phase,
    round: u64,
    timers: &BTreeSet<(Millis, Token)>,
    outside: &Outside<'_>,
) -> Result<(), String> {
    let any = |which: &dyn Fn(&Token) -> bool| timers.iter().any(|(_, token)| which(token));
    let ends = match phase {
        Phase::Training => any(&|token| matches!(token, Token::Deadline { round: of, .. } if *of == round)),
        Phase::Evaluating => {
            any(&|token| matches!(token, Token::Evaluation { round: of } if of + 1 == round))
        }
        Phase::Closing => any(&|token| matches!(token, Token::Closing { round: of } if *of == round)),
        Phase::Committing => outside.committing,
        Phase::Waiting => outside.said_waiting,
        // Central evaluation or an operator ends these phases.
        Phase::Judging | Phase::Paused | Phase::Ended(_) => true,
    };
    let given_up = |lost: &str| any(&|token| matches!(token, Token::Rejoin { worker, .. } if worker == lost));
    if let Some(lost) = outside.lost.iter().find(|lost| !given_up(lost)) {
        return Err(format!("{lost} is lost and waited for, and nothing gives it up"));
    }
    if ends { Ok(()) } else { Err(format!("nothing ends `{}` of round {round}", phase.label())) }
}
