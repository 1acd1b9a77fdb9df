//! Checks that tables with several rows per person name their `person` column, and keep their splits apart.

use super::DoctorReport;
use ::data::{DataSource, TableSource};
use spec::{DataSpec, PredictionTarget};
use std::collections::BTreeMap;

/// Checks each table. Another check reports those that cannot be read.
pub(super) fn check(report: &mut DoctorReport, sources: &BTreeMap<String, DataSource>) {
    for (name, source) in sources {
        let what = format!("people in data `{name}`");
        if source.person_column().is_some() {
            if let Some(warning) = shared_people(source) {
                report.warn(&what, warning, "put all rows of a person in one table, or remove `test`");
            }
            continue;
        }
        let columns = source.repeated_identifiers().unwrap_or_default();
        if !columns.is_empty() {
            let detail = format!(
                "{} may be a repeated identifier, but minimums and privacy budgets protect single rows",
                columns.join(" or ")
            );
            let kind = if matches!(source, DataSource::Table(_)) { "" } else { "`kind = \"table\"` and " };
            let advice =
                format!("if a column identifies people, set {kind}`person = \"COLUMN\"` under [data.{name}]");
            report.warn(&what, detail, &advice);
        }
    }
}

fn shared_people(source: &DataSource) -> Option<String> {
    let DataSource::Table(TableSource { test: Some(_), .. }) = source else { return None };
    let load = |predicts| source.load_both(&DataSpec { predicts, ..DataSpec::default() }).ok();
    let splits = load(None).or_else(|| load(Some(PredictionTarget::Number)))?;
    splits.train.shared_people_warning(&splits.test)
}
