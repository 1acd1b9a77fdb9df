//! Writes the rows of a query as a snapshot, and limits the time that this takes.

use super::{DatabaseSource, QueryError, SNAPSHOT_MAGIC};
use crate::table::with_decimal_point;
use std::{
    collections::BTreeSet,
    io::Write,
    num::NonZeroU32,
    time::{Duration, Instant},
};

const DEFAULT_SECONDS: u32 = 600;

/// Returns the time by which queries that start now must end.
pub(super) fn deadline(source: &DatabaseSource<'_>) -> Instant {
    Instant::now()
        + Duration::from_secs(source.keys.query_seconds.map_or(DEFAULT_SECONDS, NonZeroU32::get).into())
}

pub(super) const TIMED_OUT: &str =
    "the query timed out or was cancelled; `query_seconds` sets its time limit";
pub(super) const NOT_READ_ONLY: &str = "the query must be a single SELECT statement that changes nothing";

/// Writes one result, cell by cell.
pub(super) struct ResultWriter<'a> {
    writer: csv::Writer<&'a mut dyn Write>,
    has_decimal_commas: bool,
}

impl<'a> ResultWriter<'a> {
    /// Writes the header.
    pub(super) fn new(
        source: &DatabaseSource<'_>,
        names: &[&str],
        is_text: impl Iterator<Item = bool>,
        output: &'a mut dyn Write,
    ) -> Result<Self, QueryError> {
        if names.len() < 2 {
            return Err(QueryError::new("the query must return at least two columns"));
        }
        let mut seen = BTreeSet::new();
        if let Some(index) = names.iter().position(|name| !seen.insert(name)) {
            let summary = format!("column {} of the query repeats a name; rename it with AS", index + 1);
            return Err(QueryError { summary, detail: Some(names[index].to_owned()) });
        }
        let types: Vec<u8> = is_text.map(|is_text| if is_text { b't' } else { b'-' }).collect();
        output.write_all(&[SNAPSHOT_MAGIC, b" ", &types, b"\n"].concat()).map_err(write_error)?;
        let mut writer = csv::WriterBuilder::new().delimiter(b'\t').from_writer(output);
        writer.write_record(names).map_err(write_error)?;
        Ok(Self { writer, has_decimal_commas: source.options.decimal == Some(',') })
    }

    /// Writes a cell in its final form. An empty one is a missing value.
    pub(super) fn value(&mut self, cell: &str) -> Result<(), QueryError> {
        self.writer.write_field(cell).map_err(write_error)
    }

    /// Writes a cell that the database stores as text, to which the key `decimal` applies.
    pub(super) fn text(&mut self, cell: &str) -> Result<(), QueryError> {
        let number = self.has_decimal_commas.then(|| with_decimal_point(cell)).flatten();
        self.value(number.as_deref().unwrap_or(cell))
    }

    pub(super) fn end_row(&mut self) -> Result<(), QueryError> {
        self.writer.write_record(None::<&str>).map_err(write_error)
    }

    pub(super) fn finish(mut self) -> Result<(), QueryError> {
        self.writer.flush().map_err(write_error)
    }
}

fn write_error(error: impl std::fmt::Display) -> QueryError {
    QueryError::new(format!("cannot store the result of the query: {error}"))
}
