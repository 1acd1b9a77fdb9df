//! Balances the rows that were read against those that were used.

use crate::{ResultSummary, text::left_out};
use causes::{Code, RowTally};

/// From one in this many rows, dropping those with missing or unreadable values is a warning.
pub(crate) const MANY_DROPPED: u64 = 10;

pub(crate) fn set_rows(summary: &mut ResultSummary, rows: RowTally) {
    summary.check_rows("the run", &rows);
    let is_fault =
        |code: &str| [Code::MissingValue, Code::UnreadableRows].iter().any(|fault| fault.name() == code);
    let faults: Vec<_> = rows.left_out.iter().filter(|part| is_fault(&part.code)).cloned().collect();
    let dropped = faults.iter().map(|part| part.rows).fold(0, u64::saturating_add);
    let wanted = dropped.saturating_add(rows.used).saturating_add(rows.held_out);
    if dropped > 0 && dropped.saturating_mul(MANY_DROPPED) >= wanted {
        let percent = 100.0 * dropped as f64 / wanted as f64;
        let text = format!(
            "{percent:.0} % of the rows are left out, which may bias the result: {}",
            left_out(&faults)
        );
        summary.warn(Code::RowsDropped, text);
    }
    summary.rows = Some(rows);
}

pub(crate) fn check_rows(summary: &mut ResultSummary, reader: &str, rows: &RowTally) {
    if let Some(read) = rows.read.filter(|read| *read != rows.explained()) {
        let text = format!(
            "{reader} read {read} rows, but {} are used, held out or left out for a reason",
            rows.explained()
        );
        summary.warn(Code::Unexplained, text);
    }
}
