//! Distinguishes slow workers from stalled ones, which stay connected but make no progress.
//!
//! A progress report counts only if it differs from the previous one. A connected worker without progress for
//! [`super::MachineSettings::stuck_ms`] is logged once, and again at the deadline. Disconnected workers are reported
//! separately.

use super::Millis;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Progress of a member in the open round.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct MemberProgress {
    /// The time of the member's assignment or last progress.
    at: Millis,
    /// The last report: the phase, and the steps or bytes completed.
    mark: Option<(i32, u64)>,
    /// Whether the member was logged as stalled.
    named: bool,
}

/// The progress of all members of the open round.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ProgressTracker {
    motions: BTreeMap<String, MemberProgress>,
    /// The time of the next stall check.
    pub(super) motion_at: Millis,
}

impl ProgressTracker {
    /// Forgets all members.
    pub(super) fn clear(&mut self) {
        self.motions.clear();
    }

    /// Stops tracking a member.
    pub(super) fn forget(&mut self, worker: &str) {
        self.motions.remove(worker);
    }

    /// Starts tracking a member that has just been assigned.
    pub(super) fn begin(&mut self, worker: &str, now: Millis) {
        self.motions.insert(worker.to_owned(), MemberProgress { at: now, mark: None, named: false });
    }

    /// Records a progress report. A repeat of the previous report does not count as progress.
    pub(super) fn report(&mut self, worker: &str, mark: (i32, u64), now: Millis) {
        if let Some(motion) = self.motions.get_mut(worker)
            && motion.mark != Some(mark)
        {
            *motion = MemberProgress { at: now, mark: Some(mark), named: false };
        }
    }

    /// Returns whether a member has made no progress for `stuck_ms`.
    pub(super) fn is_stalled(&self, worker: &str, now: Millis, stuck_ms: Millis) -> bool {
        self.motions.get(worker).is_some_and(|motion| now.saturating_sub(motion.at) >= stuck_ms)
    }

    /// Returns when all of `workers` will have been silent for `silence_ms`, if that is after `now`.
    pub(super) fn working_until<'a>(
        &self,
        workers: impl IntoIterator<Item = &'a str>,
        silence_ms: Option<Millis>,
        now: Millis,
    ) -> Option<Millis> {
        let silence_ms = silence_ms?;
        let latest = workers.into_iter().filter_map(|worker| Some(self.motions.get(worker)?.at)).max()?;
        Some(latest + silence_ms).filter(|until| *until > now)
    }

    /// Returns whether a member was logged as stalled since its last progress.
    pub(super) fn is_reported(&self, worker: &str) -> bool {
        self.motions.get(worker).is_some_and(|motion| motion.named)
    }

    /// Marks a member as logged. Returns the seconds since its last progress, or `None` if it was already
    /// marked.
    pub(super) fn mark_reported(&mut self, worker: &str, now: Millis) -> Option<u64> {
        let motion = self.motions.get_mut(worker).filter(|motion| !motion.named)?;
        motion.named = true;
        Some((now - motion.at) / 1_000)
    }

    /// Returns the earliest time at which another member could count as stalled.
    pub(super) fn next_check(&self, now: Millis, stuck_ms: Millis) -> Millis {
        let due = self.motions.values().map(|motion| motion.at + stuck_ms);
        due.filter(|due| *due > now).min().unwrap_or(now + stuck_ms)
    }
}
