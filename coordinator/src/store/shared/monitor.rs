//! The leader's view of its standbys and of the store's problems, for metrics and health.

use super::{copies::COPY_WARNING, lease::Lease, offers::LocalState, readiness::ReadinessCheck};
use crate::store::SharedStoreStatus;
use platform::sync::lock;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

/// The key of the advisory lock that all ready standbys share.
pub(super) const STANDBY_LOCK: &str = "'lease'::regclass::oid::bigint";
/// The longest interval between two counts. Counting also keeps the connection for commits from being idle.
const COUNT_INTERVAL: Duration = Duration::from_secs(4);
/// The leader repeats the readiness check after this many lease durations.
const LEASES_PER_CHECK: u32 = 2;

#[derive(Default)]
pub(super) struct Observations {
    pub(super) ready_standbys: u64,
    pub(super) warnings: Vec<String>,
}

/// Counts the ready standbys. A suspended or vanished one keeps its lock for hours, but stops polling.
pub(super) async fn count_standbys(client: &Client) -> Result<u64, tokio_postgres::Error> {
    let query = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) \
        WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND objid = 'lease'::regclass::oid \
        AND datname = current_database() AND coalesce(state_change > clock_timestamp() - interval '20 s', true)";
    Ok(client.query_one(query, &[]).await?.get::<_, i64>(0) as u64)
}

/// Logs the warnings that are new, and replaces the known ones.
pub(super) fn log_changes(known: &mut Vec<String>, current: Vec<String>) {
    for warning in current.iter().filter(|warning| !known.contains(warning)) {
        tracing::warn!("{warning}");
    }
    *known = current;
}

/// Updates the lease's observations until the future is dropped.
pub(super) async fn observe(lease: &Lease, check: &ReadinessCheck) {
    let counting = async {
        loop {
            let count = async { count_standbys(&*lease.connection.client().await?).await };
            match timeout(lease.duration, count).await {
                Ok(Ok(count)) => lock(&lease.observations).ready_standbys = count,
                Ok(Err(_)) => {}
                Err(_) => lease.connection.abandon(),
            }
            sleep(COUNT_INTERVAL.min(lease.duration / 2)).await;
        }
    };
    let checking = async {
        loop {
            let is_healthy = lock(&lease.observations).warnings.is_empty();
            sleep(if is_healthy { lease.duration * LEASES_PER_CHECK } else { lease.duration / 2 }).await;
            let mut warnings = match check.run(false).await {
                Ok(ready) => ready.warnings,
                Err(fault) => {
                    vec![format!("this coordinator leads, but could not take over again: {}", fault.error)]
                }
            };
            if let LocalState::Faulty(obstacle) = &*check.local.borrow() {
                warnings.push(format!("this coordinator leads, but {}; see its log", obstacle.summary));
            }
            log_changes(&mut lock(&lease.observations).warnings, warnings);
        }
    };
    tokio::join!(counting, checking);
}

pub(super) fn status(lease: &Lease) -> SharedStoreStatus {
    let (observations, (pending_deletions, deletion_failure)) =
        (lock(&lease.observations), lease.deletions.status());
    SharedStoreStatus {
        ready_standbys: observations.ready_standbys,
        warnings: observations.warnings.clone(),
        pending_deletions,
        deletion_failure,
        copy_warning: lease.copy.get().map(|_| COPY_WARNING),
    }
}
