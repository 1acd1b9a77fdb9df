//! Decodes a worker's evaluation report. The state machine checks whether its values are plausible.

use crate::{
    fleet::command::ActorCommand,
    machine::{Event, PredictionTotals, WorkerReport},
};
use algorithms::evaluation::{ConfidenceBin, ConfusionCell, EvaluationDetails};
use proto::{
    score_sums::SumReport,
    v1::{self, CalibrationPart, EvaluationReport, PersonalScores},
};

/// Converts a report to the command for its run.
pub(super) fn command(worker: String, report: EvaluationReport) -> ActorCommand {
    let round = report.round;
    if let Ok(offer) = serde_json::from_str(&report.sum_offer) {
        ActorCommand::ScoreSum { worker, round, report: SumReport::Offer(offer) }
    } else if report.sums.is_empty() {
        let report = decode_report(&worker, report);
        ActorCommand::Machine(Event::Evaluated { worker, round, report })
    } else {
        ActorCommand::ScoreSum { worker, round, report: SumReport::Vector(report.sums, report.by_name) }
    }
}

/// Converts a protobuf report to the state machine's type.
fn decode_report(worker: &str, report: EvaluationReport) -> WorkerReport {
    let EvaluationReport {
        round,
        predictions,
        correct,
        loss_sum,
        personal,
        confusion,
        calibration,
        metrics,
        by_name,
        withheld,
        metric_extras,
        ..
    } = report;
    let (mut metrics, fault) = proto::metrics::read(&metrics);
    proto::metrics::read_extras(&mut metrics, &metric_extras);
    if let Some(error) = fault {
        tracing::warn!(worker, round, %error, "a metric is left out");
    }
    let personal = personal.map(|PersonalScores { predictions, correct, loss_sum }| PredictionTotals {
        predictions,
        correct,
        loss_sum,
    });
    let cell = |v1::ConfusionCell { label, prediction, count }| ConfusionCell { label, prediction, count };
    let part = |has_details: CalibrationPart| ConfidenceBin {
        part: has_details.part,
        count: has_details.count,
        residual: has_details.residual,
        squares: has_details.squares,
        spread: has_details.spread,
        spread_squares: has_details.spread_squares,
    };
    let has_details = !(confusion.is_empty() && calibration.is_empty());
    let details = has_details.then(|| {
        let confusion = confusion.into_iter().map(cell).collect();
        let parts = calibration.into_iter().map(part).collect();
        Box::new(EvaluationDetails { confusion, parts })
    });
    WorkerReport {
        shared: PredictionTotals { predictions, correct, loss_sum },
        metrics,
        personal,
        details,
        by_name,
        withheld: (!withheld.is_empty()).then(|| withheld.chars().take(512).collect()),
    }
}
