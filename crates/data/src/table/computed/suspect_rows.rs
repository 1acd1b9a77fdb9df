//! Finds rows to which an expression gives a value although an input is missing or a placeholder.

use super::{
    inputs::TypedInput,
    plan::{Computation, Stage, TablePlan},
};
use crate::table::{ParsedTable, TableOptions, diagnostics::placeholder_dates};
use expressions::{Type, Value, calendar};
use spec::schema::{ColumnRemark, normalise_name};

/// How far a placeholder is moved to see whether a result depends on it.
const SHIFT_DAYS: f64 = 4_000.0;

/// The rows behind a remark about one input of the run's expressions.
pub(super) struct SuspectRows {
    pub(super) name: String,
    pub(super) slot: usize,
    pub(super) remark: ColumnRemark,
    pub(super) rows: Vec<bool>,
}

/// Checks the run's expressions. `sheet` must still have all slots and rows.
pub(super) fn find(
    sheet: &ParsedTable,
    keys: &TableOptions,
    plan: &TablePlan,
    excluded_by: &[u8],
) -> Vec<SuspectRows> {
    let mut found: Vec<SuspectRows> = Vec::new();
    let steps = || plan.variables.iter().filter(|step| step.stage == Stage::Derived).chain(&plan.filters);
    let is_needed = |step: &&Computation| {
        let mut inputs = steps().flat_map(|other| other.expression.columns());
        step.stage == Stage::Filter
            || analyses::study::row_filter::is_row_filter(&step.name)
            || keys.run.nominal.may_use(&step.name)
            || inputs.any(|input| normalise_name(input) == normalise_name(&step.name))
    };
    for step in steps().filter(is_needed) {
        let inputs = step.inputs.iter().map(|input| {
            TypedInput::new(sheet, input.slot, keys, sheet.computed.column_type(input.slot), step, input).ok()
        });
        let Some(inputs) = inputs.collect::<Option<Vec<_>>>() else { continue };
        let filters = keys.run.nominal.filtered.get(&normalise_name(&step.name));
        let passes = |row: usize, filter: &String| {
            let column = sheet.names().iter().rposition(|name| name == filter);
            column.is_none_or(|column| sheet.cell_text(column, row).is_some_and(|answer| answer == "yes"))
        };
        let is_kept = |row: usize| {
            excluded_by.get(row).is_none_or(|filter| *filter == 0)
                && filters.is_none_or(|filters| filters.iter().any(|filter| passes(row, filter)))
        };
        let unguarded = step.expression.unguarded_columns();
        for (index, input) in inputs.iter().enumerate() {
            let (is_unguarded, placeholders) =
                (unguarded.contains(&index), unnamed_placeholders(step, input));
            if !is_unguarded && placeholders.is_empty() {
                continue;
            }
            for (row, cell) in input.raw.cells.iter().enumerate() {
                let values = || -> Vec<Value<'_>> {
                    inputs.iter().map(|input| input.value(input.raw.cells.at(row))).collect()
                };
                let remark = match input.value(cell) {
                    _ if is_unguarded && step.expression.falls_through(&values(), index) => {
                        ColumnRemark::MissingInElse
                    }
                    Value::Date(day)
                        if placeholders.contains(&day) && is_used(step, values(), index, day) =>
                    {
                        ColumnRemark::PlaceholderDate
                    }
                    _ => continue,
                };
                if is_kept(row) {
                    let slot = step.inputs[index].slot;
                    let known = found.iter().position(|known| (known.slot, known.remark) == (slot, remark));
                    let position = known.unwrap_or_else(|| {
                        let name = step.expression.columns()[index].clone();
                        found.push(SuspectRows { name, slot, remark, rows: vec![false; sheet.len()] });
                        found.len() - 1
                    });
                    found[position].rows[row] = true;
                }
            }
        }
    }
    found
}

/// Returns the placeholders in a column of dates, without those that the expression spells out.
fn unnamed_placeholders(step: &Computation, input: &TypedInput<'_>) -> Vec<f64> {
    // A copy is checked like any column, or by the expression that reads it.
    if input.kind != Type::Date || step.copies_cells() {
        return Vec::new();
    }
    let day = |cell: f64| if let Value::Date(day) = input.value(cell) { day } else { f64::NAN };
    let (mut found, text) =
        (placeholder_dates::find(&mut input.raw.cells.iter().map(day)), step.expression.to_string());
    found.retain(|day| !text.contains(&calendar::format(*day)));
    found
}

/// Returns whether a result takes a placeholder for a real date. An open end is rightly later than any other date.
fn is_used<'a>(step: &'a Computation, mut values: Vec<Value<'a>>, index: usize, day: f64) -> bool {
    let result = step.evaluate(&values);
    values[index] = Value::Date(day - SHIFT_DAYS);
    result != Value::Null && !(placeholder_dates::is_open_end(day) && step.evaluate(&values) == result)
}
