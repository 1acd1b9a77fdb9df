//! Runs a run's commits, evaluations and clean-up on blocking threads. Results return to the actor as
//! commands.

use super::rounds::commit::CommitJob;
use crate::{
    HostError, ModelHost,
    aggregation::{aggregator::Aggregator, shared_run::SharedRun},
    fleet::command::{ActorCommand, CentralEvaluation},
    store::Store,
};
use algorithms::{Vector, average::AverageKind};
use std::sync::Arc;
use tokio::{
    sync::mpsc,
    task::{JoinError, JoinSet},
};

/// The running background jobs, and the queue for their results.
#[derive(Debug)]
pub(super) struct BackgroundJobs {
    jobs: JoinSet<()>,
    results: mpsc::Sender<ActorCommand>,
}

impl BackgroundJobs {
    /// Creates an empty job set that sends its results to `results`.
    pub(super) fn new(results: mpsc::Sender<ActorCommand>) -> Self {
        Self { jobs: JoinSet::new(), results }
    }

    /// Returns a sender for the run's command queue.
    pub(super) fn commands(&self) -> mpsc::Sender<ActorCommand> {
        self.results.clone()
    }

    /// Waits for the next job to end. Returns an error if it panicked, or `None` if there are no jobs.
    pub(super) async fn next_end(&mut self) -> Option<Result<(), JoinError>> {
        self.jobs.join_next().await
    }

    /// Starts a commit. The result arrives as [`ActorCommand::Committed`], unless the coordinator stops first.
    pub(super) fn commit(&mut self, round: u64, job: CommitJob, aggregator: Aggregator) {
        let results = self.results.clone();
        self.jobs.spawn(async move {
            let (stop, events) = (job.context.stop.clone(), job.events.clone());
            // A panic in the job ends this task with a JoinError, which the run's loop reports.
            let done = tokio::task::spawn_blocking(move || job.run(aggregator))
                .await
                .expect("the commit did not panic");
            if let Some(done) = done {
                let _ = results.send(ActorCommand::Committed(Box::new((round, done)))).await;
            } else if !stop.is_cancelled() {
                let _ = results.send(ActorCommand::CommitAbandoned(events)).await;
            }
        });
    }

    /// Starts evaluating a round's model and its averages. The result arrives as [`ActorCommand::Central`].
    pub(super) fn evaluate(
        &mut self,
        host: Arc<dyn ModelHost>,
        shared: Arc<SharedRun>,
        round: u64,
        model: Vector,
        averages: Vec<(AverageKind, Vector)>,
    ) {
        let results = self.results.clone();
        self.jobs.spawn(async move {
            let evaluate = move || {
                let Some(found) = host.measure(&shared.spec, &model)? else { return Ok(None) };
                let mut evaluated = CentralEvaluation { model: found, averages: Vec::new() };
                shared.reuse([model]);
                for (which, average) in averages {
                    let found = host.measure(&shared.spec, &average)?;
                    evaluated.averages.extend(found.map(|found| (which, found)));
                    shared.reuse([average]);
                }
                Ok(Some(evaluated))
            };
            let result = match tokio::task::spawn_blocking(evaluate).await {
                Ok(evaluated) => evaluated.map_err(|error: HostError| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            let _ = results.send(ActorCommand::Central { round, result }).await;
        });
    }

    /// Starts deleting the blob store's spare files.
    pub(super) fn remove_spare_files(&mut self, store: Arc<Store>) {
        self.jobs.spawn(async move {
            let shrunk = tokio::task::spawn_blocking(move || store.blobs().shrink());
            if let Ok(Err(error)) = shrunk.await {
                tracing::warn!(%error, "spare files cannot be removed");
            }
        });
    }
}
