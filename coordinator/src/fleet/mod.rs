//! The registry of workers and runs, through which worker sessions and run actors reach each other.
//!
//! Locks in this module are held only for a lookup, never across an await, except in `presence`.

pub(crate) mod busy_workers;
pub(crate) mod command;
pub(crate) mod eligibility;
pub(crate) mod handle;
pub(crate) mod last_seen;
mod presence;
mod quarantine;
pub(crate) mod registry;
mod versions;
mod worker_offers;

use crate::{
    Clock,
    aggregation::shared_run::SharedRun,
    projects::ProjectRegistry,
    store::{Store, StoreError, StoreSnapshot, vector_references::VectorReferences},
};
use busy_workers::WorkerQueues;
use eligibility::{Ineligibility, check_model_offer, check_relay};
pub(crate) use handle::RunHandle;
use platform::sync::lock;
use proto::{
    digest::Digest,
    event::RunEvent,
    limits,
    v1::{self, CoordinatorMessage, Page, WorkerList},
};
use registry::RunRegistry;
use spec::{RunSpec, SpecError};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
pub(crate) use worker_offers::WorkerOffers;
use worker_offers::{HolderCounts, OfferTotals};

/// The queue of messages to send on one session.
pub(crate) type Outbox = mpsc::Sender<Result<CoordinatorMessage, Status>>;

/// A worker's live session.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    pub(crate) number: u64,
    pub(crate) outbox: Outbox,
    pub(crate) offers: WorkerOffers,
    pub(crate) program: String,
    pub(crate) address: String,
    pub(crate) last_seen: Arc<AtomicU64>,
    pub(crate) cancel: CancellationToken,
}

#[derive(Debug, Default)]
struct KnownWorker {
    session: Option<Session>,
    program: String,
    offers: WorkerOffers,
    /// What it offered to an earlier process. Only used until it connects to this one.
    earlier_offers: WorkerOffers,
    address: String,
    applied: u64,
    rejected: u64,
    seen: LastSeen,
    /// Held while the runs are notified of the start or end of a session.
    notifying: Arc<tokio::sync::Mutex<()>>,
}

/// The time at which a worker's last session ended.
#[derive(Debug, Clone, Copy)]
enum LastSeen {
    /// The session ended before this process started. Unix time in milliseconds, or 0 if unknown.
    Earlier(u64),
    /// The session ended in this process. Milliseconds since process start, so changes to the system clock do
    /// not matter.
    Here(u64),
}

impl Default for LastSeen {
    fn default() -> Self {
        Self::Earlier(0)
    }
}

/// All known workers and runs, and the stored vectors that each run needs.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) store: Arc<Store>,
    pub(crate) projects: Arc<ProjectRegistry>,
    clock: Clock,
    workers: Mutex<BTreeMap<String, KnownWorker>>,
    runs: Mutex<RunRegistry>,
    /// `WORKER` for all runs, or `RUN/WORKER` for one.
    quarantined: Mutex<BTreeSet<String>>,
    /// It is locked after `workers`.
    versions: Mutex<versions::OtherVersions>,
    vectors: Mutex<VectorReferences>,
    sessions: AtomicU64,
    /// Changes only while `workers` is locked.
    totals: Mutex<OfferTotals>,
    pub(crate) queues: WorkerQueues,
}

impl Fleet {
    /// Creates a fleet with no connected workers. `seen` holds the last-seen times from earlier processes.
    pub(crate) fn new(
        store: Arc<Store>,
        clock: Clock,
        quarantined: BTreeSet<String>,
        seen: BTreeMap<String, u64>,
    ) -> Self {
        let mut holdings = versions::read_holdings(&store, &seen)
            .inspect_err(|error| tracing::error!(%error, "the workers' data sets cannot be read"))
            .unwrap_or_default();
        let outdated = seen.keys().filter(|name| holdings.get(*name).is_some_and(|held| held.awaits_upgrade));
        let versions =
            versions::OtherVersions { outdated: outdated.cloned().collect(), ..Default::default() };
        let away = |(name, seen_ms)| {
            let earlier_offers = holdings.remove(&name).map_or_default(WorkerOffers::from);
            (name, KnownWorker { seen: LastSeen::Earlier(seen_ms), earlier_offers, ..KnownWorker::default() })
        };
        Self {
            projects: Arc::clone(&store.projects),
            store,
            clock,
            workers: Mutex::new(seen.into_iter().map(away).collect()),
            runs: Mutex::default(),
            quarantined: Mutex::new(quarantined),
            versions: Mutex::new(versions),
            vectors: Mutex::default(),
            sessions: AtomicU64::new(0),
            totals: Mutex::default(),
            queues: WorkerQueues::default(),
        }
    }

    /// Returns the names and offers of the connected workers that a run's project and `cohort.workers` select.
    fn selected<'a>(
        &self,
        workers: &'a BTreeMap<String, KnownWorker>,
        spec: &RunSpec,
    ) -> impl Iterator<Item = (&'a String, &'a WorkerOffers)> {
        let selects = self.projects.selection(spec);
        let connected =
            workers.iter().filter_map(|(name, known)| Some((name, &known.session.as_ref()?.offers)));
        connected.filter(move |(name, _)| selects(name))
    }

    /// Returns the number of connected workers that a run selects.
    pub(crate) fn count_selected(&self, spec: &RunSpec) -> usize {
        self.selected(&lock(&self.workers), spec).count()
    }

    /// Checks whether a worker is a site of the run's project and can train the run.
    fn check_eligibility(
        &self,
        run: &SharedRun,
        worker: &str,
        offers: &WorkerOffers,
    ) -> Result<(), Ineligibility> {
        if !self.projects.project_of(&run.spec).has_site(worker) {
            return Err(Ineligibility::Stranger);
        }
        eligibility::check_eligibility(run, worker, offers)
    }

    /// Returns a unique session number.
    pub(crate) fn next_session(&self) -> u64 {
        self.sessions.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a session, unless a live session has the same worker name. A session that has been silent
    /// for half the timeout is replaced, because its worker has probably restarted.
    pub(crate) fn register_session(
        &self,
        worker: &str,
        session: Session,
        workers_max: usize,
    ) -> Result<(), (v1::ErrorCode, String)> {
        let mut workers = lock(&self.workers);
        let mut totals = lock(&self.totals);
        let known = workers.entry(worker.to_owned()).or_default();
        if let Some(old) = &known.session {
            let silent = self.clock.now().saturating_sub(old.last_seen.load(Ordering::Relaxed));
            if !old.outbox.is_closed() && silent < limits::SILENCE.as_millis() as u64 / 2 {
                let detail = format!("`{worker}` is already connected from {}", old.address);
                return Err((v1::ErrorCode::Name, detail));
            }
            old.cancel.cancel();
            totals.count(&old.offers, -1);
        } else if totals.connected >= workers_max {
            return Err((v1::ErrorCode::Limit, format!("{workers_max} workers are connected already")));
        }
        totals.count(&session.offers, 1);
        known.program.clone_from(&session.program);
        known.offers.clone_from(&session.offers);
        known.address.clone_from(&session.address);
        known.session = Some(session);
        lock(&self.versions).remove(worker);
        Ok(())
    }

    /// Removes a session. Returns false if a newer session has already replaced it.
    pub(crate) fn remove_session(&self, worker: &str, number: u64) -> bool {
        let mut workers = lock(&self.workers);
        let Some(known) = workers.get_mut(worker) else { return false };
        let Some(session) = known.session.take_if(|session| session.number == number) else { return false };
        lock(&self.totals).count(&session.offers, -1);
        known.seen = LastSeen::Here(session.last_seen.load(Ordering::Relaxed));
        true
    }

    /// Records that a worker was active outside its session stream.
    pub(crate) fn record_activity(&self, worker: &str) {
        if let Some(session) = lock(&self.workers).get(worker).and_then(|known| known.session.as_ref()) {
            session.last_seen.store(self.clock.now(), Ordering::Relaxed);
        }
    }

    /// Returns the milliseconds since the session's worker was last active.
    pub(crate) fn idle_ms(&self, session: &Session) -> u64 {
        self.clock.now().saturating_sub(session.last_seen.load(Ordering::Relaxed))
    }

    /// Returns the time at which each worker was last seen, as Unix time in milliseconds.
    pub(crate) fn last_seen_times(&self) -> BTreeMap<String, u64> {
        let seen = |known: &KnownWorker| match (&known.session, known.seen) {
            (Some(session), _) => self.clock.unix_ms_of(session.last_seen.load(Ordering::Relaxed)),
            (None, LastSeen::Here(at)) => self.clock.unix_ms_of(at),
            (None, LastSeen::Earlier(at)) => at,
        };
        lock(&self.workers).iter().map(|(name, known)| (name.clone(), seen(known))).collect()
    }

    /// Returns the names of the connected workers.
    pub(crate) fn connected(&self) -> Vec<String> {
        let workers = lock(&self.workers);
        workers.iter().filter(|(_, known)| known.session.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the number of a worker's session, if it is connected.
    pub(crate) fn session_number(&self, worker: &str) -> Option<u64> {
        Some(lock(&self.workers).get(worker)?.session.as_ref()?.number)
    }

    /// Returns each worker that a run selects, with its latest offers and whether it is connected.
    pub(crate) fn known_offers(&self, spec: &RunSpec) -> Vec<(String, WorkerOffers, bool)> {
        let workers = lock(&self.workers);
        let selects = self.projects.selection(spec);
        let chosen = workers.iter().filter(|(name, _)| selects(name));
        chosen.map(|(name, known)| (name.clone(), known.offers.clone(), known.session.is_some())).collect()
    }

    /// Returns the workers that a run selects and that have its data or model, whether they are connected or not.
    pub(crate) fn holders(&self, spec: &RunSpec) -> Vec<String> {
        let workers = lock(&self.workers);
        let selects = self.projects.selection(spec);
        let holds = |known: &KnownWorker| {
            let is_earlier = known.session.is_none() && matches!(known.seen, LastSeen::Earlier(_));
            eligibility::has_data_or_model(
                spec,
                if is_earlier { &known.earlier_offers } else { &known.offers },
            )
        };
        workers
            .iter()
            .filter(|(name, known)| selects(name) && holds(known))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns the connected workers that can train a run.
    pub(crate) fn eligible(&self, run: &SharedRun) -> Vec<String> {
        lock(&self.workers)
            .iter()
            .filter(|(worker, known)| {
                known
                    .session
                    .as_ref()
                    .is_some_and(|session| self.check_eligibility(run, worker, &session.offers).is_ok())
            })
            .map(|(worker, _)| worker.clone())
            .collect()
    }

    /// Returns the connected workers that miss one of a run's requirements, each with the reason.
    pub(crate) fn ineligible(&self, run: &SharedRun) -> BTreeMap<String, String> {
        let lacks = |worker: &str, known: &KnownWorker| match self.check_eligibility(
            run,
            worker,
            &known.session.as_ref()?.offers,
        ) {
            Err(Ineligibility::Lacks(why)) => Some(why),
            _ => None,
        };
        lock(&self.workers)
            .iter()
            .filter_map(|(worker, known)| Some((worker.clone(), lacks(worker, known)?)))
            .collect()
    }

    /// Rejects a run if connected workers offer its model but none of them can train it.
    ///
    /// # Errors
    /// Names the requirement that the workers do not meet.
    pub(crate) fn check_model(&self, spec: &RunSpec) -> Result<(), SpecError> {
        let Some(model) = spec.external() else { return Ok(()) };
        let workers = lock(&self.workers);
        let can: Vec<_> = self
            .selected(&workers, spec)
            .filter_map(|(_, offers)| check_model_offer(spec, model, offers))
            .collect();
        if can.iter().any(Result::is_ok) { Ok(()) } else { can.into_iter().next().unwrap_or(Ok(())) }
    }

    /// Rejects a run that cannot pass through a relay if every connected worker with its data is behind one.
    ///
    /// # Errors
    /// Explains why the run cannot use the relay.
    pub(crate) fn check_relays(&self, spec: &RunSpec) -> Result<(), SpecError> {
        let workers = lock(&self.workers);
        let holders =
            self.selected(&workers, spec).filter(|(_, offers)| offers.datasets.contains(&spec.data.name));
        let can: Vec<_> = holders.map(|(_, offers)| check_relay(spec, offers)).collect();
        if can.iter().any(Result::is_ok) { Ok(()) } else { can.into_iter().next().unwrap_or(Ok(())) }
    }

    /// Returns the shards of the connected workers that a run selects and that have its data or model.
    pub(crate) fn shards(&self, spec: &RunSpec) -> BTreeMap<String, v1::DataShard> {
        self.selected(&lock(&self.workers), spec)
            .filter(|(_, offers)| eligibility::has_data_or_model(spec, offers))
            .filter_map(|(name, offers)| Some((name.clone(), offers.share.filter(|share| share.of > 0)?)))
            .collect()
    }

    /// Returns the digest that a worker announced for the header of a `csv` data set.
    pub(crate) fn csv_header(&self, worker: &str, dataset: &str) -> Option<String> {
        lock(&self.workers).get(worker)?.offers.settings.csv_headers.get(dataset).cloned()
    }

    /// Returns the `[shard]` setting that a worker reported in its latest session.
    pub(crate) fn share(&self, worker: &str) -> Option<v1::DataShard> {
        lock(&self.workers).get(worker)?.offers.share
    }

    /// Returns whether a worker is connected through a relay.
    pub(crate) fn is_relayed(&self, worker: &str) -> bool {
        lock(&self.workers).get(worker).is_some_and(|known| known.offers.is_relayed)
    }

    /// Returns whether a worker had a setting in its latest session.
    pub(crate) fn has_setting(&self, worker: &str, setting: fn(&v1::SiteSettings) -> bool) -> bool {
        lock(&self.workers).get(worker).is_some_and(|known| setting(&known.offers.settings))
    }

    /// Returns whether a worker must approve a run before it gets a job of that run.
    pub(crate) fn needs_offer(&self, worker: &str) -> bool {
        self.has_setting(worker, |site| site.needs_offers)
    }

    /// Returns whether a connected worker keeps final models and may be sent one.
    pub(crate) fn receives_final_models(&self, worker: &str) -> bool {
        self.session_number(worker).is_some()
            && self.has_setting(worker, |site| site.keeps_models)
            && !lock(&self.quarantined).contains(worker)
    }

    /// Ends a worker's session. The worker then reconnects and receives its assignments again.
    pub(crate) fn end_session(&self, worker: &str) {
        if let Some(session) = lock(&self.workers).get(worker).and_then(|known| known.session.as_ref()) {
            session.cancel.cancel();
        }
    }

    /// Sends a message to a worker if it is connected. If the session's queue is full, ends the session, so
    /// that the worker reconnects and receives its assignments again.
    pub(crate) fn send(&self, worker: &str, message: CoordinatorMessage) {
        let workers = lock(&self.workers);
        let Some(session) = workers.get(worker).and_then(|known| known.session.as_ref()) else { return };
        // A stopped or fenced coordinator abandons its writes, so the message may describe uncommitted state.
        if session.cancel.is_cancelled() {
            return;
        }
        if let Err(mpsc::error::TrySendError::Full(_)) = session.outbox.try_send(Ok(message)) {
            tracing::warn!(worker, "the session's queue is full; ending it");
            session.cancel.cancel();
        }
    }

    /// Registers a run, replacing any earlier handle with the same id.
    pub(crate) fn add_run(&self, handle: RunHandle) {
        let others = self.active_runs();
        lock(&self.runs).insert(handle);
        presence::announce_second_run(&others);
    }

    /// Forgets a deleted run, so that its vectors are no longer protected.
    pub(crate) fn remove_run(&self, id: &str) {
        lock(&self.runs).remove(id);
        lock(&self.quarantined).retain(|key| key.split_once('/').is_none_or(|(run, _)| run != id));
        lock(&self.vectors).remove(self.store.blobs(), id);
    }

    /// Looks up a run by id, or by name if the name is unique.
    pub(crate) fn run(&self, id: &str) -> Option<RunHandle> {
        lock(&self.runs).find(id)
    }

    pub(crate) fn run_by_id(&self, id: &str) -> Option<RunHandle> {
        lock(&self.runs).get(id)
    }

    /// Returns all runs in order of submission.
    pub(crate) fn runs(&self) -> Vec<RunHandle> {
        lock(&self.runs).iter().cloned().collect()
    }

    /// Returns the runs that have not ended.
    pub(crate) fn active_runs(&self) -> Vec<RunHandle> {
        lock(&self.runs).active()
    }

    /// Locks the registry of runs for one lookup.
    pub(crate) fn run_registry(&self) -> MutexGuard<'_, RunRegistry> {
        lock(&self.runs)
    }

    /// Updates a worker's counts of accepted and rejected updates from an event.
    pub(crate) fn count_event(&self, event: &RunEvent) {
        let mut workers = lock(&self.workers);
        match event {
            RunEvent::UpdateApplied { worker, .. } | RunEvent::UpdateBuffered { worker, .. } => {
                workers.entry(worker.clone()).or_default().applied += 1;
            }
            RunEvent::UpdateRejected { worker, .. } => {
                if let Some(known) = workers.get_mut(worker) {
                    known.rejected += 1;
                }
            }
            _ => {}
        }
    }

    /// Decrements the accepted-update count of each worker in a void round.
    pub(crate) fn uncount_updates(&self, void: &[String]) {
        let mut known = lock(&self.workers);
        for worker in void {
            if let Some(worker) = known.get_mut(worker) {
                worker.applied = worker.applied.saturating_sub(1);
            }
        }
    }

    /// Deletes the vectors that no run needs. Each run keeps the vectors of its last two commits, so that
    /// downloads in progress can finish.
    pub(crate) fn collect_vectors(&self, run: &str, current: BTreeSet<Digest>) {
        // Hold the lock until the files are deleted, so that no other run references one of them meanwhile.
        let mut vectors = lock(&self.vectors);
        self.store.blobs().mark_referenced(&current);
        vectors.update(self.store.blobs(), run, |kept| kept[1] = std::mem::replace(&mut kept[0], current));
        if let Err(error) = vectors.collect(self.store.blobs()) {
            tracing::warn!(%error, "old vectors cannot be removed");
        }
    }

    /// Durably deletes the vectors that no run needs, and returns their size in bytes.
    pub(crate) fn purge_vectors(&self) -> Result<u64, StoreError> {
        // Hold the lock until the files are deleted, as in `collect_vectors`.
        let bytes = lock(&self.vectors).collect(self.store.blobs())?;
        self.store.blobs().sync_deletions().map(|()| bytes)
    }

    /// Protects the vectors that a run starts with from garbage collection.
    pub(crate) fn keep_vectors(&self, run: &str, current: BTreeSet<Digest>) {
        let mut vectors = lock(&self.vectors);
        self.store.blobs().mark_referenced(&current);
        vectors.update(self.store.blobs(), run, |kept| kept[0] = current);
    }

    /// Protects one more vector from garbage collection until the run's second commit from now.
    pub(crate) fn retain_vector(&self, run: &str, digest: Digest) {
        let mut vectors = lock(&self.vectors);
        self.store.blobs().mark_referenced(&BTreeSet::from([digest]));
        vectors.update(self.store.blobs(), run, |kept| kept[0].extend([digest]));
    }

    /// Runs `work` on a snapshot of the store, whose vectors are protected from garbage collection meanwhile.
    pub(crate) fn with_snapshot<T>(&self, work: impl FnOnce(&StoreSnapshot) -> T) -> Result<T, StoreError> {
        // This key cannot collide with a run id.
        let id = format!("/backup/{}", self.next_session());
        let snapshot = {
            // Hold the lock until the vectors are registered, so that none is deleted meanwhile.
            let mut vectors = lock(&self.vectors);
            let snapshot = StoreSnapshot::new(&self.store)?;
            vectors.update(self.store.blobs(), &id, |kept| kept[0].clone_from(&snapshot.vectors));
            snapshot
        };
        let done = work(&snapshot);
        lock(&self.vectors).remove(self.store.blobs(), &id);
        Ok(done)
    }

    /// Returns whether a run's dataset needs a schema and every selected worker that has the dataset can describe
    /// it. Returns `None` if no such worker is connected.
    pub(crate) fn needs_schema_negotiation(&self, spec: &RunSpec) -> Option<bool> {
        let (dataset, mut holders) = (&spec.data.name, HolderCounts::default());
        if spec.cohort.workers.is_none() && self.projects.project_of(spec).has_all_sites() {
            return lock(&self.totals).datasets.get(dataset)?.needs_negotiation();
        }
        self.selected(&lock(&self.workers), spec)
            .filter(|(_, offers)| offers.datasets.contains(dataset))
            .for_each(|(_, offers)| holders.count(dataset, offers, 1));
        holders.needs_negotiation()
    }

    /// Returns the names of the datasets of a run's project that its connected workers have.
    pub(crate) fn datasets(&self, spec: &RunSpec) -> BTreeSet<String> {
        let (workers, project) = (lock(&self.workers), self.projects.project_of(spec));
        let held = self.selected(&workers, spec).flat_map(|(_, offers)| &offers.datasets);
        held.filter(|dataset| project.has_dataset(dataset)).cloned().collect()
    }

    /// Returns the numbers of known, connected and quarantined workers.
    pub(crate) fn worker_counts(&self) -> page::view::WorkerCounts {
        let quarantined = self.quarantined().len();
        let workers = lock(&self.workers);
        let connected = lock(&self.totals).connected;
        page::view::WorkerCounts { known: workers.len(), connected, quarantined }
    }

    /// Returns a summary of each known worker for operators.
    pub(crate) fn workers(&self) -> Vec<v1::WorkerSummary> {
        self.worker_page(&Page::default()).workers
    }

    /// Returns the summaries of one page of workers.
    pub(crate) fn worker_page(&self, page: &Page) -> WorkerList {
        let quarantined = lock(&self.quarantined).clone();
        let now = Clock::unix_ms();
        let away = |known: &KnownWorker| match known.seen {
            LastSeen::Earlier(0) => 0,
            LastSeen::Earlier(at) => now.saturating_sub(at),
            LastSeen::Here(at) => self.clock.now().saturating_sub(at),
        };
        let known = lock(&self.workers);
        let (selected, next) = page.select(&known);
        let workers = selected.into_iter().map(|(name, known)| v1::WorkerSummary {
            name: name.clone(),
            connected: known.session.is_some(),
            quarantined: quarantined.contains(name),
            program: known.program.clone(),
            datasets: known.offers.datasets.clone(),
            models: known.offers.models.clone(),
            silent_ms: known.session.as_ref().map_or_else(|| away(known), |session| self.idle_ms(session)),
            applied: known.applied,
            rejected: known.rejected,
            address: known.address.clone(),
            refusal: lock(&self.versions).refused.get(name).cloned().unwrap_or_default(),
        });
        WorkerList { workers: workers.collect(), next }
    }
}
