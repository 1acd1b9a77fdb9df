//! Applies the filters and derived variables in a model file when `predict` and `evaluate` read a table.

use crate::Notify;
use analyses::Predictor;
use causes::CommandError;
use data::TableOptions;
use spec::{Cohort, held_out::ContentSplit};

/// Returns the cohort in the contents of a model file.
pub fn stored(model: &[u8]) -> Result<Cohort, CommandError> {
    Cohort::from_model(&description(model)?).map_err(CommandError::data)
}

/// Returns the rule by which the model's run chose its held-out rows, if it had `data.held_out`.
pub fn stored_split(model: &[u8]) -> Result<Option<ContentSplit>, CommandError> {
    Ok(ContentSplit::from_model(&description(model)?))
}

/// Returns options that compare a table with the declarations in a model file.
pub fn with_declarations(model: &[u8], keys: TableOptions) -> Result<TableOptions, CommandError> {
    data::table::with_declarations(keys, &description(model)?).map_err(CommandError::data)
}

fn description(model: &[u8]) -> Result<String, CommandError> {
    Ok(if Predictor::is_json(model) {
        String::from_utf8_lossy(model).into_owned()
    } else {
        engine::read_safetensors_metadata(model)
            .map_err(CommandError::data)?
            .remove("schema")
            .unwrap_or_default()
    })
}

/// Returns options that derive the model's `inputs`. Every row is kept, because each needs a line in the output.
pub fn for_prediction(
    model: &[u8],
    inputs: &[&str],
    keys: TableOptions,
    notify: Notify,
) -> Result<TableOptions, CommandError> {
    let (cohort, keys) = (stored(model)?, with_declarations(model, keys)?);
    note_filters(&cohort, "but all rows are predicted", notify);
    data::with_cohort(keys, cohort.without_filters().restricted_to(inputs).map_err(CommandError::data)?)
        .map_err(CommandError::data)
}

/// Returns options that derive the model's inputs and outcome, and keep the rows that it was fitted for.
pub fn for_evaluation(
    model: &[u8],
    columns: &[&str],
    keys: TableOptions,
    notify: Notify,
) -> Result<TableOptions, CommandError> {
    let (cohort, keys) = (stored(model)?, with_declarations(model, keys)?);
    note_filters(&cohort, "so only such rows are evaluated", notify);
    data::with_cohort(keys, cohort.restricted_to(columns).map_err(CommandError::data)?)
        .map_err(CommandError::data)
}

fn note_filters(cohort: &Cohort, consequence: &str, notify: Notify) {
    if !cohort.filters().is_empty() {
        let filters = spec::escape_control_characters(&cohort.filters().join("` and `"));
        notify(format!("the model was fitted on rows with `{filters}`, {consequence}"));
    }
}
