//! Predicts with the models that analyses export: boosted trees and regressions.

use super::threshold::{ClassChoice, Threshold};
use crate::{Notify, output_table::PREDICTION};
use analyses::{Columns, Predictor};
use causes::CommandError;
use data::{PredictionCell, RawTable, TableOptions};
use page::table::pluralise;
use serde_json::{Map, Value, json};
use simulation::analysis::comparison::schema_column;
use spec::schema::{self, spellings::Spellings};
use std::path::Path;

/// Parses a model file if it is JSON. Returns `None` for the safetensors file of a network.
pub fn parse(path: &Path, bytes: &[u8]) -> Result<Option<Predictor>, CommandError> {
    super::table_model::refuse_other_formats(bytes)
        .map_err(|problem| CommandError::data(format!("{}: {problem}", path.display())))?;
    let parse = || Predictor::from_json(&String::from_utf8_lossy(bytes));
    let model = Predictor::is_json(bytes).then(parse).transpose();
    model.map_err(|error| CommandError::data(format!("{}: {error}", path.display())))
}

/// Returns the description of a model's columns, in the form that a network has.
pub fn schema(model: &Predictor) -> schema::TableSchema {
    let columns = model.scaled_inputs().iter().map(schema_column).collect();
    schema::TableSchema { label: schema_column(model.outcome()), columns }
}

/// Reads a table and the model's inputs in it, and warns about those that do not fit the model.
pub fn read_table(
    model: &Predictor,
    data: &Path,
    keys: &TableOptions,
    notify: Notify,
) -> Result<(RawTable, Columns), CommandError> {
    let table = RawTable::read(data, keys, &schema(model)).map_err(CommandError::data)?;
    let inputs = checked_inputs(model, &table, notify)?;
    Ok((table, inputs))
}

/// Returns the output of `starling predict`.
pub fn predict(
    model: &Predictor,
    file: &[u8],
    table: &RawTable,
    threshold: Option<&Threshold>,
    json: bool,
    notify: Notify,
) -> Result<Vec<u8>, CommandError> {
    let inputs = checked_inputs(model, table, notify)?;
    let predictions = model.predict(&inputs);
    let rows: Vec<Option<&[f64]>> =
        predictions.chunks_exact(model.width()).map(|row| row[0].is_finite().then_some(row)).collect();
    let unscored = rows.iter().filter(|row| row.is_none()).count();
    if unscored > 0 {
        let rows = pluralise(unscored, "row");
        notify(format!(
            "warning: no prediction for {rows}, because a regression needs a valid value in every input"
        ));
    }
    let levels = model.outcome().levels().into_iter().map(str::to_owned).collect();
    let classes = Spellings::from_model(&String::from_utf8_lossy(file)).apply(&model.outcome().name, levels);
    let choice = ClassChoice::new(threshold, if model.width() > 1 { &classes } else { &[] })?;
    let classes: Vec<&str> = classes.iter().map(String::as_str).collect();
    if json {
        let line = |(row, values): (usize, Option<&[f64]>)| {
            let (prediction, probabilities) = match values {
                None => (Value::Null, Value::Null),
                Some(&[number]) => (number.into(), Value::Null),
                Some(values) => {
                    let by_class =
                        classes.iter().zip(values).map(|(&class, &p)| (class.to_owned(), p.into()));
                    (classes[choice.choose(values)].into(), by_class.collect::<Map<_, _>>().into())
                }
            };
            format!("{}\n", json!({ "row": row, "prediction": prediction, "probabilities": probabilities }))
                .into_bytes()
        };
        return Ok(rows.into_iter().enumerate().flat_map(line).collect());
    }
    let names: Vec<String> = std::iter::once(PREDICTION.to_owned())
        .chain(classes.iter().map(|class| format!("p({class})")))
        .collect();
    Ok(table.with_columns(&names, &|row| {
        let Some(values) = rows[row] else { return vec![PredictionCell::Class(String::new()); names.len()] };
        let class = classes.get(choice.choose(values)).map(|&class| PredictionCell::Class(class.to_owned()));
        let cell =
            if class.is_some() { crate::output_table::probability_cell } else { PredictionCell::Number };
        class.into_iter().chain(values.iter().copied().map(cell)).collect()
    }))
}

fn checked_inputs(model: &Predictor, table: &RawTable, notify: Notify) -> Result<Columns, CommandError> {
    let read = table.inputs().map_err(CommandError::data)?;
    table
        .check_inputs(&read)
        .map_err(CommandError::data)?
        .into_iter()
        .for_each(|note| notify(note.to_string()));
    Columns::from_numbers(model.inputs(), read.values).map_err(CommandError::data)
}
