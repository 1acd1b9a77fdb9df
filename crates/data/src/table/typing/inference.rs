//! Infers the types of a table's columns, and describes the table for schema negotiation.

use super::{
    column_type::{ColumnInference, ExclusionReason, InferenceResult},
    dates, identifiers, label,
};
use crate::{
    disclosure::{Histogram, ReportBasis, ReportRule, hash_bytes},
    table::{
        ColumnType, ParsedTable, TableOptions, TableReadError,
        diagnostics::{missing_codes, spellings::MergedSpellings},
        loading::people,
        parsing::{cell, packed::word_id},
    },
};
use causes::{Code, EscapeName, Note};
use rayon::prelude::*;
use spec::{
    ColumnRequest, ColumnRole, PredictionTarget,
    schema::{
        ColumnRemark, ColumnReport, ColumnSummary, MIN_REPORTED_ROWS, Moments, ReportedColumn,
        TableDescription, normalise_name, normalise_value,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Number of distinct values with a leading zero from which a column may hold amounts instead of codes.
const PADDED_VALUES: usize = 20;
/// With fewer rows, categories and measurements can look like identifiers, so the other sites of an analysis decide.
pub(in crate::table) const RELIABLE_ROWS: usize = 20;
/// The spreadsheet serial dates for the years 2000 to 2049.
const DAYS: std::ops::Range<f64> = 36_526.0..54_789.0;

/// The inferred type of a column.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::table) enum InferredType {
    Number {
        unit: Option<String>,
    },
    YesNo {
        words: Vec<String>,
    },
    Category {
        words: Vec<String>,
    },
    /// Every value is missing. Another site's data may still determine the type.
    Empty,
}

/// Maps a column's cells to numbers: NaN for a missing value, 0 or 1 for a boolean, and the index for a
/// category.
#[derive(Debug, Clone, Default)]
pub(in crate::table) struct CellMapping {
    /// The value of each interned word. Entry 0 is for empty cells.
    pub(in crate::table) words: Vec<f64>,
    /// The value of each numeric category code, keyed by its bits. With `None`, numbers map to themselves.
    pub(in crate::table) codes: Option<BTreeMap<u64, f64>>,
}

impl CellMapping {
    pub(in crate::table) fn value(&self, cell: f64) -> f64 {
        match (word_id(cell), &self.codes) {
            (Some(word), _) => self.words[word],
            (None, None) => cell,
            (None, Some(codes)) => codes.get(&cell.to_bits()).copied().unwrap_or(f64::NAN),
        }
    }
}

#[derive(Debug)]
struct TypedColumn {
    /// The name under which the column is reported.
    name: String,
    at: usize,
    kind: InferredType,
    meaning: CellMapping,
}

/// A table with inferred column types.
#[derive(Debug)]
pub struct TypedTable<'a> {
    sheet: &'a ParsedTable,
    label: TypedColumn,
    columns: Vec<TypedColumn>,
    /// The columns that are not used as inputs, each with the reason.
    left_out: Vec<(String, ExclusionReason)>,
    /// The columns that are left out because their names resemble others.
    similar: Vec<String>,
    /// The indices of the columns that the owner allows, but that have no usable type.
    unusable: Vec<usize>,
}

impl ParsedTable {
    /// Infers the type of each column and selects the label.
    ///
    /// # Errors
    /// Names the cell that is inconsistent with its column, or the configuration key that would resolve an
    /// ambiguity.
    pub fn infer_types(&self, keys: &TableOptions) -> Result<TypedTable<'_>, TableReadError> {
        people::locate(self.header(), keys)?;
        let at = label::find(self, keys)?;
        let indices = |key: &'static str, names: &[String]| {
            let mut unknown = names.iter().filter(|name| self.header().find_all(name).is_empty());
            unknown.try_for_each(|name| self.require(key, name).map(drop))?;
            Ok(names.iter().flat_map(|name| self.header().find_all(name)).collect::<BTreeSet<_>>())
        };
        indices("leave_out", &keys.leave_out)?;
        let only = indices("use", &keys.only)?;
        let types = keys.types.iter().map(|(name, kind)| Ok((self.require("types", name)?, *kind)));
        let types: BTreeMap<usize, ColumnType> = types.collect::<Result<_, TableReadError>>()?;
        let client = keys.key.as_deref().map(|key| self.require("key", key)).transpose()?;
        let exclusion = |index: usize| {
            if Some(index) == client {
                Some("names the client")
            } else if index == at {
                None
            } else if keys.leaves_out(&self.names()[index]) || !only.is_empty() && !only.contains(&index) {
                Some("as configured")
            } else {
                self.computed.share_a_source(index, at).then_some("has the same source as the label")
            }
        };
        let infer = |index: usize| {
            if let Some(why) = exclusion(index) {
                return Ok(InferenceResult::LeftOut(ExclusionReason::new(why)));
            }
            let is_label = index == at;
            let is_person = keys.is_person(&self.names()[index]);
            let configured = if is_person { Some(ColumnType::Person) } else { types.get(&index).copied() };
            let is_requested = only.contains(&index) || configured.is_some();
            ColumnInference { sheet: self, index, keys, is_label, configured, is_requested }.infer()
        };
        let found: Vec<_> = (0..self.names().len()).into_par_iter().map(infer).collect();
        let mut columns = Vec::new();
        let mut label = Err(String::new());
        let mut left_out = Vec::new();
        let (mut similar, mut unusable) = (Vec::new(), Vec::new());
        // Similar names are usually a mistake, so only `types` keeps a second one.
        let mut taken =
            BTreeMap::from([(normalise_name(&self.header().schema_name(at, keys)), &self.names()[at])]);
        for index in self.header().by_preference(keys) {
            let name = &self.names()[index];
            if !name.is_empty() && matches!(found[index], Ok(InferenceResult::Kept(..))) {
                taken.entry(normalise_name(&self.header().schema_name(index, keys))).or_insert(name);
            }
        }
        for ((index, name), found) in self.names().iter().enumerate().zip(found) {
            let found = found
                .map_err(|error| if index == at { label::explain(error, self, at, keys) } else { error });
            let shown = if name.is_empty() { "(no name)".to_owned() } else { name.clone() };
            let reported = self.header().schema_name(index, keys);
            match found? {
                InferenceResult::Kept(kind, meaning) if index == at => {
                    label = Ok(TypedColumn { name: reported, at, kind, meaning });
                }
                InferenceResult::LeftOut(why) if index == at => label = Err(why.text),
                InferenceResult::Kept(InferredType::Empty, _) if name.is_empty() => {}
                InferenceResult::Kept(..) if name.is_empty() => {
                    left_out.push((shown, ExclusionReason::new("has no name in the header")));
                }
                InferenceResult::Kept(kind, meaning) => {
                    let first = taken[&normalise_name(&reported)];
                    if first == name || types.contains_key(&index) {
                        columns.push(TypedColumn { name: reported, at: index, kind, meaning });
                    } else {
                        let why = format!(
                            "rename or declare it: only case or punctuation sets it apart from {first}"
                        );
                        left_out.push((shown, ExclusionReason::new(why)));
                        similar.push(reported);
                    }
                }
                InferenceResult::LeftOut(why) => {
                    unusable.extend(exclusion(index).is_none().then_some(index));
                    left_out.push((shown, why));
                }
            }
        }
        let label = label.map_err(|why| {
            let name = &self.names()[at];
            let text = format!(
                "column {name} cannot be predicted ({why}): set `label`, or the column's type in `types`"
            );
            label::explain(TableReadError::new("label", text), self, at, keys)
        })?;
        let typed = TypedTable { sheet: self, label, columns, left_out, similar, unusable };
        if typed.columns.is_empty() {
            let text =
                "has no column to learn from; it needs a column of numbers or categories besides the label";
            let error = TableReadError::new("use", text);
            return Err(typed
                .left_out_note()
                .into_iter()
                .fold(error, |error, note| error.with_advice(note.text())));
        }
        Ok(typed)
    }
}

impl TypedTable<'_> {
    /// Returns a note that calls the label a guess, unless the owner configured it.
    pub(in crate::table) fn label_note(&self, keys: &TableOptions) -> Option<Note> {
        label::guess_note(self.sheet, self.label.at, keys).map(Note::remark)
    }

    /// Returns the named columns that are left out because they seem to identify records.
    pub(in crate::table) fn identifiers(&self) -> impl Iterator<Item = &str> {
        let found = self
            .left_out
            .iter()
            .filter(move |(name, why)| why.is_identifier && self.sheet.names().contains(name));
        found.map(|(name, _)| name.as_str())
    }

    /// Returns the numbers of rows and inputs.
    pub(super) fn shape(&self) -> (usize, usize) {
        (self.sheet.len(), self.columns.len())
    }

    /// Returns the name, the type and the values of an input. The label follows the last input.
    pub(super) fn typed_column(&self, index: usize) -> (&str, &InferredType, impl Iterator<Item = f64>) {
        let column = self.columns.get(index).unwrap_or(&self.label);
        let values = self.sheet.column(column.at).cells.iter().map(|cell| column.meaning.value(cell));
        (&column.name, &column.kind, values)
    }

    fn numeric_columns(&self) -> impl Iterator<Item = &TypedColumn> {
        self.columns
            .iter()
            .chain([&self.label])
            .filter(|column| matches!(column.kind, InferredType::Number { .. }))
    }

    /// Returns a warning for the data owner about each column that seems to have a code for missing values.
    pub(in crate::table) fn missing_code_warnings(&self) -> Vec<Note> {
        let numeric: Vec<_> = self.numeric_columns().collect();
        numeric.par_iter().filter_map(|column| missing_codes::warning(self.sheet, column.at)).collect()
    }

    fn left_out_note(&self) -> Option<Note> {
        let each: Vec<String> =
            self.left_out.iter().map(|(name, why)| format!("{name} ({})", why.text)).collect();
        let names = self.left_out.iter().map(|(name, _)| name);
        (!each.is_empty()).then(|| Note::remark(format!("left out: {}", each.join(", "))).in_columns(names))
    }

    /// Returns notes for the data owner on columns that are left out or may have the wrong type.
    pub(in crate::table) fn notes(&self, keys: &TableOptions) -> Vec<Note> {
        let name = |column: &TypedColumn| self.sheet.names()[column.at].as_str();
        let configured: BTreeSet<usize> =
            keys.types.keys().filter_map(|name| self.sheet.find(name)).collect();
        let inferred = || self.columns.iter().filter(|column| !configured.contains(&column.at));
        let names = |is_listed: &dyn Fn(&TypedColumn) -> bool| -> Vec<&str> {
            inferred().filter(|column| is_listed(column)).map(name).collect()
        };
        let is_plain = |column: &TypedColumn| matches!(column.kind, InferredType::Number { unit: None });
        let is_day = |x: f64| x.is_nan() || x.fract() == 0.0 && DAYS.contains(&x);
        let dates =
            names(&|column| is_plain(column) && self.sheet.column(column.at).cells.iter().all(is_day));
        let codes = names(&|column| is_plain(column) && identifiers::is_code_name(name(column)));
        let padded = names(&|column| {
            let words = self.sheet.column(column.at).used_words();
            let mut padded = words.filter(|(_, word)| identifiers::has_leading_zero(word));
            padded.nth(PADDED_VALUES).is_some() && !identifiers::is_code_name(name(column))
        });
        let mut notes: Vec<Note> = self.left_out_note().into_iter().collect();
        // Loading warns about the columns in the schema, which omits one whose spellings merge into a single value.
        let merged = inferred()
            .filter(|column| matches!(&column.kind, InferredType::Category { words } if words.len() == 1));
        notes.extend(
            merged.filter_map(|column| MergedSpellings::find(self.sheet, column.at, keys).warning(&[])),
        );
        let mut warn = |columns: &[&str], doubt: &str| {
            let text = format!("{} {doubt}", columns.join(", "));
            notes.push(Note::warning(Code::DoubtfulType, text).in_columns(columns));
        };
        if !dates.is_empty() {
            warn(&dates, "may be a spreadsheet's dates: exclude them with `exclude`");
        }
        if let Some(first) = codes.first() {
            let setting = ColumnType::Category.setting(first);
            warn(&codes, &format!("is read as a quantity: if it holds codes, set {setting}"));
        }
        if let Some(first) = padded.first() {
            let setting = ColumnType::Number.setting(first);
            let doubt = "is read as categories because of its leading zeros";
            warn(&padded, &format!("{doubt}: if it holds quantities, set {setting}"));
        }
        notes
    }

    /// Describes the table for local use. The result lists every class and may reveal cells, so use
    /// [`DataSource::describe_for_schema`](crate::DataSource::describe_for_schema) for other machines.
    pub fn describe(&self, site: &str) -> TableDescription {
        TableDescription {
            site: site.to_owned(),
            label: self.describe_column(&self.label, true),
            columns: self.columns.par_iter().map(|column| self.describe_column(column, false)).collect(),
            is_ordered: false,
            reports: Vec::new(),
        }
    }

    fn describe_column(&self, column: &TypedColumn, label: bool) -> ReportedColumn {
        let values = || self.sheet.column(column.at).cells.iter().map(|cell| column.meaning.value(cell));
        let moments = || {
            let moments = Moments::from_values(values());
            if moments.count < MIN_REPORTED_ROWS { Moments::default() } else { moments }
        };
        let summary = match &column.kind {
            InferredType::Number { unit } => ColumnSummary::Number { unit: unit.clone(), moments: moments() },
            InferredType::YesNo { words } => {
                // The sum of a boolean column is its number of true values.
                let mut moments = moments();
                let yes = moments.mean_and_deviation().map_or(0.0, |(mean, _)| mean * moments.count as f64);
                if yes.min(moments.count as f64 - yes).round() < MIN_REPORTED_ROWS as f64 {
                    moments = Moments::default();
                }
                ColumnSummary::YesNo { values: words.clone(), moments }
            }
            InferredType::Empty => ColumnSummary::Empty {},
            InferredType::Category { words } => {
                let mut counts = vec![0; words.len()];
                values().filter(|x| !x.is_nan()).for_each(|x| counts[x as usize] += 1);
                let summary =
                    words.iter().zip(counts).filter(|(_, count)| label || *count >= MIN_REPORTED_ROWS);
                ColumnSummary::Category { values: summary.map(|(word, _)| word.clone()).collect() }
            }
        };
        ReportedColumn { name: column.name.clone(), told: summary }
    }

    /// Describes a table for other machines. Also returns the basis of each input column, of the label, and of each report that has values.
    pub(in crate::table) fn disclose(
        &self,
        site: &str,
        keys: &TableOptions,
        rule: ReportRule<'_>,
    ) -> (TableDescription, Vec<ReportBasis>) {
        let (columns, mut bases): (Vec<_>, Vec<_>) =
            self.columns.par_iter().map(|column| self.disclose_column(column, rule)).unzip();
        let (label, basis) = self.disclose_column(&self.label, rule);
        let merged = self.columns.iter().chain([&self.label]).filter(|column| {
            matches!(column.kind, InferredType::Category { .. })
                && MergedSpellings::find(self.sheet, column.at, keys).is_reportable(rule)
        });
        let mut reports: Vec<_> =
            merged.map(|column| ColumnRemark::MergedSpellings.about(&column.name)).collect();
        let numeric: Vec<_> = self.numeric_columns().collect();
        reports.par_extend(
            numeric
                .par_iter()
                .filter_map(|column| missing_codes::remark(self.sheet, column.at, &column.name, rule)),
        );
        reports.extend(self.similar.iter().map(|name| ColumnRemark::SimilarName.about(name)));
        reports.extend(self.unusable.iter().filter_map(|at| free_text_remark(self.sheet, keys, *at, rule)));
        bases.push(basis);
        crate::table::computed::disclose_inputs(self.sheet, rule, &mut reports, &mut bases);
        (TableDescription { site: site.to_owned(), label, columns, is_ordered: false, reports }, bases)
    }

    fn disclose_column(&self, column: &TypedColumn, rule: ReportRule<'_>) -> (ReportedColumn, ReportBasis) {
        let values = || self.sheet.column(column.at).cells.iter().map(|cell| column.meaning.value(cell));
        let indices = || values().map(|x| (!x.is_nan()).then_some(x as usize));
        let (summary, mut basis, people) = match &column.kind {
            InferredType::Number { unit } => {
                let is_declared = unit.as_deref() == Some(dates::UNIT) || *unit == self.sheet.unit(column.at);
                let in_cells = unit.as_ref().filter(|_| !is_declared);
                let people = in_cells.and_then(|unit| self.people_with_unit(column.at, unit, rule));
                let unit = unit.clone().filter(|_| is_declared || people.is_some());
                let (moments, basis) = rule.sums(values());
                (ColumnSummary::Number { unit, moments }, basis, vec![people])
            }
            InferredType::YesNo { words } => {
                let people = rule.count_values(indices(), 2);
                let is_common =
                    |word: &&String| people[usize::from(cell::parse_bool(word) == Some(true))].is_some();
                let common = words.iter().filter(is_common).cloned().collect();
                let (moments, basis) = rule.sums(values());
                (ColumnSummary::YesNo { values: common, moments }, basis, people)
            }
            // A site's name does not come from its records, so even the smallest site reports it.
            InferredType::Category { words } if self.sheet.computed.is_site(column.at) => {
                (ColumnSummary::Category { values: words.clone() }, ReportBasis::default(), Vec::new())
            }
            InferredType::Category { words } => {
                let people = rule.count_values(indices(), words.len());
                let common =
                    words.iter().zip(&people).filter_map(|(word, people)| people.map(|_| word.clone()));
                let mut rows = vec![0; words.len()];
                indices().flatten().for_each(|index| rows[index] += 1);
                let hashes: Vec<u64> =
                    words.iter().map(|word| hash_bytes(normalise_value(word).as_bytes())).collect();
                let histogram = Histogram::from_words(words.iter().zip(rows));
                let basis = rule.basis(histogram, indices().map(|index| Some(hashes[index?])));
                (ColumnSummary::Category { values: common.collect() }, basis, people)
            }
            InferredType::Empty => (ColumnSummary::Empty {}, ReportBasis::default(), Vec::new()),
        };
        basis.behind_values = people.into_iter().flatten().min();
        (ReportedColumn { name: column.name.clone(), told: summary }, basis)
    }

    /// Counts the people who have a unit in their cells. Returns `None` if it is just text from a few of them.
    fn people_with_unit(&self, at: usize, unit: &str, rule: ReportRule<'_>) -> Option<u64> {
        let raw = self.sheet.column(at);
        let with_unit =
            raw.used_words().filter(|(_, word)| cell::split_unit(word).is_some_and(|bare| bare.unit == unit));
        let with_unit: BTreeSet<usize> = with_unit.map(|(word, _)| word).collect();
        rule.count_values(raw.cells.iter().map(|cell| with_unit.contains(&word_id(cell)?).then_some(0)), 1)[0]
    }
}

/// Returns the remark about an allowed column without a usable type, if enough people have text in it. A column whose
/// type the owner has set is not mentioned.
pub(in crate::table) fn free_text_remark(
    sheet: &ParsedTable,
    keys: &TableOptions,
    at: usize,
    rule: ReportRule<'_>,
) -> Option<ColumnReport> {
    let (name, raw) = (&sheet.names()[at], sheet.column(at));
    if name.is_empty() || keys.is_person(name) || keys.types.keys().any(|typed| sheet.find(typed) == Some(at))
    {
        return None;
    }
    let missing =
        raw.used_words().filter(|(_, word)| cell::is_missing_number(word) || keys.is_listed_in_gaps(word));
    let missing: BTreeSet<usize> = missing.map(|(word, _)| word).chain([0]).collect();
    let with_text = raw.cells.iter().map(|cell| (!missing.contains(&word_id(cell)?)).then_some(0));
    rule.count_values(with_text, 1)[0]
        .map(|_| ColumnRemark::FreeText.about(&sheet.header().schema_name(at, keys)))
}

/// Infers the type of one column for an analysis, and describes it for other machines. Returns `None` for an unusable
/// column that the run file does not name.
pub(in crate::table) fn disclose_alone(
    sheet: &ParsedTable,
    keys: &TableOptions,
    at: usize,
    request: Option<&ColumnRequest>,
    rule: ReportRule<'_>,
) -> Result<Option<(ReportedColumn, ReportBasis)>, TableReadError> {
    if sheet.has_private_strata(at, rule.minimum) {
        let column =
            ReportedColumn { name: sheet.header().schema_name(at, keys), told: ColumnSummary::Empty {} };
        return Ok(Some((column, ReportBasis::default())));
    }
    let (is_label, predicts) = match request.map(|request| request.role) {
        Some(ColumnRole::Groups) => (true, Some(PredictionTarget::Classes)),
        Some(ColumnRole::Target(predicts)) => (true, predicts.or(keys.predicts)),
        Some(ColumnRole::Values) | None => (false, None),
    };
    let configured = keys.types.iter().find(|(name, _)| sheet.find(name) == Some(at)).map(|(_, kind)| *kind);
    let is_requested = request.is_some() || !keys.only.is_empty() || configured.is_some();
    let keys = &TableOptions { predicts, ..keys.clone() };
    match ((ColumnInference { sheet, index: at, keys, is_label, configured, is_requested }).infer()?, request)
    {
        (InferenceResult::Kept(kind, meaning), _) => {
            let label = TypedColumn { name: sheet.header().schema_name(at, keys), at, kind, meaning };
            let table = TypedTable {
                sheet,
                label,
                columns: Vec::new(),
                left_out: Vec::new(),
                similar: Vec::new(),
                unusable: Vec::new(),
            };
            Ok(Some(table.disclose_column(&table.label, rule)))
        }
        (InferenceResult::LeftOut(_), None) => {
            let column =
                ReportedColumn { name: sheet.header().schema_name(at, keys), told: ColumnSummary::Empty {} };
            Ok((sheet.len() < RELIABLE_ROWS && configured.is_none())
                .then(|| (column, ReportBasis::default())))
        }
        (InferenceResult::LeftOut(why), Some(request)) => {
            let text = format!("column `{}` cannot be analysed", request.name.escape_name());
            // The reason may quote a cell.
            let advice = "remove it from the run file, or set its type with `types` at the site";
            Err(TableReadError::new("use", format!("{text} ({}): {advice}", why.text))
                .with_public_message(format!("{text}: {advice}")))
        }
    }
}

/// Parses formatted numbers, such as those with thousands separators, a unit or accounting brackets.
pub(in crate::table) struct NumberReader<'a> {
    pub(in crate::table) decimal: char,
    pub(in crate::table) keys: &'a TableOptions,
}

impl NumberReader<'_> {
    pub(in crate::table) fn is_missing(&self, word: &str) -> bool {
        cell::is_missing_number(word) || self.keys.is_listed_in_gaps(word)
    }

    /// Returns the number in `word` and the text next to it, which may be a unit.
    pub(in crate::table) fn read(&self, word: &str) -> Option<(f64, String)> {
        let bare = cell::split_unit(word).filter(|_| !self.is_missing(word) && !cell::is_date(word))?;
        cell::parse_number(&bare.text, self.decimal).map(|x| (x, bare.unit))
    }
}
