//! Formats the status of runs for operators and clients: summaries, details and log lines.

pub(crate) mod alerts;
pub(crate) mod cause_board;
pub(crate) mod display;
pub(crate) mod empty_update;
pub(crate) mod event_log;
pub(super) mod hook;
pub(crate) mod missing_metrics;
pub(crate) mod result_summary;
mod stalls;

use crate::{
    Clock,
    machine::{
        MemberState, RoundMachine, RunOutcome, RunPhase, declines::SiteDeclines, stalls::disconnected_workers,
    },
    store::{RunRecord, StoredRunState},
};
use page::{table, view::CohortView};
use proto::{
    event::{BestRound, RoundMetrics, RunEvent},
    v1::{self, RejectReason, RunState},
};
use std::collections::BTreeMap;

/// The most cohort members that the dashboard lists by name.
const NAMED: usize = 200;

/// The most missing workers that a summary names.
const MISSING: usize = 10;

/// Builds a run's summary. `unfit` holds the connected workers that cannot take part, with their reasons.
pub(crate) fn summary(
    record: &RunRecord,
    machine: &RoundMachine,
    unfit: &BTreeMap<String, String>,
) -> v1::RunSummary {
    let (state, reason) = match &record.state {
        StoredRunState::Finished { reason } => (RunState::Finished, reason.clone().unwrap_or_default()),
        StoredRunState::Cancelled {} => {
            let by = record.history.replaced_by.as_ref();
            (RunState::Cancelled, by.map_or_else(String::new, |by| format!("retrained as run {by}")))
        }
        StoredRunState::Failed { reason, .. } => (RunState::Failed, reason.clone()),
        StoredRunState::Exhausted { reason } => (RunState::Exhausted, reason.clone()),
        StoredRunState::Paused {} => {
            let alert = record.alerts.iter().find(|alert| alert.is(proto::alert::AlertKind::AnalysisPaused));
            (
                RunState::Paused,
                alert.map_or_else(|| "paused by an operator".to_owned(), |alert| alert.detail.clone()),
            )
        }
        StoredRunState::Active {} => match machine.phase() {
            RunPhase::Waiting => (RunState::Waiting, waiting_reason(record, machine, unfit)),
            RunPhase::Training => (RunState::Running, awaited_owners(machine)),
            RunPhase::Closing => (RunState::Running, awaited_helpers(machine)),
            RunPhase::Evaluating => (RunState::Running, awaited_scores(machine)),
            RunPhase::Ended(_) => (RunState::Running, "the last round is being evaluated".to_owned()),
            _ => (RunState::Running, String::new()),
        },
    };
    v1::RunSummary {
        id: record.id.clone(),
        name: record.spec.name.clone(),
        state: state.into(),
        committed: record.round,
        rounds: match &record.analysis {
            Some(progress) => progress.rounds,
            None if record.spec.pipeline().is_analysis() => 0,
            None => record.spec.rounds,
        },
        algorithm: if record.is_placeholder() {
            crate::store::placeholder::UNKNOWN.to_owned()
        } else if record.spec.pipeline().is_analysis() {
            proto::analysis::ALGORITHM.to_owned()
        } else if record.spec.pipeline().is_evaluation() {
            page::describe::EVALUATION_ONLY.to_owned()
        } else {
            record.spec.algorithm.label()
        },
        model: if record.is_placeholder() {
            crate::store::placeholder::UNKNOWN.to_owned()
        } else {
            spec::model_name(&record.spec)
        },
        data: record.spec.data.name.clone(),
        reason,
        model_digest: record.vectors.get(algorithms::MODEL).map_or_default(ToString::to_string),
        best: machine.best().map(|BestRound { round, metric, value }| v1::BestRound { round, metric, value }),
        notes: Vec::new(),
    }
}

/// Describes the workers whose site owners a secure round waits for, and why.
fn awaited_owners(machine: &RoundMachine) -> String {
    let (workers, details): (Vec<&str>, Vec<&str>) = machine.objections().unzip();
    let Some(detail) = details.first() else { return String::new() };
    format!(
        "round {} waits for the owners of workers that decline it: {}: {detail}",
        machine.round(),
        workers.join(", ")
    )
}

/// Describes an evaluation. It asks every worker, so the names reveal no secret cohort.
fn awaited_scores(machine: &RoundMachine) -> String {
    list_workers(crate::machine::stalls::missing_workers(machine)).map_or_else(
        || "workers are evaluating the model".to_owned(),
        |workers| format!("the evaluation waits for {workers} (disconnected)"),
    )
}

/// Describes the helpers that a secure round waits for.
fn awaited_helpers(machine: &RoundMachine) -> String {
    let Some((workers, needed)) = machine.awaited_helpers() else { return String::new() };
    let named = workers
        .iter()
        .map(|worker| if machine.is_connected(worker) { worker.clone() } else { format!("{worker} (lost)") });
    format!(
        "round {} has its updates and waits for {needed} more of these workers to unmask the sum: {}; the \
         updates are stored, and no worker has to train again",
        machine.round(),
        named.collect::<Vec<_>>().join(", ")
    )
}

/// Explains why a run is waiting.
fn waiting_reason(record: &RunRecord, machine: &RoundMachine, unfit: &BTreeMap<String, String>) -> String {
    let is_capped = record.round > 0
        && record.spec.privacy.as_ref().is_some_and(|privacy| privacy.participation().is_some());
    let few = match record.spec.cohort.workers {
        _ if is_capped => {
            "not enough eligible workers are connected; a worker at its `privacy.participation` limit is not eligible"
        }
        Some(_) => "not enough eligible workers that match `cohort.workers` are connected",
        None => "not enough eligible workers are connected",
    };
    if let Some(negotiation) = machine.schema_negotiation() {
        let asked: Vec<&str> = negotiation.asked().collect();
        if !asked.is_empty() {
            return format!("waiting for {} to describe their data", asked.join(", "));
        }
        let refusals = negotiation.refusals();
        if !refusals.is_empty() {
            let verb =
                if refusals.len() == 1 { "cannot describe its data" } else { "cannot describe the data" };
            return refusals.iter().collect::<SiteDeclines>().describe("worker", verb, "");
        }
    }
    let model = record.spec.external().map(|model| &model.name);
    let search = machine.model_search();
    if let (Some(name), Some(search)) = (model, search) {
        if let Some(worker) = search.asked() {
            return format!("worker `{worker}` was asked for the initial weights of `{name}`");
        }
        if let Some((worker, why)) = search.refusal() {
            return format!("worker `{worker}` cannot send the initial weights of `{name}`: {why}");
        }
    }
    let missing = machine.missing();
    if let (Some(replaced), [_, ..]) = (&record.history.replaces, missing.as_slice()) {
        let run = &replaced.run;
        let deadline_s = machine.rules().deadline_ms / 1_000;
        return format!("waiting up to {deadline_s} s for workers of {run}: {}", missing.join(", "));
    }
    let away = missing_candidates(record, machine, unfit);
    let suffix = away.as_ref().map_or_default(|away| format!("; missing: {away}"));
    if !unfit.is_empty() {
        let mut declines = SiteDeclines::default();
        for (worker, why) in unfit {
            declines.insert(worker, why);
        }
        let unfit = declines.describe("worker", "cannot take part", "");
        return format!("{few}: {unfit}{suffix}");
    }
    let needed = machine.needed_workers();
    match (model, away) {
        (Some(name), _) if search.is_none() => {
            format!("{few}: they have to offer the model `{name}`{suffix}")
        }
        (Some(name), _) => format!(
            "needs the initial weights of `{name}`, and requests them when {needed} workers that offer it are \
             connected{suffix}"
        ),
        (None, Some(away)) => format!("{few}: {needed} needed, missing: {away}"),
        (None, None) => {
            let eligible = list_workers(machine.eligible_connected());
            format!("{few}: {needed} needed, eligible: {}", eligible.as_deref().unwrap_or("none"))
        }
    }
}

/// Lists the workers that have left the run. Before the first round, prefers the entries of `cohort.workers` that no
/// connected worker matches. Neither depends on who was sampled.
fn missing_candidates(
    record: &RunRecord,
    machine: &RoundMachine,
    unfit: &BTreeMap<String, String>,
) -> Option<String> {
    let cohort = &record.spec.cohort;
    let unmatched = (machine.members().is_empty() && cohort.workers.is_some()).then(|| {
        let connected: Vec<String> = machine.connected().chain(unfit.keys()).cloned().collect();
        cohort.unmatched_entries(&connected)
    });
    list_workers(unmatched.iter().flatten())
        .or_else(|| list_workers(disconnected_workers(machine).filter(|worker| !unfit.contains_key(*worker))))
}

/// Joins the first few workers with commas. Returns `None` if there are none.
pub(crate) fn list_workers(mut workers: impl Iterator<Item = impl ToString>) -> Option<String> {
    let named: Vec<String> = workers.by_ref().take(MISSING).map(|worker| worker.to_string()).collect();
    let more = if workers.next().is_some() { " and others" } else { "" };
    (!named.is_empty()).then(|| format!("{}{more}", named.join(", ")))
}

/// Converts a stored run's state to its outcome.
pub(crate) fn outcome_from_state(state: &StoredRunState) -> RunOutcome {
    match state {
        StoredRunState::Cancelled {} => RunOutcome::Cancelled,
        StoredRunState::Failed { reason, .. } => RunOutcome::failed(reason),
        StoredRunState::Exhausted { reason } => RunOutcome::Exhausted(reason.clone()),
        StoredRunState::Active {} | StoredRunState::Paused {} | StoredRunState::Finished { .. } => {
            RunOutcome::Finished
        }
    }
}

/// Builds a run's full status, including worker progress and rejection counts.
pub(crate) fn detail(
    summary: v1::RunSummary,
    record: &RunRecord,
    machine: &RoundMachine,
    metrics: &[RoundMetrics],
    progress: &BTreeMap<String, String>,
    rejections: &BTreeMap<String, u64>,
) -> v1::RunDetail {
    let all = (1..).map_while(|code| RejectReason::try_from(code).ok());
    let counts = all.filter_map(|reason| {
        let count = *rejections.get(reason.label())?;
        Some(v1::ReasonCount { reason: reason.into(), count })
    });
    v1::RunDetail {
        summary: Some(summary),
        spec: record.spec.to_json(),
        metrics: metrics.iter().filter_map(|line| serde_json::to_string(line).ok()).collect(),
        cohort: members(machine, progress).collect(),
        rejections: counts.collect(),
        ..v1::RunDetail::default()
    }
}

/// Builds the dashboard's view of the current cohort: counts by state, and some members by name.
pub(crate) fn cohort(
    machine: &RoundMachine,
    progress: &BTreeMap<String, String>,
    clock: Clock,
    hidden: bool,
) -> CohortView {
    let mut cohort = CohortView { hidden, ..CohortView::default() };
    for member in members(machine, progress).filter(|_| !hidden) {
        *cohort.states.entry(member.state.clone()).or_default() += 1;
        if cohort.members.len() < NAMED {
            cohort.members.push(member);
        }
    }
    if matches!(machine.phase(), RunPhase::Training | RunPhase::Closing | RunPhase::Committing) {
        cohort.round = Some(machine.round());
        cohort.opened_ms = Some(clock.unix_ms_of(machine.opened_at()));
        cohort.deadline_ms = machine.first_deadline().map(|at| clock.unix_ms_of(at));
    }
    cohort
}

fn members(
    machine: &RoundMachine,
    progress: &BTreeMap<String, String>,
) -> impl Iterator<Item = v1::CohortMember> {
    let helpers = machine.awaited_helpers().map_or_default(|(workers, _)| workers);
    let cohort = machine.cohort().iter().map(move |(worker, member)| v1::CohortMember {
        worker: worker.clone(),
        state: if machine.is_stuck(worker) {
            "stuck".to_owned()
        } else {
            member_label(*member, machine.is_connected(worker)).to_owned()
        },
        progress: if helpers.contains(worker) {
            "asked to help unmask the sum".to_owned()
        } else {
            // The last progress report of a worker that has finished is out of date.
            let reported = progress.get(worker).filter(|_| *member == MemberState::Training);
            on_version(machine, worker, reported.map_or("", String::as_str))
        },
    });
    cohort.chain(buffered(machine))
}

/// Formats a worker's progress, with its model version in an asynchronous run.
fn on_version(machine: &RoundMachine, worker: &str, progress: &str) -> String {
    match machine.async_state().and_then(|async_state| async_state.tasks.get(worker)) {
        Some(version) if progress.is_empty() => format!("version {version}"),
        Some(version) => format!("version {version}, {progress}"),
        None => progress.to_owned(),
    }
}

/// Lists the buffered updates of an asynchronous run. Their workers may already be training again.
fn buffered(machine: &RoundMachine) -> impl Iterator<Item = v1::CohortMember> {
    let buffer = machine.async_state().map_or_default(|async_state| async_state.buffer.as_slice());
    buffer.iter().map(|update| v1::CohortMember {
        worker: update.worker.clone(),
        state: "buffered".to_owned(),
        progress: format!("version {}, staleness {}", update.version, update.staleness),
    })
}

fn member_label(member: MemberState, connected: bool) -> &'static str {
    match member {
        MemberState::Training if connected => "training",
        MemberState::Training | MemberState::Lost => "lost",
        MemberState::Counted(_) => "applied",
        MemberState::Declined => "declined",
        MemberState::Rejected(_) => "rejected",
    }
}

/// Formats a worker's progress report.
pub(crate) fn progress(progress: &v1::Progress) -> String {
    let phase = match progress.phase() {
        v1::Phase::Fetching => "fetching",
        v1::Phase::Training => "training",
        v1::Phase::Uploading => "uploading",
        v1::Phase::Evaluating => "evaluating",
        v1::Phase::Unspecified => "working",
    };
    if progress.due == 0 {
        // The worker withholds the total if it would reveal something about its data.
        return phase.to_owned();
    }
    match progress.phase() {
        v1::Phase::Fetching | v1::Phase::Uploading => {
            format!("{phase} {} of {}", table::bytes(progress.done), table::bytes(progress.due))
        }
        v1::Phase::Training | v1::Phase::Evaluating | v1::Phase::Unspecified => {
            format!("{} of {} steps", progress.done, progress.due)
        }
    }
}

/// Logs an event as a readable line, with its fields as JSON in `facts`. Events that may need an operator's
/// action are warnings.
pub(crate) fn log_event(run: &str, event: &RunEvent) {
    let line = page::events::line(event);
    let event_json = serde_json::to_string(event).unwrap_or_default();
    match event {
        RunEvent::UpdateRejected { .. }
        | RunEvent::WorkerDeclined { .. }
        | RunEvent::RunRefused { .. }
        | RunEvent::WorkerLost { .. }
        | RunEvent::WorkerStuck { .. }
        | RunEvent::Late { .. }
        | RunEvent::RoundShort { .. }
        | RunEvent::MasksAwaited { .. }
        | RunEvent::RoundVoid { .. }
        | RunEvent::MetricMissing { .. }
        | RunEvent::Alert { .. }
        | RunEvent::Quarantined { .. }
        | RunEvent::Exhausted { .. }
        | RunEvent::Failed { .. } => tracing::warn!(run, facts = event_json, "{line}"),
        RunEvent::UpdateApplied { .. } | RunEvent::UpdateBuffered { .. } => {
            tracing::debug!(run, facts = event_json, "{line}");
        }
        _ => tracing::info!(run, facts = event_json, "{line}"),
    }
}
