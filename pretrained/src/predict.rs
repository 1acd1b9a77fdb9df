//! Runs a fine-tuned model on new texts or images, and writes the formats of `starling predict`.
//!
//! A classifier gives the probability of each class, and a language model its most likely next token. An input that
//! cannot be used keeps its row, with empty predictions.

use crate::{
    checkpoint::{Checkpoint, Preprocessor, Runtime},
    dataset::truncation_warning,
    error::{Failure, Result},
    evaluate::{BATCH, warn_if_constant},
    model_file::TrainedModel,
    output,
    records::{self, Content, Position, Problem, ReadMode, Record, Unusable},
    sampling::{most_likely, softmax},
    tokenizer::Conversation,
};
use data::{Split, TableOptions, TableSource, escape_formula, raw};
use rayon::prelude::*;
use serde_json::{Map, Value, json};
use spec::pretrained::PretrainedTask;
use std::{fs::File, io::Read, path::Path};
use transformer::{Example, Model};

const PREDICTION: &str = "prediction";
const BYTE_ORDER_MARK: &str = "\u{feff}";
/// Number of inputs from which a single predicted class is suspicious.
const MANY_INPUTS: usize = 10;

#[derive(Debug)]
pub(crate) struct PredictInput<'a> {
    pub(crate) path: &'a Path,
    pub(crate) options: TableOptions,
}

/// The inputs, and the table to which their predictions are appended.
struct InputTable {
    records: Vec<Record>,
    names: Vec<String>,
    rows: Vec<Vec<String>>,
    /// Whether the input was a table. Otherwise JSON output identifies each input by the only column.
    is_table: bool,
    separator: u8,
    decimal: char,
    has_byte_order_mark: bool,
}

/// A predicted class or token, and the probabilities to report.
struct Prediction {
    value: String,
    probabilities: Vec<f64>,
}

pub(crate) fn run(
    runtime: &Runtime,
    trained: &TrainedModel,
    input: PredictInput<'_>,
    out: Option<&Path>,
    json: bool,
) -> Result<()> {
    let path = input.path;
    let table = InputTable::read(input, trained.checkpoint.settings.task)?;
    if table.records.is_empty() {
        return Err(Failure::damaged(path, "no inputs were found"));
    }
    let predictions = predict(runtime, trained, &table.records)?;
    let classes = &trained.checkpoint.settings.classes;
    let text =
        if json { table.json_lines(&predictions, classes) } else { table.csv(&predictions, classes)? };
    match out {
        Some(out) => output::replace_file(out, text.as_bytes()),
        None => output::print(&text),
    }
}

impl InputTable {
    fn read(input: PredictInput<'_>, task: PretrainedTask) -> Result<Self> {
        let PredictInput { path, options: keys } = input;
        path.metadata().map_err(|error| Failure::unreadable(path, error))?;
        if task == PretrainedTask::ClassifyImages {
            return Self::read_images(path);
        }
        let mut notes = Vec::new();
        let has_columns = !keys.only.is_empty() || keys.separator.is_some() || keys.header.is_some();
        let table = if records::is_json(path, ReadMode::Prediction) {
            let columns = &mut records::SourceColumns::default();
            Self::from_texts(records::json_records(
                path,
                &keys,
                task,
                ReadMode::Prediction,
                &mut notes,
                columns,
            )?)
        } else if path.is_dir() || records::is_table_file(path) || has_columns {
            Self::read_table(&TableSource { path: path.to_owned(), test: None, keys }, task, &mut notes)?
        } else {
            let (text, note) = records::decode(path, keys.encoding.as_deref(), ReadMode::Prediction)?;
            notes.extend(note.into_iter().chain(["each line is one input".to_owned()]));
            Self::from_texts(records::line_records(path, &text))
        };
        notes.iter().for_each(output::note);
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
            Ok(Content::Chat(chat)) => {
                let last = chat.messages.last().and_then(|message| message.get_attr("content").ok());
                last.and_then(|content| content.as_str().map(str::to_owned)).unwrap_or_default()
            }
            _ => String::new(),
        })
    }

    fn read_images(path: &Path) -> Result<Self> {
        let files = if path.is_dir() { raw::find_images(path)? } else { vec![path.to_owned()] };
        let content = Ok(Content::Image(0));
        let record = |file: std::path::PathBuf| Record {
            file: file.into(),
            position: Position::WholeFile,
            content: content.clone(),
            label: None,
        };
        Ok(Self::from_column(files.into_iter().map(record).collect(), "file", |record| {
            let below = record.file.strip_prefix(path).ok().filter(|_| path.is_dir());
            below.unwrap_or(&record.file).display().to_string()
        }))
    }

    fn read_table(source: &TableSource, task: PretrainedTask, notes: &mut Vec<String>) -> Result<Self> {
        let Ok([table]) = <[_; 1]>::try_from(raw::read_tables(source, Split::Train)?) else {
            return Err(Failure::usage(format!(
                "{} has several tables; give one of them",
                source.path.display()
            )));
        };
        let mut start = [0; 3];
        let has_start = File::open(&table.path).and_then(|mut file| file.read_exact(&mut start)).is_ok();
        Ok(Self {
            records: records::table_records(
                &table,
                &source.keys,
                task,
                ReadMode::Prediction,
                notes,
                &mut records::SourceColumns::default(),
            )?,
            is_table: true,
            separator: table.separator.filter(|_| table.names.len() > 1).unwrap_or(b','),
            // Spreadsheets separate with semicolons where the comma is the decimal mark.
            decimal: source.keys.decimal.unwrap_or(if table.separator == Some(b';') { ',' } else { '.' }),
            has_byte_order_mark: has_start && start == BYTE_ORDER_MARK.as_bytes(),
            names: table.names,
            rows: table.rows.into_iter().map(|row| row.cells).collect(),
        })
    }

    fn json_lines(&self, predictions: &[Option<Prediction>], classes: &[String]) -> String {
        let mut text = String::new();
        for (row, prediction) in predictions.iter().enumerate() {
            let mut object = json!({"row": row, PREDICTION: null, "probabilities": null});
            if let Some(Prediction { value, probabilities }) = prediction {
                let names = if classes.is_empty() { std::slice::from_ref(value) } else { classes };
                let by_name: Map<_, _> =
                    names.iter().cloned().zip(probabilities.iter().map(|p| json!(p))).collect();
                object[PREDICTION] = json!(value);
                object["probabilities"] = Value::Object(by_name);
            }
            if !self.is_table {
                object[&self.names[0]] = json!(escape_formula(&self.rows[row][0]));
            }
            text.extend([object.to_string().as_str(), "\n"]);
        }
        text
    }

    fn csv(&self, predictions: &[Option<Prediction>], classes: &[String]) -> Result<String> {
        let outcomes = if classes.is_empty() { &[PREDICTION.to_owned()] } else { classes };
        let added =
            std::iter::once(PREDICTION.to_owned()).chain(outcomes.iter().map(|name| format!("p({name})")));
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
        for (row, prediction) in self.rows.iter().zip(predictions) {
            let mut cells: Vec<String> = row.iter().map(escaped).collect();
            if let Some(Prediction { value, probabilities }) = prediction {
                cells.push(escaped(value));
                cells.extend(
                    probabilities.iter().map(|p| format!("{p:.6}").replace('.', &self.decimal.to_string())),
                );
            }
            cells.resize(header.len(), String::new());
            writer.write_record(cells).map_err(Failure::internal)?;
        }
        String::from_utf8(writer.into_inner().map_err(Failure::internal)?).map_err(Failure::internal)
    }
}

/// Returns the model's input for a record, and whether it was truncated. A language model keeps the end of a text.
fn encode(checkpoint: &Checkpoint, record: &Record) -> std::result::Result<(Example, bool), Unusable> {
    let Checkpoint { preprocessor, settings, max_tokens, .. } = checkpoint;
    let content = record.content.as_ref().map_err(Clone::clone)?;
    let tokenizer = match preprocessor {
        Preprocessor::Text(tokenizer) => tokenizer,
        Preprocessor::Images(images) => {
            let pixels = images.pixels(&record.file).map_err(|error| Problem::Image.with_detail(error))?;
            return Ok((Example::Image { pixels, label: 0 }, false));
        }
    };
    let mut tokens = match (content, settings.task) {
        (Content::Text(text), PretrainedTask::ClassifyText) => {
            let encoded = tokenizer.complete(&tokenizer.encode_bare(text)?, *max_tokens);
            return Ok((Example::Text { tokens: encoded.tokens, label: 0 }, encoded.is_truncated));
        }
        (Content::Text(text), PretrainedTask::Chat) => {
            tokenizer.encode_chat_prompt(&Conversation::from_prompt(None, text))?
        }
        (Content::Text(text), _) => tokenizer.encode_prompt(text)?,
        (Content::Chat(chat), _) => tokenizer.encode_chat_prompt(chat)?,
        _ => Vec::new(),
    };
    if tokens.is_empty() {
        return Err(Problem::NoText.into());
    }
    let excess = tokens.drain(..tokens.len().saturating_sub(*max_tokens)).count();
    Ok((Example::Sequence { tokens, loss_mask: Vec::new() }, excess > 0))
}

fn predict(runtime: &Runtime, trained: &TrainedModel, records: &[Record]) -> Result<Vec<Option<Prediction>>> {
    let checkpoint = &trained.checkpoint;
    let classes = &checkpoint.settings.classes;
    let (model, pool) = (checkpoint.load(runtime, trained.seed)?, runtime.thread_pool()?);
    let (mut predictions, mut class_logits) = (Vec::new(), Vec::new());
    let (mut truncated, mut first_unusable) = (0, None);
    for batch in records.chunks(BATCH) {
        let encoded: Vec<_> =
            pool.install(|| batch.par_iter().map(|record| encode(checkpoint, record)).collect());
        let (mut examples, mut rows) = (Vec::new(), Vec::new());
        for (record, encoded) in batch.iter().zip(encoded) {
            match encoded {
                Ok((example, is_truncated)) => {
                    truncated += usize::from(is_truncated);
                    examples.push(example);
                    rows.push(predictions.len());
                }
                Err(unusable) if unusable.problem.is_skippable() => {
                    first_unusable.get_or_insert_with(|| record.failure(&unusable));
                }
                Err(unusable) => return Err(record.failure(&unusable)),
            }
            predictions.push(None);
        }
        if classes.is_empty() {
            for (row, example) in rows.into_iter().zip(&examples) {
                predictions[row] = next_token(&model, trained, example)?;
            }
        } else if !examples.is_empty() {
            for (row, logits) in rows.into_iter().zip(model.logits(&trained.values, &examples)?) {
                let value = classes[most_likely(&logits)].clone();
                predictions[row] = Some(Prediction { value, probabilities: softmax(&logits, 1.0) });
                class_logits.push(logits);
            }
        }
    }
    let missing = predictions.iter().filter(|prediction| prediction.is_none()).count();
    match first_unusable {
        Some(failure) if missing == records.len() => return Err(failure),
        Some(Failure { message, .. }) => {
            output::note(format!(
                "warning: no prediction for {missing} of {} inputs, such as {message}",
                records.len()
            ));
        }
        None => {}
    }
    truncation_warning(truncated, records.len(), checkpoint.max_tokens).into_iter().for_each(output::note);
    if class_logits.len() >= MANY_INPUTS {
        warn_if_constant(class_logits.iter(), classes);
    }
    Ok(predictions)
}

fn next_token(model: &Model, trained: &TrainedModel, example: &Example) -> Result<Option<Prediction>> {
    let Example::Sequence { tokens, .. } = example else { return Ok(None) };
    let logits = model.decoder(&trained.values)?.extend(tokens)?;
    let token = most_likely(&logits);
    let value = trained.checkpoint.tokenizer()?.decode_after(tokens, &[token as u32])?;
    Ok(Some(Prediction { value, probabilities: vec![softmax(&logits, 1.0)[token]] }))
}
