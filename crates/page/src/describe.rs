//! Formats runs and workers as text and as the documented `--json` output.

use crate::{
    RunEvaluations,
    figures::{TRAFFIC_COLUMNS, traffic_cells},
    metric_names::{best_metric, display_name, omitted_note, ranked},
    round_selection::{is_evaluated, spread_evenly},
    scores,
    table::{self, or_dash, percent},
};
use algorithms::evaluation::{ACCURACY, LOSS};
use proto::{
    event::RoundMetrics,
    v1::{BestRound, ModelOffer, RunAlert, RunDetail, RunState, RunSummary, WorkerSummary},
};
use serde_json::{Value, json};
use spec::RunSpec;

/// Maximum number of custom metrics shown as table columns. `--json` includes all of them.
const NAMED: usize = 6;
/// The approximate number of rounds in the text of a run.
const ROUNDS: usize = 12;

/// The `algorithm` in the summary of an evaluation-only run.
pub const EVALUATION_ONLY: &str = "evaluation";

/// Returns the name of a run state.
pub fn state(state: i32) -> &'static str {
    match RunState::try_from(state) {
        Ok(RunState::Waiting) => "waiting",
        Ok(RunState::Running) => "running",
        Ok(RunState::Paused) => "paused",
        Ok(RunState::Finished) => "finished",
        Ok(RunState::Cancelled) => "cancelled",
        Ok(RunState::Failed) => "failed",
        Ok(RunState::Exhausted) => "exhausted",
        Ok(RunState::Unspecified) | Err(_) => "unknown",
    }
}

/// Returns the name of a worker's state.
pub fn worker_state(worker: &WorkerSummary) -> &'static str {
    match (worker.quarantined, worker.connected) {
        (true, _) => "quarantined",
        (false, true) => "connected",
        (false, false) if !worker.refusal.is_empty() => "refused",
        (false, false) => "away",
    }
}

/// Lists the custom models that a worker offers. `any` matches every model name. Models with their own
/// training loop are marked.
pub fn worker_models(worker: &WorkerSummary) -> String {
    let offer = |offer: &ModelOffer| {
        let answers = |question: &str| offer.can.iter().any(|can| can == question);
        let own_loop = answers("fit") && !answers("gradient");
        let name = if offer.name == "*" { "any" } else { &offer.name };
        if own_loop { format!("{name} (custom loop)") } else { name.to_owned() }
    };
    worker.models.iter().map(offer).collect::<Vec<_>>().join(", ")
}

/// Returns the best round in the `--json` format.
pub fn best_json(best: &BestRound) -> Value {
    json!({"round": best.round, "metric": best.metric, "value": best.value})
}

/// Returns a run summary in the format of `run list --json`.
pub fn run_json(run: &RunSummary) -> Value {
    json!({
        "id": run.id, "name": run.name, "state": state(run.state), "committed": run.committed,
        "rounds": run.rounds, "algorithm": run.algorithm, "model": run.model, "data": run.data,
        "reason": run.reason, "model_digest": run.model_digest,
        "best": run.best.as_ref().map(best_json),
    })
}

/// Returns a worker summary in the format of `worker list --json`.
pub fn worker_json(worker: &WorkerSummary) -> Value {
    json!({
        "name": worker.name, "connected": worker.connected, "quarantined": worker.quarantined,
        "program": worker.program, "datasets": worker.datasets, "silent_ms": worker.silent_ms,
        "applied": worker.applied, "rejected": worker.rejected, "address": worker.address,
        "refusal": Some(&worker.refusal).filter(|why| !why.is_empty()),
        "models": worker.models.iter().map(|m| json!({"name": m.name, "can": m.can})).collect::<Vec<_>>(),
    })
}

/// Returns a run's details in the format of `run show --json`.
pub fn detail_json(detail: &RunDetail) -> Value {
    let text = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
    let mut all = run_json(&detail.summary.clone().unwrap_or_default());
    all["spec"] = shown_spec(text(&detail.spec));
    all["metrics"] = detail.metrics.iter().map(|line| text(line)).collect();
    all["cohort"] = detail
        .cohort
        .iter()
        .map(|member| json!({"worker": member.worker, "state": member.state, "progress": member.progress}))
        .collect();
    all["rejections"] = detail
        .rejections
        .iter()
        .map(|count| json!({"reason": count.reason().label(), "count": count.count}))
        .collect();
    all["approvals"] = detail
        .approvals
        .iter()
        .map(|site| json!({"worker": site.worker, "state": site.state().label(), "detail": site.detail}))
        .collect();
    all["alerts"] = json!(detail.alerts);
    all
}

/// Removes the training keys from the stored run file of an analysis, in which they are only placeholders.
pub(crate) fn shown_spec(mut spec: Value) -> Value {
    spec::remove_training_keys(&mut spec);
    spec
}

/// Returns whether a run is an analysis. Its `rounds` is then only an upper bound.
pub(crate) fn is_analysis(run: &RunSummary) -> bool {
    run.algorithm == proto::analysis::ALGORITHM
}

/// Formats the committed rounds, followed by `separator` and the planned rounds if those are known.
pub(crate) fn committed_rounds(run: &RunSummary, separator: &str) -> String {
    if is_analysis(run) {
        run.committed.to_string()
    } else {
        format!("{}{separator}{}", run.committed, run.rounds)
    }
}

/// Formats runs as a table, with further columns before the reason. Each is a heading and a cell for each run.
pub(crate) fn run_table(runs: &[RunSummary], columns: &[(&str, Vec<String>)]) -> String {
    let row = |(index, run): (usize, &RunSummary)| {
        let mut row = vec![run.id.clone(), state(run.state).into(), committed_rounds(run, "/")];
        row.extend([&run.algorithm, &run.model, &run.data].map(String::clone));
        row.extend(columns.iter().map(|(_, cells)| cells.get(index).cloned().unwrap_or_default()));
        row.push(run.reason.clone());
        row
    };
    let mut heading = vec!["run", "state", "rounds", "algorithm", "model", "data"];
    heading.extend(columns.iter().map(|(name, _)| *name).chain(["reason"]));
    table::table(&heading, &runs.iter().enumerate().map(row).collect::<Vec<_>>())
}

/// Formats per-round metrics as a table.
pub fn metrics_table(metrics: &[RoundMetrics]) -> String {
    rounds_table(metrics, &RunEvaluations::default())
}

fn rounds_table(metrics: &[RoundMetrics], evaluations: &RunEvaluations) -> String {
    let all = ranked(
        metrics.iter().flat_map(|line| line.eval_metrics.keys()),
        metrics.iter().find_map(best_metric),
    );
    let named = &all[..all.len().min(NAMED)];
    let rows: Vec<Vec<String>> = metrics
        .iter()
        .map(|line| {
            let known = vec![
                line.round.to_string(),
                or_dash(line.eval_accuracy.or(line.federated_accuracy), percent),
                or_dash(line.clients.as_ref(), |clients| percent(clients.accuracy.worst_decile)),
                or_dash(line.eval_loss.or(line.federated_loss), |loss| format!("{loss:.4}")),
                or_dash(line.train_loss, |loss| format!("{loss:.4}")),
                or_dash(line.epsilon, |epsilon| format!("{epsilon:.4}")),
            ];
            let value = |name: &&str| or_dash(line.eval_metrics.get(*name), |value| format!("{value:.4}"));
            known.into_iter().chain(traffic_cells(line)).chain(named.iter().map(value)).collect()
        })
        .collect();
    let labels: Vec<String> = named.iter().copied().map(display_name).collect();
    let mut heading = vec!["round", "accuracy", "worst 10 %", "loss", "train loss", "total ε"];
    heading.extend(TRAFFIC_COLUMNS);
    heading.extend(labels.iter().map(String::as_str));
    let mut text = table::table(&heading, &rows);
    let figures = || [ACCURACY, LOSS].into_iter().chain(named.iter().copied());
    let coverage: Vec<(u64, String)> = metrics
        .iter()
        .filter_map(|line| Some((line.round, evaluations.row_label(line.round, figures())?)))
        .collect();
    text.extend(coverage.chunk_by(|a, b| a.1 == b.1).map(|alike| match alike {
        [(first, label), .., (last, _)] => format!("\nrounds {first} to {last} cover {label}"),
        _ => format!("\nround {} covers {}", alike[0].0, alike[0].1),
    }));
    if !evaluations.is_empty() && metrics.iter().any(|line| line.eval_loss.or(line.eval_accuracy).is_some()) {
        text.push_str("\naccuracy and loss are from the coordinator's held-out set, so the coverage does not apply to them");
    }
    scores::with_omitted(text, all.len(), NAMED)
}

/// Formats a run's details as text.
pub fn detail_text(detail: &RunDetail) -> String {
    let run = detail.summary.clone().unwrap_or_default();
    let digest = if run.model_digest.is_empty() { "–".into() } else { run.model_digest.clone() };
    let metrics = parse_metrics(&detail.metrics);
    let evaluations = RunEvaluations::parse(&detail.metrics);
    let is_analysis = is_analysis(&run);
    let best = run.best.as_ref().map(|best| best.round);
    let has_ended = !matches!(run.state(), RunState::Waiting | RunState::Running | RunState::Paused);
    let rounds = format!("{} committed{}", committed_rounds(&run, " of "), void(&detail.spec, &metrics));
    let result =
        (run.state() == RunState::Finished).then(|| format!("`starling run watch {}` prints it", run.id));
    let mut fields = vec![
        ("run", run.id),
        ("state", state(run.state).into()),
        ("reason", if run.reason.is_empty() { "–".into() } else { run.reason }),
        ("rounds", rounds),
    ];
    if is_analysis {
        fields.extend([("analysis", run.model), ("data", run.data)]);
        let spent = metrics.last().and_then(|line| line.epsilon);
        fields
            .extend(spent.map(|epsilon| {
                ("ε spent", format!("{epsilon:.4} by this and earlier runs on the data set"))
            }));
        fields.extend(result.map(|text| ("result", text)));
    } else {
        fields.extend([
            ("algorithm", run.algorithm),
            ("model", run.model),
            ("data", run.data),
            ("digest", digest),
            ("best", or_dash(run.best, |best| evaluations.describe_best(&best))),
        ]);
    }
    let spec = RunSpec::from_json(&detail.spec).ok();
    let commit = spec.and_then(|spec| spec::pretrained::recorded_commit(&spec.external()?.frozen));
    fields.extend(commit.map(|commit| ("base commit", commit)));
    fields.extend(queries(&detail.spec, &metrics).map(|text| ("queries", text)));
    fields.extend(secure(&detail.spec).map(|text| ("secure", text)));
    let mut text = table::pairs(&fields);
    let mut section = |body: String| {
        text.push_str("\n\n");
        text.push_str(&body);
    };
    if !detail.alerts.is_empty() {
        section(detail.alerts.iter().map(RunAlert::message).collect::<Vec<_>>().join("\n"));
    }
    if !detail.approvals.is_empty() {
        let sites = detail.approvals.iter();
        let rows =
            sites.map(|site| vec![site.worker.clone(), site.state().label().into(), site.detail.clone()]);
        section(table::table(&["worker", "approval", "reason"], &rows.collect::<Vec<_>>()));
    }
    if !detail.cohort.is_empty() {
        let members = detail.cohort.iter().cloned().map(|m| vec![m.worker, m.state, m.progress]);
        section(table::table(&["worker", "this round", "progress"], &members.collect::<Vec<_>>()));
    }
    if !detail.rejections.is_empty() {
        let counts = detail.rejections.iter().map(|c| vec![c.reason().label().into(), c.count.to_string()]);
        section(table::table(&["rejected because", "updates"], &counts.collect::<Vec<_>>()));
    }
    if !metrics.is_empty() && !is_analysis {
        let listed = spread_evenly(&metrics, ROUNDS, is_evaluated, |line| Some(line.round) == best);
        let listed: Vec<RoundMetrics> = listed.into_iter().cloned().collect();
        let omitted = omitted_note(metrics.len(), listed.len(), "rounds").map(|note| format!("\n{note}"));
        section(rounds_table(&listed, &evaluations) + &omitted.unwrap_or_default());
    }
    let names = scores::class_names(&detail.spec);
    scores::tables(&metrics, &evaluations, &names, best.filter(|_| has_ended)).into_iter().for_each(section);
    text
}

/// Formats the per-worker and per-class results of a run's latest federated evaluation.
pub fn score_sections(detail: &RunDetail) -> Vec<String> {
    scores::tables(
        &parse_metrics(&detail.metrics),
        &RunEvaluations::parse(&detail.metrics),
        &scores::class_names(&detail.spec),
        None,
    )
}

/// Describes how many queries the run's accepted updates sent to its black-box model provider, if it has one.
fn queries(spec: &str, metrics: &[RoundMetrics]) -> Option<String> {
    let spec = RunSpec::from_json(spec).ok()?;
    let price = spec.queries()?;
    if metrics.iter().any(crate::figures::hides_participation) {
        return Some("hidden, like the number of updates".to_owned());
    }
    let update = spec.queries_of_update()?;
    let updates: u64 = metrics.iter().map(|line| line.participants as u64).sum();
    let asked = metrics.iter().try_fold(0_u64, |sum, line| {
        Some(sum.saturating_add(update(line.round)?.saturating_mul(line.participants as u64)))
    })?;
    let whole = price.run.map_or_else(String::new, |run| format!(" of {}", table::count(run)));
    Some(format!("{}{whole} by {updates} accepted updates", table::count(asked)))
}

/// Describes how many rounds were void, which only happens with secure aggregation. Returns an empty string
/// if a private run hides its participant counts.
pub(crate) fn void(spec: &str, metrics: &[RoundMetrics]) -> String {
    let empty = metrics.iter().filter(|line| line.participants == 0).count();
    let shows_void_rounds = RunSpec::from_json(spec).is_ok_and(|spec| {
        empty > 0
            && !spec.pipeline().is_evaluation()
            && spec.pipeline().is_masked()
            && (!spec.pipeline().is_private() || empty < metrics.len())
    });
    if shows_void_rounds { format!(", {empty} of them void (model unchanged)") } else { String::new() }
}

/// Returns a short explanation of secure aggregation, if the run uses it.
pub(crate) fn secure(spec: &str) -> Option<String> {
    let spec = RunSpec::from_json(spec).ok().filter(|spec| spec.pipeline().is_masked())?;
    if spec::study(&spec).is_some_and(|study| study.has_meta_analysis()) {
        return Some("yes, but masks do not hide the estimates for each site in a meta-analysis".to_owned());
    }
    if spec.pipeline().is_analysis() && spec::names_site(&spec) {
        return Some("yes, but masks do not hide results by `site`".to_owned());
    }
    if spec.pipeline().is_analysis() || spec.pipeline().is_evaluation() {
        return Some("yes: the coordinator gets only sums over all sites".to_owned());
    }
    let least = spec.required_updates();
    Some(format!("yes: the coordinator gets sums of at least {least} updates, and no single one"))
}

/// Parses JSON metrics records, skipping any that this version cannot read.
pub fn parse_metrics(lines: &[String]) -> Vec<RoundMetrics> {
    lines.iter().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{
        digest::Digest,
        v1::{CohortMember, ReasonCount, RejectReason},
    };

    #[test]
    fn masks_are_not_claimed_to_hide_results_by_site() {
        let run = "name='r'\ndata.name='t'\nsecure={}\nanalyses.m={kind='glm',family='linear',outcome='y'}\n";
        let meaning = |second: &str| {
            secure(&RunSpec::from_toml(&format!("{run}analyses.n={{{second}}}")).unwrap().to_json()).unwrap()
        };
        assert!(meaning("kind='describe'").contains("only sums"));
        assert!(meaning("kind='describe',by='site'").contains("do not hide"));
        assert!(meaning("kind='meta-analysis',model='m',by='ward'").contains("do not hide"));
    }

    #[test]
    fn a_run_is_described_as_text_and_json() {
        let summary = RunSummary {
            id: "a-1".into(),
            state: RunState::Running.into(),
            committed: 2,
            rounds: 9,
            ..RunSummary::default()
        };
        let member = CohortMember { worker: "w1".into(), state: "late".into(), progress: "3/9 steps".into() };
        let reason = ReasonCount { reason: RejectReason::NotFinite.into(), count: 4 };
        let detail = RunDetail {
            summary: Some(summary),
            spec: "{\"rounds\":9}".into(),
            metrics: vec![],
            cohort: vec![member],
            rejections: vec![reason],
            ..RunDetail::default()
        };
        let text = detail_text(&detail);
        for want in ["a-1", "running", "2 of 9", "w1", "late", "3/9 steps", "not finite"] {
            assert!(text.contains(want), "{want}: {text}");
        }
        assert!(!text.contains("queries"));
        let json = detail_json(&detail);
        assert_eq!(json["state"], "running");
        assert_eq!(json["spec"]["rounds"], 9);
        assert_eq!(json["rejections"][0]["count"], 4);
    }

    #[test]
    fn a_secure_run_describes_its_guarantee() {
        let run = "name='s'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='d'\n[cohort]\nmin_workers=3\n";
        let text = |rest| {
            let spec = RunSpec::from_toml(&format!("{run}{rest}")).unwrap().to_json();
            detail_text(&RunDetail { spec, ..RunDetail::default() })
        };
        assert!(text("[secure]").contains("sums of at least 3 updates, and no single one"));
        assert!(!text("").contains("secure"));
    }

    #[test]
    fn void_rounds_of_a_secure_run_are_reported() {
        let run = "name='s'\nrounds=9\n[model]\nkind='linear'\n[data]\nname='d'\n[cohort]\nmin_workers=3\n";
        let spec = |rest| RunSpec::from_toml(&format!("{run}{rest}")).unwrap().to_json();
        let metrics = |participants: [usize; 3]| {
            let line = |participants| RoundMetrics {
                participants,
                ..RoundMetrics::new(0, Digest::hash_vector(&[0.0]))
            };
            participants.map(line).to_vec()
        };
        assert_eq!(void(&spec("[secure]"), &metrics([3, 0, 3])), ", 1 of them void (model unchanged)");
        assert_eq!(void(&spec("[secure]"), &metrics([0; 3])), ", 3 of them void (model unchanged)");
        assert_eq!(void(&spec(""), &metrics([3, 0, 3])), "");
    }

    #[test]
    fn a_black_box_run_reports_its_query_count() {
        let run = "name='p'\nrounds=33\n[model]\nkind='black-box'\nprovider='w'\nclasses=9\nprompt={kind='frame'}\n\
            [data]\nname='d'\n[cohort]\nsize=3\n[local]\nsteps=10\nbatch=20\n[local.estimate]\n";
        let line = |round| {
            let line =
                RoundMetrics { participants: 3, ..RoundMetrics::new(round, Digest::hash_vector(&[0.0])) };
            serde_json::to_string(&line).unwrap()
        };
        let growth = "batch=20\ngrowth={kind='step',every=1,factor=2.0,max=40}";
        for (run, want) in [
            (run.to_owned(), "2,400 of 39,600 by 6 accepted updates"),
            (run.replace("batch=20", growth), "3,600 of 78,000 by 6 accepted updates"),
        ] {
            let spec = RunSpec::from_toml(&run).unwrap().to_json();
            let detail = RunDetail { spec, metrics: vec![line(0), line(1)], ..RunDetail::default() };
            let text = detail_text(&detail);
            assert!(text.contains(want), "{text}");
        }
    }
}
