//! Finds the text, the label and the classes of a table of texts.
//!
//! The first line of such a table may be a record, so no column is named in a message until the header is confirmed.

use super::inspect::unreadable;
use causes::{Code, CommandError, FailureCode, Note};
use data::{
    TableOptions, TableSource,
    raw::{ColumnAccess, LABEL_COLUMNS, RecordFile, TEXT_COLUMNS},
    table::loading::raw::{is_missing_label, label_key},
};
use serde_json::Value;
use spec::{
    PredictionTarget,
    schema::{find_name, is_same_name},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

/// The most classes of a pretrained model, and so the most values of a column that are counted.
const MOST_VALUES: usize = 10_000;
/// The most words in a column's name that is taken for one without other evidence.
const NAME_WORDS: usize = 3;
/// Scripts without spaces have about this many characters in a word.
const WORD_CHARS: usize = 4;

/// Counts words, up to one more than [`NAME_WORDS`].
fn words(text: &str) -> usize {
    let unspaced = text.chars().filter(|c| c.is_alphabetic() && *c >= '\u{e00}').count() / WORD_CHARS;
    let spaced = text.split_whitespace().filter(|word| word.contains(char::is_alphabetic)).count();
    spaced.max(unspaced).min(NAME_WORDS + 1)
}

/// The cells of one column.
#[derive(Default)]
struct ColumnProfile {
    name: String,
    /// The number of filled cells with each number of words.
    by_words: [usize; NAME_WORDS + 2],
    /// The first spelling and the count of each value, by its [`label_key`].
    values: BTreeMap<String, (String, usize)>,
    has_lists: bool,
    letters: usize,
    ascii_letters: usize,
}

impl ColumnProfile {
    /// Counts a cell, which is JSON text. `class_names` are those of a Parquet `ClassLabel` column.
    fn add(&mut self, json: &str, class_names: Option<&[String]>, keys: &TableOptions) {
        let cell = match serde_json::from_str(json).unwrap_or_default() {
            Value::String(text) => text,
            Value::Null => return,
            Value::Array(_) | Value::Object(_) => {
                self.has_lists = true;
                return;
            }
            _ => json.to_owned(),
        };
        let cell = match class_names {
            Some(names) => {
                cell.parse().ok().and_then(|code: usize| names.get(code)).map_or("", String::as_str)
            }
            None => cell.trim(),
        };
        if is_missing_label(cell) || keys.gaps.iter().any(|marker| marker == cell) {
            return;
        }
        self.by_words[words(cell)] += 1;
        if self.values.len() <= MOST_VALUES {
            self.values.entry(label_key(cell)).or_insert_with(|| (cell.to_owned(), 0)).1 += 1;
            self.letters += cell.chars().filter(|c| c.is_alphabetic()).count();
            self.ascii_letters += cell.chars().filter(char::is_ascii_alphabetic).count();
        }
    }

    fn filled(&self) -> usize {
        self.by_words.iter().sum()
    }

    fn has_few_values(&self) -> bool {
        self.values.len() <= MOST_VALUES && 2 * self.values.len() <= self.filled()
    }

    fn has_classes(&self) -> bool {
        !self.has_lists && self.values.len() > 1 && self.has_few_values()
    }

    /// Returns whether all values are numbers, and some are not whole.
    fn is_quantity(&self) -> bool {
        self.values.keys().all(|key| key.parse::<f64>().is_ok())
            && self.values.keys().any(|key| key.parse::<i64>().is_err())
    }

    fn is_prose(&self) -> bool {
        2 * self.by_words[2..].iter().sum::<usize>() > self.filled() && !self.has_few_values()
    }

    fn is_named(&self, names: &[&str]) -> bool {
        names.iter().any(|name| is_same_name(name, &self.name))
    }

    fn repeats_name(&self) -> bool {
        self.values.contains_key(&label_key(&self.name))
    }

    /// Returns whether the name could be one of the cells.
    fn may_be_cell(&self) -> bool {
        let words = words(&self.name);
        let as_short: usize = self.by_words[..=words].iter().sum();
        self.repeats_name() || self.is_prose() && words > 1 && 10 * as_short > self.filled()
    }
}

/// The columns of a table that a model may read.
pub(super) struct TextSurvey {
    columns: Vec<ColumnProfile>,
    keys: TableOptions,
    /// Whether the files have a first line that was read as the header.
    has_header: bool,
    pub(super) rows: usize,
    pub(super) sites: usize,
    notes: Vec<Note>,
}

/// What a text classifier learns from a table.
pub(super) struct TextTask {
    pub(super) text: String,
    pub(super) label: String,
    /// Each class with its number of records.
    pub(super) classes: Vec<(String, usize)>,
    /// Whether most letters are outside the English alphabet.
    pub(super) has_other_script: bool,
    pub(super) has_header: bool,
    /// Whether neither the user nor a conventional name has chosen the label.
    pub(super) is_label_guessed: bool,
    /// Another column that could be the label.
    pub(super) other_label: Option<String>,
    pub(super) notes: Vec<Note>,
}

fn refuse(text: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Data, spec::escape_control_characters(&text.to_string()))
}

fn list<'a>(columns: impl IntoIterator<Item = &'a ColumnProfile>) -> String {
    columns.into_iter().map(|column| format!("`{}`", column.name)).collect::<Vec<_>>().join(", ")
}

impl TextSurvey {
    /// Reads the training records as a pretrained model does. A test file may have placeholders for its labels.
    pub(super) fn read(source: &TableSource) -> Result<Self, CommandError> {
        let files = RecordFile::open_all(source, false).map_err(|error| unreadable(&error))?;
        let (keys, access) = (&source.keys, ColumnAccess::new(&source.keys));
        let is = |key: Option<&str>, name: &str| key.is_some_and(|key| is_same_name(key, name));
        let (mut columns, mut rows, mut sites) = (Vec::<ColumnProfile>::new(), 0, BTreeSet::new());
        // The index in `columns` of each spelling, unless the owner's options exclude it.
        let mut indices: BTreeMap<String, Option<usize>> = BTreeMap::new();
        for file in files.iter().filter(|file| !file.is_held_out()) {
            if keys.key.is_none() {
                sites.insert(file.client().to_owned());
            }
            let read = file.for_each(&mut |record| {
                rows += 1;
                for (name, json) in record.fields.iter().filter(|_| record.fault.is_none()) {
                    if is(keys.key.as_deref(), name) {
                        sites.insert(json.clone());
                    }
                    let index = *indices.entry(name.clone()).or_insert_with(|| {
                        let is_allowed = !access.excludes(name) || is(keys.label.as_deref(), name);
                        (is_allowed && !name.is_empty()).then(|| {
                            columns.iter().position(|known| is_same_name(&known.name, name)).unwrap_or_else(
                                || {
                                    columns.push(ColumnProfile {
                                        name: name.clone(),
                                        ..ColumnProfile::default()
                                    });
                                    columns.len() - 1
                                },
                            )
                        })
                    });
                    if let Some(index) = index {
                        columns[index].add(json, file.class_names(name), keys);
                    }
                }
                ControlFlow::Continue(())
            });
            read.map_err(|error| unreadable(&error))?;
        }
        Ok(Self {
            columns,
            keys: keys.clone(),
            has_header: keys.header != Some(false) && files.iter().any(|file| file.separator().is_some()),
            rows,
            sites: sites.len().max(1),
            notes: files.iter().flat_map(RecordFile::typed_notes).cloned().collect(),
        })
    }

    pub(super) fn has_prose(&self) -> bool {
        self.columns.iter().any(ColumnProfile::is_prose)
    }

    /// Returns whether the table has no more than a label and an identifier apart from its texts.
    pub(super) fn is_mostly_prose(&self) -> bool {
        self.columns.iter().filter(|column| !column.is_prose()).count() <= 2
    }

    /// Chooses the text and the label.
    pub(super) fn into_task(mut self) -> Result<TextTask, CommandError> {
        self.check_header()?;
        let mut notes = std::mem::take(&mut self.notes);
        let label = self.label(&mut notes)?;
        let text = self.text(label)?;
        if label.has_lists {
            return Err(refuse(format!(
                "`{}` holds lists, but a generated run predicts one class for each text; keep one label in each record, or \
                 write a run file with `task = \"classify-multi-label\"`",
                label.name
            )));
        }
        if label.values.len() > MOST_VALUES || label.is_prose() {
            return Err(refuse(format!(
                "`{}` does not hold classes, which a text model predicts; name another column with --target",
                label.name
            )));
        }
        if label.is_quantity() && self.keys.predicts != Some(PredictionTarget::Classes) {
            return Err(refuse(format!(
                "`{}` holds fractions, but a text model predicts classes; name another column with --target, or add \
                 `--read predicts=classes` if they are codes",
                label.name
            )));
        }
        let unread =
            self.columns.iter().filter(|column| column.name != text.name && column.name != label.name);
        let other_label = unread.clone().rfind(|column| column.has_lists || column.has_classes());
        let unread = list(unread);
        notes.extend((!unread.is_empty()).then(|| Note::remark(format!("not read: {unread}"))));
        let missing = self.rows.saturating_sub(label.filled());
        if missing > 0 {
            let text = format!("records without a label, which are left out: {missing}");
            notes.push(Note::warning(Code::UnlabelledExamples, text));
        }
        Ok(TextTask {
            text: text.name.clone(),
            label: label.name.clone(),
            classes: label.values.values().cloned().collect(),
            has_other_script: 2 * text.ascii_letters < text.letters,
            has_header: self.has_header,
            is_label_guessed: self.keys.label.is_none() && !label.is_named(LABEL_COLUMNS),
            other_label: other_label.map(|column| column.name.clone()),
            notes,
        })
    }

    fn check_header(&self) -> Result<(), CommandError> {
        let given = self.keys.only.iter().chain(&self.keys.label).map(String::as_str);
        let known: Vec<&str> = given.chain(TEXT_COLUMNS).chain(LABEL_COLUMNS.iter().copied()).collect();
        let is_confirmed = self.keys.header.is_some()
            || self.columns.iter().any(|column| column.is_named(&known) && !column.repeats_name());
        if is_confirmed || !self.columns.iter().any(ColumnProfile::may_be_cell) {
            return Ok(());
        }
        Err(refuse(
            "the table's first line may be a record, so its columns have no known names; add a header, or give `--read \
             header=true` if it is one, or `--read header=false` with the separator, as in `--read 'separator=\"\\t\"'`",
        ))
    }

    fn find(&self, name: &str) -> Result<&ColumnProfile, CommandError> {
        let index = find_name(self.columns.iter().map(|column| column.name.as_str()), name);
        index.map(|index| &self.columns[index]).ok_or_else(|| {
            refuse(format!("the table has no column `{name}`; it has {}", list(&self.columns)))
        })
    }

    fn label(&self, notes: &mut Vec<Note>) -> Result<&ColumnProfile, CommandError> {
        if let Some(name) = &self.keys.label {
            return self.find(name);
        }
        let named = LABEL_COLUMNS
            .iter()
            .find_map(|name| self.columns.iter().find(|column| column.is_named(&[*name])));
        let fits =
            |column: &&ColumnProfile| column.has_lists || column.filled() > 0 && column.has_few_values();
        // A constant column is the last resort, for a site that has one class.
        let likely = named.or_else(|| self.columns.iter().rfind(|column| column.has_classes()));
        let label = likely.or_else(|| self.columns.iter().rfind(fits)).ok_or_else(|| {
            refuse(format!(
                "none of {} is clearly the label; name it with --target COLUMN",
                list(&self.columns)
            ))
        })?;
        notes.push(Note::remark(format!(
            "the label `{}` is a guess: choose another with --target",
            label.name
        )));
        Ok(label)
    }

    fn text(&self, label: &ColumnProfile) -> Result<&ColumnProfile, CommandError> {
        let used = self.keys.only.iter().map(|name| self.find(name)).collect::<Result<Vec<_>, _>>()?;
        let mut candidates: Vec<_> = if used.is_empty() { self.columns.iter().collect() } else { used };
        candidates.retain(|column| column.name != label.name);
        let all = list(candidates.iter().copied());
        if candidates.len() > 1 && self.keys.only.is_empty() {
            candidates.retain(|column| column.is_prose());
        }
        match candidates[..] {
            [only] if only.by_words[0] < only.filled() => Ok(only),
            [] | [_] => Err(refuse(
                "no column clearly holds texts, which a pretrained model needs; name one with `--read use=NAME`",
            )),
            _ => Err(refuse(format!(
                "a generated run reads one text, but the table has {all}; name one with `--read use=NAME`"
            ))),
        }
    }
}
