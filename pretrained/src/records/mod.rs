//! Streams the records of a data source: table rows, JSON lines, pieces of a text, or image files.
//!
//! A record that cannot be used is returned with its problem, so that it keeps its position. In private mode, the
//! format and the columns are chosen without looking at any record. JSON has no header, so the names in `exclude`
//! and `key` are checked against the field names of all records.

mod columns;
mod conll;
mod conversation;
mod encoding;
mod fields;
mod labels;
mod layout;
mod plain_text;
mod problem;

pub(crate) use columns::SourceColumns;
pub(crate) use encoding::EncodedRecord;
pub(crate) use fields::{read_file, scalar};
pub(crate) use labels::Target;
pub(crate) use plain_text::decode;
pub(crate) use problem::{Problem, RecordResult, Unusable};

use crate::{
    checkpoint::Checkpoint,
    error::{Failure, FailureCode, Result},
    tokenizer::Conversation,
};
use causes::Note;
use data::{
    DataSource, FolderKey, Split, TableOptions, TableSource, TextKey,
    detect::site_texts,
    raw::{self, ImageSelection, RecordFile, RecordPosition, is_table_file},
};
use spec::pretrained::FineTuningTask;
use std::{path::Path, sync::Arc};

#[derive(Debug, Clone)]
pub(crate) enum Content {
    Text(String),
    Pair([String; 2]),
    Words(Vec<String>),
    /// A plain text of which only the completion is trained.
    Completion {
        prompt: String,
        completion: String,
    },
    /// A window of a long text, without special tokens.
    Tokens(Vec<u32>),
    Chat(Conversation),
    /// The record's file is an image.
    Image,
}

#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) file: Arc<Path>,
    /// `None` if the record is the whole file.
    pub(crate) position: Option<RecordPosition>,
    pub(crate) content: RecordResult<Content>,
    pub(crate) target: RecordResult<Target>,
    /// The natural client. All training records of a source have one, or none has.
    pub(crate) client: Option<String>,
    /// `None` unless the source has its own test records.
    pub(crate) is_held_out: Option<bool>,
}

impl Record {
    /// Creates a record without a label.
    pub(crate) fn new(file: Arc<Path>, position: Option<RecordPosition>, content: Content) -> Self {
        Self {
            file,
            position,
            content: Ok(content),
            target: Ok(Target::None),
            client: None,
            is_held_out: None,
        }
    }

    /// Formats the file and the position in it.
    pub(crate) fn place(&self) -> String {
        let file = self.file.display();
        self.position.map_or_else(|| file.to_string(), |position| format!("{file}, {position}"))
    }

    pub(crate) fn failure(&self, unusable: &Unusable) -> Failure {
        let public = format!(
            "a record has {}; the site's log or `starling preview` names the file and the line",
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
}

/// What is known about a source after reading it.
#[derive(Debug, Default)]
pub(crate) struct SourceSummary {
    /// The columns that were read, with the labels last, if the format has columns.
    pub(crate) columns: Option<Vec<String>>,
    /// Notes for the data owner.
    pub(crate) notes: Vec<Note>,
}

type RecordSink<'a> = &'a mut dyn FnMut(Record) -> Result<()>;

/// Parses the `--read` options of a request.
pub(crate) fn table_options(read: serde_json::Value) -> Result<TableOptions> {
    if read.is_null() {
        return Ok(TableOptions::default());
    }
    serde_json::from_value(read).map_err(|error| Failure::usage(format!("--read: {error}")))
}

/// Returns the source for a path that the user gave with `--data`.
pub(crate) fn source_at(path: &Path, keys: TableOptions, task: FineTuningTask) -> Result<DataSource> {
    path.metadata().map_err(|error| Failure::unreadable(path, error))?;
    let path = path.to_owned();
    if task == FineTuningTask::ClassifyImages {
        return Ok(DataSource::Folder { path, key: FolderKey::default(), size: None, mean: None, std: None });
    }
    let has_fields = is_table_file(&path) || raw::holds_json(&path, false);
    if path.is_file() && task == FineTuningTask::Text && !has_fields && keys.only.is_empty() {
        return Ok(DataSource::Text { path, key: TextKey::None, encoding: keys.encoding });
    }
    Ok(match path.is_dir().then(|| raw::detect_records(&path)) {
        Some(Ok(DataSource::Table(found))) => DataSource::Table(TableSource { keys, ..found }),
        Some(Ok(texts @ DataSource::Text { .. })) if task == FineTuningTask::Text => texts.with_keys(&keys),
        _ => DataSource::Table(TableSource { path, test: None, keys }),
    })
}

/// Returns a source of text as a table source, which also describes JSON Lines.
fn as_table_source(source: &DataSource) -> Option<TableSource> {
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

/// Passes each record of a source to `sink`, in order.
pub(crate) fn read(
    source: &DataSource,
    checkpoint: &Checkpoint,
    mode: ReadMode,
    sink: RecordSink<'_>,
) -> Result<SourceSummary> {
    let settings = &checkpoint.settings;
    let mismatch = |expected: &str| Failure::usage(format!("the run's task needs {expected}")).into_public();
    if settings.task == FineTuningTask::ClassifyImages {
        let DataSource::Folder { path, key, size, mean, std } = source else {
            return Err(mismatch(
                "a data set of `kind = \"folder\"`, with one folder of images for each class",
            ));
        };
        let mut notes = read_images(path, *key, &settings.classes, mode, sink)?;
        if size.is_some() || mean.is_some() || std.is_some() {
            notes.push(Note::remark("the base model's preprocessing replaces `size`, `mean` and `std`"));
        }
        return Ok(SourceSummary { columns: None, notes });
    }
    let table =
        as_table_source(source).ok_or_else(|| mismatch("a data set of `kind = \"table\"` or `\"text\"`"))?;
    if settings.task == FineTuningTask::ClassifyTokens
        && conll::is_conll(&table.path, mode == ReadMode::Private)
    {
        return Err(conll::refusal());
    }
    if let DataSource::Text { path, encoding, .. } = source
        && !raw::holds_json(path, mode == ReadMode::Private)
    {
        if settings.task != FineTuningTask::Text {
            return Err(mismatch(
                "records with fields; use `kind = \"table\"`, or a JSON Lines file (.jsonl)",
            ));
        }
        let mut files: Vec<_> = site_texts(path).into_iter().map(|(name, file)| (Some(name), file)).collect();
        if files.is_empty() {
            files.push((None, path.clone()));
        }
        let mut notes = Vec::new();
        for (client, file) in files {
            let sink = &mut |record| sink(Record { client: client.clone(), ..record });
            notes.extend(plain_text::read(&file, encoding.as_deref(), checkpoint, mode, sink)?);
        }
        return Ok(SourceSummary { columns: None, notes });
    }
    let (mut single_words, mut sentences) = (0, 0);
    let files = RecordFile::open_all(&table, mode == ReadMode::Private)?;
    let has_test = files.iter().any(RecordFile::is_held_out);
    let has_clients = files.iter().any(|file| !file.is_held_out() && file.client() != files[0].client());
    let mut columns = SourceColumns::default();
    for file in &files {
        read_file(file, &table.keys, settings, mode, &mut columns, &mut |record, _| {
            if let Ok(Content::Words(words)) = &record.content {
                *if words.len() > 1 { &mut sentences } else { &mut single_words } += 1;
            }
            let client = record.client.or_else(|| has_clients.then(|| file.client().to_owned()));
            sink(Record { client, is_held_out: has_test.then(|| file.is_held_out()), ..record })
        })?;
    }
    if mode != ReadMode::Private && single_words >= conll::MIN_WORDS.max(100 * sentences) {
        return Err(conll::refusal());
    }
    if mode.is_training() {
        columns.check_exclusions(&table)?;
    }
    let mut notes = columns.notes(true);
    notes.extend(files.iter().flat_map(RecordFile::typed_notes).cloned());
    notes.dedup();
    Ok(SourceSummary { columns: columns.into_used(), notes })
}

/// Lists the images of a folder, and returns notes.
fn read_images(
    path: &Path,
    key: FolderKey,
    classes: &[String],
    mode: ReadMode,
    sink: RecordSink<'_>,
) -> Result<Vec<Note>> {
    let selections = if mode == ReadMode::Unseen {
        vec![(ImageSelection::Unseen, None)]
    } else {
        [Split::Train, Split::Test]
            .map(|split| (ImageSelection::Split(split), Some(split == Split::Test)))
            .into()
    };
    let mut notes = Vec::new();
    for (selection, is_held_out) in selections {
        let (found, clients, of_split) =
            data::folder::raw::list_images(path, key, classes, selection, mode == ReadMode::Private)?;
        notes.extend(of_split);
        for ((file, class), client) in found.files.into_iter().zip(clients) {
            let target = class.map(Target::Class).ok_or_else(|| Problem::UnknownLabel.into());
            sink(Record {
                target,
                client: Some(client),
                is_held_out,
                ..Record::new(file.into(), None, Content::Image)
            })?;
        }
    }
    Ok(notes)
}

/// Returns a record for each line of a text that is not blank.
pub(crate) fn line_records(path: &Path, text: &str) -> impl Iterator<Item = Record> {
    let file: Arc<Path> = path.into();
    let record = move |(line, number): (&str, usize)| {
        Record::new(Arc::clone(&file), Some(RecordPosition::Line(number)), Content::Text(line.to_owned()))
    };
    text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty()).map(record)
}
