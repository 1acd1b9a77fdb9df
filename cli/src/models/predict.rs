//! `starling predict`: runs inference on new data and appends the predictions to the input.

use super::{
    analysis_model::{self, data_error},
    pretrained::{AnswerArgs, BaseModelArgs, is_pretrained_file, read_options},
    provider::ProviderSourceArgs,
    threshold::{ClassChoice, Threshold},
};
use crate::{
    inputs::{
        model_cohort,
        read_options::ReadOptionArgs,
        scoring::{engine_failure, outputs, schema_of, softmax, warn_if_untrained},
        weights::read_model_bytes,
    },
    terminal::{
        exit::{CommandError, FailureCode},
        output,
    },
};
use data::{Dataset, InferenceData, InferenceTable, PredictionCell, RawTable, TableOptions};
use engine::{Model, load_safetensors, read_safetensors_metadata};
use serde_json::{Map, Value, json};
use spec::{
    DataSpec, ModelSpec,
    limits::SEQUENCE_MAX,
    pretrained::protocol::Action,
    schema::{SchemaContent, TableSchema, TextSchema},
};
use std::{
    io::Read,
    path::{Path, PathBuf},
};

/// Name of the output column.
pub(crate) const PREDICTION: &str = "prediction";
/// The value of `--data` that selects standard input, and of `--out` that selects standard output.
const STANDARD_STREAM: &str = "-";

/// Runs inference with a trained model on new table rows, images or lines of text.
///
/// The model file specifies the input columns and their scaling. Columns are matched by name, in any order
/// and CSV dialect, and no label column is needed. A column that is empty, seems to have another unit or has mostly
/// unknown categories gives a warning.
///
/// The model may also be the JSON file of a `trees`, `glm` or `cox` analysis. A Cox model predicts a relative hazard.
/// A regression gives no prediction for a row with a missing value.
///
/// The output is the input table with a `prediction` column and, for classification, the probability of each
/// class. It keeps the input's separator and decimal mark. For images, each row starts with `file`. For text,
/// each row has the line, the most likely next character and its probability. Cells that a spreadsheet would
/// run as a formula are escaped. A pretrained language model generates a whole answer for each record.
///
/// JSON fields (one object per input, in input order): row (from 0), prediction (a class, a number or the
/// next character), probabilities (by class; for text only of the predicted character; null for regression),
/// and file for images or text for lines of text (escaped as in the table). A pretrained language model adds stop, and
/// a token classifier adds words. With several labels or one per word, prediction is a list.
#[derive(Debug, clap::Args)]
pub(crate) struct PredictArgs {
    /// Model file from `run export`, `worker export`, `demo` or `simulate`
    #[arg(value_name = "MODEL", required_unless_present = "model", conflicts_with = "model")]
    file: Option<PathBuf>,
    /// Alternative to the MODEL argument
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// Table, images (a folder, a file or Parquet) or text to run inference on; `-` reads a table from standard input
    #[arg(long, value_name = "FILE")]
    data: PathBuf,
    /// Output file [default: stdout]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Predicts a class from this probability upwards, as in relapse=0.2; for yes and no, or 1 and 0, the number is enough
    /// [default: the likeliest class]
    #[arg(long, value_name = "[CLASS=]P")]
    threshold: Option<Threshold>,
    /// Context length of a text model in characters [default: the value stored in the model file, or 80]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=SEQUENCE_MAX as i64))]
    sequence: Option<u32>,
    #[command(flatten)]
    reading: ReadOptionArgs,
    #[command(flatten)]
    asked: ProviderSourceArgs,
    #[command(flatten)]
    base: BaseModelArgs,
    #[command(flatten)]
    answers: AnswerArgs,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    /// Writes JSON lines instead of a table
    #[arg(long)]
    json: bool,
}

impl PredictArgs {
    fn output_file(&self) -> Option<&Path> {
        self.out.as_deref().filter(|out| *out != Path::new(STANDARD_STREAM))
    }
}

fn predict_pretrained(args: &PredictArgs, model: &Path) -> Result<(), CommandError> {
    if args.sequence.is_some() {
        return Err(CommandError::usage(
            "--sequence does not apply to a pretrained model; leave the flag out",
        ));
    }
    refuse_standard_input(args)?;
    ClassChoice::new(args.threshold.as_ref(), &[])?;
    let action = Action::Predict {
        model: model.to_owned(),
        data: args.data.clone(),
        read: read_options(&args.reading)?,
        out: args.output_file().map(Path::to_owned),
        json: args.json,
        generation: args.answers.options(),
    };
    args.base.hand_over(action, 0)
}

/// Runs `starling predict`.
pub(crate) fn main(args: &PredictArgs) -> Result<(), CommandError> {
    if let Some(out) = args.output_file() {
        output::refuse_existing(out, args.force)?;
        let (format, other) = if args.json { ("JSON", "csv") } else { ("CSV", "json") };
        output::warn_on_extension_mismatch(out, format, &["xlsx", "xls", "ods", "parquet", other, "gz"]);
    }
    let path = args
        .file
        .as_ref()
        .or(args.model.as_ref())
        .ok_or_else(|| CommandError::usage("expected a model's file"))?;
    let file = path.display();
    let bytes = read_model_bytes(path)?;
    if is_pretrained_file(&bytes) {
        return predict_pretrained(args, path);
    }
    args.base.refuse()?;
    args.answers.refuse()?;
    if let Some(model) = analysis_model::parse(path, &bytes)? {
        let inputs: Vec<&str> = model.inputs().iter().map(|column| column.name.as_str()).collect();
        let keys = model_cohort::for_prediction(&bytes, &inputs, args.reading.keys()?)?;
        let table = read_table(&args.data, &keys, &analysis_model::schema(&model))?;
        return write(
            args,
            &analysis_model::predict(&model, &bytes, &table, args.threshold.as_ref(), args.json)?,
        );
    }
    let damaged =
        |error: &dyn std::fmt::Display| CommandError::new(FailureCode::Data, format!("{file}: {error}"));
    let notes = read_safetensors_metadata(&bytes).map_err(|error| damaged(&error))?;
    let Some(network) = notes.get("network") else {
        let why = "the file does not record the model's inputs; only models of tables, text and images with \
            named classes can be used";
        return Err(damaged(&why));
    };
    warn_if_untrained(&bytes);
    let schema = schema_of(path, &bytes)?.unwrap_or_else(|| TextSchema::plain().into());
    let classes = schema.spellings().apply(schema.predicts(), schema.classes());
    let choice = ClassChoice::new(args.threshold.as_ref(), &classes)?;
    let network: ModelSpec = serde_json::from_str(network).map_err(|error| damaged(&error))?;
    let noted = notes.get("sequence").and_then(|text| text.parse().ok());
    let noted = noted.filter(|sequence| (1..=SEQUENCE_MAX as u32).contains(sequence));
    let sequence = args.sequence.or(noted).map_or(DataSpec::default().sequence, |sequence| sequence as usize);
    let inputs = match schema.content() {
        SchemaContent::Table(table) => table.columns.iter().map(|column| column.name.as_str()).collect(),
        SchemaContent::Images(_) | SchemaContent::Text(_) => Vec::new(),
    };
    let keys = model_cohort::for_prediction(&bytes, &inputs, args.reading.keys()?)?;
    let rows = if let SchemaContent::Table(table) = schema.content() {
        InferenceTable::from_table(read_table(&args.data, &keys, table)?, &schema)
            .map(|rows| InferenceData::Rows(Box::new(rows)))
    } else {
        refuse_standard_input(args)?;
        InferenceData::read(&args.data, &keys, &schema, sequence)
    };
    let rows = rows.map_err(data_error)?;
    output::note(data::notes::format_notes(rows.inputs().notes()));
    let mut model = Model::new(&network, rows.inputs().info()).map_err(|error| damaged(&error))?;
    let hint = if let InferenceData::Lines(_) = rows {
        "; --sequence must be `data.sequence` of its run"
    } else {
        ""
    };
    let w = load_safetensors(&model, &bytes).map_err(|error| damaged(&format!("{error}{hint}")))?;
    if let Some(answers) = args.asked.answers(&network, None, rows.inputs().len())? {
        model = model.with_provider(answers);
    }
    let scored = if let (InferenceData::Lines(lines), SchemaContent::Text(text)) = (&rows, schema.content()) {
        let next = next_characters(&model, &w, rows.inputs(), lines.ends())?;
        with_characters(&rows, text, &next, args.json)
    } else {
        let outputs = outputs(&model, &w, rows.inputs())?;
        match schema.quantity() {
            Some(scale) => {
                let value = |row: usize| scale.mean + scale.std * f64::from(outputs[row]);
                if args.json {
                    json_lines(&rows, &|row| json!({ "prediction": value(row), "probabilities": null }))
                } else {
                    rows.with_columns(&[PREDICTION.to_owned()], &|row| {
                        vec![PredictionCell::Number(value(row))]
                    })
                }
            }
            None => with_classes(&rows, &classes, choice, &outputs, args.json),
        }
    };
    write(args, &scored)
}

/// Reads the table in a file or on standard input.
fn read_table(data: &Path, keys: &TableOptions, schema: &TableSchema) -> Result<RawTable, CommandError> {
    if data != Path::new(STANDARD_STREAM) {
        return RawTable::read(data, keys, schema).map_err(data_error);
    }
    let mut contents = Vec::new();
    let read = std::io::stdin().lock().read_to_end(&mut contents);
    read.map_err(|error| data_error(format!("cannot read standard input: {error}")))?;
    RawTable::from_source(Path::new("the input"), Some(contents), keys, schema).map_err(data_error)
}

fn refuse_standard_input(args: &PredictArgs) -> Result<(), CommandError> {
    if args.data == Path::new(STANDARD_STREAM) {
        return Err(CommandError::usage(
            "only a table can be read from standard input; give --data a file or a folder",
        ));
    }
    Ok(())
}

fn write(args: &PredictArgs, scored: &[u8]) -> Result<(), CommandError> {
    match args.output_file() {
        Some(out) => output::write_file(out, args.force, &[scored]),
        None => output::line(String::from_utf8_lossy(scored).trim_end_matches(['\r', '\n'])),
    }
}

/// Adds the predicted class and the probability of each.
fn with_classes(
    rows: &InferenceData,
    classes: &[String],
    choice: ClassChoice,
    logits: &[f32],
    json: bool,
) -> Vec<u8> {
    let predict = |row: usize| {
        let chances = softmax(&logits[row * classes.len()..][..classes.len()]);
        (classes.get(choice.choose(&chances)).cloned().unwrap_or_default(), chances)
    };
    if json {
        return json_lines(rows, &|row| {
            let (class, chances) = predict(row);
            let by_class: Map<_, _> =
                classes.iter().cloned().zip(chances.into_iter().map(Value::from)).collect();
            json!({ "prediction": class, "probabilities": by_class })
        });
    }
    let names = classes.iter().map(|class| format!("p({class})"));
    let names: Vec<String> = std::iter::once(PREDICTION.to_owned()).chain(names).collect();
    rows.with_columns(&names, &|row| {
        let (class, chances) = predict(row);
        std::iter::once(PredictionCell::Class(class))
            .chain(chances.into_iter().map(probability_cell))
            .collect()
    })
}

/// Returns one line of JSON per input: the object from `predict`, with the fields that identify the input.
fn json_lines(rows: &InferenceData, predict: &dyn Fn(usize) -> Value) -> Vec<u8> {
    let key = match rows {
        InferenceData::Rows(_) => None,
        InferenceData::Images(_) => Some("file"),
        InferenceData::Lines(_) => Some("text"),
    };
    // File names and lines are only available as the first column of the output table.
    let table = key.map_or_default(|_| rows.with_columns(&[], &|_| Vec::new()));
    let mut names = single_column(&String::from_utf8_lossy(&table)).into_iter().skip(1);
    let line = |row: usize| {
        let mut object = predict(row);
        object["row"] = row.into();
        if let Some(key) = key {
            object[key] = names.next().into();
        }
        format!("{object}\n").into_bytes()
    };
    (0..rows.inputs().len()).flat_map(line).collect()
}

/// Returns the cells of a CSV table with one column.
fn single_column(table: &str) -> Vec<String> {
    let mut is_quoted = false;
    let records = table.split_inclusive(|character| {
        is_quoted ^= character == '"';
        character == '\n' && !is_quoted
    });
    let unquote = |record: &str| {
        let cell = record.trim_end_matches(['\r', '\n']);
        let inner = cell.strip_prefix('"').and_then(|cell| cell.strip_suffix('"'));
        inner.unwrap_or(cell).replace("\"\"", "\"")
    };
    records.map(unquote).collect()
}

/// Returns the index of the highest probability. Ties go to the first, as in the accuracy metric.
pub(crate) fn likeliest(chances: &[f64]) -> usize {
    (0..chances.len()).fold(0, |best, at| if chances[at] > chances[best] { at } else { best })
}

/// Returns the index and probability of the most likely character after each window.
fn next_characters(
    model: &Model,
    w: &[f32],
    windows: &Dataset,
    ends: &[usize],
) -> Result<Vec<(usize, f64)>, CommandError> {
    /// Windows per forward pass. The batch is small because most of its outputs are discarded.
    const BATCH: usize = 64;
    let all: Vec<usize> = (0..windows.len()).collect();
    let mut next = Vec::new();
    for part in all.chunks(BATCH) {
        let batch = windows.batch(part, None);
        let logits = model.logits(w, &batch).map_err(|error| engine_failure(&error))?;
        let vocabulary = logits.len() / batch.labels.len();
        for (window, logits) in part.iter().zip(logits.chunks_exact(logits.len() / part.len())) {
            let chances = softmax(&logits[ends[*window] * vocabulary..][..vocabulary]);
            let likely = likeliest(&chances);
            next.push((likely, chances[likely]));
        }
    }
    Ok(next)
}

/// Adds the likeliest next character, U+FFFD for one outside of the alphabet, and its probability.
fn with_characters(rows: &InferenceData, schema: &TextSchema, next: &[(usize, f64)], json: bool) -> Vec<u8> {
    let alphabet: Vec<char> = schema.alphabet.chars().collect();
    let character =
        |row: usize| alphabet.get(next[row].0).unwrap_or(&char::REPLACEMENT_CHARACTER).to_string();
    if json {
        return json_lines(
            rows,
            &|row| json!({ "prediction": character(row), "probabilities": { character(row): next[row].1 } }),
        );
    }
    rows.with_columns(&[PREDICTION.to_owned(), format!("p({PREDICTION})")], &|row| {
        vec![PredictionCell::Class(character(row)), probability_cell(next[row].1)]
    })
}

/// A probability always has six decimals, whereas a tiny number is written in scientific notation.
pub(super) fn probability_cell(probability: f64) -> PredictionCell {
    PredictionCell::Number(if probability < 5e-7 { 0.0 } else { probability })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_cells_are_read_back() {
        let cells = single_column("file\na.png\n\"b,\"\"c\"\"\nd\"\n\"\"\n");
        assert_eq!(cells, ["file", "a.png", "b,\"c\"\nd", ""]);
    }
}
