//! Appends predictions to their inputs, as a table or as JSON lines.

use super::threshold::ClassChoice;
use crate::network::{engine_failure, softmax};
use causes::CommandError;
use data::{Dataset, InferenceData, PredictionCell};
use engine::Model;
use serde_json::{Map, Value, json};
use spec::schema::TextSchema;

/// Name of the output column.
pub const PREDICTION: &str = "prediction";

/// Adds the predicted class and the probability of each.
pub fn with_classes(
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
pub fn json_lines(rows: &InferenceData, predict: &dyn Fn(usize) -> Value) -> Vec<u8> {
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

/// Returns the index of the highest probability. Ties go to the first, as in the accuracy metric.
pub fn likeliest(chances: &[f64]) -> usize {
    (0..chances.len()).fold(0, |best, at| if chances[at] > chances[best] { at } else { best })
}

/// Returns the index and probability of the most likely character after each window.
pub fn next_characters(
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
pub fn with_characters(
    rows: &InferenceData,
    schema: &TextSchema,
    next: &[(usize, f64)],
    json: bool,
) -> Vec<u8> {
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
pub fn probability_cell(probability: f64) -> PredictionCell {
    PredictionCell::Number(if probability < 5e-7 { 0.0 } else { probability })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_cells_are_read_back() {
        let cells = single_column("file\na.png\n\"b,\"\"c\"\"\nd\"\n\"\"\n");
        assert_eq!(cells, ["file", "a.png", "b,\"c\"\nd", ""]);
    }
}
