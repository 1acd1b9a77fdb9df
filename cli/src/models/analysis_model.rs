//! `starling predict` and `starling evaluate` for the models that analyses export: boosted trees and regressions.

use super::{
    evaluate::{self, ClassifierResults, EvaluateArgs},
    predict::PREDICTION,
    threshold::{ClassChoice, Threshold},
};
use crate::{
    table::pluralise,
    terminal::{
        exit::{CommandError, FailureCode},
        output,
    },
};
use analyses::{Columns, Predictor, RegressionErrors};
use causes::EscapeName;
use data::{PredictionCell, RawTable, TableOptions};
use serde_json::{Map, Value, json};
use simulation::{analysis::comparison::schema_column, evaluation::assess_logits};
use spec::schema::{self, spellings::Spellings};
use std::path::Path;

/// Parses a model file if it is JSON. Returns `None` for the safetensors file of a network.
pub(crate) fn parse(path: &Path, bytes: &[u8]) -> Result<Option<Predictor>, CommandError> {
    super::table_model::refuse_other_formats(bytes)
        .map_err(|problem| data_error(format!("{}: {problem}", path.display())))?;
    let parse = || Predictor::from_json(&String::from_utf8_lossy(bytes));
    let model = Predictor::is_json(bytes).then(parse).transpose();
    model.map_err(|error| data_error(format!("{}: {error}", path.display())))
}

pub(super) fn data_error(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Data, error)
}

/// Returns the description of a model's columns, in the form that a network has.
pub(super) fn schema(model: &Predictor) -> schema::TableSchema {
    let columns = model.scaled_inputs().iter().map(schema_column).collect();
    schema::TableSchema { label: schema_column(model.outcome()), columns }
}

/// Reads a table and the model's inputs in it, and warns about those that do not fit the model.
pub(crate) fn read_table(
    model: &Predictor,
    data: &Path,
    keys: &TableOptions,
) -> Result<(RawTable, Columns), CommandError> {
    let table = RawTable::read(data, keys, &schema(model)).map_err(data_error)?;
    let inputs = checked_inputs(model, &table)?;
    Ok((table, inputs))
}

fn checked_inputs(model: &Predictor, table: &RawTable) -> Result<Columns, CommandError> {
    let read = table.inputs().map_err(data_error)?;
    table.check_inputs(&read).map_err(data_error)?.into_iter().for_each(output::note);
    Columns::from_numbers(model.inputs(), read.values).map_err(data_error)
}

/// Returns the output of `starling predict`.
pub(super) fn predict(
    model: &Predictor,
    file: &[u8],
    table: &RawTable,
    threshold: Option<&Threshold>,
    json: bool,
) -> Result<Vec<u8>, CommandError> {
    let inputs = checked_inputs(model, table)?;
    let predictions = model.predict(&inputs);
    let rows: Vec<Option<&[f64]>> =
        predictions.chunks_exact(model.width()).map(|row| row[0].is_finite().then_some(row)).collect();
    let unscored = rows.iter().filter(|row| row.is_none()).count();
    if unscored > 0 {
        let rows = pluralise(unscored, "row");
        output::note(format!(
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
        let cell = if class.is_some() { super::predict::probability_cell } else { PredictionCell::Number };
        class.into_iter().chain(values.iter().copied().map(cell)).collect()
    }))
}

/// Runs `starling evaluate` on every row, or every held-out one, that has an outcome and a prediction.
pub(crate) fn evaluate(model: &Predictor, file: &[u8], args: &EvaluateArgs) -> Result<(), CommandError> {
    if model.predicts_hazard() {
        return Err(data_error(
            "a Cox model predicts relative hazards, which cannot be compared with a column: use `starling predict`, \
             or read the concordance in the run's result",
        ));
    }
    let split = crate::inputs::model_cohort::stored_split(file)?;
    let (data, keys) = args.one_table(split.clone())?;
    let transformation = model.outcome_transformation().map_err(data_error)?;
    let observed = transformation.as_ref().map_or(std::slice::from_ref(model.outcome()), Predictor::inputs);
    let columns: Vec<&str> =
        model.inputs().iter().chain(observed).map(|column| column.name.as_str()).collect();
    let keys = crate::inputs::model_cohort::for_evaluation(file, &columns, keys)?;
    let (table, inputs) = read_table(model, data, &keys)?;
    let outputs = model.outputs(&inputs);
    let outcomes = match &transformation {
        Some(transformation) => {
            let known =
                |value: f64| if model.width() == 1 || matches!(value, 0.0 | 1.0) { value } else { f64::NAN };
            transformation
                .predict(&read_table(transformation, data, &keys)?.1)
                .into_iter()
                .map(known)
                .collect()
        }
        None => table.labels().map_err(data_error)?,
    };
    let is_usable = |(outputs, outcome): &(&[f64], &f64)| outputs[0].is_finite() && outcome.is_finite();
    let is_selected = |row: &usize| !args.held_out() || table.is_held_out(*row);
    let selected = (0..outcomes.len()).filter(is_selected).count();
    let all = outputs.chunks_exact(model.width()).zip(&outcomes).enumerate();
    let (rows, labels): (Vec<&[f64]>, Vec<f64>) =
        all.filter_map(|(row, pair)| is_selected(&row).then_some(pair)).filter(is_usable).unzip();
    let name = model.outcome().name.escape_name();
    if rows.is_empty() {
        return Err(data_error(format!(
            "{}: no row has a known value of `{name}` and a prediction; check the table's columns",
            data.display()
        )));
    }
    if rows.len() < selected {
        let left_out = pluralise(selected - rows.len(), "row");
        output::note(format!(
            "warning: left out {left_out} in which `{name}` or an input of the model is missing or unknown"
        ));
    }
    if !args.held_out() {
        output::note(format!(
            "note: all rows are evaluated, so the scores are too good if the model was fitted on any of them{}",
            if split.is_some() { "; for a site's own table, add --held-out" } else { "" }
        ));
    }
    if model.width() == 1 {
        let RegressionErrors { mae, rmse, r2 } = RegressionErrors::new(&rows.concat(), &labels);
        let unit = model.outcome().unit().unwrap_or_default();
        let errors = [Some(mae), Some(rmse), r2];
        return evaluate::print_regression(args, labels.len(), Some(rmse * rmse), errors, unit);
    }
    let logits: Vec<f32> = rows.iter().copied().flatten().map(|&logit| logit as f32).collect();
    let labels: Vec<u32> = labels.iter().map(|&label| label as u32).collect();
    let top = args.top(model.width());
    let results = ClassifierResults {
        title: &model.outcome().name,
        examples: labels.len(),
        names: model.outcome().levels().into_iter().map(str::to_owned).collect(),
        summary: assess_logits(&logits, &labels, model.width(), top),
    };
    evaluate::print_classification(args, &results, || {
        Ok(evaluate::auc_by_class(model.width(), &logits, &labels))
    })
}
