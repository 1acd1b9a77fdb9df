//! Carries out a plan on one record at a time, for private runs. No cell causes an error or affects another record.
//!
//! Each cell is typed by itself. A result that the strict reader would refuse is missing, and is reported in the site's log.

use super::{
    inputs::is_missing_word,
    plan::{Computation, Input, SiteValue, TablePlan},
};
use crate::table::{
    ColumnType, TableOptions, TableReadError,
    loading::encode::CellReader,
    parsing::{cell, records::TextRecord},
    typing::dates,
};
use expressions::{Value, calendar};
use std::borrow::Cow;

/// Starts a cell that holds a computed number, to which neither `decimal` nor `missing_values` applies.
pub(in crate::table) const COMPUTED_NUMBER: char = '\u{1}';

/// What a plan did to a record.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::table) struct RecordOutcome<'a> {
    pub(in crate::table) is_excluded: bool,
    /// The first variable or filter that could not be computed, and why.
    pub(in crate::table) fault: Option<(&'a str, &'static str)>,
}

#[derive(Debug)]
pub(in crate::table) struct RecordProgram {
    plan: TablePlan,
    pub(in crate::table) keys: TableOptions,
    /// The number of columns in the file.
    pub(in crate::table) width: usize,
}

impl RecordProgram {
    /// Replaces `names` with the resulting header. Returns `None` if there is nothing to compute.
    pub(in crate::table) fn new(
        names: &mut Vec<String>,
        keys: &TableOptions,
        table: &str,
    ) -> Result<Option<Self>, TableReadError> {
        let Some(plan) = TablePlan::new(names, keys, table)? else { return Ok(None) };
        let width = std::mem::replace(names, plan.names.clone()).len();
        Ok(Some(Self { plan, keys: TableOptions::clone(keys), width }))
    }

    pub(in crate::table) fn apply<'a>(&'a self, record: &mut TextRecord<'a>, reader: &CellReader<'_>) {
        // Surplus cells stay at the end, where they mark the record as shifted.
        let surplus = record.cells.split_off(self.width.min(record.cells.len()));
        record.cells.resize(self.width, Cow::Borrowed(""));
        match &self.plan.site {
            Some(SiteValue::Name(name)) => record.cells.push(name.into()),
            Some(SiteValue::Column(key)) => record.cells.push(record.cells[*key].clone()),
            None => {}
        }
        for step in &self.plan.variables {
            let cell = self.variable(step, record, reader).unwrap_or_else(|problem| {
                record.outcome.fault.get_or_insert((&step.name, problem));
                String::new()
            });
            record.cells.push(cell.into());
        }
        for filter in &self.plan.filters {
            let truth = self.evaluate(filter, record, reader).map(Value::truth);
            record.outcome.fault =
                record.outcome.fault.or(truth.err().map(|problem| (filter.name.as_str(), problem)));
            record.outcome.is_excluded |= truth != Ok(Some(true));
        }
        record.cells = self
            .plan
            .output
            .iter()
            .map(|slot| std::mem::take(&mut record.cells[*slot]))
            .chain(surplus)
            .collect();
    }

    fn variable(
        &self,
        step: &Computation,
        record: &TextRecord<'_>,
        reader: &CellReader<'_>,
    ) -> Result<String, &'static str> {
        let cell = if step.copies_cells() {
            let text = record.cell(step.inputs[0].slot);
            if step.mapping.is_missing(as_written(text, reader)) { String::new() } else { text.to_owned() }
        } else {
            to_cell(self.evaluate(step, record, reader)?)
        };
        if step.mapping.values.is_empty() {
            return Ok(cell);
        }
        let missing = self.is_missing(&cell, reader).then_some(Value::Null);
        step.mapping
            .recode(as_written(&cell, reader))
            .or(missing)
            .map(to_cell)
            .ok_or("a code that `variables` does not list")
    }

    fn evaluate<'a>(
        &self,
        step: &'a Computation,
        record: &'a TextRecord<'_>,
        reader: &CellReader<'_>,
    ) -> Result<Value<'a>, &'static str> {
        let value = |input: &'a Input| self.value(step, input, record.cell(input.slot), reader);
        let values: Vec<Value<'a>> = step.inputs.iter().map(value).collect::<Result<_, _>>()?;
        let types: Vec<_> = values.iter().map(|value| value.kind()).collect();
        let kind = step.check(&types).map_err(|_| "a value whose type does not fit the expression")?;
        let result = step.evaluate(&values);
        Ok(if kind == expressions::Type::Number && result.long_integer().is_none() {
            Value::from_number(result.number())
        } else {
            result
        })
    }

    fn is_missing(&self, text: &str, reader: &CellReader<'_>) -> bool {
        text.is_empty() || is_missing_word(&self.keys, text) || reader.missing_marker(text).is_some()
    }

    fn value<'a>(
        &self,
        step: &Computation,
        input: &'a Input,
        text: &'a str,
        reader: &CellReader<'_>,
    ) -> Result<Value<'a>, &'static str> {
        if self.is_missing(text, reader) || step.mapping.is_missing(as_written(text, reader)) {
            return Ok(Value::Null);
        }
        let configured = self.plan.slots[input.slot].configured;
        if configured.map_or_else(|| cell::is_date(text), |kind| kind == ColumnType::Date) {
            return Ok(Value::Date(dates::parse_date(text, self.keys.dates)?.into()));
        }
        let spelling = input.respell(text.trim_start_matches(COMPUTED_NUMBER));
        // Only the rest of the column could tell the stage `3a` from a number with a unit.
        let may_be_number = configured == Some(ColumnType::Number) || !text.contains(char::is_alphabetic);
        let number = reader.plain(text).or_else(|| cell::parse_bool(text).map(f64::from));
        let number = number.or_else(|| may_be_number.then(|| reader.number(text, None).ok().flatten())?);
        Ok(number.map_or(Value::Text(spelling), |number| Value::Code(number, spelling)))
    }
}

fn as_written<'a>(text: &'a str, reader: &CellReader<'_>) -> Value<'a> {
    reader.plain(text).map_or(Value::Text(text), Value::Number)
}

fn to_cell(value: Value<'_>) -> String {
    match value {
        Value::Date(days) => calendar::format(days),
        Value::Code(number, text) if number.to_string() == text => to_cell(Value::Number(number)),
        Value::Number(number) => format!("{COMPUTED_NUMBER}{number}"),
        _ => value.text().unwrap_or_default().to_owned(),
    }
}
