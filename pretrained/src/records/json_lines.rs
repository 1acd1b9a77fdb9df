//! Reads JSON Lines, or a JSON array, of objects with `text` (and `label`) or `messages`.
//!
//! The keys `use`, `label`, `leave_out` and `columns` apply to fields as they do to the columns of a table.

use super::{
    Content, Position, Problem, ReadMode, Record, Unusable,
    columns::{SourceColumns, is_allowed, is_left_out, no_label_in_use},
    extension, plain_text,
    table::{configured_text_column, is_table_file},
    text_content,
};
use crate::{
    error::{Failure, Result},
    tokenizer::Conversation,
};
use data::{
    TableOptions, TableSource,
    raw::{LABEL_COLUMNS, TEXT_COLUMNS},
};
use minijinja::{Value, value::ValueKind};
use serde_json::value::RawValue;
use spec::{pretrained::PretrainedTask, schema::normalise_name};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{BufRead, BufReader, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

/// Number of bytes in which the first line must end for the format to be detected from the contents.
const FIRST_LINE_MAX: u64 = 16 << 20;

/// The training files, and the test files if there are any.
type SplitFiles = (Vec<PathBuf>, Option<Vec<PathBuf>>);

fn has_json_name(path: &Path) -> bool {
    ["jsonl", "ndjson", "json"].contains(&extension(path).as_str())
}

/// Returns whether a file is JSON, by its name or, outside of private mode, by its first line.
pub(crate) fn is_json(path: &Path, mode: ReadMode) -> bool {
    let starts_with_object = || {
        let mut line = String::new();
        let read =
            File::open(path).and_then(|file| BufReader::new(file.take(FIRST_LINE_MAX)).read_line(&mut line));
        read.is_ok() && serde_json::from_str::<BTreeMap<String, &RawValue>>(&line).is_ok()
    };
    has_json_name(path) || mode != ReadMode::Private && path.is_file() && starts_with_object()
}

/// Returns the source's JSON files, or `None` if it is in another format. In a folder, the files whose names start
/// with `test`, or else with `val`, are the test split.
pub(super) fn find_files(source: &TableSource, mode: ReadMode) -> Result<Option<SplitFiles>> {
    let Some((main, held_out)) = files_at(&source.path, mode)? else { return Ok(None) };
    let Some(path) = source.test.as_ref().filter(|path| **path != source.path) else {
        return Ok(Some((main, held_out)));
    };
    let mixed =
        || Failure::usage("`path` is JSON Lines, but `test` is not; use one format for both").into_public();
    let (all, held_out) = files_at(path, mode)?.ok_or_else(mixed)?;
    Ok(Some((main, Some(held_out.unwrap_or(all)))))
}

fn files_at(path: &Path, mode: ReadMode) -> Result<Option<SplitFiles>> {
    if !path.is_dir() {
        return Ok(is_json(path, mode).then(|| (vec![path.to_owned()], None)));
    }
    let entries = path.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<PathBuf> = entries.map_err(|error| Failure::unreadable(path, error))?;
    let starts_with = |file: &PathBuf, start: &str| {
        file.file_name().is_some_and(|name| name.to_string_lossy().to_lowercase().starts_with(start))
    };
    files.retain(|file| file.is_file() && !starts_with(file, "."));
    if files.iter().any(|file| is_table_file(file)) {
        return Ok(None);
    }
    // Other `.json` files in a folder usually describe the data set.
    files.retain(|file| has_json_name(file) && (extension(file) != "json" || is_split(file)));
    files.sort();
    let named = |start: &str| {
        Some(files.iter().filter(|file| starts_with(file, start)).cloned().collect::<Vec<_>>())
            .filter(|found| !found.is_empty())
    };
    Ok(match named("train") {
        Some(train) => Some((train, named("test").or_else(|| named("val")))),
        None => (!files.is_empty()).then_some((files, None)),
    })
}

fn is_split(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    ["train", "test", "val"].iter().any(|split| name.starts_with(split))
}

/// The normalised names of the fields to read, in order of preference.
struct FieldNames {
    input: Vec<String>,
    label: Vec<String>,
    tools: Option<String>,
    is_chat: bool,
}

impl FieldNames {
    fn new(keys: &TableOptions, task: PretrainedTask, mode: ReadMode) -> Result<Self> {
        let is_chat = task == PretrainedTask::Chat;
        let allowed = |names: &[&str]| -> Vec<String> {
            names.iter().filter(|name| is_allowed(keys, name)).map(|name| normalise_name(name)).collect()
        };
        let input = match configured_text_column(keys)? {
            Some(name) => allowed(&[name]),
            None if is_chat => allowed(&["messages", "conversation", "conversations"]),
            None => allowed(&TEXT_COLUMNS),
        };
        let label = match &keys.label {
            _ if !mode.needs_label(task) => Vec::new(),
            Some(name) => vec![normalise_name(name)],
            None => allowed(LABEL_COLUMNS).into_iter().filter(|name| !input.contains(name)).collect(),
        };
        if mode.needs_label(task) && label.is_empty() && !keys.only.is_empty() {
            return Err(no_label_in_use());
        }
        let reads_tools = keys.only.is_empty() && !is_left_out(keys, "tools");
        Ok(Self { input, label, tools: reads_tools.then(|| "tools".to_owned()), is_chat })
    }

    fn parse(
        &self,
        object: &str,
        columns: &mut SourceColumns,
    ) -> (std::result::Result<Content, Unusable>, Option<String>) {
        let fields: BTreeMap<String, &RawValue> = match serde_json::from_str(object) {
            Ok(fields) => fields,
            Err(error) => return (Err(Problem::InvalidJson.with_detail(error)), None),
        };
        columns.present.extend(fields.keys().cloned());
        let fields: BTreeMap<String, (String, &str)> =
            fields.into_iter().map(|(name, value)| (normalise_name(&name), (name, value.get()))).collect();
        let read_first = |names: &[String], read: &mut BTreeSet<String>| {
            let (name, value) = names.iter().find_map(|name| fields.get(name))?;
            read.insert(name.clone());
            Some(*value)
        };
        let input = read_first(&self.input, &mut columns.inputs);
        let content = if self.is_chat {
            conversation(input, read_first(self.tools.as_slice(), &mut columns.inputs))
                .map(Content::Chat)
                .ok_or_else(|| Problem::NoMessages.into())
        } else {
            text_content(&input.and_then(scalar).unwrap_or_default())
        };
        (content, read_first(&self.label, &mut columns.labels).and_then(scalar))
    }
}

/// Returns the text of a JSON string, number or boolean.
fn scalar(json: &str) -> Option<String> {
    match serde_json::from_str(json).ok()? {
        serde_json::Value::String(text) => Some(text),
        serde_json::Value::Number(_) | serde_json::Value::Bool(_) => Some(json.to_owned()),
        _ => None,
    }
}

/// Parses into the template engine's values, which keep the order of keys as Python does.
fn conversation(messages: Option<&str>, tools: Option<&str>) -> Option<Conversation> {
    let messages: Vec<Value> = serde_json::from_str(messages?).ok()?;
    let is_valid = |message: &Value| {
        let kind = |key: &str| message.get_attr(key).map_or(ValueKind::Undefined, |value| value.kind());
        // A turn with the role `Assistant` would silently be left out of the loss.
        let is_plain = |role: &str| role.chars().all(|c| c.is_ascii_lowercase() || c == '_');
        message.get_attr("role").is_ok_and(|role| role.as_str().is_some_and(is_plain))
            && (kind("content") == ValueKind::String || kind("tool_calls") == ValueKind::Seq)
    };
    let tools = tools.map(serde_json::from_str).transpose().ok()?;
    (!messages.is_empty() && messages.iter().all(is_valid)).then_some(Conversation { messages, tools })
}

/// Reads the records of one file.
pub(crate) fn json_records(
    path: &Path,
    keys: &TableOptions,
    task: PretrainedTask,
    mode: ReadMode,
    notes: &mut Vec<String>,
    columns: &mut SourceColumns,
) -> Result<Vec<Record>> {
    let names = FieldNames::new(keys, task, mode)?;
    let (text, note) = plain_text::decode(path, keys.encoding.as_deref(), mode)?;
    notes.extend(note);
    let file: Arc<Path> = path.into();
    let mut record = |object: &str, position: Position| {
        let (content, label) = names.parse(object, columns);
        Record { file: Arc::clone(&file), position, content, label }
    };
    if (extension(path) == "json" || mode != ReadMode::Private) && text.trim_start().starts_with('[') {
        let objects: Vec<&RawValue> =
            serde_json::from_str(&text).map_err(|error| Failure::damaged(path, error))?;
        return Ok(objects
            .iter()
            .zip(1..)
            .map(|(object, at)| record(object.get(), Position::Record(at)))
            .collect());
    }
    let lines = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    Ok(lines.map(|(line, number)| record(line, Position::Line(number))).collect())
}
