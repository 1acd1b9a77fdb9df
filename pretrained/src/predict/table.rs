//! Reads the inputs of `starling predict`, and writes them with their predictions as CSV or JSON Lines.

use super::Prediction;
use crate::{
    error::{Failure, Result},
    output,
    records::{self, Content, ReadMode, Record, SourceColumns},
};
use data::{
    TableOptions, TableSource, escape_formula,
    raw::{self, ColumnAccess, RecordFile},
};
use serde_json::{Map, Value, json};
use spec::pretrained::{FineTuning, FineTuningTask};
use std::{fs::File, io::Read, path::Path};

const PREDICTION: &str = "prediction";
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// The inputs, and the table to which their predictions are appended.
pub(super) struct InputTable {
    pub(super) records: Vec<Record>,
    names: Vec<String>,
    rows: Vec<Vec<String>>,
    /// Whether the input was a table. Otherwise JSON output identifies each input by the only column.
    is_table: bool,
    separator: u8,
    decimal: char,
    has_byte_order_mark: bool,
}

/// Splits a text at whitespace, and makes each punctuation mark a word of its own.
fn split_words(text: &str) -> Vec<String> {
    let is_mark = |c: char| c.is_ascii_punctuation() || "“”„«»…¿¡。，、！？".contains(c);
    let pieces = text.split_whitespace().flat_map(|word| word.split_inclusive(is_mark));
    let words =
        pieces.flat_map(|piece| <[&str; 2]>::from(piece.split_at(piece.trim_end_matches(is_mark).len())));
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

impl Prediction {
    /// Returns the predicted class or text, or a list of classes.
    fn value(&self, classes: &[String]) -> Value {
        match self {
            Self::Class(class, _) => json!(classes[*class]),
            Self::Set(probabilities) => classes
                .iter()
                .zip(probabilities)
                .filter(|(_, p)| **p > 0.5)
                .map(|(name, _)| name.as_str())
                .collect(),
            Self::Tags(tags) => {
                tags.iter().map(|tag| tag.map(|(class, _)| classes[class].as_str())).collect()
            }
            Self::Answer { text, .. } => json!(text),
        }
    }
}

impl InputTable {
    pub(super) fn read(path: &Path, mut keys: TableOptions, settings: &FineTuning) -> Result<Self> {
        path.metadata().map_err(|error| Failure::unreadable(path, error))?;
        if settings.task == FineTuningTask::ClassifyImages {
            return Self::read_images(path);
        }
        let has_columns = !keys.only.is_empty() || keys.separator.is_some() || keys.header.is_some();
        // Only the user's own choice replaces the column that the model was trained on.
        if let Some(name) = &settings.text_column
            && keys.only.is_empty()
            && ColumnAccess::new(&keys).alias("text").is_none()
        {
            let name = ColumnAccess::new(&keys).alias(name).unwrap_or(name).to_owned();
            keys.columns.insert("text".to_owned(), name);
        }
        let mut table =
            if path.is_dir() || raw::is_table_file(path) || raw::holds_json(path, false) || has_columns {
                Self::read_table(&TableSource { path: path.to_owned(), test: None, keys }, settings)?
            } else {
                let (text, note) = records::decode(path, keys.encoding.as_deref(), ReadMode::Prediction)?;
                note.into_iter().chain(["each line is one input".to_owned()]).for_each(output::note);
                Self::from_texts(records::line_records(path, &text).collect())
            };
        for record in &mut table.records {
            if let (Ok(Content::Text(text)), FineTuningTask::ClassifyTokens) =
                (&record.content, settings.task)
            {
                record.content = Ok(Content::Words(split_words(text)));
            }
        }
        Ok(table)
    }

    fn from_column(records: Vec<Record>, name: &str, cell: impl Fn(&Record) -> String) -> Self {
        let rows = records.iter().map(|record| vec![cell(record)]).collect();
        let names = vec![name.to_owned()];
        Self {
            records,
            names,
            rows,
            is_table: false,
            separator: b',',
            decimal: '.',
            has_byte_order_mark: false,
        }
    }

    fn from_texts(records: Vec<Record>) -> Self {
        Self::from_column(records, "text", |record| match &record.content {
            Ok(Content::Text(text)) => text.clone(),
            Ok(Content::Pair(texts)) => texts.join("\n"),
            Ok(Content::Words(words)) => words.join(" "),
            Ok(Content::Chat(chat)) => chat.messages.last().map_or_default(|last| last.content.clone()),
            _ => String::new(),
        })
    }

    fn read_images(path: &Path) -> Result<Self> {
        let files = if path.is_dir() { raw::find_images(path)? } else { vec![path.to_owned()] };
        let record = |file: std::path::PathBuf| Record::new(file.into(), None, Content::Image);
        Ok(Self::from_column(files.into_iter().map(record).collect(), "file", |record| {
            let below = record.file.strip_prefix(path).ok().filter(|_| path.is_dir());
            below.unwrap_or(&record.file).display().to_string()
        }))
    }

    fn read_table(source: &TableSource, settings: &FineTuning) -> Result<Self> {
        let files = RecordFile::open_all(source, false)?;
        let sorted_columns = |file: &RecordFile| file.columns().map(std::collections::BTreeSet::from_iter);
        let is_part =
            |file: &RecordFile| !file.is_held_out() && sorted_columns(file) == sorted_columns(&files[0]);
        let Some(first) = files.first().filter(|_| files.iter().all(is_part)) else {
            return Err(Failure::usage(format!(
                "{} has several tables; give one of them",
                source.path.display()
            )));
        };
        let (mut records, mut rows, mut columns) = (Vec::new(), Vec::new(), SourceColumns::default());
        let header = first.columns();
        for file in &files {
            let is_reordered = file.columns() != header;
            records::read_file(
                file,
                &source.keys,
                settings,
                ReadMode::Prediction,
                &mut columns,
                &mut |record, mut raw| {
                    if let Some(names) = &header {
                        if is_reordered {
                            raw.fields
                                .sort_by_cached_key(|(name, _)| names.iter().position(|other| other == name));
                        }
                        let cell = |json: String| records::scalar(&json).or((json != "null").then_some(json));
                        rows.push(
                            raw.fields.into_iter().map(|(_, json)| cell(json).unwrap_or_default()).collect(),
                        );
                    }
                    records.push(record);
                    Ok(())
                },
            )?;
        }
        columns.ignore_targets();
        // The other columns of a table are copied to the output.
        columns
            .notes(header.is_none())
            .iter()
            .chain(files.iter().flat_map(RecordFile::typed_notes))
            .for_each(output::note);
        let Some(names) = header else { return Ok(Self::from_texts(records)) };
        let mut start = [0; 3];
        let has_start = File::open(first.path()).and_then(|mut file| file.read_exact(&mut start)).is_ok();
        Ok(Self {
            records,
            is_table: true,
            separator: first.separator().filter(|_| names.len() > 1).unwrap_or(b','),
            // Spreadsheets separate with semicolons where the comma is the decimal mark.
            decimal: source.keys.decimal.unwrap_or(if first.separator() == Some(b';') { ',' } else { '.' }),
            has_byte_order_mark: has_start && start == BYTE_ORDER_MARK.as_bytes(),
            names,
            rows,
        })
    }

    fn words(&self, row: usize) -> Value {
        if let Ok(Content::Words(words)) = &self.records[row].content { json!(words) } else { Value::Null }
    }

    pub(super) fn json_lines(&self, predictions: &[Option<Prediction>], classes: &[String]) -> String {
        let mut text = String::new();
        for (row, prediction) in predictions.iter().enumerate() {
            let mut object =
                json!({"row": row, PREDICTION: prediction.as_ref().map(|found| found.value(classes))});
            object["probabilities"] = match prediction {
                None => Value::Null,
                Some(Prediction::Class(_, probabilities) | Prediction::Set(probabilities)) => classes
                    .iter()
                    .cloned()
                    .zip(probabilities.iter().map(|p| json!(p)))
                    .collect::<Map<_, _>>()
                    .into(),
                Some(Prediction::Tags(tags)) => {
                    object["words"] = self.words(row);
                    tags.iter().map(|tag| tag.map(|(_, probability)| probability)).collect()
                }
                Some(Prediction::Answer { text, probability, stop }) => {
                    object["stop"] = json!(stop);
                    json!({text: probability})
                }
            };
            if !self.is_table {
                object[&self.names[0]] = json!(escape_formula(&self.rows[row][0]));
            }
            text.extend([object.to_string().as_str(), "\n"]);
        }
        text
    }

    pub(super) fn csv(&self, predictions: &[Option<Prediction>], settings: &FineTuning) -> Result<String> {
        let classes = &settings.classes;
        let details = match settings.task {
            FineTuningTask::ClassifyTokens => vec!["words".to_owned()],
            _ if classes.is_empty() => vec![format!("p({PREDICTION})")],
            _ => classes.iter().map(|name| format!("p({name})")).collect(),
        };
        let added = std::iter::once(PREDICTION.to_owned()).chain(details);
        let unused = |name: String| {
            let numbered = (2..self.names.len() + 3).map(|number| format!("{name}_{number}"));
            std::iter::once(name.clone())
                .chain(numbered)
                .find(|name| !self.names.contains(name))
                .unwrap_or_default()
        };
        let header: Vec<String> = self.names.iter().cloned().chain(added.map(unused)).collect();
        let start = if self.has_byte_order_mark { BYTE_ORDER_MARK } else { "" };
        let mut writer =
            csv::WriterBuilder::new().delimiter(self.separator).from_writer(start.as_bytes().to_vec());
        let escaped = |cell: &String| escape_formula(cell).into_owned();
        writer.write_record(header.iter().map(escaped)).map_err(Failure::internal)?;
        let number = |p: &f64| format!("{p:.6}").replace('.', &self.decimal.to_string());
        for (row, prediction) in predictions.iter().enumerate() {
            let mut cells: Vec<String> = self.rows[row].iter().map(escaped).collect();
            if let Some(prediction) = prediction {
                cells.push(match prediction.value(classes) {
                    Value::String(text) => escaped(&text),
                    list => list.to_string(),
                });
                match prediction {
                    Prediction::Class(_, all) | Prediction::Set(all) => cells.extend(all.iter().map(number)),
                    Prediction::Tags(_) => cells.push(self.words(row).to_string()),
                    Prediction::Answer { probability, .. } => cells.push(number(probability)),
                }
            }
            cells.resize(header.len(), String::new());
            writer.write_record(cells).map_err(Failure::internal)?;
        }
        String::from_utf8(writer.into_inner().map_err(Failure::internal)?).map_err(Failure::internal)
    }
}
