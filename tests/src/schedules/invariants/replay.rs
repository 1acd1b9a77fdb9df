//! Invariant: the same seed reproduces the same events, times and models.

use crate::schedules::ScheduleReport;

/// Compares two runs of the same schedule.
///
/// # Errors
/// Fails if the reports differ.
pub fn replay(first: &ScheduleReport, second: &ScheduleReport) -> Result<(), String> {
    if first == second {
        return Ok(());
    }
    Err(format!(
        "seed {}: traces {:x} and {:x}, {} and {} events, {} and {} rounds",
        first.seed,
        first.trace,
        second.trace,
        first.events,
        second.events,
        first.rounds.len(),
        second.rounds.len()
    ))
}
