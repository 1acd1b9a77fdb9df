//! `starling predict`: what a trained model says of new rows, beside the file's own cells.

use crate::{
    exit::{Code, Failure},
    output,
    provider::AskedArgs,
    reading::Reading,
    run::weights::read_whole,
    scoring::{failed, outputs, schema_of, softmax},
};
use data::{Dataset, Scored, Unscored};
use engine::{Model, load_safetensors, read_notes};
use proto::spec::{
    DataSpec, ModelSpec,
    schema::{Content, TextSchema},
};
use spec::limits::SEQUENCE_MAX;
use std::path::PathBuf;

/// Column of what is predicted.
const PREDICTION: &str = "prediction";

/// Scores new rows, images or lines of a text with a trained model.
///
/// The model's file says which columns it wants and on which scale; columns are found by name, in any order and dialect,
/// and need no answers. The result is the table as it was, with `prediction` (a class and the probability of each,
/// or a number), in the separator and decimal mark of the input; for images a table with `file` and the same columns; for a
/// text one with each line, the character that most likely follows it, and its probability. Texts that a spreadsheet would
/// run as a formula stay text.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The model, as `run export`, demo or simulation wrote it
    #[arg(value_name = "MODEL", required_unless_present = "model", conflicts_with = "model")]
    file: Option<PathBuf>,
    /// The same as MODEL
    #[arg(long, value_name = "FILE")]
    model: Option<PathBuf>,
    /// The table, the images (a folder, a file or Parquet) or the text to score
    #[arg(long, value_name = "FILE")]
    data: PathBuf,
    /// Where the scored table is written [default: printed]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Characters that a model of text sees [default: `data.sequence` of its run, as its file has it; else 80]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=SEQUENCE_MAX as i64))]
    sequence: Option<u32>,
    #[command(flatten)]
    reading: Reading,
    #[command(flatten)]
    asked: AskedArgs,
    /// Replaces the file of --out
    #[arg(long)]
    force: bool,
}

/// Reads, scores and writes.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    if let Some(out) = &args.out {
        output::refuse_existing(out, args.force)?;
        output::warn_of_ending(out, "CSV", &["xlsx", "xls", "ods", "parquet", "json", "gz"]);
    }
    let path = args
        .file
        .as_ref()
        .or(args.model.as_ref())
        .ok_or_else(|| Failure::usage("expected a model's file"))?;
    let file = path.display();
    let bytes = read_whole(path)?;
    let damaged = |error: &dyn std::fmt::Display| Failure::new(Code::Data, format!("{file}: {error}"));
    let notes = read_notes(&bytes).map_err(|error| damaged(&error))?;
    let Some(network) = notes.get("network") else {
        let why = "it does not say which columns it wants; models of tables, texts and images with named classes do";
        return Err(damaged(&why));
    };
    let schema = schema_of(path, &bytes)?.unwrap_or_else(|| TextSchema::plain().into());
    let network: ModelSpec = serde_json::from_str(network).map_err(|error| damaged(&error))?;
    let noted = notes.get("sequence").and_then(|text| text.parse().ok());
    let noted = noted.filter(|sequence| (1..=SEQUENCE_MAX as u32).contains(sequence));
    let sequence = args.sequence.or(noted).map_or(DataSpec::default().sequence, |sequence| sequence as usize);
    let rows = Unscored::read(&args.data, &args.reading.keys()?, &schema, sequence)
        .map_err(|error| Failure::new(Code::Data, error))?;
    if let Some(line) = rows.inputs().line() {
        output::note(line);
    }
    let mut model = Model::new(&network, rows.inputs().info()).map_err(|error| damaged(&error))?;
    let hint =
        if let Unscored::Lines(_) = rows { "; --sequence must be `data.sequence` of its run" } else { "" };
    let w = load_safetensors(&model, &bytes).map_err(|error| damaged(&format!("{error}{hint}")))?;
    if let Some(answers) = args.asked.answers(&network, None, rows.inputs().len())? {
        model = model.answered_by(answers);
    }
    let scored = if let (Unscored::Lines(lines), Content::Text(text)) = (&rows, schema.content()) {
        let next = next_characters(&model, &w, rows.inputs(), lines.ends())?;
        with_characters(&rows, text, &next)
    } else {
        let outputs = outputs(&model, &w, rows.inputs())?;
        match schema.quantity() {
            Some(scale) => rows.with_columns(&[PREDICTION.to_owned()], &|row| {
                vec![Scored::Number(scale.mean + scale.std * f64::from(outputs[row]))]
            }),
            None => with_classes(&rows, &schema.classes(), &outputs),
        }
    };
    match &args.out {
        Some(out) => output::write_file(out, args.force, &[&scored]),
        None => output::line(String::from_utf8_lossy(&scored).trim_end()),
    }
}

/// Adds the most likely class and the probability of each.
fn with_classes(rows: &Unscored, classes: &[String], logits: &[f32]) -> Vec<u8> {
    let names = classes.iter().map(|class| format!("p({class})"));
    let names: Vec<String> = std::iter::once(PREDICTION.to_owned()).chain(names).collect();
    rows.with_columns(&names, &|row| {
        let chances = softmax(&logits[row * classes.len()..][..classes.len()]);
        let class = classes.get(likeliest(&chances)).cloned().unwrap_or_default();
        std::iter::once(Scored::Class(class)).chain(chances.into_iter().map(Scored::Number)).collect()
    })
}

/// The first of equals, as accuracy is counted.
fn likeliest(chances: &[f64]) -> usize {
    (0..chances.len()).fold(0, |best, at| if chances[at] > chances[best] { at } else { best })
}

/// Number and probability of the likeliest character behind the end of each window.
fn next_characters(
    model: &Model,
    w: &[f32],
    windows: &Dataset,
    ends: &[usize],
) -> Result<Vec<(usize, f64)>, Failure> {
    /// Windows in a forward pass, of whose outputs few are kept.
    const BATCH: usize = 64;
    let all: Vec<usize> = (0..windows.len()).collect();
    let mut next = Vec::new();
    for part in all.chunks(BATCH) {
        let batch = windows.batch(part, None);
        let logits = model.logits(w, &batch).map_err(|error| failed(&error))?;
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
fn with_characters(rows: &Unscored, schema: &TextSchema, next: &[(usize, f64)]) -> Vec<u8> {
    let alphabet: Vec<char> = schema.alphabet.chars().collect();
    rows.with_columns(&[PREDICTION.to_owned(), format!("p({PREDICTION})")], &|row| {
        let (number, chance) = next[row];
        let character = alphabet.get(number).unwrap_or(&char::REPLACEMENT_CHARACTER);
        vec![Scored::Class(character.to_string()), Scored::Number(chance)]
    })
}
