//! The cells that the sites flag for their small differences, and their removal from a report.
//!
//! The flags follow a site's first sums. Their positions follow from the run file alone, so they can be masked and added.

use std::collections::{BTreeMap, BTreeSet};

use causes::{Code, Note, Severity};

use super::{
    AnalysedPart,
    audit::analysed_part,
    cells::{CellValue, ResultForm, ShownColumn},
};
use crate::{
    Column, Context, Report,
    report::{Cell, INTERCEPT, Table, update_parts},
    settings::quoted_list,
    study::Study,
    variables::Groups,
};

/// The columns of tables whose numbers say what a row is about.
const LABELS: [&str; 6] = ["time", "df", "degrees_of_freedom", "value", "reference", "sites"];
const LEFT_OUT: &str = "One or more sites have left a few incomplete rows out of all results, because comparing results with and \
                        without them would reveal those people. The owners have a list of the rows.";
const OTHER_SITES: &str = "An earlier run had other sites. Unless all sites set `policy.counts = \"pooled-across-runs\"` and `pool_levels`, every \
                           count and level that both results show is then hidden.";

/// The flags of one run, at one site or over all sites.
#[derive(Debug, Clone)]
pub struct HiddenCells {
    columns: Vec<Column>,
    parts: Vec<ShownPart>,
    /// By analysis and column.
    flagged: BTreeSet<(usize, ShownColumn, CellValue)>,
    /// Whether a cell is hidden because an earlier run had other sites.
    pub(super) has_other_sites: bool,
    pub(super) has_left_out_rows: bool,
}

#[derive(Debug, Clone)]
struct ShownPart {
    name: String,
    form: ResultForm,
    by: Option<usize>,
    columns: Vec<ShownColumn>,
}

impl HiddenCells {
    /// Creates the flags of an exact run, of which none is set.
    pub fn new(study: &Study, context: &Context) -> Self {
        let parts: Vec<_> =
            study.analyses().iter().map(|one| analysed_part(one, context, Vec::new())).collect();
        Self::for_parts(&context.columns, &parts)
    }

    pub(super) fn for_parts(columns: &[Column], parts: &[AnalysedPart]) -> Self {
        let shown = |part: &AnalysedPart| ShownPart {
            name: part.name.clone(),
            form: part.layout.form,
            by: part.layout.by,
            columns: part.shown_columns(),
        };
        Self {
            columns: columns.to_vec(),
            parts: parts.iter().map(shown).collect(),
            flagged: BTreeSet::new(),
            has_other_sites: false,
            has_left_out_rows: false,
        }
    }

    pub(super) fn hide(&mut self, part: usize, shown: ShownColumn, value: CellValue) {
        self.flagged.insert((part, shown, value));
    }

    /// A cell that is hidden over all rows is also hidden in each group, because the groups add up to it.
    pub(super) fn is_hidden(&self, part: usize, shown: ShownColumn, value: CellValue) -> bool {
        [shown, ShownColumn { by: None, ..shown }]
            .iter()
            .any(|&shown| self.flagged.contains(&(part, shown, value)))
    }

    /// Returns whether no cell is flagged.
    pub fn is_empty(&self) -> bool {
        self.flagged.is_empty()
    }

    /// Returns whether any site has left out rows.
    pub fn has_left_out_rows(&self) -> bool {
        self.has_left_out_rows
    }

    fn cells(&self) -> impl Iterator<Item = (usize, ShownColumn, CellValue)> {
        self.parts.iter().enumerate().flat_map(move |(index, part)| {
            part.columns.iter().flat_map(move |&shown| {
                let levels = (0..self.columns[shown.column].levels().len().max(2)).map(CellValue::Level);
                levels
                    .chain([CellValue::Present, CellValue::Missing, CellValue::Bins])
                    .map(move |value| (index, shown, value))
            })
        })
    }

    /// Returns one site's words.
    pub fn words(&self) -> Vec<i64> {
        let cells = self.cells().map(|cell| self.flagged.contains(&cell));
        [self.has_other_sites, self.has_left_out_rows].into_iter().chain(cells).map(i64::from).collect()
    }

    /// Returns the positions of the words that are set.
    pub fn positions(words: &[i64]) -> BTreeSet<usize> {
        (0..words.len()).filter(|&position| words[position] != 0).collect()
    }

    /// Sets the flags at the `positions` of [`Self::words`].
    #[must_use]
    pub fn with_positions(mut self, positions: &BTreeSet<usize>) -> Self {
        let set = self.cells().zip(2..).filter(|(_, position)| positions.contains(position));
        let flagged = set.map(|(cell, _)| cell).collect();
        (self.flagged, self.has_other_sites, self.has_left_out_rows) =
            (flagged, positions.contains(&0), positions.contains(&1));
        self
    }

    /// Returns the name of each analysis with flags, and the columns that they are in.
    pub fn flagged_columns(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut found: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (part, shown, _) in &self.flagged {
            found.entry(&*self.parts[*part].name).or_default().insert(&*self.columns[shown.column].name);
        }
        found
    }

    /// Hides the flagged cells and whatever would give them back, and says why.
    pub fn apply(&self, report: &mut Report) {
        let columns = self.flagged_columns();
        update_parts(report, &mut |name, report| {
            let Some(index) = self.parts.iter().position(|part| part.name == name) else { return };
            let before = report.clone();
            self.hide_part(index, report);
            if *report == before {
                return;
            }
            let text = format!(
                "Some results for {} are hidden. They differ from those of another analysis by only a few people, whom \
                 comparing the two would reveal.{}",
                quoted_list(&columns[name]),
                if before.model.is_some() {
                    " The model and its covariance matrix are not exported."
                } else {
                    ""
                }
            );
            report.add_note(
                Note::new(Code::DisclosureRule, Severity::Note, text)
                    .in_columns(columns[name].iter().copied()),
            );
        });
        for (_, text) in [(self.has_other_sites, OTHER_SITES), (self.has_left_out_rows, LEFT_OUT)]
            .into_iter()
            .filter(|it| it.0)
        {
            report.add_note(Note::new(Code::DisclosureRule, Severity::Note, text));
        }
    }

    fn hide_part(&self, index: usize, report: &mut Report) {
        let mut by_column: BTreeMap<ShownColumn, Vec<CellValue>> = BTreeMap::new();
        for &(_, shown, value) in self.flagged.iter().filter(|(part, ..)| *part == index) {
            by_column.entry(shown).or_default().push(value);
        }
        let part = &self.parts[index];
        for (shown, values) in by_column {
            let column = &self.columns[shown.column];
            match part.form {
                _ if part.by == Some(shown.column) => hide_groups(report, column, &values),
                ResultForm::Model => hide_terms(report, column, &values),
                _ => hide_summary_cells(report, column, &values, shown.by.is_some()),
            }
        }
    }
}

fn level_names<'a>(column: &'a Column, values: &[CellValue]) -> Vec<&'a str> {
    let levels = column.levels().into_iter().enumerate();
    levels.filter(|(code, _)| values.contains(&CellValue::Level(*code))).map(|(_, level)| level).collect()
}

/// Hides the numbers for which `is_hidden` holds, given a function for the texts of their row and the name of their column.
fn hide_where(table: &mut Table, is_hidden: impl Fn(&dyn Fn(&str) -> Option<String>, &str) -> bool) {
    for row in 0..table.rows.len() {
        let text = |name: &str| table.cell(row, name).text().map(str::to_owned);
        let hidden: Vec<bool> = table
            .columns
            .iter()
            .map(|name| !LABELS.contains(&name.as_str()) && is_hidden(&text, name))
            .collect();
        for (cell, _) in table.rows[row]
            .iter_mut()
            .zip(hidden)
            .filter(|(cell, is_hidden)| *is_hidden && cell.number().is_some())
        {
            *cell = Cell::Hidden;
        }
    }
}

fn hide_groups(report: &mut Report, by: &Column, values: &[CellValue]) {
    let groups: Vec<String> =
        level_names(by, values).iter().map(|level| format!("{} = {level}", by.name)).collect();
    for table in &mut report.tables {
        // Any other table compares the groups.
        let has_groups = table.columns.iter().any(|name| name == "group");
        let is_result = table.name != "filters";
        hide_where(table, |text, _| {
            is_result && (!has_groups || text("group").is_some_and(|group| groups.contains(&group)))
        });
    }
    report.curves.retain(|curve| !groups.contains(&curve.group));
    report.histograms.retain(|histogram| !groups.contains(&histogram.group));
}

fn hide_summary_cells(report: &mut Report, column: &Column, values: &[CellValue], is_in_groups: bool) {
    let (levels, is_numeric) = (level_names(column, values), column.levels().is_empty());
    let hides_missing = values.contains(&CellValue::Missing) || values.contains(&CellValue::Present);
    let hides_statistics = values.iter().any(|value| !matches!(value, CellValue::Missing | CellValue::Bins));
    let is_in_scope = |group: &str| !is_in_groups || group != Groups::OVERALL;
    for table in &mut report.tables {
        let name = table.name.clone();
        hide_where(table, |text, heading| {
            let is_about_column = text("column").as_ref() == Some(&column.name)
                && text("group").is_none_or(|group| is_in_scope(&group));
            is_about_column
                && match (name.as_str(), heading) {
                    ("summary", "missing") => hides_missing,
                    ("summary", "count" | "percent") if is_numeric => hides_missing,
                    ("summary", "count" | "percent") => {
                        text("level").is_some_and(|level| levels.contains(&level.as_str()))
                    }
                    ("summary" | "differences", _) => hides_statistics,
                    _ => hides_missing || hides_statistics,
                }
        });
    }
    report.histograms.retain(|histogram| histogram.column != column.name || !is_in_scope(&histogram.group));
}

/// Returns whether the name of a term, such as `factor(stage) = 2:age`, has the words of a column's name.
fn mentions(term: &str, column: &str) -> bool {
    let words = |name: &str| -> Vec<String> {
        name.split(|c: char| !c.is_alphanumeric() && c != '_')
            .filter(|word| !word.is_empty())
            .map(str::to_lowercase)
            .collect()
    };
    let column = words(column);
    column.is_empty() || words(term).windows(column.len()).any(|window| window == column)
}

fn hide_terms(report: &mut Report, column: &Column, values: &[CellValue]) {
    let has_level = |term: &str, level: &str| {
        mentions(term, &column.name)
            && (term.ends_with(&format!(" = {level}")) || term.contains(&format!(" = {level}:")))
    };
    let levels = level_names(column, values);
    let terms = report.table("coefficients").map_or_default(|table| {
        (0..table.rows.len())
            .filter_map(|row| table.cell(row, "term").text().map(str::to_owned))
            .collect::<Vec<_>>()
    });
    if terms.is_empty() {
        return;
    }
    // Every coefficient of a column depends on its reference, which has no term. The intercept gives the outcome's total.
    let has_reference =
        levels.is_empty() || levels.iter().any(|level| !terms.iter().any(|term| has_level(term, level)));
    let has_levels = values.iter().any(|value| matches!(value, CellValue::Level(_)));
    let is_hidden = |term: &str| match term {
        INTERCEPT => has_reference,
        "(global)" => true,
        _ if has_reference || !term.contains(" = ") => has_levels && mentions(term, &column.name),
        _ => levels.iter().any(|level| has_level(term, level)),
    };
    report.tables.retain(|table| table.name != "covariance");
    for table in &mut report.tables {
        let is_fit = ["fit", "intervals"].contains(&table.name.as_str());
        hide_where(table, |text, _| is_fit || text("term").is_some_and(|term| is_hidden(&term)));
    }
    report.model = None;
}
