//! Encodes one record as a model's input and label, using only that record, the schema and the configuration.
//!
//! Where the strict reader looks at the rest of a column to resolve an ambiguous number or date, this one reports the
//! configuration key that would resolve it.

use super::schema_mapping::CategoryIndices;
use crate::{
    encode_target,
    table::{
        TableOptions, TableReadError, access,
        computed::COMPUTED_NUMBER,
        formats::decoding,
        parsing::{
            cell::{self, DecimalMarkHint},
            header::TableHeader,
            records::{RecordTable, TextRecord},
            rows::plain_number,
        },
        typing::{dates, inference::NumberReader, units},
    },
};
use spec::schema::{ColumnKind, TableSchema};
use std::borrow::Cow;

/// Why a record is blank, for the site's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::table) struct BlankReason<'a> {
    /// Name of the column in the schema; empty if the fault is in the whole row.
    pub(in crate::table) column: &'a str,
    pub(in crate::table) problem: &'static str,
}

/// A column of the schema and its index in the table.
struct BoundColumn<'a> {
    name: &'a str,
    kind: &'a ColumnKind,
    index: usize,
    /// The values of a categorical column.
    values: Option<CategoryIndices>,
}

/// Encodes the records of one table.
pub(in crate::table) struct RecordEncoder<'a> {
    cells: CellReader<'a>,
    inputs: Vec<BoundColumn<'a>>,
    label: BoundColumn<'a>,
    width: usize,
}

impl<'a> RecordEncoder<'a> {
    /// Matches a schema to a table's header. The result does not depend on any row.
    pub(in crate::table) fn new(
        table: &RecordTable,
        schema: &'a TableSchema,
        keys: &'a TableOptions,
    ) -> Result<Self, TableReadError> {
        let header = TableHeader(&table.names);
        access::check_header(header, keys, schema)?;
        let bind = |column: &'a spec::schema::Column, index: usize, is_label: bool| {
            let values = match &column.kind {
                ColumnKind::Category { values } => Some(CategoryIndices::new(values, keys, is_label)?),
                ColumnKind::Number { .. } | ColumnKind::YesNo {} => None,
            };
            Ok(BoundColumn { name: &column.name, kind: &column.kind, index, values })
        };
        let inputs = schema.columns.iter().zip(header.locate(&schema.columns, keys)?);
        Ok(Self {
            cells: CellReader::new(table, keys)?,
            inputs: inputs
                .map(|(column, index)| bind(column, index, false))
                .collect::<Result<_, TableReadError>>()?,
            label: bind(&schema.label, header.locate_label(&schema.label, keys)?, true)?,
            width: table.names.len(),
        })
    }

    /// Writes a record's features into `inputs`, which must be zeroed, and returns its label.
    pub(in crate::table) fn encode(
        &self,
        record: &TextRecord<'_>,
        inputs: &mut [f32],
    ) -> Result<u32, BlankReason<'a>> {
        if record.exceeds(self.width) {
            return Err(BlankReason { column: "", problem: "more cells than the header" });
        }
        let read = |column: &BoundColumn<'a>| {
            let value = self.cells.value(column, record.cell(column.index));
            value.map_err(|problem| BlankReason { column: column.name, problem })
        };
        let label =
            read(&self.label)?.ok_or(BlankReason { column: self.label.name, problem: "no known label" })?;
        let mut first = 0;
        for column in &self.inputs {
            match (column.kind, read(column)?) {
                (ColumnKind::Category { .. }, Some(index)) => inputs[first + index as usize] = 1.0,
                (_, Some(value)) => inputs[first] = value,
                (ColumnKind::YesNo {}, None) => inputs[first] = 0.5,
                (_, None) => {}
            }
            first += column.kind.inputs();
        }
        Ok(if let ColumnKind::Number { .. } = self.label.kind { encode_target(label) } else { label as u32 })
    }
}

/// Reads single cells.
pub(in crate::table) struct CellReader<'a> {
    keys: &'a TableOptions,
    /// The decimal mark, if it is configured.
    decimal: Option<char>,
    /// Whether `1.234` is a fraction even if no decimal mark is configured.
    prefers_point: bool,
    missing_numbers: Vec<(f64, &'a str)>,
}

impl<'a> CellReader<'a> {
    pub(in crate::table) fn new(table: &RecordTable, keys: &'a TableOptions) -> Result<Self, TableReadError> {
        let configured = decoding::validate_character("decimal", keys.decimal, decoding::DECIMALS)?;
        let decimal = configured.map(|mark| if table.is_typed { '.' } else { char::from(mark) });
        let prefers_point = table.is_typed || table.separator == b',';
        Ok(Self { keys, decimal, prefers_point, missing_numbers: keys.missing_numbers() })
    }

    /// Returns the text used to match a cell against category values, so that `1.0` and `1` are the same
    /// code.
    pub(super) fn category_text<'b>(&self, cell: &'b str) -> Cow<'b, str> {
        self.plain(cell).map_or(cell.into(), |number| number.to_string().into())
    }

    /// Like [`Self::category_text`], but keeps a code whose spelling may matter, such as `250.10`.
    pub(in crate::table) fn value_text<'b>(&self, cell: &'b str) -> Cow<'b, str> {
        if crate::table::parsing::exact_text::is_respelled(cell) {
            cell.into()
        } else {
            self.category_text(cell)
        }
    }

    /// Converts a cell to its standardised number, 0 or 1 for a boolean, or its category index. Returns
    /// `None` for a missing value.
    fn value(&self, column: &BoundColumn<'_>, cell: &str) -> Result<Option<f32>, &'static str> {
        let value = self.unscaled(column.kind, column.values.as_ref(), cell)?;
        let ColumnKind::Number { mean, std, .. } = column.kind else { return Ok(value.map(|x| x as f32)) };
        let scaled = value.map(|x| ((x - mean) / if *std > 0.0 { *std } else { 1.0 }) as f32);
        // The square must be finite too, because the gradient norm uses it.
        if scaled.is_none_or(|x| (x * x).is_finite()) { Ok(scaled) } else { Err("too large") }
    }

    /// Like [`Self::value`], but leaves a number on its original scale.
    pub(in crate::table) fn unscaled(
        &self,
        kind: &ColumnKind,
        categories: Option<&CategoryIndices>,
        cell: &str,
    ) -> Result<Option<f64>, &'static str> {
        let marker = self.missing_marker(cell);
        let cell = marker.unwrap_or(cell);
        let is_missing = || self.keys.is_missing(cell);
        match kind {
            ColumnKind::Category { .. } => {
                let reader = NumberReader { decimal: self.decimal.unwrap_or('.'), keys: self.keys };
                let text = if marker.is_some() { cell.into() } else { self.value_text(cell) };
                let values = categories.filter(|_| !cell.is_empty());
                let index = values.map(|values| values.find(&text, &reader));
                Ok(index.filter(|index| *index >= 0.0))
            }
            _ if marker.is_some() => Ok(None),
            ColumnKind::YesNo {} => {
                match self.plain(cell).or_else(|| cell::parse_bool(cell).map(f64::from)) {
                    Some(answer) if answer == 0.0 || answer == 1.0 => Ok(Some(answer)),
                    None if is_missing() => Ok(None),
                    _ => Err("not yes or no"),
                }
            }
            ColumnKind::Number { unit, .. } => match unit.as_deref() {
                Some(dates::UNIT) if is_missing() => Ok(None),
                Some(dates::UNIT) => Ok(Some(dates::parse_date(cell, self.keys.dates)?.into())),
                unit => self.number(cell, unit),
            },
        }
    }

    /// Returns the entry of `missing_values` that is the same number as a cell of the file.
    pub(in crate::table) fn missing_marker(&self, cell: &str) -> Option<&'a str> {
        let found = self.missing_numbers.iter().find(|(number, _)| self.plain(cell) == Some(*number));
        found.filter(|_| !cell.starts_with(COMPUTED_NUMBER)).map(|(_, marker)| *marker)
    }

    pub(in crate::table) fn number(
        &self,
        cell: &str,
        unit: Option<&str>,
    ) -> Result<Option<f64>, &'static str> {
        if let Some(number) = self.plain(cell) {
            return Ok(Some(number));
        }
        let mark =
            cell::split_unit(cell).map_or(DecimalMarkHint::None, |bare| cell::decimal_mark_hint(&bare.text));
        let decimal = self.decimal_for(mark).ok_or("an ambiguous decimal mark: set `decimal`")?;
        let reader = NumberReader { decimal, keys: self.keys };
        match reader.read(cell) {
            Some((_, found))
                if !found.is_empty() && unit.is_some_and(|unit| !units::is_same(unit, &found)) =>
            {
                Err("another unit")
            }
            Some((number, _)) => Ok(Some(number)),
            None if reader.is_missing(cell) => Ok(None),
            None => cell::parse_bool(cell).map(|yes| Some(yes.into())).ok_or("not a number"),
        }
    }

    /// Reads digits without a unit or thousands separators.
    pub(in crate::table) fn plain(&self, cell: &str) -> Option<f64> {
        if let Some(digits) = cell.strip_prefix(COMPUTED_NUMBER) {
            return digits.parse().ok().filter(|number: &f64| number.is_finite());
        }
        ['.', ','].into_iter().find_map(|decimal| {
            let (number, mark) = plain_number(cell, decimal as u8)?;
            (self.decimal_for(mark) == Some(decimal)).then_some(number)
        })
    }

    fn decimal_for(&self, mark: DecimalMarkHint) -> Option<char> {
        self.decimal.or(match mark {
            DecimalMarkHint::None | DecimalMarkHint::Point => Some('.'),
            DecimalMarkHint::Comma => Some(','),
            DecimalMarkHint::EitherPoint => self.prefers_point.then_some('.'),
            DecimalMarkHint::EitherComma => None,
        })
    }
}
