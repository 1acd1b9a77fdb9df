//! `starling evaluate` for the models that analyses export: boosted trees and regressions.

use super::evaluate::{self, ClassifierResults, EvaluateArgs};
use crate::{table::pluralise, terminal::output};
use analyses::{Predictor, RegressionErrors};
use causes::{CommandError, EscapeName};
use prediction::analysis_model::read_table;
use simulation::evaluation::assess_logits;

/// Runs `starling evaluate` on every row, or every held-out one, that has an outcome and a prediction.
pub(crate) fn evaluate(model: &Predictor, file: &[u8], args: &EvaluateArgs) -> Result<(), CommandError> {
    if model.predicts_hazard() {
        return Err(CommandError::data(
            "a Cox model predicts relative hazards, which cannot be compared with a column: use `starling predict`, \
             or read the concordance in the run's result",
        ));
    }
    let split = prediction::model_cohort::stored_split(file)?;
    let (data, keys) = args.one_table(split.clone())?;
    let transformation = model.outcome_transformation().map_err(CommandError::data)?;
    let observed = transformation.as_ref().map_or(std::slice::from_ref(model.outcome()), Predictor::inputs);
    let columns: Vec<&str> =
        model.inputs().iter().chain(observed).map(|column| column.name.as_str()).collect();
    let keys = prediction::model_cohort::for_evaluation(file, &columns, keys, output::note)?;
    let (table, inputs) = read_table(model, data, &keys, output::note)?;
    let outputs = model.outputs(&inputs);
    let outcomes = match &transformation {
        Some(transformation) => {
            let known =
                |value: f64| if model.width() == 1 || matches!(value, 0.0 | 1.0) { value } else { f64::NAN };
            transformation
                .predict(&read_table(transformation, data, &keys, output::note)?.1)
                .into_iter()
                .map(known)
                .collect()
        }
        None => table.labels().map_err(CommandError::data)?,
    };
    let is_usable = |(outputs, outcome): &(&[f64], &f64)| outputs[0].is_finite() && outcome.is_finite();
    let is_selected = |row: &usize| !args.held_out() || table.is_held_out(*row);
    let selected = (0..outcomes.len()).filter(is_selected).count();
    let all = outputs.chunks_exact(model.width()).zip(&outcomes).enumerate();
    let (rows, labels): (Vec<&[f64]>, Vec<f64>) =
        all.filter_map(|(row, pair)| is_selected(&row).then_some(pair)).filter(is_usable).unzip();
    let name = model.outcome().name.escape_name();
    if rows.is_empty() {
        return Err(CommandError::data(format!(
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
        summary: assess_logits(&logits, &labels, model.width(), top).with_scores(&logits, &labels),
    };
    evaluate::print_classification(args, &results)
}
