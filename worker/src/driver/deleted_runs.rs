//! Frees the state of runs that the coordinator has deleted, also while this site was offline.
//!
//! A deletion is handled like a cancellation. It therefore removes client state, masking keys and database snapshots,
//! and never results, privacy ledgers, disclosure records or masking commitments. Client state that is the only copy of
//! a personalised model moves to the results.

use super::TaggedEvent;
use crate::session::SessionEvent;
use proto::v1::{
    AbandonReason, Assignment, EvaluationRequest, FirstWeightsRequest, Introduce, StoredRuns, WorkerMessage,
    coordinator_message::Body, worker_message::Body as WorkerBody,
};
use site::{client_state::StoredRunIndex, message::CoordinatorCommand};
use spec::names::RunId;
use tokio::{sync::mpsc, task::JoinSet};

/// The most run ids in one message.
const RUNS_PER_MESSAGE: usize = 1_024;
/// The most runs that are freed at a time, so that the queues for masking and consent do not overflow.
const BATCH: usize = 8;

/// Follows the messages of one session.
pub(super) struct DeletionListener {
    index: StoredRunIndex,
    events: mpsc::Sender<TaggedEvent>,
    history: u64,
    /// These end with the session. The next session asks about the remaining runs again.
    tasks: JoinSet<()>,
}

impl DeletionListener {
    pub(super) fn new(index: StoredRunIndex, events: mpsc::Sender<TaggedEvent>) -> Self {
        Self { index, events, history: 0, tasks: JoinSet::new() }
    }

    /// Handles a message that arrived on this connection, and returns the replies.
    pub(super) fn observe(&mut self, body: Option<&Body>, connection: u64) -> Vec<WorkerMessage> {
        match body {
            Some(Body::Welcome(welcome)) => {
                self.history = welcome.history;
                let ask = |runs: &[String]| WorkerMessage {
                    body: Some(WorkerBody::Stored(StoredRuns { runs: runs.to_vec() })),
                };
                return self.index.runs_of(self.history).chunks(RUNS_PER_MESSAGE).map(ask).collect();
            }
            Some(
                Body::Assignment(Assignment { run, .. })
                | Body::Evaluate(EvaluationRequest { run, .. })
                | Body::Model(FirstWeightsRequest { run, .. })
                | Body::Introduce(Introduce { run, .. }),
            ) => {
                if let Ok(run) = run.parse() {
                    self.index.insert(run, self.history);
                }
            }
            Some(Body::Deleted(deleted)) => {
                let runs = deleted.runs.iter().filter_map(|run| run.parse().ok());
                let runs = runs.filter(|run| self.index.history_of(run) == Some(self.history)).collect();
                while self.tasks.try_join_next().is_some() {}
                self.tasks.spawn(free(runs, self.index.clone(), self.events.clone(), connection));
            }
            _ => {}
        }
        Vec::new()
    }
}

async fn free(runs: Vec<RunId>, index: StoredRunIndex, events: mpsc::Sender<TaggedEvent>, connection: u64) {
    for batch in runs.chunks(BATCH) {
        for run in batch {
            tracing::info!(%run, "the coordinator has deleted this run; freeing its client state");
            index.mark_deleted(run.clone());
            let end =
                CoordinatorCommand::Abandon { run: run.clone(), round: 0, reason: AbandonReason::Cancelled };
            let _ = events.send((Some(connection), SessionEvent::Received(end))).await;
        }
        index.removed(batch).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{DeletedRuns, Welcome};
    use site::client_state::ClientStateStore;

    #[tokio::test]
    async fn any_number_of_runs_is_freed_after_a_restart_but_only_by_their_coordinator() {
        let folder = tempfile::tempdir().unwrap();
        let open = || ClientStateStore::open(folder.path(), &"w".parse().unwrap()).unwrap();
        let runs: Vec<String> = (100..200).map(|number| format!("r-{number}")).collect();
        let index = open().index(&[]);
        for run in &runs {
            index.insert(run.parse().unwrap(), 7);
        }
        let mut states = open();
        let (events, mut inbox) = mpsc::channel(runs.len());
        let mut listener = DeletionListener::new(states.index(&[]), events);
        let welcome = |history| Body::Welcome(Welcome { history, ..Welcome::default() });
        let deleted = Body::Deleted(DeletedRuns { runs: runs.clone() });

        assert_eq!(listener.observe(Some(&welcome(8)), 1), []);
        listener.observe(Some(&deleted), 1);
        let asked = listener.observe(Some(&welcome(7)), 2).remove(0).body;
        assert_eq!(asked, Some(WorkerBody::Stored(StoredRuns { runs: runs.clone() })));
        listener.observe(Some(&deleted), 2);
        for _ in &runs {
            let Some((Some(2), SessionEvent::Received(CoordinatorCommand::Abandon { run, .. }))) =
                inbox.recv().await
            else {
                panic!("expected the end of a run, from the second coordinator");
            };
            assert!(inbox.len() < BATCH);
            states.forget(&run).unwrap();
        }
        assert_eq!(listener.observe(Some(&welcome(7)), 3), []);
    }
}
