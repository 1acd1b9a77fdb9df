//! `starling predict`: runs inference on new data and appends the predictions to the input.

use super::{
    pretrained::{AnswerArgs, BaseModelArgs, read_options},
    provider::ProviderSourceArgs,
};
use crate::{
    inputs::{read_options::ReadOptionArgs, scoring::warn_if_untrained, weights::read_model_bytes},
    terminal::output,
};
use causes::{CommandError, FailureCode};
use data::{InferenceData, InferenceTable, PredictionCell, RawTable, TableOptions};
use engine::{Model, load_safetensors, read_safetensors_metadata};
use prediction::{
    model_cohort,
    network::{is_pretrained_file, outputs, schema_of},
    output_table::{PREDICTION, json_lines, next_characters, with_characters, with_classes},
    threshold::{ClassChoice, Threshold},
};
use serde_json::json;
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
    if let Some(model) = prediction::analysis_model::parse(path, &bytes)? {
        let inputs: Vec<&str> = model.inputs().iter().map(|column| column.name.as_str()).collect();
        let keys = model_cohort::for_prediction(&bytes, &inputs, args.reading.keys()?, output::note)?;
        let table = read_table(&args.data, &keys, &prediction::analysis_model::schema(&model))?;
        return write(
            args,
            &prediction::analysis_model::predict(
                &model,
                &bytes,
                &table,
                args.threshold.as_ref(),
                args.json,
                output::note,
            )?,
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
    let keys = model_cohort::for_prediction(&bytes, &inputs, args.reading.keys()?, output::note)?;
    let rows = if let SchemaContent::Table(table) = schema.content() {
        InferenceTable::from_table(read_table(&args.data, &keys, table)?, &schema)
            .map(|rows| InferenceData::Rows(Box::new(rows)))
    } else {
        refuse_standard_input(args)?;
        InferenceData::read(&args.data, &keys, &schema, sequence)
    };
    let rows = rows.map_err(CommandError::data)?;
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
        return RawTable::read(data, keys, schema).map_err(CommandError::data);
    }
    let mut contents = Vec::new();
    let read = std::io::stdin().lock().read_to_end(&mut contents);
    read.map_err(|error| CommandError::data(format!("cannot read standard input: {error}")))?;
    RawTable::from_source(Path::new("the input"), Some(contents), keys, schema).map_err(CommandError::data)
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
