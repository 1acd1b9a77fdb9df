//! Derives the `[data.variables]` of a private run from a local table.
//!
//! The run's ε does not cover these values, so none may describe a few people. A range has round ends far beyond the
//! values that many people reach, and a category is declared only if many people have it.

use super::inspect::{Inspection, unreadable};
use crate::inputs::column_list::ColumnList;
use causes::CommandError;
use data::{BatchInputs, ColumnType, DataSource, Dataset, decode_target, group_by_person};
use spec::{
    DataSpec,
    schema::{Column, ColumnKind, POOLED_VALUE, Schema, SchemaContent, TableSchema, parse_bool},
};
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// The fewest people behind a category, or beyond the value from which the end of a range is derived.
const MANY: usize = 10;
/// An input's category needs one person in this many. A rarer one adds more noise than it explains.
const RAREST: usize = 200;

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
            let cell =
                |row: usize| decode(kind, &rows.inputs[row * table.dimension() + first..][..kind.inputs()]);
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
            _ => Some(f64::from(rows.labels[row])),
        };
        let refusal =
            |why: String| CommandError::usage(format!("--epsilon: {why}; use a table with more rows"));
        let target = rows.declare(kind, &outcome, yes_no(name), true);
        let target =
            target.map_err(|reason| refusal(format!("`{name}` cannot be the target, because {reason}")))?;
        if variables.is_empty() {
            return Err(refusal(format!("no input can be declared ({})", notes.join("; "))));
        }
        let rare = target
            .get("values")
            .and_then(Value::as_array)
            .map_or(0, |kept| table.classes().len() - kept.len());
        notes.extend((rare > 0).then(|| {
            format!("warning: {rare} of the classes of `{name}` have fewer than {MANY} people, so the run ignores their rows")
        }));
        variables.push((name.clone(), target));
        Ok(Self { variables, people: rows.people.len(), notes })
    }
}

/// Returns a column's number, or the index of its category.
fn decode(kind: &ColumnKind, inputs: &[f32]) -> Option<f64> {
    let first = f64::from(inputs[0]);
    match kind {
        ColumnKind::Number { mean, std, .. } => (first != 0.0).then_some(mean + std * first),
        ColumnKind::YesNo {} => (first.fract() == 0.0).then_some(first),
        ColumnKind::Category { .. } => inputs.iter().position(|input| *input > 0.0).map(|index| index as f64),
    }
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
        let names = match kind {
            ColumnKind::Number { unit, .. } => {
                let common = self
                    .common_range(cell)
                    .ok_or(format!("fewer than {MANY} people differ from the others"))?;
                let (low, high) = (common[0].round(), common[1].round());
                let has_two_codes = (high - low - 1.0).abs() < 0.5
                    && (0..self.labels.len())
                        .filter_map(cell)
                        .all(|x| (x - low).abs().min((x - high).abs()) < 1e-3);
                let mut declaration = if has_two_codes && !is_target && unit.is_none() {
                    Table::from_iter([("values".to_owned(), numbers([low, high]))])
                } else {
                    Table::from_iter([("range".to_owned(), numbers(coarse_range(common)))])
                };
                declaration.extend(unit.clone().map(|unit| ("unit".to_owned(), unit.into())));
                return Ok(declaration);
            }
            ColumnKind::YesNo {} => yes_no,
            ColumnKind::Category { values } => values,
        };
        let mut counts = vec![0; names.len()];
        for rows in &self.people {
            let own: BTreeSet<_> = rows.iter().filter_map(|row| Some(cell(*row)? as usize)).collect();
            for index in own {
                counts[index] += 1;
            }
        }
        let least = if is_target || names.len() == 2 { MANY } else { MANY.max(self.people.len() / RAREST) };
        let is_common = |(name, people): &(&String, usize)| *people >= least && *name != POOLED_VALUE;
        let mut values: Vec<&str> =
            names.iter().zip(counts).filter(is_common).map(|(name, _)| name.as_str()).collect();
        if values.len() < 2 {
            return Err(format!("fewer than two of its values have {least} people"));
        }
        values.extend((values.len() < names.len() && !is_target).then_some(POOLED_VALUE));
        Ok(Table::from_iter([("values".to_owned(), values.into())]))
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

/// Widens a range to multiples of a round step that is at least as large as the range. One without negative values gets none.
fn coarse_range([low, high]: [f64; 2]) -> [f64; 2] {
    let (span, exponent) = (high - low, (high - low).log10().floor() as i32);
    // Encoding has rounded the values, which must not move an end to the next step.
    let error = 1e-4 * span;
    let digit = [1.0, 2.0, 5.0]
        .into_iter()
        .find(|digit| digit * 10_f64.powi(exponent) >= span - error)
        .unwrap_or(10.0);
    let step = digit * 10_f64.powi(exponent);
    let end = |steps: f64| format!("{}e{exponent}", steps * digit).parse().unwrap_or(steps * step);
    let lowest = ((low - span / 2.0 + error) / step).floor();
    [end(if low > -error { lowest.max(0.0) } else { lowest }), end(((high + span - error) / step).ceil())]
}

fn numbers(values: [f64; 2]) -> Value {
    let is_whole = |value: f64| value.fract() == 0.0 && value.abs() < 1e15;
    Value::Array(
        values.map(|value| if is_whole(value) { (value as i64).into() } else { value.into() }).into(),
    )
}

#[cfg(test)]
mod tests {
    use super::coarse_range;

    #[test]
    fn a_range_has_round_ends_beyond_the_values() {
        for (common, expected) in [
            ([19.0, 88.0], [0.0, 200.0]),
            ([-1e-7, 40.000_001], [0.0, 100.0]),
            ([1997.0, 2004.0], [1990.0, 2020.0]),
            ([-3.1, 0.4], [-5.0, 5.0]),
            ([0.011, 0.029], [0.0, 0.06]),
        ] {
            assert_eq!(coarse_range(common).map(f64::to_bits), expected.map(f64::to_bits), "{common:?}");
        }
    }
}
