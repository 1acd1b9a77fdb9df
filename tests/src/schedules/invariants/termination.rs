//! Invariant: a run finishes within a bounded time after the faults stop.

use crate::schedules::{Schedule, ScheduleReport};

/// Checks that a run came to its end in time.
///
/// # Errors
/// If the run was not finished by [`Schedule::bound`], or not with all its rounds.
pub fn bounded(schedule: &Schedule, report: &ScheduleReport) -> Result<(), String> {
    let bound = schedule.bound();
    match report.finished {
        Some(at) if at <= bound && report.rounds.len() as u64 == schedule.rounds => Ok(()),
        at => Err(format!(
            "{} of {} rounds; over at {at:?}, faults stopped at {}, the bound is {bound}",
            report.rounds.len(),
            schedule.rounds,
            schedule.faults.until
        )),
    }
}
