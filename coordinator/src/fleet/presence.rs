//! Notifies the runs that a worker has connected or disconnected, in the order in which that happened.
//!
//! Each session has its own task. If the end of one session reached a run after the start of the next, the run would leave
//! out a connected worker. Notifications about one worker therefore take turns.

use super::{Fleet, Session, command::ActorCommand, eligibility::Ineligibility};
use crate::machine::Event;
use platform::sync::lock;
use std::sync::Arc;
use tokio::sync::OwnedMutexGuard;

impl Fleet {
    /// Returns whether a worker's session has most of its queue free.
    pub(crate) fn is_queue_short(&self, worker: &str) -> bool {
        let workers = platform::sync::lock(&self.workers);
        let session = workers.get(worker).and_then(|known| known.session.as_ref());
        session.is_some_and(|session| session.outbox.capacity() > session.outbox.max_capacity() * 7 / 8)
    }

    /// Notifies the runs of a registered session, unless a newer one has already replaced it.
    pub(crate) async fn announce_session(&self, worker: &str, session: &Session) {
        let _turn = self.wait_for_turn(worker).await;
        if self.session_number(worker) == Some(session.number) {
            self.notify_runs(worker, session, true).await;
        }
    }

    /// Removes a session and notifies the runs, unless a newer one has already replaced it.
    pub(crate) async fn close_session(&self, worker: &str, session: &Session, why: &str) {
        let _turn = self.wait_for_turn(worker).await;
        if self.remove_session(worker, session.number) {
            tracing::info!(worker, why, "disconnected");
            self.notify_runs(worker, session, false).await;
        }
    }

    /// Lists a worker as refused for a protocol version, and lets the runs wait for it.
    pub(crate) async fn announce_refusal(
        &self,
        worker: &str,
        program: String,
        why: &str,
        workers_max: usize,
    ) {
        {
            let (mut workers, mut versions) = (lock(&self.workers), lock(&self.versions));
            let is_connected = workers.get(worker).is_some_and(|known| known.session.is_some());
            if is_connected || versions.refused.len() >= workers_max {
                return;
            }
            workers.entry(worker.to_owned()).or_default().program = program;
            versions.refused.insert(worker.to_owned(), why.to_owned());
        }
        for run in self.active_runs() {
            run.send(ActorCommand::HoldChanged).await;
        }
    }

    /// Returns the workers whose upgrade a run may wait for. Only a run that `has_started` waits for those that have not
    /// tried to connect since the coordinator's upgrade.
    pub(crate) fn workers_to_upgrade(&self, has_started: bool) -> Vec<String> {
        let mut workers: Vec<String> = {
            let versions = lock(&self.versions);
            versions.refused.keys().chain(versions.outdated.iter().filter(|_| has_started)).cloned().collect()
        };
        workers.retain(|worker| !lock(&self.quarantined).contains(worker));
        workers
    }

    async fn wait_for_turn(&self, worker: &str) -> OwnedMutexGuard<()> {
        let turn = lock(&self.workers).get(worker).map(|known| Arc::clone(&known.notifying));
        turn.unwrap_or_default().lock_owned().await
    }

    /// Notifies the active runs that a worker connected or disconnected. A run for which the worker misses a
    /// requirement receives the reason instead.
    async fn notify_runs(&self, worker: &str, session: &Session, joined: bool) {
        for run in self.active_runs() {
            let fits = self.check_eligibility(&run.shared, worker, &session.offers);
            if let (Err(Ineligibility::Lacks(why)), true) = (&fits, joined) {
                tracing::warn!(worker, run = run.shared.id, "cannot take part: {why}");
            }
            let worker = worker.to_owned();
            let command = match fits {
                Ok(()) if joined => ActorCommand::Machine(Event::Joined { worker }),
                Ok(()) => ActorCommand::Machine(Event::Left { worker }),
                Err(Ineligibility::Lacks(why)) => ActorCommand::Unfit { worker, why: joined.then_some(why) },
                Err(Ineligibility::Stranger) => continue,
            };
            run.send(command).await;
        }
    }
}

/// Notifies the only active run, if there is exactly one, that a second run has started.
pub(super) fn announce_second_run(earlier: &[super::handle::RunHandle]) {
    if let [only] = earlier {
        only.try_send(ActorCommand::SecondRun);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Clock, Config,
        fleet::{RunHandle, WorkerOffers},
        store::Store,
    };
    use futures::FutureExt;
    use proto::v1::Assignment;
    use spec::RunSpec;
    use std::{
        collections::{BTreeMap, BTreeSet},
        pin::pin,
    };
    use tokio_util::sync::CancellationToken;

    fn connect(fleet: &Fleet) -> Session {
        let session = Session {
            number: fleet.next_session(),
            outbox: tokio::sync::mpsc::channel(1).0,
            offers: WorkerOffers { datasets: vec!["digits".into()], ..WorkerOffers::default() },
            program: String::new(),
            address: String::new(),
            last_seen: Arc::default(),
            cancel: CancellationToken::new(),
        };
        fleet.register_session("w", session.clone(), 1).unwrap();
        session
    }

    #[tokio::test]
    async fn a_reconnection_cannot_overtake_the_end_of_the_previous_session() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::open(folder.path()).unwrap());
        let fleet = Fleet::new(store, Clock::new(), BTreeSet::new(), BTreeMap::new());
        let spec = RunSpec::from_toml("name = 'r'\nrounds = 1\nmodel.kind = 'linear'\ndata.name = 'digits'")
            .unwrap();
        let assignment = Assignment { run: "r-1".into(), ..Assignment::default() };
        let (run, mut commands) = RunHandle::for_relay(&assignment, spec, &Config::default()).unwrap();
        // A full queue suspends the old session's task after it has removed its session.
        while commands.capacity() > 0 {
            run.try_send(ActorCommand::HoldChanged);
        }
        fleet.add_run(run);
        let old = connect(&fleet);
        let mut leaving = pin!(fleet.close_session("w", &old, "a test"));
        assert!(leaving.as_mut().now_or_never().is_none());
        while commands.try_recv().is_ok() {}

        let new = connect(&fleet);
        futures::future::join(fleet.announce_session("w", &new), leaving).await;
        assert!(matches!(commands.try_recv(), Ok(ActorCommand::Machine(Event::Left { .. }))));
        assert!(matches!(commands.try_recv(), Ok(ActorCommand::Machine(Event::Joined { .. }))));
    }
}
