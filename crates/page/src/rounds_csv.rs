//! The metrics of a run's rounds, with all their digits, for a spreadsheet.

use crate::{RunEvaluations, describe::parse_metrics};
use algorithms::evaluation::{ACCURACY, LOSS};
use analyses::report::{Cell, Table};
use proto::v1::RunDetail;
use std::collections::BTreeSet;

/// Returns one row per round. Columns have the names of the JSON fields, and `coverage` states the sites and rows behind
/// the federated figures.
pub fn rounds_csv(detail: &RunDetail) -> Table {
    let (records, evaluations) = (parse_metrics(&detail.metrics), RunEvaluations::parse(&detail.metrics));
    let custom: BTreeSet<&str> =
        records.iter().flat_map(|record| record.eval_metrics.keys()).map(String::as_str).collect();
    let fixed = [
        "round",
        "train_loss",
        "eval_loss",
        "eval_accuracy",
        "federated_loss",
        "federated_accuracy",
        "epsilon",
    ];
    let columns: Vec<&str> = fixed.into_iter().chain(custom.iter().copied()).chain(["coverage"]).collect();
    let mut table = Table::new("metrics", "", &columns);
    for record in &records {
        let fixed = [
            record.train_loss,
            record.eval_loss,
            record.eval_accuracy,
            record.federated_loss,
            record.federated_accuracy,
            record.epsilon,
        ];
        let values =
            fixed.into_iter().chain(custom.iter().map(|name| record.eval_metrics.get(*name).copied()));
        let mut row = vec![Cell::Count(record.round)];
        row.extend(values.map(|value| value.map_or(Cell::Empty, Cell::Number)));
        let coverage =
            evaluations.row_label(record.round, [ACCURACY, LOSS].into_iter().chain(custom.iter().copied()));
        row.push(coverage.map_or(Cell::Empty, Cell::Text));
        table.rows.push(row);
    }
    table
}
