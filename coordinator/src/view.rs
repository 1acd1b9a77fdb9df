//! Formats the status of runs for operators and clients: summaries, details and log lines.

use crate::{
    Clock,
    machine::{End, Machine, Member, Phase},
    store::{RunRecord, Stored},
};
use page::{table, view::Cohort};
use proto::{
    event::{BestRound, Metrics, RunEvent},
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
    machine: &Machine,
    unfit: &BTreeMap<String, String>,
) -> v1::RunSummary {
    let (state, reason) = match &record.state {
        Stored::Finished { reason } => (RunState::Finished, reason.clone().unwrap_or_default()),
        Stored::Cancelled {} => {
            let by = record.history.replaced_by.as_ref();
            (RunState::Cancelled, by.map_or_else(String::new, |by| format!("trained again as run {by}")))
        }
        Stored::Failed { reason } => (RunState::Failed, reason.clone()),
        Stored::Exhausted { reason } => (RunState::Exhausted, reason.clone()),
        Stored::Paused {} => (RunState::Paused, "paused by an operator".to_owned()),
        Stored::Active {} => match machine.phase() {
            Phase::Waiting => (RunState::Waiting, missing(record, machine, unfit)),
            Phase::Training => (RunState::Running, awaited_owners(machine)),
            Phase::Closing => (RunState::Running, awaited_helpers(machine)),
            Phase::Ended(_) => (RunState::Running, "the last round is being evaluated".to_owned()),
            _ => (RunState::Running, String::new()),
        },
    };
    v1::RunSummary {
        id: record.id.clone(),
        name: record.spec.name.clone(),
        state: state.into(),
        committed: record.round,
        rounds: record.spec.rounds,
        algorithm: record.spec.algorithm.label(),
        model: model_name(record),
        data: record.spec.data.name.clone(),
        reason,
        model_digest: record.vectors.get(algorithms::MODEL).map(ToString::to_string).unwrap_or_default(),
        best: machine.best().map(|BestRound { round, metric, value }| v1::BestRound { round, metric, value }),
        notes: Vec::new(),
    }
}

/// Describes the workers whose site owners a secure round waits for, and why.
fn awaited_owners(machine: &Machine) -> String {
    let (workers, details): (Vec<&str>, Vec<&str>) = machine.objections().unzip();
    let Some(detail) = details.first() else { return String::new() };
    format!(
        "round {} waits for the owners of workers that decline it: {}: {detail}",
        machine.round(),
        workers.join(", ")
    )
}

/// Describes the helpers that a secure round waits for.
fn awaited_helpers(machine: &Machine) -> String {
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
fn missing(record: &RunRecord, machine: &Machine, unfit: &BTreeMap<String, String>) -> String {
    let few = "not enough eligible workers are connected";
    if let Some(census) = machine.census() {
        let asked: Vec<&str> = census.asked().collect();
        if !asked.is_empty() {
            return format!("waiting for {} to describe their data", asked.join(", "));
        }
        if let Some((worker, why)) = census.refusal() {
            return format!("worker `{worker}` cannot describe its data: {why}");
        }
    }
    let model = record.spec.external().map(|model| &model.name);
    let search = machine.model_search();
    if let (Some(name), Some(search)) = (model, search) {
        if let Some(worker) = search.asked() {
            return format!("worker `{worker}` was asked for the first weights of `{name}`");
        }
        if let Some((worker, why)) = search.refusal() {
            return format!("worker `{worker}` cannot give the first weights of `{name}`: {why}");
        }
    }
    let missing = machine.missing();
    if let (Some(replaced), [_, ..]) = (&record.history.replaces, missing.as_slice()) {
        let run = &replaced.run;
        let patience = machine.rules().deadline_ms / 1_000;
        return format!("waiting up to {patience} s for workers of {run}: {}", missing.join(", "));
    }
    if let Some((worker, why)) = unfit.first_key_value() {
        return format!("{few}: worker `{worker}` cannot take part: {why}");
    }
    let Some(name) = model else {
        return if record.spec.privacy.is_some() {
            few.to_owned()
        } else {
            format!("{few}{}", who_is_missing(machine))
        };
    };
    if search.is_none() {
        return format!("{few}: they have to offer the model `{name}`");
    }
    let needed = machine.rules().min_workers;
    format!(
        "needs the first weights of `{name}`: asks for them when {needed} workers that offer it are connected"
    )
}

/// Describes how many workers a round needs and which are missing. If no known worker is missing, lists the
/// connected ones.
fn who_is_missing(machine: &Machine) -> String {
    let named = |workers: Vec<&String>| {
        let more = if workers.len() > MISSING { " and others" } else { "" };
        let names: Vec<&str> = workers.into_iter().take(MISSING).map(String::as_str).collect();
        format!("{}{more}", names.join(", "))
    };
    let rules = machine.rules();
    let members = machine.members();
    let needed = if members.is_empty() { rules.min_workers } else { rules.min_updates };
    let away =
        members.iter().filter(|worker| !machine.is_connected(worker)).take(MISSING + 1).collect::<Vec<_>>();
    if !away.is_empty() {
        return format!(": {needed} needed, missing: {}", named(away));
    }
    let there = machine.connected().take(MISSING + 1).collect::<Vec<_>>();
    let there = if there.is_empty() { "none".to_owned() } else { named(there) };
    format!(": {needed} needed, connected: {there}")
}

fn model_name(record: &RunRecord) -> String {
    if let Some(model) = record.spec.external() {
        return format!("{} (external)", model.name);
    }
    let value = serde_json::to_value(&record.spec.model).unwrap_or_default();
    value["kind"].as_str().unwrap_or("unknown").to_owned()
}

/// Converts a stored run's state to its outcome.
pub(crate) fn end_of(state: &Stored) -> End {
    match state {
        Stored::Cancelled {} => End::Cancelled,
        Stored::Failed { reason } => End::Failed(reason.clone()),
        Stored::Exhausted { reason } => End::Exhausted(reason.clone()),
        Stored::Active {} | Stored::Paused {} | Stored::Finished { .. } => End::Finished,
    }
}

/// Builds a run's full status, including worker progress and rejection counts.
pub(crate) fn detail(
    summary: v1::RunSummary,
    record: &RunRecord,
    machine: &Machine,
    metrics: &[Metrics],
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
        approvals: Vec::new(),
    }
}

/// Builds the dashboard's view of the current cohort: counts by state, and some members by name.
pub(crate) fn cohort(
    machine: &Machine,
    progress: &BTreeMap<String, String>,
    clock: Clock,
    hidden: bool,
) -> Cohort {
    let mut cohort = Cohort { hidden, ..Cohort::default() };
    for member in members(machine, progress).filter(|_| !hidden) {
        *cohort.states.entry(member.state.clone()).or_default() += 1;
        if cohort.members.len() < NAMED {
            cohort.members.push(member);
        }
    }
    if matches!(machine.phase(), Phase::Training | Phase::Closing | Phase::Committing) {
        cohort.round = Some(machine.round());
        cohort.opened_ms = Some(clock.unix_ms_of(machine.opened_at()));
        cohort.deadline_ms = machine.first_deadline().map(|at| clock.unix_ms_of(at));
    }
    cohort
}

fn members(machine: &Machine, progress: &BTreeMap<String, String>) -> impl Iterator<Item = v1::CohortMember> {
    let helpers = machine.awaited_helpers().map(|(workers, _)| workers).unwrap_or_default();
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
            let said = progress.get(worker).filter(|_| *member == Member::Training);
            on_version(machine, worker, said.map_or("", String::as_str))
        },
    });
    cohort.chain(buffered(machine))
}

/// Formats a worker's progress, with its model version in an asynchronous run.
fn on_version(machine: &Machine, worker: &str, progress: &str) -> String {
    match machine.async_state().and_then(|async_state| async_state.tasks.get(worker)) {
        Some(version) if progress.is_empty() => format!("version {version}"),
        Some(version) => format!("version {version}, {progress}"),
        None => progress.to_owned(),
    }
}

/// Lists the buffered updates of an asynchronous run. Their workers may already be training again.
fn buffered(machine: &Machine) -> impl Iterator<Item = v1::CohortMember> {
    let buffer = machine.async_state().map(|async_state| async_state.buffer.as_slice()).unwrap_or_default();
    buffer.iter().map(|update| v1::CohortMember {
        worker: update.worker.clone(),
        state: "buffered".to_owned(),
        progress: format!("version {}, staleness {}", update.version, update.staleness),
    })
}

fn member_label(member: Member, connected: bool) -> &'static str {
    match member {
        Member::Training if connected => "training",
        Member::Training | Member::Lost => "lost",
        Member::Counted(_) => "applied",
        Member::Declined => "declined",
        Member::Rejected(_) => "rejected",
    }
}

/// Formats a worker's progress report.
pub(crate) fn progress(progress: &v1::Progress) -> String {
    let phase = match progress.phase() {
        v1::Phase::Fetching => "fetching",
        v1::Phase::Training => "training",
        v1::Phase::Uploading => "uploading",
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
        v1::Phase::Training | v1::Phase::Unspecified => {
            format!("{} of {} steps", progress.done, progress.due)
        }
    }
}

/// Logs an event as a readable line, with its fields as JSON in `facts`. Events that may need an operator's
/// action are warnings.
pub(crate) fn log_event(run: &str, event: &RunEvent) {
    let line = page::events::line(event);
    let facts = serde_json::to_string(event).unwrap_or_default();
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
        | RunEvent::Quarantined { .. }
        | RunEvent::Exhausted { .. }
        | RunEvent::Failed { .. } => tracing::warn!(run, facts, "{line}"),
        RunEvent::UpdateApplied { .. } | RunEvent::UpdateBuffered { .. } => {
            tracing::debug!(run, facts, "{line}");
        }
        _ => tracing::info!(run, facts, "{line}"),
    }
}
