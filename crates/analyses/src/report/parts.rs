//! The report of a run with named analyses, which contains one report for each of them.

use super::Report;

/// Combines at least one report. The result has the kind of the first.
pub(crate) fn combine(reports: &[(String, Report)]) -> Report {
    let names: Vec<&str> = reports.iter().map(|(name, _)| name.as_str()).collect();
    Report {
        parts: reports.to_vec(),
        ..Report::new(reports[0].1.kind, format!("Analyses: {}", names.join(", ")))
    }
}

/// Returns the report of each named analysis, with the sites, tables and notes of the whole run.
pub fn standalone_parts(report: &Report) -> Vec<(String, Report)> {
    let (mut parts, notes) = (report.parts.clone(), report.own_notes());
    for (_, part) in &mut parts {
        part.sites.clone_from(&report.sites);
        part.tables.extend(report.tables.iter().cloned());
        for (sentence, note) in report.notes.iter().zip(&notes) {
            part.add_note_as(sentence.clone(), note.clone());
        }
    }
    parts
}

/// Changes the report of each analysis, given its name. For `[analysis]`, that is `report` itself.
pub fn update_parts(report: &mut Report, update: &mut dyn FnMut(&str, &mut Report)) {
    if report.parts.is_empty() {
        update("", report);
    }
    report.parts.iter_mut().for_each(|(name, part)| update(name, part));
}
