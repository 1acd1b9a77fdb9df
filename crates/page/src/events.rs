//! Formats run events as human-readable log lines.

use crate::{
    describe::EVALUATION_ONLY,
    figures::{best_label, label, with_label},
    metric_names::{best_metric, display_name},
    metrics_line::metrics_line,
    plot::PlotPoint,
    series::Unit,
    table::{self, pluralise as count},
};
use algorithms::evaluation::EvaluationSummary;
use proto::{
    event::{BestRound, RoundMetrics, RunEvent, read_summary},
    v1::RunSummary,
};
use serde_json::Value;

/// Formats the events of one run in order, with the sites and rows behind each federated figure.
#[derive(Debug, Default)]
pub struct EventFormatter {
    is_evaluation_only: bool,
    /// The coverage of the best round's metric, which the final event does not carry.
    best_coverage: Option<String>,
}

impl EventFormatter {
    /// Creates a formatter for a run.
    pub fn new(run: &RunSummary) -> Self {
        Self { is_evaluation_only: run.algorithm == EVALUATION_ONLY, best_coverage: None }
    }

    /// Formats the next event. `body` is the event as the coordinator publishes it.
    pub fn line(&mut self, event: &RunEvent, body: &Value) -> String {
        match event {
            RunEvent::RoundMetrics { metrics } => {
                let summary = read_summary(&body["metrics"]);
                if let Some(best) = metrics.best.as_ref().filter(|best| best.round == metrics.round) {
                    self.best_coverage =
                        summary.as_ref().and_then(|summary| best_label(summary, &best.metric));
                }
                metrics_line(metrics, summary.as_ref(), self.is_evaluation_only)
            }
            RunEvent::Finished { best: Some(_), .. } => {
                with_label(line(event), self.best_coverage.as_deref())
            }
            _ => line(event),
        }
    }
}

/// Formats the most important figure of a round, for a progress bar.
pub fn headline(record: &RoundMetrics, summary: Option<&EvaluationSummary>) -> Option<String> {
    let point = PlotPoint::from(record);
    let Some((name, value)) = point.main_score(best_metric(record)) else {
        return record.train_loss.map(|loss| format!("train loss {loss:.4}"));
    };
    let coverage = summary.filter(|_| !point.is_central(name)).and_then(|summary| label(summary, name));
    Some(with_label(
        format!("{} {}", display_name(name), Unit::from_name(name).format(value)),
        coverage.as_deref(),
    ))
}

/// Formats an event as one line of text.
pub fn line(event: &RunEvent) -> String {
    match event {
        RunEvent::Submitted { .. } => "submitted".into(),
        RunEvent::Waiting { eligible, needed } if eligible >= needed => {
            "waiting for workers to reconnect".into()
        }
        RunEvent::Waiting { eligible, needed } => {
            format!("waiting for workers: {eligible} of {needed} are connected and eligible")
        }
        RunEvent::ApprovalPending { worker } => {
            format!("{worker} waits for its owner's approval (`starling worker pending` at that site)")
        }
        RunEvent::RunAccepted { worker } => format!("{worker} accepted the run"),
        RunEvent::RunRefused { worker, detail, .. } => format!("{worker} refused the run: {detail}"),
        RunEvent::Quarantined { worker, rejections } => format!(
            "{worker} quarantined after {rejections} rejected updates in a row; `starling worker release \
             {worker}` readmits it"
        ),
        RunEvent::Alert { alert, .. } => alert.message(),
        RunEvent::Paused {} => "paused".into(),
        RunEvent::Resumed { round } => format!("round {round}: resumed"),
        RunEvent::RoundMetrics { metrics } => {
            let is_untrained = metrics.round == 0 && metrics.participants == 0 && metrics.epsilon.is_none();
            metrics_line(metrics, None, is_untrained && metrics.has_federated_scores())
        }
        RunEvent::Finished { rounds, model_digest, reason, best } => {
            let early =
                reason.as_ref().map_or_else(String::new, |reason| format!("; stopped early: {reason}"));
            let best = best.as_ref().map_or_else(String::new, |BestRound { round, metric, value }| {
                format!("; best: {}", table::best(*round, metric, *value))
            });
            format!(
                "finished: {} committed, model {model_digest}{early}{best}",
                count(*rounds as usize, "round")
            )
        }
        RunEvent::Cancelled {} => "cancelled".into(),
        RunEvent::Exhausted { rounds, reason, model_digest } => format!(
            "privacy budget spent: stopped after {}, model {model_digest}: {reason}",
            count(*rounds as usize, "round")
        ),
        RunEvent::Failed { reason, .. } => format!("failed: {reason}"),
        RunEvent::MasksAwaited { round, workers, needed } => format!(
            "round {round}: has its updates and waits for {needed} more of these workers to unmask the sum: {}; \
             updates are safe, and no retraining is needed",
            names(workers)
        ),
        RunEvent::RoundVoid { round, reason } => {
            format!("round {round}: void, the model stays as it was: {reason}")
        }
        RunEvent::RoundOpened { round, cohort, deadline_s } if cohort.is_empty() => {
            format!("round {round}: participants hidden for privacy{}", deadline(*deadline_s))
        }
        RunEvent::RoundCommitted { round, participants, model_digest } => {
            let digest: String = model_digest.to_string().chars().take(12).collect();
            // Zero means that the count is hidden, or that another event reports a void round.
            let updates = (*participants > 0).then(|| format!(" with {}", count(*participants, "update")));
            format!("round {round}: committed{}, model {digest}", updates.unwrap_or_default())
        }
        _ => round_line(event),
    }
}

/// Returns true for events that occur in every healthy run, which a progress bar can replace.
pub fn is_routine(event: &RunEvent) -> bool {
    matches!(
        event,
        RunEvent::Submitted { .. }
            | RunEvent::Waiting { .. }
            | RunEvent::RoundOpened { .. }
            | RunEvent::UpdateApplied { .. }
            | RunEvent::UpdateBuffered { .. }
            | RunEvent::RoundCommitted { .. }
            | RunEvent::Finished { .. }
    )
}

fn deadline(seconds: u64) -> String {
    if seconds == 0 { String::new() } else { format!(", deadline {seconds} s") }
}

/// Formats an event that occurs within a round.
fn round_line(event: &RunEvent) -> String {
    match event {
        RunEvent::RoundOpened { round, cohort, deadline_s } => {
            format!(
                "round {round}: {} ({}){}",
                count(cohort.len(), "worker"),
                names(cohort),
                deadline(*deadline_s)
            )
        }
        // A masked update reveals no example count, loss or duration.
        RunEvent::UpdateApplied { round, worker, examples: 1, train_loss: None, seconds: 0.0 } => {
            format!("round {round}: {worker} accepted")
        }
        RunEvent::UpdateApplied { round, worker, examples, train_loss, seconds } => {
            let loss = train_loss.map_or_else(String::new, |loss| format!(", loss {loss:.4}"));
            format!(
                "round {round}: {worker} accepted: {}{loss}, {seconds:.1} s",
                count(*examples as usize, "example")
            )
        }
        RunEvent::UpdateBuffered {
            round,
            worker,
            version,
            staleness,
            weight,
            buffered,
            buffer_size,
            seconds,
            ..
        } => format!(
            "version {round}: {worker} buffered ({buffered} of {buffer_size}): trained on version {version}, \
             staleness {staleness}, weight {weight:.3}, {seconds:.1} s"
        ),
        RunEvent::UpdateRejected { round, worker, reason, detail } => {
            format!("round {round}: {worker} rejected: {}", because(reason, detail))
        }
        RunEvent::WorkerDeclined { round, worker, reason, detail, .. } => {
            format!("round {round}: {worker} declined: {}", because(reason, detail))
        }
        RunEvent::WorkerLost { round, worker } => format!("round {round}: {worker} lost: no heartbeat"),
        RunEvent::WorkerReturned { round, worker } => format!("round {round}: {worker} is back"),
        RunEvent::WorkerStuck { round, worker, seconds } => {
            format!("round {round}: {worker} is connected but has made no progress for {seconds} s")
        }
        RunEvent::SchemaAgreed { sites, columns, inputs, predicts, classes, notes, .. } => {
            let target = prediction_target(predicts, classes);
            // A categorical column has one input per category.
            let inputs = match columns {
                0 => count(*inputs, "input"),
                columns if columns == inputs => count(*inputs, "column"),
                columns => format!("{} as {}", count(*columns, "column"), count(*inputs, "input")),
            };
            let message = format!("{} agree on their data: {inputs}{target}", names(sites));
            spec::escape_control_characters(&[vec![message], notes.clone()].concat().join("; "))
        }
        RunEvent::MetricMissing { round, metric, measured } => format!(
            "round {round}: `evaluation.best` asks for `{metric}`, which was not measured; available metrics: {}",
            names(measured)
        ),
        RunEvent::Late { round, workers, stuck } => {
            let still = if stuck.is_empty() {
                String::new()
            } else {
                format!(" (without progress: {})", names(stuck))
            };
            format!("round {round}: its deadline passed without {}{still}", names(workers))
        }
        RunEvent::RoundShort { round, updates, needed, substitutes } => {
            let more = if substitutes.is_empty() {
                "no other workers are available".into()
            } else {
                format!("also assigned: {}", names(substitutes))
            };
            format!("round {round}: only {updates} of {needed} updates; {more}")
        }
        RunEvent::StatesReset { round, reason } => {
            format!("round {round}: every worker begins with an empty client state, since {reason}")
        }
        RunEvent::TrainedAgain { run, worker, round } => {
            format!("retraining {run} without {worker}, from round {round} on")
        }
        RunEvent::Replaced { by, worker, deleted: 0 } => {
            format!("retrained without {worker} as {by}; the models are kept")
        }
        RunEvent::Replaced { by, worker, deleted } => format!(
            "retrained without {worker} as {by}; {} with its updates deleted",
            count(*deleted, "vector")
        ),
        RunEvent::Extended { rounds } => format!("extended to {}", count(*rounds as usize, "round")),
        RunEvent::ModelRequested { worker } => format!("{worker} was asked for the initial weights"),
        RunEvent::ModelReceived { worker, parameters, .. } => {
            format!("{worker} sent the initial weights: {parameters} parameters")
        }
        // `line` handles the remaining events. Print any new variant instead of dropping it.
        other => format!("{other:?}"),
    }
}

/// Returns the mean AUC of the classes that have one. With two classes, both have the same AUC.
pub fn mean_auc(areas: &[Option<f64>]) -> Option<f64> {
    let known: Vec<f64> = areas.iter().copied().flatten().collect();
    (!known.is_empty()).then(|| known.iter().sum::<f64>() / known.len() as f64)
}

fn because(reason: &str, detail: &str) -> String {
    if detail.is_empty() { reason.to_owned() } else { format!("{reason} ({detail})") }
}

/// Joins up to eight names and counts the rest, because a cohort may have thousands.
fn names(workers: &[String]) -> String {
    match workers {
        [first @ .., _] if first.len() >= 8 => {
            format!("{} and {} more", workers[..8].join(", "), workers.len() - 8)
        }
        _ => workers.join(", "),
    }
}

/// Describes what an agreed schema predicts, as the end of a list. The schema of an analysis predicts nothing.
fn prediction_target(predicts: &str, classes: &[String]) -> String {
    if predicts == spec::schema::placeholder_label().name {
        return String::new();
    }
    let what = if predicts.is_empty() { "classes" } else { predicts };
    let classes = if classes.is_empty() { String::new() } else { format!(": {}", names(classes)) };
    format!(", {what}{classes}")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proto::{
        digest::Digest,
        event::{AverageMetrics, ClientSpread},
    };
    use spec::EvaluationSpec;
    use std::collections::BTreeMap;

    /// Returns the metrics of a typical successful round.
    pub(crate) fn metrics(round: u64, accuracy: f64) -> RoundMetrics {
        RoundMetrics {
            seconds: 12.34,
            participants: 4,
            rejected: 1,
            train_loss: Some(0.5),
            eval_loss: Some(1.0 - accuracy),
            eval_accuracy: Some(accuracy),
            bytes_down: 1_740_000,
            bytes_up: 999,
            ..RoundMetrics::new(round, Digest::hash(b"m"))
        }
    }

    fn assert_lines(table: &[(RunEvent, &str)]) {
        for (event, want) in table {
            assert_eq!(line(event), *want);
        }
    }

    fn owned(names: &[&str]) -> Vec<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn run_events_are_formatted() {
        let worker = "w2".to_owned();
        assert_lines(&[
            (RunEvent::Submitted { name: "a".into() }, "submitted"),
            (
                RunEvent::Waiting { eligible: 1, needed: 2 },
                "waiting for workers: 1 of 2 are connected and eligible",
            ),
            (
                RunEvent::Quarantined { worker, rejections: 3 },
                "w2 quarantined after 3 rejected updates in a row; `starling worker release w2` readmits it",
            ),
            (
                RunEvent::RoundMetrics { metrics: metrics(3, 0.931).into() },
                "round 3: accuracy 93.10 %, loss 0.0690, train loss 0.5000, 4 updates, 1 rejected, 12.3 s, \
                 1.7 MB down, 999 B up",
            ),
            (RunEvent::Paused {}, "paused"),
            (RunEvent::Resumed { round: 3 }, "round 3: resumed"),
            (RunEvent::Cancelled {}, "cancelled"),
            (RunEvent::Failed { reason: "no disk".into(), cause: None }, "failed: no disk"),
        ]);
        let mut averaged = metrics(3, 0.931);
        let scores = AverageMetrics { eval_loss: Some(0.05), eval_accuracy: Some(0.95) };
        averaged.averages.insert("swa".into(), scores);
        let text = line(&RunEvent::RoundMetrics { metrics: averaged.into() });
        assert!(text.contains("loss 0.0690, swa accuracy 95.00 %, swa loss 0.0500, train loss"), "{text}");
        let mut own = metrics(3, 0.931);
        own.eval_metrics = [("f1".to_owned(), 0.5), ("mae".to_owned(), 12.0)].into();
        own.client_metrics
            .insert("f1".into(), ClientSpread { clients: 2, mean: 0.5, worst_decile: 0.25, variance: 0.0 });
        let text = line(&RunEvent::RoundMetrics { metrics: own.into() });
        assert!(
            text.contains("loss 0.0690, f1 0.5000 (worst 10 %: 0.2500), mae 12.0000, train loss"),
            "{text}"
        );
        let best = BestRound { round: 3, metric: "accuracy".into(), value: 0.931 };
        let leading = RoundMetrics { best: Some(best.clone()), ..metrics(3, 0.931) };
        let text = line(&RunEvent::RoundMetrics { metrics: leading.into() });
        assert!(text.contains("train loss 0.5000, best so far, 4 updates"), "{text}");
        let model_digest = Digest::hash(b"");
        let finished = line(&RunEvent::Finished { rounds: 1, model_digest, reason: None, best: None });
        assert!(finished.starts_with("finished: 1 round committed, model af13"), "{finished}");
        let reason = Some("no luck".to_owned());
        let finished = line(&RunEvent::Finished { rounds: 9, model_digest, reason, best: Some(best) });
        assert!(
            finished.ends_with("; stopped early: no luck; best: round 3, accuracy 93.10 %"),
            "{finished}"
        );
    }

    #[test]
    fn worker_events_are_formatted() {
        let (worker, round) = ("w2".to_owned(), 3);
        let (reason, detail) = ("not finite".to_owned(), "element 7 is NaN".to_owned());
        let applied = |examples, train_loss| RunEvent::UpdateApplied {
            round,
            worker: "w2".into(),
            examples,
            train_loss,
            seconds: 4.06,
        };
        assert_lines(&[
            (applied(1, Some(0.25)), "round 3: w2 accepted: 1 example, loss 0.2500, 4.1 s"),
            (applied(2, None), "round 3: w2 accepted: 2 examples, 4.1 s"),
            (
                RunEvent::UpdateRejected { round, worker: worker.clone(), reason, detail },
                "round 3: w2 rejected: not finite (element 7 is NaN)",
            ),
            (
                RunEvent::WorkerDeclined {
                    round,
                    worker: worker.clone(),
                    reason: "data".into(),
                    detail: String::new(),
                    cause: None,
                },
                "round 3: w2 declined: data",
            ),
            (RunEvent::WorkerLost { round, worker: worker.clone() }, "round 3: w2 lost: no heartbeat"),
            (RunEvent::WorkerReturned { round, worker }, "round 3: w2 is back"),
        ]);
    }

    #[test]
    fn round_events_are_formatted() {
        let round = 3;
        let nine: Vec<String> = (0..9).map(|i| format!("w{i}")).collect();
        assert_lines(&[
            (
                RunEvent::RoundOpened { round, cohort: owned(&["a", "b"]), deadline_s: 60 },
                "round 3: 2 workers (a, b), deadline 60 s",
            ),
            (
                RunEvent::RoundOpened { round, cohort: nine, deadline_s: 60 },
                "round 3: 9 workers (w0, w1, w2, w3, w4, w5, w6, w7 and 1 more), deadline 60 s",
            ),
            (
                RunEvent::Late { round, workers: owned(&["a", "b"]), stuck: vec![] },
                "round 3: its deadline passed without a, b",
            ),
            (
                RunEvent::Late { round, workers: owned(&["a", "b"]), stuck: owned(&["b"]) },
                "round 3: its deadline passed without a, b (without progress: b)",
            ),
            (
                RunEvent::WorkerStuck { round, worker: "b".into(), seconds: 30 },
                "round 3: b is connected but has made no progress for 30 s",
            ),
            (
                RunEvent::SchemaAgreed {
                    sites: owned(&["a", "b"]),
                    columns: 2,
                    inputs: 3,
                    predicts: "ill".into(),
                    classes: owned(&["no", "yes"]),
                    notes: owned(&["column age is left out: b has none"]),
                    typed_notes: Vec::new(),
                },
                "a, b agree on their data: 2 columns as 3 inputs, ill: no, yes; column age is left out: b has none",
            ),
            (
                RunEvent::SchemaAgreed {
                    sites: owned(&["a"]),
                    columns: 0,
                    inputs: 44,
                    predicts: "next character".into(),
                    classes: vec![],
                    notes: vec![],
                    typed_notes: Vec::new(),
                },
                "a agree on their data: 44 inputs, next character",
            ),
            (
                RunEvent::MetricMissing { round, metric: "f2".into(), measured: owned(&["loss", "f1"]) },
                "round 3: `evaluation.best` asks for `f2`, which was not measured; available metrics: loss, f1",
            ),
            (
                RunEvent::RoundShort { round, updates: 1, needed: 3, substitutes: vec![] },
                "round 3: only 1 of 3 updates; no other workers are available",
            ),
            (
                RunEvent::RoundShort { round, updates: 1, needed: 3, substitutes: owned(&["c"]) },
                "round 3: only 1 of 3 updates; also assigned: c",
            ),
            (
                RunEvent::RoundCommitted { round, participants: 2, model_digest: Digest::hash(b"") },
                "round 3: committed with 2 updates, model af1349b9f5f9",
            ),
        ]);
    }

    #[test]
    fn a_missing_metric_is_reported_once() {
        let evaluation = |metric: &str| -> EvaluationSpec {
            let best = serde_json::json!({ "metric": metric });
            serde_json::from_value(serde_json::json!({ "federated": true, "every": 2, "best": best }))
                .unwrap()
        };
        let message = |round: u64, metric: &str| {
            let others = BTreeMap::from([("f1".to_owned(), 0.75)]);
            let line =
                RoundMetrics { federated_loss: Some(0.5), eval_metrics: others, ..metrics(round, 0.5) };
            line.missing_metric_event(&evaluation(metric)).map(|event| super::line(&event))
        };
        assert!(message(1, "f2").unwrap().contains("`f2`, which was not measured; available metrics: loss"));
        assert_eq!(
            [message(3, "f2"), message(1, "f1"), message(1, "loss"), message(1, "train_loss")],
            [const { None }; 4]
        );
    }
}
