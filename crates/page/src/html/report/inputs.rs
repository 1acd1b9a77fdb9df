//! The inputs and the outcome of a model, from the schema that the run has already shared.

use analyses::{Column, ColumnKind, Predictor, Report};
use maud::{Html, html};
use spec::{
    RunSpec,
    schema::{self, Schema, SchemaContent},
};

/// Maximum number of listed columns, and of the listed categories of one.
const COLUMNS: usize = 200;
const CATEGORIES: usize = 30;

pub(super) fn section(spec: Option<&RunSpec>, report: Option<&Report>) -> Html {
    let schema =
        spec.filter(|spec| !spec.pipeline().is_analysis()).and_then(|spec| spec.data.schema.as_ref());
    let fitted = report.and_then(|report| Predictor::from_json(report.model.as_ref()?.json()).ok());
    let content = match (fitted, schema.map(Schema::content)) {
        (Some(model), _) => table(model.outcome(), model.inputs()),
        (_, Some(SchemaContent::Table(own))) => {
            table(&from_schema(&own.label), &own.columns.iter().map(from_schema).collect::<Vec<_>>())
        }
        (_, Some(other)) => {
            let classes = schema.map_or_default(Schema::classes);
            html! { p {
                @if matches!(other, SchemaContent::Text(_)) { "Text. The model predicts the next character." }
                @else { "Images. The model predicts one of these classes: " (listed(&classes)) "." }
            } }
        }
        _ if spec.is_none_or(|spec| spec.pipeline().is_analysis()) => return html! {},
        _ => html! { p class="dim" { "The run has no schema, so its inputs are not recorded." } },
    };
    html! { section id="inputs" { h2 { "Inputs" } (content) } }
}

fn from_schema(column: &schema::Column) -> Column {
    let kind = match column.kind.clone() {
        schema::ColumnKind::Number { mean, std, unit } => ColumnKind::Number { mean, std, unit },
        schema::ColumnKind::YesNo {} => ColumnKind::YesNo,
        schema::ColumnKind::Category { values } => ColumnKind::Category { levels: values },
    };
    Column { name: column.name.clone(), kind }
}

fn listed(values: &[String]) -> String {
    let more = values.len().saturating_sub(CATEGORIES);
    values[..values.len() - more].join(", ")
        + &if more > 0 { format!(" and {more} more") } else { String::new() }
}

/// A mean is left out, because that of a declared schema was not measured.
fn values(column: &Column) -> String {
    match &column.kind {
        ColumnKind::Number { unit: Some(unit), .. } => format!("a number in {unit}"),
        ColumnKind::Number { .. } => "a number".to_owned(),
        ColumnKind::YesNo => "yes or no".to_owned(),
        ColumnKind::Category { levels } => format!("one of {}", listed(levels)),
    }
}

fn table(outcome: &Column, inputs: &[Column]) -> Html {
    html! {
        p { "The model predicts " code { (outcome.name) } ", which is " (values(outcome)) "." }
        div class="scroll" { table class="narrow" {
            tr { th { "column" } th { "values" } }
            @for column in inputs.iter().take(COLUMNS) { tr { td class="w" { (column.name) } td class="w" { (values(column)) } } }
        } }
        @if inputs.len() > COLUMNS { p class="dim" { (inputs.len() - COLUMNS) " more columns are in the run file." } }
    }
}
