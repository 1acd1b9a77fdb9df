//! The regressions of a run side by side, as a paper shows its crude and adjusted models.

use super::{
    Cell, DisplayTable, INTERCEPT, Report, Table,
    labels::Labels,
    printable,
    spline_plot::curve_of,
    text::{EMPTY, show},
};
use crate::rounding::{compact, interval_text};

/// The name of the table in exports.
pub(super) const TABLE: &str = "models";
const REFERENCE: &str = "reference";

/// One model's cell in a row of the table.
struct Entry {
    /// Identifies the row. Labels cannot, because two terms may have the same one.
    term: String,
    label: String,
    /// Whether the run file gives the label. Another model may have the term without one.
    is_labelled: bool,
    text: String,
}

impl Entry {
    /// Returns the variable of a level such as `sex = m`.
    fn variable(&self) -> Option<&str> {
        Some(self.term.rsplit_once(" = ")?.0)
    }
}

/// One column of the table.
struct ModelColumn {
    name: String,
    title: String,
    measure: String,
    /// Each term with its estimate and interval.
    terms: Vec<Entry>,
    /// The limits of each column's groups from quantiles, which may differ between the models.
    limits: Vec<Entry>,
    rows: String,
    events: String,
}

impl ModelColumn {
    fn new(name: &str, report: &Report) -> Option<Self> {
        let table = report.table("coefficients")?;
        let ratio = table.columns.iter().find(|name| name.ends_with("_ratio"));
        let mut terms: Vec<(String, String)> = Vec::new();
        for row in 0..table.rows.len() {
            let term = table.cell(row, "term");
            let references = super::plots::references_before(report, term);
            terms.extend(references.map(|name| (name.to_owned(), REFERENCE.to_owned())));
            let Some(term) = term.text().filter(|term| *term != INTERCEPT || table.rows.len() == 1) else {
                continue;
            };
            terms.push(match curve_of(report, term) {
                Some(curve) => (curve.to_owned(), "see the curve".to_owned()),
                None => {
                    (term.to_owned(), estimate(table, row, ratio.is_some()) + &partial_sites(report, term))
                }
            });
        }
        terms.dedup();
        let (mut labels, groups) = (Labels::from_report(report), group_limits(report));
        let entry = |(term, text): (String, String)| {
            let mut label = labels.name(&term);
            // `bmi = 2` would read as a value.
            let is_group = |(column, _): &(&str, String)| term.starts_with(&format!("{column} = "));
            if groups.iter().any(is_group) {
                label = label.replacen(" = ", ", group ", 1);
            }
            let is_labelled = labels.name(&term) != term;
            Entry { term, label, is_labelled, text }
        };
        let terms = terms.into_iter().map(entry).collect();
        let limits = groups.into_iter().map(|(column, text)| Entry {
            term: format!("{column}, group limits"),
            label: format!("{}, group limits", labels.name(column)),
            is_labelled: labels.name(column) != column,
            text,
        });
        let limits = limits.collect();
        let events = report.table("fit").map_or(&Cell::Empty, |fit| fit.cell(0, "events"));
        Some(Self {
            name: printable(name),
            title: printable(&report.title),
            measure: format!("{} [95% CI]", ratio.map_or("coefficient", String::as_str).replace('_', " ")),
            terms,
            limits,
            rows: show(&report.rows_used, compact),
            events: show(events, compact),
        })
    }
}

fn estimate(table: &Table, row: usize, is_ratio: bool) -> String {
    match ["estimate", "lower", "upper"].map(|name| table.cell(row, name).number()) {
        [Some(estimate), Some(lower), Some(upper)] => {
            let values = [estimate, lower, upper];
            // Ratios on both sides of 1 get two decimals.
            let digits = if is_ratio && estimate < 0.0 { 2 } else { 3 };
            interval_text(if is_ratio { values.map(libm::exp) } else { values }, digits)
        }
        _ => show(table.cell(row, "estimate"), compact),
    }
}

/// Marks a term that a meta-analysis has pooled over only some of its sites.
fn partial_sites(report: &Report, term: &str) -> String {
    let Some(table) = report.table("heterogeneity") else { return String::new() };
    let (rows, sites) = (|| 0..table.rows.len(), |row| table.cell(row, "sites").number());
    let most = rows().filter_map(sites).fold(0.0, f64::max);
    let own = rows().find(|row| table.cell(*row, "term").text() == Some(term)).and_then(sites);
    own.filter(|own| *own < most).map_or_else(String::new, |own| format!(" ({own} of {most} sites)"))
}

/// Returns each column of `quantile_groups` with the limits between its groups.
fn group_limits(report: &Report) -> Vec<(&str, String)> {
    let Some(table) = report.table("quantile_groups") else { return Vec::new() };
    let rows: Vec<usize> = (0..table.rows.len()).collect();
    let columns = rows.chunk_by(|a, b| table.cell(*a, "column") == table.cell(*b, "column"));
    columns
        .filter_map(|rows| {
            let limits = rows.iter().filter_map(|row| table.cell(*row, "at_most").number()).map(compact);
            Some((table.cell(rows[0], "column").text()?, limits.collect::<Vec<_>>().join(", ")))
        })
        .collect()
}

/// Adds the terms of one model that `known` lacks, and keeps the levels of a variable together and in order.
fn merge<'a>(known: &mut Vec<&'a Entry>, entries: &'a [Entry]) {
    for (index, entry) in entries.iter().enumerate() {
        let position = |other: &Entry| known.iter().position(|row| row.term == other.term);
        if let Some(at) = position(entry) {
            if !known[at].is_labelled {
                known[at] = entry;
            }
            continue;
        }
        let sibling = |other: &Entry| {
            position(other).filter(|_| entry.variable().is_some() && other.variable() == entry.variable())
        };
        let after = entries[..index].last().and_then(sibling).map(|at| at + 1);
        let at = after.or_else(|| entries[index + 1..].iter().find_map(sibling));
        known.insert(at.unwrap_or(known.len()), entry);
    }
}

/// Returns one column for each named analysis with coefficients, if there are at least two.
pub(super) fn side_by_side(report: &Report) -> Option<DisplayTable> {
    let mut models: Vec<ModelColumn> =
        report.parts.iter().filter_map(|(name, part)| ModelColumn::new(name, part)).collect();
    if models.len() < 2 {
        return None;
    }
    // A run does not keep the order of its file. Crude models come before adjusted ones, unless the names are numbered.
    if !models.iter().all(|model| model.name.contains(|c: char| c.is_ascii_digit())) {
        models.sort_by_key(|model| model.terms.len());
    }
    // The terms of the smallest model come first, because they are usually the exposure.
    let mut by_size: Vec<&ModelColumn> = models.iter().collect();
    by_size.sort_by_key(|model| model.terms.len());
    let mut terms = Vec::new();
    for model in by_size {
        merge(&mut terms, &model.terms);
    }
    for model in &models {
        merge(&mut terms, &model.limits);
    }
    let line = |label: &str, cell: &dyn Fn(&ModelColumn) -> String| -> Vec<String> {
        [printable(label)].into_iter().chain(models.iter().map(cell)).collect()
    };
    let mut rows = Vec::new();
    if models.iter().any(|model| model.title != models[0].title) {
        rows.push(line("model", &|model| model.title.clone()));
    }
    rows.push(line("measure", &|model| model.measure.clone()));
    for row in terms {
        rows.push(line(&row.label, &|model| {
            let found = model.terms.iter().chain(&model.limits).find(|own| own.term == row.term);
            found.map_or_else(String::new, |own| own.text.clone())
        }));
    }
    rows.push(line("rows", &|model| model.rows.clone()));
    if models.iter().any(|model| model.events != EMPTY) {
        rows.push(line("events", &|model| model.events.clone()));
    }
    Some(DisplayTable {
        title: "Models".to_owned(),
        headings: line("", &|model| model.name.clone()),
        is_numeric: (0..=models.len()).map(|column| column > 0).collect(),
        rows,
    })
}
