//! Lets a site resume by itself after its disk was full.

use super::JobError;
use causes::Code;
use proto::v1::{Cause, Decline};
use std::{path::Path, time::Duration};
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_secs(1);
/// The longest wait, because a raised quota does not change the free space.
const RETRY: Duration = Duration::from_mins(1);
/// Smaller changes of the free space come from other programs' temporary files.
const GAIN_BYTES: u64 = 256 << 10;

/// Returns whether a failure is due to a full disk.
pub fn is_full(failure: &str) -> bool {
    platform::fs::mentions_lack_of_space(failure)
}

/// Returns whether this site declines a job because its disk is full.
pub fn is_cause_of(decline: &Decline) -> bool {
    decline.cause.as_ref().and_then(Cause::parse).is_some_and(|cause| cause.is(Code::SiteDiskFull))
        || is_full(&decline.detail)
}

/// Describes a job's failure for the site itself. A decline withholds the system's error, which [`is_full`] needs.
pub fn local_text(error: &JobError) -> String {
    match error {
        JobError::Declined(_, message) if message.cause.is(Code::SiteDiskFull) => {
            format!("{message}: {}", platform::fs::disk_full_error())
        }
        other => other.to_string(),
    }
}

/// Waits until another attempt is worthwhile.
pub async fn wait_for_space(folder: &Path) {
    tracing::warn!(folder = %folder.display(), "the disk is full; this site continues by itself once there is space");
    let free = || platform::fs::disk_space(folder).map_or(0, |space| space.free);
    let (mut least, deadline) = (free(), Instant::now() + RETRY);
    while Instant::now() < deadline {
        sleep(POLL).await;
        let now = free();
        if now > least.saturating_add(GAIN_BYTES) {
            return;
        }
        least = least.min(now);
    }
}
