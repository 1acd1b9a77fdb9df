//! Describes the columns that a run's expressions read, before derived variables replace them and filters drop rows.

use super::{
    inputs::TypedInput,
    plan::{Stage, TablePlan},
};
use crate::{
    disclosure::{Histogram, ReportBasis, ReportRule, hash_bytes},
    table::{
        ParsedTable, TableOptions,
        diagnostics::{declarations, missing_codes},
        parsing::{cell, packed::word_id},
        typing::units::is_plain_unit,
    },
};
use expressions::{Type, Value};
use spec::schema::{
    ColumnFinding, ColumnRemark, ColumnReport, ColumnSummary, InputReport, is_same_name, normalise_value,
};
use std::collections::{BTreeMap, BTreeSet};

/// A column with more distinct values is not reported as codes.
const MAX_CODES: usize = 12;

/// One input over all rows of the file. It stays at the site.
#[derive(Debug)]
pub(super) struct InputValues {
    name: String,
    report: Report,
    values: Vec<String>,
    /// Each row's index in `values`.
    rows: Vec<Option<u8>>,
}

/// What is reported about an input.
#[derive(Debug, Clone, Copy)]
enum Report {
    Input(InputReport),
    /// The remark is made if enough people have the only value.
    Remark(ColumnRemark),
    /// The only value is the column's unit.
    Unit,
    /// The values are constants of the expressions, of which the rare ones are reported.
    Constants,
}

impl From<super::suspect_rows::SuspectRows> for InputValues {
    fn from(suspect: super::suspect_rows::SuspectRows) -> Self {
        Self {
            name: suspect.name,
            report: Report::Remark(suspect.remark),
            values: vec![String::new()],
            rows: suspect.rows.into_iter().map(|is_suspect| is_suspect.then_some(0)).collect(),
        }
    }
}

/// Records the inputs of the run's expressions. `sheet` must still have all slots and rows.
pub(super) fn record(
    sheet: &ParsedTable,
    keys: &TableOptions,
    plan: &TablePlan,
    excluded_by: &[u8],
) -> Vec<InputValues> {
    let derived = || plan.variables.iter().filter(|step| step.stage == Stage::Derived);
    let first_derived = plan.slots.len() - derived().count();
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for step in derived().chain(&plan.filters) {
        for (name, input) in step.expression.columns().iter().zip(&step.inputs) {
            let slot = input.slot;
            if slot >= first_derived || sheet.computed.is_site(slot) || !seen.insert(slot) {
                continue;
            }
            // Only a column that is merely copied can fail here, and its copy is checked like any column.
            let typed = TypedInput::new(sheet, slot, keys, sheet.computed.column_type(slot), step, input);
            let Some(typed) = typed.ok().filter(|typed| typed.kind != Type::Date) else { continue };
            let declared = plan.run.declared.iter().find(|(other, _)| is_same_name(other, name));
            // The declaration of a replaced column describes the derived variable.
            let declared = declared
                .map(|(_, variable)| variable)
                .filter(|variable| variable.kind().is_some() && plan.output.contains(&slot));
            let mut add =
                |report, values, rows| found.push(InputValues { name: name.clone(), report, values, rows });
            let mut has_many_values = false;
            match declared {
                None => {
                    let (values, rows) = codes(&typed).unwrap_or_default();
                    has_many_values = values.is_empty();
                    add(Report::Input(InputReport::Codes), values, rows);
                }
                Some(variable) if !plan.filters.is_empty() => {
                    let rows = declarations::check(sheet, keys, slot, variable).unwrap_or_default();
                    add(
                        Report::Input(InputReport::Contradiction),
                        vec!["contradicted".to_owned()],
                        rows.iter().map(|row| row.map(|_| 0)).collect(),
                    );
                }
                Some(_) => {}
            }
            let uses = || {
                derived().chain(&plan.filters).flat_map(|step| {
                    (0..step.inputs.len())
                        .filter(move |index| step.inputs[*index].slot == slot)
                        .map(move |index| (step, index))
                })
            };
            if typed.kind == Type::Number {
                if let Some((unit, rows)) = stated_unit(sheet, slot).filter(|_| declared.is_none()) {
                    add(Report::Unit, vec![unit], rows);
                }
                let is_ignored = |code: &f64| uses().any(|(step, index)| !handles(step, index, *code));
                if let Some(code) = missing_codes::candidate(sheet, slot).filter(is_ignored) {
                    let passes = |row: usize, step: &super::plan::Computation| {
                        let own = sheet.names().iter().rposition(|name| {
                            *name == step.name && analyses::study::row_filter::is_row_filter(name)
                        });
                        own.is_none_or(|filter| {
                            sheet.cell_text(filter, row).is_some_and(|answer| answer == "yes")
                        })
                    };
                    let is_kept = |row: usize| {
                        excluded_by.get(row).is_none_or(|filter| *filter == 0)
                            && uses().any(|(step, _)| passes(row, step))
                    };
                    let rows = typed
                        .raw
                        .cells
                        .iter()
                        .enumerate()
                        .map(|(row, cell)| (cell == code && is_kept(row)).then_some(0))
                        .collect();
                    add(Report::Remark(ColumnRemark::MissingCode), vec![String::new()], rows);
                }
            } else if typed.is_reportable {
                let texts: Vec<&str> =
                    uses().flat_map(|(step, index)| step.expression.compared_texts(index)).collect();
                if has_many_values && !texts.is_empty() {
                    let (values, rows) = constants(&typed, &texts);
                    add(Report::Constants, values, rows);
                }
                let patterns: Vec<&str> =
                    uses().flat_map(|(step, index)| step.expression.patterns(index)).collect();
                add(
                    Report::Remark(ColumnRemark::OtherNotation),
                    vec![String::new()],
                    other_notations(&typed, &texts, &patterns),
                );
            }
        }
    }
    found
}

/// Returns whether an expression names a code for missing values in one of its inputs, or leaves such rows out.
fn handles(step: &super::plan::Computation, input: usize, code: f64) -> bool {
    let row = [Value::Number(code)];
    let result = (step.inputs.len() == 1).then(|| step.evaluate(&row));
    step.expression.compared_constants(input).contains(&row[0]) || result == Some(Value::Null)
}

/// Spells a value as expressions compare it, so that `yes`, `01` and `1` are one code.
fn spell(value: Value<'_>) -> Option<String> {
    match value {
        Value::Number(number) | Value::Code(number, _) => Some((number + 0.0).to_string()),
        Value::Text(text) => Some(normalise_value(text)),
        _ => None,
    }
}

/// Returns the distinct codes and each row's index among them, or `None` if the column does not hold codes.
fn codes(input: &TypedInput<'_>) -> Option<(Vec<String>, Vec<Option<u8>>)> {
    if !input.is_reportable {
        return None;
    }
    let (mut values, mut rows, mut known) = (Vec::<String>::new(), Vec::new(), BTreeMap::new());
    for cell in input.raw.cells.iter() {
        rows.push(*known.entry(cell.to_bits()).or_insert_with(|| {
            let code = spell(input.value(cell))?;
            let index = values.iter().position(|value| *value == code).unwrap_or(values.len());
            if index == values.len() {
                values.push(code);
            }
            u8::try_from(index).ok()
        }));
        if values.len() > MAX_CODES {
            return None;
        }
    }
    // Without a `t`, the letter `f` more likely means female than false.
    if values == ["0"] && input.raw.words.iter().any(|word| word.eq_ignore_ascii_case("f")) {
        values = vec!["f".to_owned()];
    }
    Some((values, rows))
}

/// Gives the index 0 to each row whose cell differs only in punctuation or zeros from a text that the column is compared with.
fn other_notations(input: &TypedInput<'_>, texts: &[&str], patterns: &[&str]) -> Vec<Option<u8>> {
    let bare = |text: &str| normalise_value(text).replace(['.', '-', ' '], "");
    let equal: BTreeSet<String> = texts.iter().map(|text| bare(text)).collect();
    let prefixes: Vec<&str> = patterns.iter().filter_map(|pattern| pattern.strip_suffix('%')).collect();
    if texts.is_empty() && prefixes.is_empty() {
        return Vec::new();
    }
    // Without a letter, the position of the point tells codes apart, as in `25.01` and `250.1`.
    let is_near = |word: &str| {
        let has_prefix = |prefix: &&str| {
            prefix.contains('.')
                && !word.contains('.')
                && bare(word).starts_with(&bare(prefix))
                && !prefix.ends_with('.')
        };
        let is_listed = texts.iter().any(|text| normalise_value(text) == normalise_value(word));
        (word.contains(char::is_alphabetic) || !word.contains('.'))
            && (!is_listed && equal.contains(&bare(word)) || prefixes.iter().any(has_prefix))
    };
    let mut values = BTreeMap::new();
    for cell in input.raw.cells.iter() {
        values.entry(cell.to_bits()).or_insert_with(|| input.value(cell).text());
    }
    // A spreadsheet turns `250.00` into `250`, and `01234` into `1234`.
    let absent = texts.iter().filter(|text| !values.values().any(|value| *value == Some(**text)));
    let lost: Vec<f64> = absent.filter_map(|text| text.parse().ok()).collect();
    let is_near = |word: &str| {
        is_near(word) || !texts.contains(&word) && word.parse().is_ok_and(|number| lost.contains(&number))
    };
    let mut known = BTreeMap::new();
    let row = |cell: f64| {
        *known
            .entry(cell.to_bits())
            .or_insert_with(|| input.value(cell).text().is_some_and(is_near).then_some(0))
    };
    input.raw.cells.iter().map(row).collect()
}

/// Returns the first distinct `texts`, and each row's index among them.
fn constants(input: &TypedInput<'_>, texts: &[&str]) -> (Vec<String>, Vec<Option<u8>>) {
    let distinct: BTreeSet<&str> = texts.iter().copied().filter(|text| !text.is_empty()).collect();
    let indices: BTreeMap<&str, u8> = distinct.into_iter().zip(0..=u8::MAX).collect();
    let rows = input.raw.cells.iter().map(|cell| indices.get(input.value(cell).text()?).copied());
    (indices.keys().map(|text| (*text).to_owned()).collect(), rows.collect())
}

/// Returns the common unit that a column states, and gives the index 0 to each row that has it.
fn stated_unit(sheet: &ParsedTable, slot: usize) -> Option<(String, Vec<Option<u8>>)> {
    let raw = sheet.column(slot);
    if let Some(unit) = sheet.unit(slot).filter(|unit| is_plain_unit(unit)) {
        return Some((unit, vec![Some(0); sheet.len()]));
    }
    let unit_of =
        |word: &str| cell::split_unit(word).map(|number| number.unit).filter(|unit| is_plain_unit(unit));
    let unit = raw.used_words().find_map(|(_, word)| unit_of(word))?;
    let has_it: Vec<bool> = raw.words.iter().map(|word| unit_of(word).as_ref() == Some(&unit)).collect();
    Some((
        unit,
        raw.cells
            .iter()
            .map(|cell| word_id(cell).filter(|word| *word > 0 && has_it[word - 1]).map(|_| 0))
            .collect(),
    ))
}

/// Appends the report of each input, and the basis of each that has values. Values of too few people are withheld.
pub(in crate::table) fn disclose_inputs(
    sheet: &ParsedTable,
    rule: ReportRule<'_>,
    reports: &mut Vec<ColumnReport>,
    bases: &mut Vec<ReportBasis>,
) {
    let people = sheet.computed.filtered.as_ref().map_or(rule.people, |all| all.people.as_deref());
    let rule = ReportRule { minimum: rule.minimum, people };
    for InputValues { name, report, values, rows } in &sheet.computed.inputs {
        let indices = || rows.iter().map(|index| index.map(usize::from));
        let people = rule.count_values(indices(), values.len());
        let mut common: Vec<String> =
            values.iter().zip(&people).filter_map(|(value, people)| people.map(|_| value.clone())).collect();
        // The order of appearance would reveal the first row.
        common.sort();
        let mut counts = vec![0; values.len()];
        indices().flatten().for_each(|index| counts[index] += 1);
        let hashes: Vec<u64> = values.iter().map(|value| hash_bytes(value.as_bytes())).collect();
        let histogram = Histogram::from_words(values.iter().zip(counts));
        let mut basis = rule.basis(histogram, indices().map(|index| Some(hashes[index?])));
        basis.behind_values = people.into_iter().flatten().min();
        let finding = match report {
            Report::Input(report) => {
                bases.push(basis);
                Some(ColumnFinding::Input(*report, ColumnSummary::Category { values: common }))
            }
            Report::Remark(remark) => (!common.is_empty() && !reports.contains(&remark.about(name)))
                .then_some(ColumnFinding::Remark(*remark)),
            Report::Constants => Some(ColumnFinding::RareConstants(
                values.iter().filter(|value| !common.contains(value)).cloned().collect(),
            )),
            Report::Unit => common.into_iter().next().map(ColumnFinding::Unit),
        };
        reports.extend(finding.map(|finding| ColumnReport { column: name.clone(), finding }));
    }
}
