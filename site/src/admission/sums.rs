//! Applies the keys of the owner's table to Python sums, whose script reads the records itself.

use crate::Config;
use data::{AnalysisTables, DataSource};
use spec::{ExternalModel, RunSpec};

/// Returns whether the owner limits a table's columns.
fn limits_columns(source: &DataSource) -> bool {
    matches!(source, DataSource::Table(table) if !table.keys.leave_out.is_empty() || data::table::diagnostics::header_check::use_hides_columns(table))
}

/// Checks the sums against the table that `policy.model.NAME.data` names. A budget on it is checked like any other.
pub(crate) fn check(config: &Config, spec: &RunSpec, model: &ExternalModel) -> Result<(), String> {
    let ledger = config.ledger_name(spec);
    let key = format!("`policy.model.{}.data`", model.name);
    let Some(source) = config.datasets.get(&ledger) else {
        let is_restricted = |(name, source): (&String, &DataSource)| {
            config.budgets.contains_key(name) || source.person_column().is_some() || limits_columns(source)
        };
        // Binding a script's model fills the key with the model's own name.
        let is_named = config
            .policy
            .model(&model.name)
            .is_some_and(|own| own.data.as_ref().is_some_and(|data| *data != model.name));
        let restricted =
            || config.datasets.iter().filter(|table| is_restricted(*table)).map(|(name, _)| name.as_str());
        // Any new name stands for other records, so a misspelt one would lift the restrictions.
        let near = spec::nearest::suggestion(&ledger, restricted());
        if is_named && !near.is_empty() {
            return Err(format!("{key} is `{ledger}`{near}; other records need a clearly different name"));
        }
        if is_named || restricted().next().is_none() {
            return Ok(());
        }
        return Err(format!(
            "this site restricts a table with a budget, `person`, `exclude` or `use`, and does not know which records the \
             sums read; its owner sets {key} to that table's name, or to a new name for other records"
        ));
    };
    if source.person_column().is_some() {
        return Err(format!(
            "`{ledger}` has a `person` column, but Python sums count rows; use an analysis, or ask the owner to serve one \
             row per person under a new name in {key}"
        ));
    }
    if !limits_columns(source) {
        return Ok(());
    }
    let columns = model.options.get("columns").and_then(|columns| columns.as_array());
    let names: Vec<&str> = columns.into_iter().flatten().filter_map(|name| name.as_str()).collect();
    // The columns of an array without names are called `x0`, `x1` and so on.
    if names.first().is_none_or(|first| *first == "x0") {
        return Err(format!(
            "this site limits the columns of `{ledger}`, so the sums must name theirs; pass `columns`"
        ));
    }
    AnalysisTables::check_names(source, names).map_err(|error| error.to_string())
}
