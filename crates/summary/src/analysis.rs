//! Adds the rows and the warnings of an analysis to its summary.

use crate::ResultSummary;
use analyses::{Report, report::Cell};
use causes::{Code, RowTally, legacy};

/// The codes of the warnings that the text of a report shows too.
pub const REPORT_CODES: [Code; 4] =
    [Code::AnalysisSuspect, Code::SiteDifference, Code::DataSuspect, Code::NotRead];

fn count(cell: &Cell) -> Option<u64> {
    if let Cell::Count(count) = cell { Some(*count) } else { None }
}

impl ResultSummary {
    /// Adds what a report states.
    pub fn add_report(&mut self, report: &Report) {
        let parts = analyses::report::standalone_parts(report);
        let notes = report.notes.iter().chain(parts.iter().flat_map(|(_, part)| &part.notes));
        self.warn_about_all(notes.filter_map(|note| legacy::report_warning(note)));
        let Some(used) = count(&report.rows_used) else { return };
        let mut rows = RowTally { used, ..RowTally::default() };
        let mut add = |code, cell: &Cell| count(cell).map(|count| rows.leave_out(code, "", count)).is_some();
        let mut is_complete = add(Code::MissingValue, &report.rows_left_out);
        for cell in report.table("filters").iter().flat_map(|table| &table.rows).filter_map(|row| row.get(1))
        {
            is_complete &= add(Code::Filtered, cell);
        }
        rows.read = is_complete.then(|| rows.explained());
        self.set_rows(rows);
    }
}
