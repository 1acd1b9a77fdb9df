//! Deletes objects in the background, retries the failures, and keeps their cause for operators.

use super::bucket::Bucket;
use futures::future::join_all;
use object_store::path::Path;
use platform::sync::lock;
use std::{collections::VecDeque, sync::Mutex, time::Duration};
use tokio::{sync::Notify, time::sleep};

const AT_ONCE: usize = 8;
const RETRY: Duration = Duration::from_secs(2);

#[derive(Default)]
struct QueueState {
    /// An object stays listed until it is deleted.
    pending: VecDeque<Path>,
    failure: Option<String>,
}

/// The objects that no committed record refers to any more. The next leader deletes what a term leaves.
#[derive(Default)]
pub(super) struct DeletionQueue {
    state: Mutex<QueueState>,
    added: Notify,
}

impl DeletionQueue {
    pub(super) fn add(&self, objects: impl Iterator<Item = Path>) {
        lock(&self.state).pending.extend(objects);
        self.added.notify_one();
    }

    /// Returns the number of pending deletions, and the cause if some have failed.
    pub(super) fn status(&self) -> (usize, Option<String>) {
        let state = lock(&self.state);
        (state.pending.len(), state.failure.clone())
    }

    pub(super) async fn wait_until_empty(&self) {
        while self.status().0 > 0 {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Deletes until the future is dropped. Only one may run.
    pub(super) async fn run(&self, bucket: &Bucket) {
        loop {
            let batch: Vec<Path> = lock(&self.state).pending.iter().take(AT_ONCE).cloned().collect();
            if batch.is_empty() {
                self.added.notified().await;
                continue;
            }
            let results = join_all(batch.iter().map(|object| bucket.delete(object))).await;
            let has_progress = results.iter().any(Result::is_ok);
            self.record(results.into_iter().map(|result| result.err().map(|error| error.problem())));
            if !has_progress {
                sleep(RETRY).await;
            }
        }
    }

    /// Removes the first objects from the queue, and appends those that have failed.
    fn record(&self, failures: impl Iterator<Item = Option<String>>) {
        let mut state = lock(&self.state);
        for failure in failures {
            let object = state.pending.pop_front();
            let Some(error) = failure else { continue };
            state.pending.extend(object);
            let is_first = state.failure.is_none();
            state.failure = Some(error.clone());
            if is_first {
                tracing::warn!(
                    error,
                    "objects cannot be deleted, so old models and noise secrets remain; retrying"
                );
            }
        }
        if state.pending.is_empty() && state.failure.take().is_some() {
            tracing::info!("the pending deletions are done");
        }
    }
}
