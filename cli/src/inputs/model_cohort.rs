//! Applies the filters and derived variables in a model file when `predict` and `evaluate` read a table.

use crate::terminal::{
    exit::{CommandError, FailureCode},
    output,
};
use analyses::Predictor;
use data::TableOptions;
use spec::{Cohort, held_out::ContentSplit};

fn data_error(error: impl std::fmt::Display) -> CommandError {
    CommandError::new(FailureCode::Data, error)
}

/// Returns the cohort in the contents of a model file.
pub(crate) fn stored(model: &[u8]) -> Result<Cohort, CommandError> {
    Cohort::from_model(&description(model)?).map_err(data_error)
}

/// Returns the rule by which the model's run chose its held-out rows, if it had `data.held_out`.
pub(crate) fn stored_split(model: &[u8]) -> Result<Option<ContentSplit>, CommandError> {
    Ok(ContentSplit::from_model(&description(model)?))
}

/// Returns options that compare a table with the declarations in a model file.
pub(crate) fn with_declarations(model: &[u8], keys: TableOptions) -> Result<TableOptions, CommandError> {
    data::table::with_declarations(keys, &description(model)?).map_err(data_error)
}

fn description(model: &[u8]) -> Result<String, CommandError> {
    Ok(if Predictor::is_json(model) {
        String::from_utf8_lossy(model).into_owned()
    } else {
        engine::read_safetensors_metadata(model).map_err(data_error)?.remove("schema").unwrap_or_default()
    })
}

/// Returns options that derive the model's `inputs`. Every row is kept, because each needs a line in the output.
pub(crate) fn for_prediction(
    model: &[u8],
    inputs: &[&str],
    keys: TableOptions,
) -> Result<TableOptions, CommandError> {
    let (cohort, keys) = (stored(model)?, with_declarations(model, keys)?);
    note_filters(&cohort, "but all rows are predicted");
    data::with_cohort(keys, cohort.without_filters().restricted_to(inputs).map_err(data_error)?)
        .map_err(data_error)
}

/// Returns options that derive the model's inputs and outcome, and keep the rows that it was fitted for.
pub(crate) fn for_evaluation(
    model: &[u8],
    columns: &[&str],
    keys: TableOptions,
) -> Result<TableOptions, CommandError> {
    let (cohort, keys) = (stored(model)?, with_declarations(model, keys)?);
    note_filters(&cohort, "so only such rows are evaluated");
    data::with_cohort(keys, cohort.restricted_to(columns).map_err(data_error)?).map_err(data_error)
}

fn note_filters(cohort: &Cohort, consequence: &str) {
    if !cohort.filters().is_empty() {
        let filters = spec::escape_control_characters(&cohort.filters().join("` and `"));
        output::note(format!("the model was fitted on rows with `{filters}`, {consequence}"));
    }
}
