//! Explains why an evaluation produced no metrics, or lacks those of some workers.
//!
//! A worker's own explanation is quoted as received. The worker has already reduced it to what its owner's policy
//! allows.

use crate::{
    ModelHost,
    fleet::command::CentralEvaluation,
    machine::{FederatedEvaluation, MissingScores, RoundMachine, RunOutcome},
    store::{RunRecord, Store},
};
use algorithms::evaluation::EvaluationSummary;
use proto::{alert::AlertKind, v1::RunAlert};
use spec::{EvaluationSpec, RunMode, RunSpec, pretrained::is_pretrained};

fn alert(worker: &str, detail: impl Into<String>, remedy: impl Into<String>) -> RunAlert {
    RunAlert::new(AlertKind::MetricMissing, worker, detail, remedy)
}

/// Explains the gaps in the coordinator's own evaluation.
pub(crate) fn explain_central(
    spec: &RunSpec,
    host: &dyn ModelHost,
    result: &Result<Option<CentralEvaluation>, String>,
) -> Option<RunAlert> {
    let data = &spec.data.name;
    let check_data = format!("check `[data.{data}]` in the coordinator's configuration");
    match result {
        Err(error) => Some(alert(
            "",
            format!("the model could not be evaluated on the coordinator: {error}"),
            check_data,
        )),
        Ok(Some(found)) => (!found.model.evaluation.loss_sum.is_finite()).then(|| {
            let detail = "the loss on the coordinator's held-out set is not finite";
            alert("", detail, "if training has diverged, lower `local.lr`")
        }),
        // The workers supply the metrics, or the model has none.
        Ok(None) if spec.evaluation.federated || !spec.model.has_inputs() => None,
        Ok(None) => Some(no_evaluation_warning(spec, host).map_or_else(
            || {
                alert(
                    "",
                    format!("the model is not evaluated, because `{data}` has no held-out examples"),
                    check_data,
                )
            },
            |warning| alert("", warning, ""),
        )),
    }
}

/// Explains the gaps in a federated evaluation.
pub(crate) fn explain_federated(
    spec: &RunSpec,
    machine: &RoundMachine,
    found: &FederatedEvaluation,
    summary: &EvaluationSummary,
) -> Vec<RunAlert> {
    let mut alerts = Vec::new();
    if found.reported == 0 && found.missing.is_empty() {
        let detail =
            "the workers' metrics are missing, because no worker was connected during the evaluation";
        alerts.push(alert("", detail, "see `starling worker list`"));
    }
    let is_regression = spec.data.schema.as_ref().is_some_and(|schema| schema.quantity().is_some());
    // If several sites all withhold them, no figure is partial, and the summary names the key.
    let is_unanimous =
        spec.external().is_none() && found.reported > 1 && found.without_details == found.reported;
    if spec.evaluation.details && found.without_details > 0 && !is_regression && !is_unanimous {
        // The workers are not named, because that would reveal which site has a rare class.
        let detail = format!(
            "per-class results leave out {} of {} workers; a site withholds them if a class has fewer held-out records \
             than its `policy.min_records` or if `policy.score_histograms` is false, and some custom models have none",
            found.without_details, found.reported
        );
        alerts.push(alert("", detail, ""));
    }
    let withheld = algorithms::evaluation::Omission::Policy.to_string();
    // Allowed text match: finds a repeated value, whatever its wording.
    let notes = summary.notes.iter().filter(|note| !(is_unanimous && note.ends_with(&withheld)));
    alerts.extend(notes.map(|note| alert("", note, "")));
    alerts.extend(found.missing.iter().map(|(worker, why)| {
        let timeout;
        let (cause, remedy) = match why {
            MissingScores::Withheld(reason) => (reason.as_str(), ""),
            MissingScores::Empty => {
                ("it made no predictions", "its owner should check its held-out data and its log")
            }
            MissingScores::Invalid => (
                "its loss is not finite, or its totals are impossible",
                "check whether training has diverged",
            ),
            MissingScores::NoReport if machine.is_connected(worker) => {
                let (seconds, remedy) = match spec.evaluation.deadline_s {
                    Some(seconds) => (seconds, "if it is slow, raise `evaluation.timeout_s`"),
                    None => (
                        spec::timeouts::silence_s(spec),
                        "if it is slow, set a longer `evaluation.timeout_s`",
                    ),
                };
                timeout = format!("it did not answer within {seconds} s, or was disconnected meanwhile");
                (timeout.as_str(), remedy)
            }
            MissingScores::NoReport => ("it was disconnected", "see `starling worker list`"),
        };
        alert(worker, format!("worker `{worker}` reported no scores: {cause}"), remedy)
    }));
    alerts
}

/// Turns the successful end of an evaluation-only run into a failure if no worker reported scores. `cause` is one of
/// the explanations, if any is known.
pub(crate) fn require_scores(
    outcome: RunOutcome,
    record: &RunRecord,
    store: &Store,
    cause: Option<&RunAlert>,
) -> RunOutcome {
    if !record.spec.pipeline().is_evaluation() || outcome != RunOutcome::Finished {
        return outcome;
    }
    // Read the stored metrics, because the coordinator may have restarted since the evaluation.
    if crate::store::evaluations::read(store, &record.id, 0)
        .is_some_and(|summary| !summary.figures.is_empty())
    {
        return outcome;
    }
    let problem = match store.last_metrics(&record.id, 1) {
        Ok(lines) if lines.iter().any(proto::event::RoundMetrics::has_federated_scores) => return outcome,
        Ok(_) => {
            let cause = cause.map_or_else(String::new, |alert| format!(" ({})", alert.detail));
            format!("no worker reported scores that may be shown{cause}")
        }
        Err(error) => format!("its scores cannot be read: {error}"),
    };
    let text = format!("{problem}; fix the cause, then repeat `starling run submit`");
    RunOutcome::Failed(causes::PublicMessage::new(causes::Code::NoScores, text))
}

/// Returns whether federated evaluation is allowed. Its noise protects records, and not whole sites.
pub(crate) fn allows_federated_evaluation(spec: &RunSpec) -> bool {
    spec.privacy.as_ref().is_none_or(|privacy| {
        privacy.unit() == privacy::PrivacyUnit::Record && privacy.participation().is_none()
    })
}

/// Returns a warning if the run file relies on central evaluation but the coordinator cannot evaluate the
/// model.
pub(crate) fn no_evaluation_warning(spec: &RunSpec, host: &dyn ModelHost) -> Option<String> {
    let EvaluationSpec { every, central, federated, .. } = spec.evaluation;
    let has_scores = spec.mode == RunMode::Federated && spec.model.has_inputs();
    if every == 0 || !central || federated || !has_scores || host.can_evaluate(spec) {
        return None;
    }
    let data = &spec.data.name;
    let (why, own) = if is_pretrained(spec) {
        ("the coordinator cannot run a pretrained model".to_owned(), None)
    } else if spec.external().is_some() {
        ("the coordinator cannot run a custom model".to_owned(), None)
    } else if spec.provider().is_some() {
        ("the coordinator does not query model providers".to_owned(), None)
    } else {
        (
            format!("the coordinator has no held-out set for `{data}`"),
            Some(format!("add [data.{data}] to the coordinator's configuration")),
        )
    };
    let workers =
        allows_federated_evaluation(spec).then(|| "set `federated = true` under [evaluation]".to_owned());
    let ways: Vec<String> = workers.into_iter().chain(own).collect();
    let advice = if ways.is_empty() { String::new() } else { format!("; {}", ways.join(", or ")) };
    Some(format!(
        "this run's model will not be evaluated: {why}, and workers are not asked to evaluate it{advice}"
    ))
}
