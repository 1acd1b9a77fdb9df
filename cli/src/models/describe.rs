//! `starling describe-model`, through which the Python package reads a model of a table.

use crate::{inputs::weights::read_model_bytes, terminal::output};
use causes::CommandError;
use prediction::table_model::TableModel;
use serde_json::json;
use spec::schema::ColumnKind;
use std::{collections::BTreeMap, path::PathBuf};

/// Describes a model of a table as JSON, for the Python package
#[derive(Debug, clap::Args)]
pub(crate) struct DescribeArgs {
    /// Model file
    model: PathBuf,
}

/// Runs `starling describe-model`.
pub(crate) fn describe(args: &DescribeArgs) -> Result<(), CommandError> {
    let model = TableModel::parse(&read_model_bytes(&args.model)?)
        .map_err(|problem| CommandError::data(format!("{}: {problem}", args.model.display())))?;
    let categories = model.schema.columns.iter().filter_map(|column| match &column.kind {
        ColumnKind::Category { values } => Some((&column.name, values)),
        _ => None,
    });
    output::line(json!({
        "target": model.schema.label.name, "classes": model.classes, "columns": model.required_columns(),
        "levels": categories.collect::<BTreeMap<_, _>>(), "metadata": model.metadata,
    }))
}
