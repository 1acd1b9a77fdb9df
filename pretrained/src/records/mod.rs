//! Reads the records of a data source: table rows, JSON lines, pieces of a text, or image files.
//!
//! A record that cannot be used is returned with its problem, so that it keeps its position. In private mode, the
//! format and the columns are chosen without looking at any record. JSON has no header, so the names in `leave_out`
//! and `key` are checked against the field names of all records.

mod columns;
mod json_lines;
mod plain_text;
mod table;

pub(crate) use columns::SourceColumns;
pub(crate) use json_lines::{is_json, json_records};
pub(crate) use plain_text::decode;
pub(crate) use table::{is_table_file, table_records};

use crate::{
    checkpoint::Checkpoint,
    error::{Failure, FailureCode, Result},
    tokenizer::Conversation,
};
use data::{
    DataSource, FolderKey, Split, TableOptions, TableSource, TextKey,
    raw::{self, ImageSelection},
};
use spec::pretrained::PretrainedTask;
use std::{
    fmt::{self, Display},
    path::{Path, PathBuf},
    sync::Arc,
};

/// Why a record cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Problem {
    InvalidJson,
    ExtraCells,
    NoText,
    NoMessages,
    NoLabel,
    UnknownLabel,
    Template,
    Tokenizer,
    NoTarget,
    Image,
}

impl Problem {
    pub(crate) fn with_detail(self, detail: impl Display) -> Unusable {
        Unusable { problem: self, detail: detail.to_string() }
    }

    /// Returns whether the record merely lacks something. Other problems suggest that the file is misread.
    pub(crate) fn is_skippable(self) -> bool {
        matches!(self, Self::NoText | Self::NoLabel | Self::NoTarget | Self::Image)
    }

    /// Returns a description that reveals nothing from the record.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::InvalidJson => "invalid JSON (expected one object on each line)",
            Self::ExtraCells => {
                "more cells than the header (put quotes around text that contains the separator)"
            }
            Self::NoText => "no text (expected a field `text`, or the one that `use` names)",
            Self::NoMessages => {
                "no valid `messages` (expected a list of objects with a lower-case `role` and `content`)"
            }
            Self::NoLabel => "no label (expected a field `label`, or the one that `label` names)",
            Self::UnknownLabel => {
                "a label that is not in `model.classes` (add it there, or map it with the data set's `classes`)"
            }
            Self::Template => "a conversation that the chat template cannot render",
            Self::Tokenizer => "a text that the tokenizer cannot encode",
            Self::NoTarget => {
                "no token to predict within `model.max_tokens` (a chat needs an assistant's turn)"
            }
            Self::Image => "an image that cannot be read",
        }
    }
}

/// A record's problem, with details that must stay at the site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Unusable {
    pub(crate) problem: Problem,
    detail: String,
}

impl From<Problem> for Unusable {
    fn from(problem: Problem) -> Self {
        problem.with_detail("")
    }
}

impl Display for Unusable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.detail.is_empty() { "" } else { ": " };
        write!(formatter, "{}{separator}{}", self.problem.describe(), self.detail)
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Content {
    Text(String),
    /// A window of a long text, without special tokens.
    Tokens(Vec<u32>),
    Chat(Conversation),
    /// The record's file is an image of this class.
    Image(u32),
}

/// The position of a record in its file, counted from 1.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Position {
    Line(usize),
    Record(usize),
    WholeFile,
}

#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) file: Arc<Path>,
    pub(crate) position: Position,
    pub(crate) content: std::result::Result<Content, Unusable>,
    /// The label of a text, as the file spells it.
    pub(crate) label: Option<String>,
}

impl Record {
    /// Formats the file and the position in it.
    pub(crate) fn place(&self) -> String {
        let file = self.file.display();
        match self.position {
            Position::Line(line) => format!("{file}, line {line}"),
            Position::Record(number) => format!("{file}, record {number}"),
            Position::WholeFile => file.to_string(),
        }
    }

    pub(crate) fn failure(&self, unusable: &Unusable) -> Failure {
        let public = format!(
            "a record has {}; the site's log names the file and the line",
            unusable.problem.describe()
        );
        Failure::new(FailureCode::Data, format!("{}: {unusable}", self.place())).with_public(public)
    }
}

/// What the records are read for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    Training,
    /// Training with differential privacy.
    Private,
    /// Evaluation on data that was not used for training.
    Unseen,
    /// Inference, which needs no labels.
    Prediction,
}

impl ReadMode {
    fn is_training(self) -> bool {
        matches!(self, Self::Training | Self::Private)
    }

    fn needs_label(self, task: PretrainedTask) -> bool {
        task.is_classification() && self != Self::Prediction
    }
}

/// The records of a source.
#[derive(Debug, Default)]
pub(crate) struct SourceRecords {
    pub(crate) main: Vec<Record>,
    /// The test records, if the source has its own.
    pub(crate) test: Option<Vec<Record>>,
    /// Notes for the data owner.
    pub(crate) notes: Vec<String>,
}

/// Parses the `--read` options of a request.
pub(crate) fn table_options(read: serde_json::Value) -> Result<TableOptions> {
    if read.is_null() {
        return Ok(TableOptions::default());
    }
    serde_json::from_value(read).map_err(|error| Failure::usage(format!("--read: {error}")))
}

/// Returns the source for a path that the user gave with `--data`.
pub(crate) fn source_at(path: &Path, keys: TableOptions, task: PretrainedTask) -> Result<DataSource> {
    path.metadata().map_err(|error| Failure::unreadable(path, error))?;
    let path = path.to_owned();
    if task == PretrainedTask::ClassifyImages {
        return Ok(DataSource::Folder { path, key: FolderKey::default(), size: None, mean: None, std: None });
    }
    if path.is_file() && task == PretrainedTask::Text && !is_table_file(&path) && keys.only.is_empty() {
        return Ok(DataSource::Text { path, key: TextKey::None, encoding: keys.encoding });
    }
    Ok(DataSource::Table(match path.is_dir().then(|| data::detect(&path)) {
        Some(Ok((_, DataSource::Table(found)))) => TableSource { keys, ..found },
        _ => TableSource { path, test: None, keys },
    }))
}

/// Returns a source of text as a table source, which also describes JSON Lines.
pub(crate) fn as_table_source(source: &DataSource) -> Option<TableSource> {
    let defaults = TableOptions::default();
    let (path, test, keys) = match source.clone() {
        DataSource::Table(table) => return Some(table),
        DataSource::Text { path, encoding, .. } => (path, None, TableOptions { encoding, ..defaults }),
        DataSource::Csv { path, test, label, key, header, .. } => {
            let keys = TableOptions {
                label: Some(label),
                key,
                header: Some(header),
                separator: Some(','),
                ..defaults
            };
            (path, test, keys)
        }
        _ => return None,
    };
    Some(TableSource { path, test, keys })
}

/// Returns the records of a source, and the columns that they were read from.
pub(crate) fn read(
    source: &DataSource,
    checkpoint: &Checkpoint,
    mode: ReadMode,
) -> Result<(SourceRecords, SourceColumns)> {
    let mut columns = SourceColumns::default();
    let records = read_any_format(source, checkpoint, mode, &mut columns)?;
    if let Some(table) = as_table_source(source).filter(|_| mode.is_training()) {
        columns.check_exclusions(&table.keys)?;
    }
    Ok((records, columns))
}

fn read_any_format(
    source: &DataSource,
    checkpoint: &Checkpoint,
    mode: ReadMode,
    columns: &mut SourceColumns,
) -> Result<SourceRecords> {
    let task = checkpoint.settings.task;
    let mismatch = |expected: &str| Failure::usage(format!("the run's task needs {expected}")).into_public();
    if task == PretrainedTask::ClassifyImages {
        let DataSource::Folder { path, key, size, mean, std } = source else {
            return Err(mismatch(
                "a data set of `kind = \"folder\"`, with one folder of images for each class",
            ));
        };
        let mut records = read_images(path, *key, &checkpoint.settings.classes, mode)?;
        if size.is_some() || mean.is_some() || std.is_some() {
            records.notes.push("the base model's preprocessing replaces `size`, `mean` and `std`".to_owned());
        }
        return Ok(records);
    }
    let table =
        as_table_source(source).ok_or_else(|| mismatch("a data set of `kind = \"table\"` or `\"text\"`"))?;
    let mut notes = Vec::new();
    if let Some((main, test)) = json_lines::find_files(&table, mode)? {
        let mut read_all = |files: Vec<PathBuf>| {
            let each =
                files.iter().map(|file| json_records(file, &table.keys, task, mode, &mut notes, columns));
            each.collect::<Result<Vec<_>>>().map(|each| each.into_iter().flatten().collect())
        };
        return Ok(SourceRecords { main: read_all(main)?, test: test.map(read_all).transpose()?, notes });
    }
    match (task, source) {
        (PretrainedTask::Chat, _) => Err(mismatch("a JSON Lines file (.jsonl) with `messages`")),
        (PretrainedTask::Text, DataSource::Text { path, encoding, .. }) => {
            plain_text::read(path, encoding.as_deref(), checkpoint, mode)
        }
        (_, DataSource::Text { .. }) => {
            Err(mismatch("labels; use `kind = \"table\"`, or a JSON Lines file (.jsonl)"))
        }
        _ => {
            let mut read_split = |split: Split| {
                let mut records = Vec::new();
                for found in raw::read_tables(&table, split)? {
                    records.extend(table_records(&found, &table.keys, task, mode, &mut notes, columns)?);
                }
                Ok::<_, Failure>(records)
            };
            let main = read_split(Split::Train)?;
            let test = table.test.as_ref().map(|_| read_split(Split::Test)).transpose()?;
            Ok(SourceRecords { main, test, notes })
        }
    }
}

fn read_images(path: &Path, key: FolderKey, classes: &[String], mode: ReadMode) -> Result<SourceRecords> {
    let mut notes = Vec::new();
    let mut list = |selection: ImageSelection| {
        let found = raw::list_images(path, key, classes, selection, mode == ReadMode::Private)?;
        notes.extend(found.notes);
        let record = |(file, class): (PathBuf, Option<u32>)| Record {
            file: file.into(),
            position: Position::WholeFile,
            content: class.map(Content::Image).ok_or_else(|| Problem::UnknownLabel.into()),
            label: None,
        };
        Ok::<Vec<Record>, Failure>(found.files.into_iter().map(record).collect())
    };
    let (main, test) = if mode == ReadMode::Unseen {
        (list(ImageSelection::Unseen)?, None)
    } else {
        (list(ImageSelection::Split(Split::Train))?, Some(list(ImageSelection::Split(Split::Test))?))
    };
    Ok(SourceRecords { main, test, notes })
}

/// Returns a record for each line of a text that is not blank.
pub(crate) fn line_records(path: &Path, text: &str) -> Vec<Record> {
    let file: Arc<Path> = path.into();
    let record = |(line, number): (&str, usize)| Record {
        file: Arc::clone(&file),
        position: Position::Line(number),
        content: Ok(Content::Text(line.to_owned())),
        label: None,
    };
    text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()).map(record).collect()
}

/// Returns a text as the content of a record, unless it is blank.
fn text_content(text: &str) -> std::result::Result<Content, Unusable> {
    if text.trim().is_empty() { Err(Problem::NoText.into()) } else { Ok(Content::Text(text.to_owned())) }
}

/// Returns the file's extension in lower case, ignoring `.gz`.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    name.strip_suffix(".gz").unwrap_or(&name).rsplit_once('.').map_or("", |(_, ending)| ending).to_owned()
}
