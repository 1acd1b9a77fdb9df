//! Decodes a worker's evaluation report. The state machine checks whether its values are plausible.

use crate::machine::{Evaluated, Federated};
use algorithms::evaluation::{Cell, ConfidenceBin, Details, ScorePart};
use proto::v1::{self, CalibrationPart, ConfusionCell, EvaluationReport, PersonalScores};

/// Converts a protobuf report to the state machine's type.
pub(super) fn read(worker: &str, report: EvaluationReport) -> Evaluated {
    let EvaluationReport {
        round,
        predictions,
        correct,
        loss_sum,
        personal,
        confusion,
        calibration,
        metrics,
        scores,
        by_name,
        ..
    } = report;
    let (metrics, fault) = proto::metrics::read(&metrics);
    if let Some(error) = fault {
        tracing::warn!(worker, round, %error, "a metric is left out");
    }
    let personal = personal.map(|PersonalScores { predictions, correct, loss_sum }| Federated {
        predictions,
        correct,
        loss_sum,
    });
    let cell = |ConfusionCell { label, prediction, count }: ConfusionCell| Cell { label, prediction, count };
    let part = |told: CalibrationPart| ConfidenceBin {
        part: told.part,
        count: told.count,
        residual: told.residual,
        squares: told.squares,
        spread: told.spread,
        spread_squares: told.spread_squares,
    };
    let score = |v1::ScorePart { class, part, positive, negative }: v1::ScorePart| ScorePart {
        class,
        part,
        positive,
        negative,
    };
    let told = !(confusion.is_empty() && calibration.is_empty());
    let details = told.then(|| {
        let confusion = confusion.into_iter().map(cell).collect();
        let parts = calibration.into_iter().map(part).collect();
        Box::new(Details { confusion, parts, scores: scores.into_iter().map(score).collect() })
    });
    Evaluated { shared: Federated { predictions, correct, loss_sum }, metrics, personal, details, by_name }
}
