//! Invariant: if every worker eventually takes part, each round's vectors are bit-identical to those of a run
//! without faults.

use crate::schedules::ScheduleReport;

/// Compares a run under faults with the same run without any.
///
/// # Errors
/// If a round differs in its participants or in a bit of a vector.
pub fn undisturbed(disturbed: &ScheduleReport, calm: &ScheduleReport) -> Result<(), String> {
    if disturbed.rounds.len() != calm.rounds.len() {
        return Err(format!("{} rounds instead of {}", disturbed.rounds.len(), calm.rounds.len()));
    }
    for (disturbed, calm) in disturbed.rounds.iter().zip(&calm.rounds) {
        let round = calm.round;
        if disturbed.participants != calm.participants {
            return Err(format!(
                "round {round}: {:?} instead of {:?}",
                disturbed.participants, calm.participants
            ));
        }
        if disturbed.digests != calm.digests {
            return Err(format!("round {round}: model {:?} instead of {:?}", disturbed.model, calm.model));
        }
    }
    Ok(())
}
