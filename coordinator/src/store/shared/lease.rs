//! A coordinator's term as the leader: renews the lease, fences each commit, and deletes objects.
//!
//! The database checks the epoch in every commit, so safety does not depend on clocks. Whenever the outcome of a commit
//! cannot be learnt, the term ends, and with it every cache.

use super::{
    RUNTIME, block_on,
    bucket::{Bucket, CommitMark},
    connection::{Connection, failure, is_uncertain},
    rows::Changes,
    unavailable,
};
use crate::store::StoreError;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::{Client, types::Type};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

const RENEWALS_PER_LEASE: u32 = 8;
const RETRY: Duration = Duration::from_millis(100);
const DELETION_RETRY: Duration = Duration::from_secs(2);
/// The time for each step of giving up the lease.
const RELEASE: Duration = Duration::from_secs(1);

pub(super) struct Lease {
    pub(super) store: String,
    pub(super) epoch: i64,
    pub(super) duration: Duration,
    pub(super) commits: AtomicI64,
    /// The number of commits in the bucket's mark. The lock orders the writes of the mark.
    pub(super) marked: tokio::sync::Mutex<i64>,
    pub(super) connection: Connection,
    pub(super) bucket: Bucket,
    pub(super) ended: CancellationToken,
    pub(super) end_reason: OnceLock<String>,
    pub(super) deletions: TaskTracker,
}

impl Lease {
    /// Renews a lease that was requested at `renewed`, until the term ends.
    pub(super) async fn renew(self: Arc<Self>, mut renewed: Instant) {
        let connection = self.connection.clone();
        while self.ended.run_until_cancelled(sleep(self.duration / RENEWALS_PER_LEASE)).await.is_some() {
            let (sent, commits) = (Instant::now(), self.commits.load(SeqCst));
            let renewal = async {
                let query = "UPDATE lease SET expires = clock_timestamp() + make_interval(secs => $3) \
                    WHERE epoch = $1 AND commits >= $2 AND isfinite(expires) RETURNING epoch";
                let seconds = self.duration.as_secs_f64();
                connection
                    .client()
                    .await?
                    .query_typed(
                        query,
                        &[(&self.epoch, Type::INT8), (&commits, Type::INT8), (&seconds, Type::FLOAT8)],
                    )
                    .await
            };
            match timeout_at(renewed + self.duration, renewal).await {
                Ok(Ok(rows)) if rows.is_empty() => drop(self.end(SUPERSEDED)),
                Ok(Ok(_)) => renewed = sent,
                Ok(Err(error)) if renewed.elapsed() < self.duration => {
                    tracing::warn!(error = %failure(error), "the lease was not renewed");
                }
                _ => drop(self.end("its lease in PostgreSQL was not renewed in time")),
            }
        }
    }

    /// Keeps the bucket's mark close to the database, until the term ends.
    pub(super) async fn keep_marking(self: Arc<Self>) {
        while self.ended.run_until_cancelled(sleep(self.duration / RENEWALS_PER_LEASE)).await.is_some() {
            if let Err(error) = self.mark().await {
                tracing::warn!(%error, "the commit mark was not written");
            }
        }
    }

    pub(super) async fn mark(&self) -> Result<(), StoreError> {
        let mut marked = self.marked.lock().await;
        let commits = self.commits.load(SeqCst);
        if *marked < commits {
            self.bucket
                .put_mark(&CommitMark { store: self.store.clone(), epoch: self.epoch, commits })
                .await?;
            *marked = commits;
        }
        Ok(())
    }

    fn end(&self, why: &str) -> StoreError {
        if !self.ended.is_cancelled() {
            tracing::warn!(epoch = self.epoch, "this coordinator stops leading: {why}");
        }
        self.end_reason.get_or_init(|| why.to_owned());
        self.ended.cancel();
        unavailable(why)
    }

    /// Blocks until `work` is done or the term ends.
    pub(super) fn wait<T>(&self, work: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        block_on(self.ended.run_until_cancelled(work))
            .unwrap_or_else(|| {
            let why = self.end_reason.get().map_or("it has handed over", String::as_str);
            Err(unavailable(format!("this coordinator is no longer the leader ({why}), and a write may or may not have been stored")))
        })
    }

    /// Repeats an idempotent statement until the database has answered it.
    pub(super) fn execute<T>(
        &self,
        statement: impl AsyncFn(&Client) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, StoreError> {
        let answer = async move {
            let mut is_repeated = false;
            loop {
                match async { statement(&*self.connection.client().await?).await }.await {
                    Err(error) if is_uncertain(&error) => is_repeated = true,
                    // The earlier attempt may still take effect.
                    Err(error) if is_repeated => return Err(self.end(&failure(error).to_string())),
                    answer => return answer.map_err(failure),
                }
                sleep(RETRY).await;
            }
        };
        self.wait(async {
            timeout(self.duration * 4, answer).await.map_err(|_| self.end("PostgreSQL does not answer"))?
        })
    }

    /// Commits changes, and numbers the commit above `floor`. The caller must not commit concurrently.
    pub(super) fn commit(&self, changes: &Changes, floor: i64) -> Result<(), StoreError> {
        let previous = self.commits.load(SeqCst);
        let following = previous.max(floor) + 1;
        if !self.execute(async |client| changes.apply(client, [self.epoch, previous, following]).await)? {
            return Err(self.end(SUPERSEDED));
        }
        self.commits.store(following, SeqCst);
        if !changes.has_charge() {
            return Ok(());
        }
        // A release leaves only once the loss of its charge would be noticed.
        let marking = async {
            while self.mark().await.is_err() {
                sleep(RETRY).await;
            }
        };
        self.wait(async {
            timeout(self.duration, marking).await.map_err(|_| self.end("object storage does not answer"))
        })
    }

    /// Deletes parts in the background. No committed record may refer to them. The next leader deletes what is left.
    pub(super) fn discard(&self, parts: Vec<String>) {
        let bucket = self.bucket.clone();
        let deletion = async move {
            for part in parts {
                while bucket.delete_part(&part).await.is_err() {
                    sleep(DELETION_RETRY).await;
                }
            }
        };
        self.deletions.spawn_on(self.ended.clone().run_until_cancelled_owned(deletion), RUNTIME.handle());
    }

    /// Ends the term, so that a standby need not wait for the lease to expire.
    pub(super) async fn release(&self) {
        self.deletions.close();
        let _ = timeout(RELEASE, async { tokio::join!(self.deletions.wait(), self.mark()) }).await;
        self.ended.cancel();
        let query = format!("UPDATE lease SET expires = '-infinity' WHERE epoch = {}", self.epoch);
        let _ = timeout(RELEASE, async { self.connection.client().await?.batch_execute(&query).await }).await;
    }
}

const SUPERSEDED: &str = "another coordinator has taken over, or the database has lost commits";
