//! Tables as a data set: one file, or a folder with a table for each client.

use super::{
    Refusal, Sheet, TableKeys, TableSource,
    fit::fit,
    listing::{ENDINGS, SplitTables, clients, files, missing_shards, stem},
};
use crate::{
    DataError, DataInfo, Split,
    augment::Augment,
    dataset::{Dataset, DatasetParts, KeyColumn, Normalisation, Store},
};
use spec::schema::{Agreed, Content, Description, Quantity, Schema, TableSchema, agree};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    path::{Path, PathBuf},
};

/// Rows for each one that is held out, where no file is.
const HELD_OUT: usize = 10;
/// Names that the line on what was read shows of a longer list.
const SHOWN: usize = 5;

/// One of the tables of a source.
#[derive(Debug)]
struct Table {
    path: PathBuf,
    /// Name of the table among others.
    name: String,
    sheet: Sheet,
}

impl Table {
    /// Reads a split from a folder whose tables are all called like splits; `None` for any other path.
    fn of_split(source: &TableSource, folder: &Path, held_out: bool) -> Result<Option<Self>, DataError> {
        let tables = if folder.is_dir() { files(folder)? } else { Vec::new() };
        // Without `test`, a table that is meant to be held out would be passed over.
        let splits = SplitTables::of(&tables)
            .filter(|splits| source.test.is_some() || splits.find(Split::Test).is_none());
        let split = if held_out { Split::Test } else { Split::Train };
        let Some(splits) = &splits else { return Ok(None) };
        let Some((name, files)) = splits.find(split) else {
            let is_both = !tables.is_empty() && source.test.as_ref() == Some(&source.path);
            let wanted = if held_out { "a table `test` or `validation`" } else { "a table `train`" };
            return if is_both { Err(DataError::missing(folder, wanted)) } else { Ok(None) };
        };
        let missing = missing_shards(files)?;
        let (mut sheet, path) = if let [only] = files {
            (Sheet::open(only, &source.keys)?, only.clone())
        } else {
            let pattern = folder.join(format!("{name}-*.parquet"));
            (Sheet::open_shards(files, &pattern, &source.keys)?, pattern)
        };
        if missing > 0 {
            sheet.notes.push(format!("warning: {missing} of {} shards are not there", missing + files.len()));
        }
        sheet.notes.extend(splits.unused().iter().map(|name| format!("the split {name} is not read")));
        Ok(Some(Self { path, name: name.to_owned(), sheet }))
    }
}

/// The tables of a source, read and not yet fitted to a schema.
#[derive(Debug)]
pub(crate) struct Tables<'a> {
    source: &'a TableSource,
    all: Vec<Table>,
    /// Whether they are held out as a whole.
    held_out: bool,
}

/// Descriptions of a source's tables, with remarks for their owner.
#[derive(Debug, Clone)]
pub struct Described {
    /// Descriptions, one for each table.
    pub sites: Vec<Description>,
    /// Remarks for the owner on how the tables were read.
    pub notes: Vec<String>,
}

/// Choice of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rows {
    /// Rows of a split.
    Of(Split),
    /// All, for a table on which nothing was trained.
    All,
}

impl Rows {
    fn has(self, row: usize) -> bool {
        let is_held_out = row % HELD_OUT == HELD_OUT - 1;
        match self {
            Self::Of(Split::Train) => !is_held_out,
            Self::Of(Split::Test) => is_held_out,
            Self::All => true,
        }
    }
}

/// The columns of a schema of tables.
pub(super) fn columns(schema: &Schema) -> Result<&TableSchema, DataError> {
    match schema.content() {
        Content::Table(table) => Ok(table),
        Content::Images(_) | Content::Text(_) => Err(DataError::Config {
            key: "schema",
            value: "that of images or text".into(),
            expected: "one of a table".into(),
        }),
    }
}

impl<'a> Tables<'a> {
    /// Reads what is trained on.
    pub(crate) fn open(source: &'a TableSource) -> Result<Self, DataError> {
        Self::read(source, &source.path, false)
    }

    /// Reads the table that is held out, if there is one of its own.
    pub(crate) fn open_held_out(source: &'a TableSource) -> Result<Option<Self>, DataError> {
        source.test.as_ref().map(|path| Self::read(source, path, true)).transpose()
    }

    fn read(source: &'a TableSource, path: &Path, held_out: bool) -> Result<Self, DataError> {
        if let Some(table) = Table::of_split(source, path, held_out)? {
            return Ok(Self { source, all: vec![table], held_out });
        }
        let files = if path.is_dir() { clients(path)? } else { vec![(stem(path), path.to_owned())] };
        if files.is_empty() {
            return Err(DataError::missing(path, format!("a table (.{})", ENDINGS.join(", ."))));
        }
        let table = |(name, path): (String, PathBuf)| {
            let sheet = Sheet::open(&path, &source.keys)?;
            Ok(Table { path, name, sheet })
        };
        let all = files.into_iter().map(table).collect::<Result<_, DataError>>()?;
        Ok(Self { source, all, held_out })
    }

    /// Describes the tables, with remarks for their owner.
    pub(crate) fn describe(&self) -> Result<Described, DataError> {
        let mut notes = Vec::new();
        let mut told = Vec::new();
        for table in &self.all {
            let judged = table.sheet.judge(&self.source.keys).map_err(DataError::table(&table.path))?;
            if !judged.left_out.is_empty() {
                let each: Vec<String> =
                    judged.left_out.iter().map(|(name, why)| format!("{name} ({why})")).collect();
                notes.push(format!("{}left out: {}", self.prefix(table), each.join(", ")));
            }
            let dates = judged.possible_dates();
            if !dates.is_empty() {
                notes.push(format!(
                    "{}warning: {} may be a spreadsheet's dates: `leave_out` takes them away",
                    self.prefix(table),
                    dates.join(", ")
                ));
            }
            told.push(self.source.keys.translated(judged.describe(&table.name)));
        }
        Ok(Described { sites: told, notes })
    }

    /// The schema that follows from these tables alone, and what their owner should know of it.
    pub(crate) fn agree(&self) -> Result<Agreed, DataError> {
        let Described { sites, notes } = self.describe()?;
        let agreed = agree(sites).map_err(|faults| {
            DataError::table(&self.source.path)(Refusal::new("schema", faults.to_string()))
        })?;
        Ok(Agreed { notes: [notes, agreed.notes].concat(), ..agreed })
    }

    /// The tables, each with its path.
    pub(super) fn sheets(&self) -> impl Iterator<Item = (&Path, &Sheet)> {
        self.all.iter().map(|table| (table.path.as_path(), &table.sheet))
    }

    /// The owner's decisions about them.
    pub(super) fn keys(&self) -> &TableKeys {
        &self.source.keys
    }

    /// Tells the tables of a folder apart.
    fn prefix(&self, table: &Table) -> String {
        if self.all.len() > 1 { format!("{}: ", table.name) } else { String::new() }
    }

    /// The rows that are wanted, as [`Self::into_datasets`] gives them.
    pub(crate) fn into_dataset(self, schema: &Schema, rows: Rows) -> Result<Dataset, DataError> {
        let [dataset] = self.into_datasets(schema, [rows])?;
        Ok(dataset)
    }

    /// The rows of each choice, as the schema has them, in the room that the tables leave. Rows without a class are left
    /// out.
    pub(crate) fn into_datasets<const N: usize>(
        self,
        schema: &Schema,
        rows: [Rows; N],
    ) -> Result<[Dataset; N], DataError> {
        let table = columns(schema)?;
        let natural = self.source.keys.key.is_some() || self.all.len() > 1;
        let mut all = rows.map(|rows| Fitted::new(if self.held_out { Rows::All } else { rows }));
        let mut told = LoadReport::default();
        for part in &self.all {
            told.notes.extend(part.sheet.notes.iter().map(|note| format!("{}{note}", self.prefix(part))));
        }
        for part in self.all {
            let path = part.path.clone();
            add(part, table, &self.source.keys, natural, &mut all, &mut told)
                .map_err(DataError::table(&path))?;
        }
        if all.iter().any(|all| all.labels.is_empty()) {
            let said = "has no row with a known label (every tenth row is held out)";
            return Err(DataError::table(&self.source.path)(Refusal::new("label", said).at(said)));
        }
        let line = told.line(table);
        let dimension = table.dimension();
        Ok(all.map(|all| {
            let dataset = Dataset::new(DatasetParts {
                info: DataInfo::of(schema),
                store: Store::Features { dimension, values: all.values },
                labels: all.labels,
                keys: natural.then_some(KeyColumn { names: all.names, of: all.clients }),
                normalisation: Normalisation { mean: vec![0.0; dimension], std: vec![1.0; dimension] },
                augment: Augment::NONE,
            });
            dataset.read_as(line.clone()).read_by(Some(schema.clone()))
        }))
    }
}

/// Adds the rows of a table to each choice; `natural`: with the client that each belongs to.
fn add<const N: usize>(
    part: Table,
    schema: &TableSchema,
    keys: &TableKeys,
    natural: bool,
    all: &mut [Fitted; N],
    told: &mut LoadReport,
) -> Result<(), Refusal> {
    let Table { mut sheet, name, .. } = part;
    let fitted = fit(&sheet, schema, keys, true)?;
    let column = keys.key.as_deref().map(|key| sheet.require("key", key)).transpose()?;
    let mut chosen = [const { Vec::new() }; N];
    let mut classes = vec![0; schema.classes().len()];
    let mut labelled = 0;
    for (row, label) in (0_u32..).zip(fitted.labels(&sheet)) {
        let Some(label) = label else { continue };
        if let Some(count) = classes.get_mut(label as usize) {
            *count += 1;
        }
        for (all, chosen) in all.iter_mut().zip(&mut chosen).filter(|(all, _)| all.rows.has(labelled)) {
            all.labels.push(label);
            chosen.push(row);
        }
        labelled += 1;
    }
    for (all, chosen) in all.iter_mut().zip(&chosen) {
        if let Some(at) = column {
            all.add_clients(&sheet, at, chosen);
        } else if natural {
            let client = all.client(&name);
            all.clients.resize(all.labels.len(), client);
        }
    }
    for (class, count) in (0..).zip(classes).filter(|(_, count)| *count > 0) {
        *told.classes.entry(class).or_default() += count;
    }
    told.rows += sheet.len();
    told.without_label += sheet.len() - labelled;
    told.gaps += fitted.gaps;
    for (column, cells) in &fitted.unknown {
        *told.unknown.entry(column.clone()).or_default() += cells;
    }
    let values = fitted.into_values(&mut sheet, chosen.each_ref().map(Vec::as_slice));
    for (all, values) in all.iter_mut().zip(values) {
        if all.values.is_empty() {
            all.values = values;
        } else {
            all.values.extend(values);
        }
    }
    Ok(())
}

/// Rows of all tables that were chosen.
struct Fitted {
    rows: Rows,
    values: Vec<f32>,
    labels: Vec<u32>,
    clients: Vec<u32>,
    names: Vec<String>,
    /// Number of each client by its name.
    index: BTreeMap<String, u32>,
}

impl Fitted {
    fn new(rows: Rows) -> Self {
        let values = Vec::new();
        let labels = Vec::new();
        let clients = Vec::new();
        let names = Vec::new();
        Self { rows, values, labels, clients, names, index: BTreeMap::new() }
    }

    /// The number of a client.
    fn client(&mut self, name: &str) -> u32 {
        if let Some(known) = self.index.get(name) {
            return *known;
        }
        let number = self.names.len() as u32;
        self.names.push(name.to_owned());
        self.index.insert(name.to_owned(), number);
        number
    }

    /// Adds the clients of some rows, which a column names.
    fn add_clients(&mut self, sheet: &Sheet, column: usize, rows: &[u32]) {
        let mut cells = Vec::with_capacity(sheet.len());
        sheet.column(column).cells.append_to(&mut cells, 0..sheet.len());
        let mut known: BTreeMap<u64, u32> = BTreeMap::new();
        for row in rows.iter().map(|row| *row as usize) {
            let client = *known
                .entry(cells[row].to_bits())
                .or_insert_with(|| self.client(&sheet.shown(column, row).unwrap_or_default()));
            self.clients.push(client);
        }
    }
}

/// Facts about the rows that were read, for their owner.
#[derive(Default)]
pub(super) struct LoadReport {
    pub(super) rows: usize,
    /// Rows of each class; none if nobody looked for them.
    pub(super) classes: BTreeMap<u32, usize>,
    pub(super) without_label: usize,
    pub(super) gaps: usize,
    pub(super) unknown: BTreeMap<String, usize>,
    pub(super) notes: Vec<String>,
}

fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

impl LoadReport {
    /// One line for the owner.
    pub(super) fn line(&self, schema: &TableSchema) -> String {
        let short = |all: Vec<String>| {
            let more = if all.len() > SHOWN { ", …" } else { "" };
            format!("{}{more}", all[..all.len().min(SHOWN)].join(", "))
        };
        let columns = schema.columns.iter().map(|column| column.name.clone()).collect();
        let classes = schema.classes();
        let counts = classes
            .iter()
            .zip(0..)
            .map(|(class, at)| format!("{class} {}", self.classes.get(&at).copied().unwrap_or(0)));
        let mut text = format!(
            "{}, {} ({}), predicts {}",
            count(self.rows, "row", "rows"),
            count(schema.columns.len(), "column is the input", "columns are inputs"),
            short(columns),
            schema.label.name
        );
        if !self.classes.is_empty() {
            let _ = write!(text, ": {}", short(counts.collect()));
        }
        if let Some(Quantity { mean, std, unit }) = schema.quantity() {
            let unit = unit.map_or_else(String::new, |unit| format!(" {unit}"));
            // Not this file's own, which a reader would take it for.
            let _ =
                write!(text, ": a number, scaled by the run's mean {mean:.4}{unit} and deviation {std:.4}");
        }
        let mut add = |part: String| {
            let _ = write!(text, "; {part}");
        };
        if self.without_label > 0 {
            let what = if schema.quantity().is_some() { "number" } else { "class" };
            add(format!("{} without a {what} left out", count(self.without_label, "row", "rows")));
        }
        if self.gaps > 0 {
            add(count(self.gaps, "gap", "gaps"));
        }
        for (column, cells) in &self.unknown {
            add(format!("{cells} cells of {column} hold no value of the schema and count as gaps"));
        }
        self.notes.iter().for_each(|note| add(note.clone()));
        text
    }
}
