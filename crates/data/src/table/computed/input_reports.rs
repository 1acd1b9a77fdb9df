//! Describes the columns that a run's expressions read, before derived variables replace them and filters drop rows.

use super::{
    inputs::TypedInput,
    plan::{Stage, TablePlan},
};
use crate::{
    disclosure::{Histogram, ReportBasis, ReportRule, hash_bytes},
    table::{ParsedTable, TableOptions, cell},
};
use expressions::{Type, Value};
use spec::schema::{InputReport, POOLED_VALUE, ReportedColumn, is_same_name, normalise_value};
use std::collections::{BTreeMap, BTreeSet};

/// A column with more distinct values is not reported as codes.
const MAX_CODES: usize = 12;

/// One input over all rows of the file. It stays at the site.
#[derive(Debug)]
pub(super) struct InputValues {
    name: String,
    report: InputReport,
    values: Vec<String>,
    /// Each row's index in `values`.
    rows: Vec<Option<u8>>,
}

/// Records the inputs of the run's expressions. `sheet` must still have all slots and rows.
pub(super) fn record(sheet: &ParsedTable, keys: &TableOptions, plan: &TablePlan) -> Vec<InputValues> {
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
            let declared = plan.run.cohort.declared_values(name);
            let range =
                plan.run.ranges.iter().find(|(other, _)| is_same_name(other, name)).map(|(_, range)| *range);
            let name = name.clone();
            // The declaration of a replaced column describes the derived variable.
            if !plan.output.contains(&slot) || declared.is_empty() && range.is_none() {
                let (values, rows) = codes(&typed).unwrap_or_default();
                found.push(InputValues { name, report: InputReport::Codes, values, rows });
            } else if !plan.filters.is_empty() {
                let (values, rows) =
                    (vec!["contradicted".to_owned()], contradictions(&typed, declared, range));
                found.push(InputValues { name, report: InputReport::Contradiction, values, rows });
            }
        }
    }
    found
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

/// Gives the index 0 to each row that contradicts the declaration.
fn contradictions(input: &TypedInput<'_>, declared: &[String], range: Option<[f64; 2]>) -> Vec<Option<u8>> {
    let mut allowed = BTreeSet::new();
    for value in declared {
        let truth = cell::parse_bool(value).map(f64::from);
        allowed.extend(value.parse::<f64>().ok().or(truth).map(|number| number.to_string()));
        allowed.insert(normalise_value(value));
    }
    let mut known = BTreeMap::new();
    let mut contradicts = |cell: f64| match (input.value(cell), range) {
        (value, Some([low, high])) => value.number() < low || value.number() > high,
        (value, None) => *known.entry(cell.to_bits()).or_insert_with(|| {
            spell(value).is_some_and(|code| !allowed.contains(&code) && !allowed.contains(POOLED_VALUE))
        }),
    };
    input.raw.cells.iter().map(|cell| contradicts(cell).then_some(0)).collect()
}

/// Appends the report of each input and its basis. Values of too few people are withheld.
pub(in crate::table) fn disclose_inputs(
    sheet: &ParsedTable,
    rule: ReportRule<'_>,
    columns: &mut Vec<ReportedColumn>,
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
        columns.push(report.to_column(name, common));
        bases.push(basis);
    }
}
