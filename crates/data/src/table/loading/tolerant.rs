//! Loads tables for runs in which the worker adds differential privacy noise.
//!
//! Every row below the header is one record, and one row in ten is held out, whatever its cells hold. A row
//! that a filter excludes or that cannot be encoded becomes a blank record. Errors depend only on the
//! configuration, the run file, the header and the number of rows.
//!
//! With a `person` column, the identifiers take the place of the row numbers, and a row without one is left out.

use super::{
    encode::{BlankReason, CellReader, RecordEncoder},
    load::{RowSelection, SelectedRows, is_held_out, table_schema},
    people::{self, PersonReader},
};
use crate::{
    DataError, Dataset, Split,
    blank::BLANK,
    error::plural,
    notes::about_site,
    people::distinct,
    table::{
        TableOptions, TableReadError, TableSource, access,
        diagnostics::{schema_fit::InputMeans, summary::count_rows},
        discovery::{
            listing::{TableFiles, locate},
            partitioned::{self, HoldOutCounter},
        },
        parsing::{header::TableHeader, records::RecordTable},
        request::ReadRequest,
    },
};
use causes::{Code, EscapeName, Note, RowTally};
use spec::schema::{Column, ColumnKind, Schema, TableSchema};
use std::{collections::BTreeMap, fmt::Write as _};

/// Maximum number of distinct problems listed in the summary.
const LISTED_FAULTS: usize = 5;
/// Maximum number of listed warnings about columns that do not fit the schema.
const LISTED_MISFITS: usize = 10;

/// For each column and problem, the number of affected rows and the first affected line.
type BlankCounts = BTreeMap<(String, &'static str), (usize, usize)>;

/// Loads one split.
pub(crate) fn load(source: &TableSource, schema: &Schema, split: Split) -> Result<Dataset, DataError> {
    let table_schema = table_schema(schema)?;
    let held_out = source.test.as_ref().filter(|_| split == Split::Test);
    let tables = locate(source, held_out.unwrap_or(&source.path), held_out.is_some())?;
    let mut has_clients = source.keys.key.is_some() || tables.len() > 1;
    let mut loader = TolerantLoader {
        schema: table_schema,
        keys: &source.keys,
        is_held_out: held_out.is_some(),
        selected: SelectedRows::new(if source.test.is_some() {
            RowSelection::All
        } else {
            RowSelection::Of(split)
        }),
        faults: BlankCounts::new(),
        unidentified: Vec::new(),
        tally: RowTally::default(),
    };
    let keys = source.keys.clone();
    let request =
        ReadRequest { held_out: held_out.is_some(), ..ReadRequest::tolerant(&keys, Some(table_schema)) };
    let label = source.keys.label.as_ref().unwrap_or(&table_schema.label.name);
    let mut misfits = Vec::new();
    for files in &tables {
        let (table, first) = (RecordTable::open(files, request)?, loader.selected.labels.len());
        let by_partition = tables.len() == 1 && partitioned::are_clients(&table.parts, label);
        has_clients |= by_partition;
        loader.add(&table, (!by_partition).then_some(&files.name)).map_err(DataError::table(&files.path))?;
        // Each table is compared alone, because the others would hide one simulated site's codes or units.
        let SelectedRows { values, labels, .. } = &loader.selected;
        let means =
            InputMeans::new(table_schema, &values[first * table_schema.dimension()..], &labels[first..]);
        let name = (tables.len() > 1).then_some(files.name.as_str());
        let found =
            means.category_warnings(name).chain(means.scale_warnings(name.unwrap_or("this data set")));
        misfits.extend(found.map(|note| about_site(note, name)));
    }
    let TolerantLoader { selected, faults, unidentified, mut tally, .. } = loader;
    tally.used = selected.labels.iter().filter(|label| **label != BLANK).count() as u64;
    tally.leave_out(Code::UnreadableRows, "", unidentified.len() as u64);
    if selected.labels.is_empty() {
        if split == Split::Train && !unidentified.is_empty() {
            return Err(DataError::table(&source.path)(people::no_identifiers()));
        }
        let text = &format!("has too few rows ({} is held out)", source.keys.held_out_part());
        return Err(DataError::table(&source.path)(
            TableReadError::new("path", text).with_public_message(text),
        ));
    }
    let mut notes = summary(&selected, table_schema, &faults);
    notes.extend(unidentified.first().map(|line| {
        let rows = plural(unidentified.len(), "row");
        Note::warning(
            Code::MissingIdentifier,
            format!("{rows} without a person's identifier left out, like line {line}"),
        )
    }));
    if tables.len() > 1 {
        notes =
            notes.into_iter().map(|note| note.about_sites(tables.iter().map(|table| &table.name))).collect();
    }
    let unlisted = misfits.len().saturating_sub(LISTED_MISFITS);
    misfits.truncate(LISTED_MISFITS);
    let last = misfits.pop_if(|_| unlisted > 0);
    notes.extend(misfits);
    notes.extend(last.map(|note| note.map_text(|text| format!("{text}; and {unlisted} more"))));
    Ok(selected
        .into_dataset(schema, has_clients)
        .with_summary(notes)
        .with_row_tally((split == Split::Train).then_some(tally)))
}

struct TolerantLoader<'a> {
    schema: &'a TableSchema,
    keys: &'a TableOptions,
    is_held_out: bool,
    selected: SelectedRows,
    faults: BlankCounts,
    /// The lines of the rows that belong to no known person.
    unidentified: Vec<usize>,
    tally: RowTally,
}

impl TolerantLoader<'_> {
    /// Adds the selected rows of a table. Unless `key` names a column, they belong to the client `name`, or
    /// without a name to their partition.
    fn add(&mut self, table: &RecordTable, name: Option<&str>) -> Result<(), TableReadError> {
        let header = TableHeader(&table.names);
        let encoder = RecordEncoder::new(table, self.schema, self.keys)?;
        if !self.is_held_out {
            access::check_left_out_exist(header, self.keys)?;
        }
        let key = self.keys.key.as_deref().map(|key| header.require("key", key)).transpose()?;
        let dimension = self.schema.dimension();
        let selected = &mut self.selected;
        let rows = selected.rows;
        let mut counter = HoldOutCounter::new(&table.parts);
        let person_reader = PersonReader::new(table, self.keys)?;
        for (row, record) in table.records().enumerate() {
            *self.tally.read.get_or_insert(0) += 1;
            let person = person_reader.as_ref().and_then(|reader| reader.read(&record));
            if person_reader.is_some() && person.is_none() {
                self.unidentified.push(record.line);
                continue;
            }
            if !rows.includes(is_held_out(counter.number(row), person, self.keys.run.is_by_position)) {
                self.tally.held_out += 1;
                continue;
            }
            selected.people.extend(person);
            let start = selected.values.len();
            selected.values.resize(start + dimension, 0.0);
            let inputs = &mut selected.values[start..];
            let encoded = match record.outcome.fault {
                Some((column, problem)) => Err(BlankReason { column, problem }),
                None if record.outcome.is_excluded => {
                    Err(BlankReason { column: "", problem: "excluded by `data.where`" })
                }
                None => encoder.encode(&record, inputs),
            };
            selected.labels.push(encoded.unwrap_or_else(|BlankReason { column, problem }| {
                self.faults.entry((column.to_owned(), problem)).or_insert((0, record.line)).0 += 1;
                let is_filtered = record.outcome.is_excluded && record.outcome.fault.is_none();
                self.tally.leave_out(
                    if is_filtered { Code::Filtered } else { Code::UnreadableRows },
                    column,
                    1,
                );
                inputs.fill(0.0);
                BLANK
            }));
            let name = name.unwrap_or_else(|| partitioned::partition_at(&table.parts, row));
            let client = selected.client(key.map_or(name, |index| record.cell(index)));
            selected.clients.push(client);
        }
        Ok(())
    }
}

/// Describes the rows, and warns about the blank ones, for the site's log.
fn summary(selected: &SelectedRows, schema: &TableSchema, faults: &BlankCounts) -> Vec<Note> {
    let label = schema.label.name.escape_name();
    let inputs = plural(schema.columns.len(), "input column");
    let headline = Note::remark(format!(
        "{}, {inputs}, predicts {label}",
        count_rows(selected.labels.len(), distinct(&selected.people).len())
    ));
    if faults.is_empty() {
        return vec![headline];
    }
    let blank: usize = faults.values().map(|(count, _)| count).sum();
    let verbs = if blank == 1 { "row is blank and contributes" } else { "rows are blank and contribute" };
    let mut text = format!("{blank} {verbs} nothing");
    let columns = distinct(faults.keys().map(|(column, _)| column).filter(|column| !column.is_empty()));
    let mut faults: Vec<_> = faults.iter().collect();
    faults.sort_by_key(|(_, (count, _))| std::cmp::Reverse(*count));
    for ((column, problem), (count, first)) in faults.into_iter().take(LISTED_FAULTS) {
        let place =
            if column.is_empty() { String::new() } else { format!(", column {}", column.escape_name()) };
        let _ = write!(text, "; {count} like line {first}{place}: {problem}");
    }
    vec![headline, Note::warning(Code::BlankRecords, text).in_columns(columns)]
}

/// Builds the schema of a `csv` source with configured classes and normalisation. The inputs are all columns
/// except the label and key, in the order of the training file.
pub(crate) fn positional_schema(
    source: &TableSource,
    classes: usize,
    scale: impl FnOnce(usize) -> Result<Vec<(f32, f32)>, DataError>,
) -> Result<Schema, DataError> {
    let TableSource { path, keys, .. } = source;
    let table = RecordTable::open(
        &TableFiles::from_file(String::new(), path.clone()),
        ReadRequest::tolerant(&source.keys, None),
    )?;
    let is_input = |name: &&String| ![&keys.label, &keys.key].contains(&&Some((*name).clone()));
    let names: Vec<&String> = table.names.iter().filter(is_input).collect();
    let scale = scale(names.len())?;
    let columns = names.into_iter().zip(scale).map(|(name, (mean, std))| Column {
        name: name.clone(),
        kind: ColumnKind::Number { mean: mean.into(), std: std.into(), unit: None },
    });
    let values = (0..classes).map(|class| class.to_string()).collect();
    let label =
        Column { name: keys.label.clone().unwrap_or_default(), kind: ColumnKind::Category { values } };
    Ok(TableSchema { label, columns: columns.collect() }.into())
}

/// Reads the file name and label from each row of an image folder's `metadata.csv` that has both. `labels`
/// lists the accepted names of the label column.
pub(crate) fn file_labels(
    bytes: Vec<u8>,
    file: &str,
    labels: &[&str],
) -> Result<Vec<(String, String)>, TableReadError> {
    let keys = TableOptions { header: Some(true), ..TableOptions::default() };
    let table = RecordTable::parse(bytes, ReadRequest::tolerant(&keys, None))?;
    let header = TableHeader(&table.names);
    let (Some(file), Some(label)) = (header.find(file), labels.iter().find_map(|name| header.find(name)))
    else {
        return Ok(Vec::new());
    };
    let cells = CellReader::new(&table, &keys)?;
    let records = table.records().filter(|record| !record.exceeds(table.names.len()));
    let pairs =
        records.map(|record| (record.cell(file).to_owned(), cells.category_text(record.cell(label)).into()));
    Ok(pairs.filter(|(file, label): &(String, String)| !file.is_empty() && !label.is_empty()).collect())
}
