//! Collects the data that the dashboard and the Prometheus endpoint show. Lists and counts cover only what the caller
//! may read.

use super::CachedRun;
use crate::{
    access::{Action, Caller, Resource},
    fleet::RunHandle,
    service::CoordinatorService,
    store::{Store, evaluations, read_report},
    system::disk,
};
use futures::{StreamExt, stream};
use page::{
    RunEvaluations,
    events::EventFormatter,
    metrics::{MetricKind, MetricSeries},
    view::{
        CertificateExpiry, CoordinatorView, ListPage, LogEntry, OperationalMetrics, RunDetailView, RunView,
        WorkerCounts, WorkerListView,
    },
};
use platform::{sync::lock, system::ResourceUsage};
use proto::{
    event::RoundMetrics,
    v1::{RunFilter, RunState, RunSummary, WorkerSummary},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

/// The maximum number of cached runs.
const MOST: usize = 256;
/// The number of ended runs that Prometheus metrics include, in addition to the active ones.
const ENDED: usize = 50;
/// The number of runs that are refreshed concurrently.
const AT_ONCE: usize = 16;
/// How long the lists of workers and certificates are cached.
const FRESH: Duration = Duration::from_secs(1);
/// The number of metrics records on a run's page.
const LINES: usize = 20;
/// The most records that are searched for evaluated rounds.
const SEARCHED_LINES: u64 = 2_000;
/// The maximum size in bytes of the events on one page of a log.
const LOG_BYTES: usize = 1 << 20;

/// The cached view of each requested run. Its lock allows one refresh at a time.
type RunCaches = Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<CachedRun>>>>;

/// The workers that each caller may see, by the caller's name and by whether they are for a page or for metrics.
type WorkerLists = Mutex<BTreeMap<(Option<String>, bool), (Instant, Arc<Vec<WorkerSummary>>)>>;

/// The dashboard's cached access to a coordinator.
pub(super) struct DashboardData {
    service: CoordinatorService,
    memory: RunCaches,
    workers: WorkerLists,
    certificates: tokio::sync::Mutex<Option<(Instant, Vec<CertificateExpiry>)>>,
}

impl DashboardData {
    pub(super) fn new(service: CoordinatorService) -> Self {
        Self {
            service,
            memory: Mutex::default(),
            workers: Mutex::default(),
            certificates: tokio::sync::Mutex::default(),
        }
    }

    /// Returns whether the coordinator is serving, and otherwise why not.
    pub(super) fn health(&self, caller: &Caller) -> (bool, Vec<String>) {
        let health = &self.service.parts.health;
        if caller.identity().is_some() && !caller.may(Action::ReadMetrics, Resource::Federation) {
            // The cause may name another project's run.
            return health.status_without_causes();
        }
        health.status()
    }

    /// Returns the problems of a shared store that do not stop the leader. Members of projects see none.
    pub(super) fn store_warnings(&self, caller: &Caller) -> Vec<String> {
        let is_allowed = caller.identity().is_none() || caller.may(Action::ReadMetrics, Resource::Federation);
        let Some(status) = self.service.parts.store.shared_status().filter(|_| is_allowed) else {
            return Vec::new();
        };
        let deletions = status.deletion_failure.map(|error| format!("deletions fail: {error}"));
        status.warnings.into_iter().chain(deletions).collect()
    }

    /// Returns the metrics of a shared store.
    pub(super) fn store_metrics(&self) -> Vec<MetricSeries> {
        let Some(status) = self.service.parts.store.shared_status() else { return Vec::new() };
        let gauge = |name, help, value| {
            MetricSeries::new(name, MetricKind::Gauge, help).with(Vec::new(), Some(value))
        };
        vec![
            gauge("standbys_ready", "Standbys that could take over", status.ready_standbys as f64),
            gauge(
                "store_pending_deletions",
                "Objects that wait to be deleted",
                status.pending_deletions as f64,
            ),
            gauge(
                "store_warnings",
                "Problems of the store that do not stop the leader",
                (status.warnings.len() + usize::from(status.deletion_failure.is_some())) as f64,
            ),
        ]
    }

    /// Returns the status of the coordinator itself.
    pub(super) fn site(&self, caller: &Caller, action: Action) -> CoordinatorView {
        let (fleet, (serving, trouble)) = (self.service.fleet(), self.health(caller));
        let (workers, runs) = if caller.may(action, Resource::Federation) {
            (fleet.worker_counts(), fleet.run_registry().iter().len())
        } else {
            (
                count_workers(&self.visible_workers(caller, action)),
                self.service.runs_for(caller, action, &RunFilter::default()).len(),
            )
        };
        CoordinatorView {
            version: proto::build_info::version().to_owned(),
            serving,
            trouble,
            fleet: workers,
            runs,
            free_bytes: disk::free_bytes(self.service.parts.store.folder()),
        }
    }

    /// Returns the operational figures that only the Prometheus endpoint shows.
    pub(super) async fn operation(&self, caller: &Caller) -> OperationalMetrics {
        let parts = &self.service.parts;
        let may_see = |site: &str| caller.may(Action::ReadMetrics, Resource::Site(site));
        let (mut certificates, mut seen_ms) = (self.certificates().await, parts.fleet.last_seen_times());
        certificates
            .retain(|holder| matches!(holder.role, "authority" | "coordinator") || may_see(&holder.name));
        seen_ms.retain(|site, _| may_see(site));
        OperationalMetrics {
            certificates,
            seen_ms,
            store_errors: parts.health.store_errors(),
            enrolments_refused: parts.access.enrolments_refused(),
            usage: ResourceUsage::of_this_process(),
        }
    }

    /// Returns the certificates, reading them at most once a second.
    async fn certificates(&self) -> Vec<CertificateExpiry> {
        let mut read = self.certificates.lock().await;
        if let Some((_, known)) = read.as_ref().filter(|(at, _)| at.elapsed() < FRESH) {
            return known.clone();
        }
        let access = Arc::clone(&self.service.parts.access);
        let certificates = blocking(move || access.certificates()).await.unwrap_or_else(|error| {
            tracing::warn!(error, "certificates cannot be read");
            Vec::new()
        });
        *read = Some((Instant::now(), certificates.clone()));
        certificates
    }

    /// Makes the next request for a run show its current state.
    pub(super) async fn invalidate(&self, id: &str) {
        let known = lock(&self.memory).get(id).cloned();
        if let Some(known) = known {
            known.lock().await.invalidate();
        }
    }

    async fn run_view(&self, handle: &RunHandle) -> Arc<RunView> {
        let known = {
            let mut memory = lock(&self.memory);
            if memory.len() >= MOST && !memory.contains_key(&handle.shared.id) {
                memory.clear();
            }
            Arc::clone(memory.entry(handle.shared.id.clone()).or_default())
        };
        let mut known = known.lock().await;
        known.refresh(handle, &self.service.parts.store).await
    }

    /// Returns one page of the runs that match `filter`, newest first.
    pub(super) fn runs_page(
        &self,
        caller: &Caller,
        filter: &RunFilter,
        page: usize,
        size: usize,
    ) -> ListPage<RunHandle> {
        if *filter == RunFilter::default() && caller.may(Action::Read, Resource::Federation) {
            let registry = self.service.fleet().run_registry();
            let part = ListPage::new(vec![(); registry.iter().len()], page, size);
            return part
                .with(registry.iter().rev().skip((part.page - 1) * size).take(size).cloned().collect());
        }
        let mut runs = self.service.runs_for(caller, Action::Read, filter);
        runs.reverse();
        ListPage::new(runs, page, size)
    }

    /// Refreshes several runs concurrently, so that a busy run does not delay the others.
    pub(super) async fn all(&self, handles: &[RunHandle]) -> Vec<RunView> {
        let looks = stream::iter(handles.to_vec())
            .map(|handle| async move { RunView::clone(&*self.run_view(&handle).await) });
        looks.buffered(AT_ONCE).collect().await
    }

    /// Returns the runs for Prometheus: the active ones and the newest ended ones.
    pub(super) async fn for_metrics(&self, caller: &Caller) -> Vec<RunView> {
        let runs = self.service.runs_for(caller, Action::ReadMetrics, &RunFilter::default());
        let (ended, mut listed): (Vec<_>, Vec<_>) = runs.into_iter().rev().partition(RunHandle::has_ended);
        listed.extend(ended.into_iter().take(ENDED));
        self.all(&listed).await
    }

    /// Returns a run with its latest metrics and events.
    pub(super) async fn detail(&self, handle: &RunHandle, events: u64) -> Result<RunDetailView, String> {
        let mut run = RunView::clone(&*self.run_view(handle).await);
        let has_report =
            handle.shared.plan.pipeline().is_analysis() && run.summary.state() == RunState::Finished;
        if let Some(digest) = run.summary.model_digest.parse().ok().filter(|_| has_report) {
            let store = Arc::clone(&self.service.parts.store);
            run.report = Some(blocking(move || read_report(store.blobs(), digest)).await?);
        }
        let from = run.events.saturating_sub(events);
        let store = Arc::clone(&self.service.parts.store);
        let summary = run.summary.clone();
        let read =
            move || Ok((store.last_metrics(&summary.id, LINES)?, read_log(&store, &summary, from, events)?));
        let read = blocking(read).await;
        read.map(|(metrics, events)| RunDetailView {
            run,
            spec: serde_json::from_str(&handle.shared.spec.to_json()).unwrap_or_default(),
            metrics,
            events,
        })
    }

    /// Like [`Self::detail`], for a page. Its rounds are the evaluated ones, unless `all_rounds` is set or there are none.
    /// The results of an ended run are those of its best round, whose record is also returned.
    pub(super) async fn page_detail(
        &self,
        handle: &RunHandle,
        events: u64,
        all_rounds: bool,
    ) -> Result<(RunDetailView, RunEvaluations, Option<RoundMetrics>), String> {
        let mut detail = self.detail(handle, events).await?;
        let (store, id) = (Arc::clone(&self.service.parts.store), detail.run.summary.id.clone());
        let best = detail
            .run
            .summary
            .best
            .as_ref()
            .map(|best| best.round)
            .filter(|_| handle.has_ended() && spec::selects_result(&handle.shared.spec));
        let searched = handle.shared.spec.evaluation.every.saturating_mul(LINES as u64).min(SEARCHED_LINES);
        let is_sparse = !all_rounds && searched > LINES as u64 && detail.run.report.is_none();
        let (mut evaluated, best) = blocking(move || {
            let lines = if is_sparse { store.last_metrics(&id, searched as usize)? } else { Vec::new() };
            let best = best.map(|round| store.metrics_from(&id, round, 1)).transpose()?;
            Ok((lines, best.and_then(|mut lines| lines.pop())))
        })
        .await?;
        evaluated.retain(page::round_selection::is_evaluated);
        if !evaluated.is_empty() {
            detail.metrics = evaluated.split_off(evaluated.len().saturating_sub(LINES));
        }
        let evaluations = self.detail_evaluations(&detail).await;
        if let Some(best) = best.as_ref().filter(|best| page::round_selection::is_evaluated(best)) {
            detail.run.evaluation = detail.run.evaluation.map(|_| Arc::new(best.clone()));
        }
        Ok((detail, evaluations, best))
    }

    /// Reads the evaluation summaries of a run's latest evaluation and of `rounds`.
    async fn evaluations(&self, run: &RunView, mut rounds: BTreeSet<u64>) -> RunEvaluations {
        let Some(latest) = &run.evaluation else { return RunEvaluations::default() };
        // The view is cached, so a later summary would not match its values.
        rounds.retain(|round| *round < latest.round);
        rounds.insert(latest.round);
        let (store, id) = (Arc::clone(&self.service.parts.store), run.summary.id.clone());
        let read = move |round| Some((round, evaluations::read(&store, &id, round)?));
        blocking(move || Ok(rounds.into_iter().filter_map(read).collect())).await.unwrap_or_default()
    }

    /// Reads the evaluation summaries that a run's page needs.
    pub(super) async fn detail_evaluations(&self, detail: &RunDetailView) -> RunEvaluations {
        let best = detail.run.summary.best.as_ref().map(|best| best.round);
        let rounds = detail.metrics.iter().map(|record| record.round).chain(best).collect();
        self.evaluations(&detail.run, rounds).await
    }

    /// Reads the summary of each run's latest evaluation.
    pub(super) async fn latest_evaluations(&self, runs: &[RunView]) -> Vec<RunEvaluations> {
        let mut all = Vec::new();
        for run in runs {
            all.push(self.evaluations(run, BTreeSet::new()).await);
        }
        all
    }

    /// Reads the record of a run's selected round, if it has one, and the evaluation of its result.
    pub(super) async fn result(&self, handle: &RunHandle, run: &RunView) -> page::html::ComparedResult {
        let round = run
            .summary
            .best
            .as_ref()
            .filter(|_| spec::selects_result(&handle.shared.spec))
            .map(|best| best.round);
        let (store, id) = (Arc::clone(&self.service.parts.store), run.summary.id.clone());
        let read = move || round.map(|round| store.metrics_from(&id, round, 1)).transpose();
        let selected = blocking(read).await.ok().flatten().and_then(|mut lines| lines.pop());
        let evaluations = self.evaluations(run, round.into_iter().collect()).await;
        page::html::ComparedResult { selected, evaluations }
    }

    /// Returns one page of a run's log, starting at `from` or else ending at the newest event.
    pub(super) async fn log(
        &self,
        handle: &RunHandle,
        from: Option<u64>,
        size: u64,
    ) -> Result<(Arc<RunView>, u64, Vec<LogEntry>), String> {
        let run = self.run_view(handle).await;
        let from = from.unwrap_or_else(|| run.events.saturating_sub(size));
        let store = Arc::clone(&self.service.parts.store);
        let summary = run.summary.clone();
        let read = blocking(move || read_log(&store, &summary, from, size)).await;
        read.map(|events| (run, from, events))
    }

    /// Returns one page of workers: quarantined first, then connected, then the rest.
    pub(super) fn workers(&self, caller: &Caller, page: usize, size: usize) -> WorkerListView {
        let all = self.visible_workers(caller, Action::Read);
        let part = ListPage::new(all.iter().collect(), page, size);
        WorkerListView {
            census: count_workers(&all),
            part: part.with(part.items.iter().copied().cloned().collect()),
        }
    }

    /// Listing takes the lock that sessions use, so each caller's list is refreshed at most once a second.
    fn visible_workers(&self, caller: &Caller, action: Action) -> Arc<Vec<WorkerSummary>> {
        let mut lists = lock(&self.workers);
        lists.retain(|_, (at, _)| at.elapsed() < FRESH);
        let list = || {
            let mut all = self.service.workers_for(caller, action);
            all.sort_by_key(|worker| (!worker.quarantined, !worker.connected));
            (Instant::now(), Arc::new(all))
        };
        let key = (caller.identity().map(|_| caller.name()), action == Action::Read);
        Arc::clone(&lists.entry(key).or_insert_with(list).1)
    }
}

fn count_workers(all: &[WorkerSummary]) -> WorkerCounts {
    let count = |of: fn(&WorkerSummary) -> bool| all.iter().filter(|worker| of(worker)).count();
    WorkerCounts {
        known: all.len(),
        connected: count(|worker| worker.connected),
        quarantined: count(|worker| worker.quarantined),
    }
}

async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, crate::StoreError> + Send + 'static,
) -> Result<T, String> {
    let read = tokio::task::spawn_blocking(read).await;
    read.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

fn read_log(
    store: &Store,
    run: &RunSummary,
    from: u64,
    size: u64,
) -> Result<Vec<LogEntry>, crate::StoreError> {
    let mut formatter = EventFormatter::new(run);
    let entries = store.events_within(&run.id, from, size as usize, LOG_BYTES)?.into_iter().map(|stored| {
        let body =
            serde_json::from_str(&evaluations::event_json(store, &run.id, &stored.event)).unwrap_or_default();
        LogEntry {
            sequence: stored.sequence,
            time_ms: stored.time_ms,
            text: formatter.line(&stored.event, &body),
            body,
        }
    });
    Ok(entries.collect())
}
