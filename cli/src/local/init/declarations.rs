//! Derives the `[data.variables]` of a private run from a local table.
//!
//! The run's ε does not cover them, so they have only names, types and orders of magnitude. The run's survey finds the
//! categories and the scales.

use super::inspect::{Inspection, unreadable};
use crate::inputs::column_list::ColumnList;
use causes::CommandError;
use data::{BatchInputs, ColumnType, DataSource, Dataset, decode_target, group_by_person};
use spec::{
    DataSpec,
    schema::{Column, ColumnKind, Schema, SchemaContent, TableSchema, parse_bool},
};
use std::collections::BTreeMap;
use toml::{Table, Value};

/// The fewest people beyond the value from which the end of a range is derived.
const MANY: usize = 10;

/// The columns of a private run.
pub(super) struct Declarations {
    /// The declaration of each column, with the target last.
    pub(super) variables: Vec<(String, Table)>,
    /// The number of people in the training rows.
    pub(super) people: usize,
    /// What was left out, and why.
    pub(super) notes: Vec<String>,
}

impl Declarations {
    /// Reads the table again, by person if a column seems to identify people.
    pub(super) fn new(data: &Inspection) -> Result<Self, CommandError> {
        let list = ColumnList::new(&data.source).map_err(|error| unreadable(&error))?;
        let mut source = data.source.clone();
        if let (DataSource::Table(table), Some(person)) = (&mut source, &list.person) {
            table.keys.types.insert(person.clone(), ColumnType::Person);
        }
        let train = source.load_both(&DataSpec::default()).map_err(|error| unreadable(&error))?.train;
        let Some(SchemaContent::Table(table)) = train.schema().map(Schema::content) else {
            return Err(CommandError::internal("a table has no schema"));
        };
        let (rows, words) = (EncodedRows::new(&train), spellings(&source, table));
        // These codes also stand for no and yes in any language.
        let codes = ["0", "1"].map(str::to_owned);
        let yes_no = |name: &str| words.get(name).map_or(&codes[..], Vec::as_slice);
        let (mut variables, mut notes, mut first) = (Vec::new(), Vec::new(), 0);
        for Column { name, kind } in &table.columns {
            let cell = |row: usize| decode(kind, rows.inputs[row * table.dimension() + first]);
            let decision = list.columns.iter().find(|column| column.facts.name == *name);
            let declared = match decision.and_then(|column| column.left_out.clone()) {
                Some(reason) => Err(reason),
                None => rows.declare(kind, &cell, yes_no(name), false),
            };
            match declared {
                Ok(declaration) => variables.push((name.clone(), declaration)),
                Err(reason) => notes.push(format!("`{name}` is left out: {reason}")),
            }
            first += kind.inputs();
        }
        let Column { name, kind } = &table.label;
        let outcome = |row: usize| match kind {
            ColumnKind::Number { mean, std, .. } => {
                Some(mean + std * f64::from(decode_target(rows.labels[row])))
            }
            _ => None,
        };
        let refusal =
            |why: String| CommandError::usage(format!("--epsilon: {why}; use a table with more rows"));
        let target = rows.declare(kind, &outcome, yes_no(name), true);
        let target =
            target.map_err(|reason| refusal(format!("`{name}` cannot be the target, because {reason}")))?;
        if variables.is_empty() {
            return Err(refusal(format!("no input can be declared ({})", notes.join("; "))));
        }
        variables.push((name.clone(), target));
        Ok(Self { variables, people: rows.people.len(), notes })
    }
}

/// Returns the value of a numeric column.
fn decode(kind: &ColumnKind, input: f32) -> Option<f64> {
    let ColumnKind::Number { mean, std, .. } = kind else { return None };
    (input != 0.0).then_some(mean + std * f64::from(input))
}

/// Returns the words for no and yes of each such column that has only one pair.
fn spellings(source: &DataSource, table: &TableSchema) -> BTreeMap<String, Vec<String>> {
    let DataSource::Table(mut source) = source.clone() else { return BTreeMap::new() };
    let columns =
        |table: &TableSchema| table.columns.iter().chain([&table.label]).cloned().collect::<Vec<_>>();
    let yes_no = columns(table).into_iter().filter(|column| column.kind == ColumnKind::YesNo {});
    source.keys.types.extend(yes_no.map(|column| (column.name, ColumnType::Category)));
    let as_words = DataSource::Table(source).load_both(&DataSpec::default()).ok();
    let words = |Column { name, kind }| match kind {
        ColumnKind::Category { mut values } if values.len() == 2 => {
            values.sort_by_key(|word| parse_bool(word));
            Some((name, values))
        }
        _ => None,
    };
    match as_words.as_ref().and_then(|split| split.train.schema()).map(Schema::content) {
        Some(SchemaContent::Table(table)) => columns(table).into_iter().filter_map(words).collect(),
        _ => BTreeMap::new(),
    }
}

/// The training rows as a model would see them.
struct EncodedRows {
    inputs: Vec<f32>,
    labels: Vec<u32>,
    /// The rows of each person.
    people: Vec<Vec<usize>>,
}

impl EncodedRows {
    fn new(train: &Dataset) -> Self {
        let batch = train.batch(&(0..train.len()).collect::<Vec<_>>(), None);
        let inputs = if let BatchInputs::Dense(inputs) = batch.inputs { inputs } else { Vec::new() };
        let people = train.people().unwrap_or_else(|| (0..train.len() as u64).collect());
        Self { inputs, labels: batch.labels, people: group_by_person(&people) }
    }

    /// Returns a column's declaration, or why it has none.
    fn declare(
        &self,
        kind: &ColumnKind,
        cell: &dyn Fn(usize) -> Option<f64>,
        yes_no: &[String],
        is_target: bool,
    ) -> Result<Table, String> {
        let entry = |key: &str, value: Value| Table::from_iter([(key.to_owned(), value)]);
        let unit = match kind {
            ColumnKind::Number { unit, .. } => unit,
            ColumnKind::YesNo {} => return Ok(entry("values", yes_no.to_vec().into())),
            ColumnKind::Category { .. } => return Ok(entry("values", "survey".into())),
        };
        let common =
            self.common_range(cell).ok_or(format!("fewer than {MANY} people differ from the others"))?;
        let (low, high) = (common[0].round(), common[1].round());
        let has_two_codes = (high - low - 1.0).abs() < 0.5
            && (0..self.labels.len()).filter_map(cell).all(|x| (x - low).abs().min((x - high).abs()) < 1e-3);
        if has_two_codes && !is_target && unit.is_none() {
            return Ok(entry("values", "survey".into()));
        }
        let mut declaration = entry("range", numbers(wide_range(common)));
        declaration.extend(unit.clone().map(|unit| ("unit".to_owned(), unit.into())));
        Ok(declaration)
    }

    /// Returns the values at or beyond which [`MANY`] people are, if they differ.
    fn common_range(&self, cell: &dyn Fn(usize) -> Option<f64>) -> Option<[f64; 2]> {
        let end = |sign: f64| {
            let farthest =
                |rows: &Vec<usize>| rows.iter().filter_map(|row| Some(sign * cell(*row)?)).reduce(f64::max);
            let mut values: Vec<f64> = self.people.iter().filter_map(farthest).collect();
            let index = values.len().checked_sub(MANY)?;
            Some(sign * *values.select_nth_unstable_by(index, f64::total_cmp).1)
        };
        Some([end(-1.0)?, end(1.0)?]).filter(|[low, high]| low < high)
    }
}

/// Widens a range to multiples of a power of ten that is 5 to 50 times as large, which leaves room for other sites' values.
/// One without negative values gets none.
fn wide_range([low, high]: [f64; 2]) -> [f64; 2] {
    // Encoding has rounded the values, which must not move an end to the next step.
    let (span, error) = (high - low, 1e-4 * (high - low));
    let exponent = (5.0 * (span - error)).log10().ceil() as i32;
    let step = 10_f64.powi(exponent);
    let end = |steps: f64| format!("{steps}e{exponent}").parse().unwrap_or(steps * step);
    let lowest = ((low - 3.0 * (span - error)) / step).floor();
    [
        end(if low > -error { lowest.max(0.0) } else { lowest }),
        end(((high + 3.0 * (span - error)) / step).ceil()),
    ]
}

fn numbers(values: [f64; 2]) -> Value {
    let is_whole = |value: f64| value.fract() == 0.0 && value.abs() < 1e15;
    Value::Array(
        values.map(|value| if is_whole(value) { (value as i64).into() } else { value.into() }).into(),
    )
}

#[cfg(test)]
mod tests {
    use super::wide_range;

    #[test]
    fn a_range_has_round_ends_beyond_the_values() {
        for (common, expected) in [
            ([19.0, 88.0], [0.0, 1000.0]),
            ([-1e-7, 40.000_001], [0.0, 1000.0]),
            ([1997.0, 2004.0], [1900.0, 2100.0]),
            ([-3.1, 0.4], [-100.0, 100.0]),
            ([0.011, 0.029], [0.0, 0.1]),
        ] {
            assert_eq!(wide_range(common).map(f64::to_bits), expected.map(f64::to_bits), "{common:?}");
        }
    }
}
