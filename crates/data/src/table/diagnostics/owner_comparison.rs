//! Compares a site's tables with a run's variables, for the site's owner. The text has counts and values, so it must stay
//! at the site.

use crate::{
    DataSource,
    table::{AnalysisTables, loading::schema_mapping::column_values},
};
use causes::EscapeName;
use spec::{
    Cohort, ColumnSelection, RunSpec,
    schema::{Column, ColumnKind, SchemaContent},
};

/// Lists how the tables of `source` contradict what a run declares. It is empty if the run declares nothing.
pub fn compare_with_run(source: &DataSource, spec: &RunSpec) -> Vec<String> {
    let table = spec.data.schema.as_ref().and_then(|schema| match schema.content() {
        SchemaContent::Table(table) => Some(table),
        _ => None,
    });
    if table.is_none() && spec::schema::DeclaredVariables::from_spec(spec).is_empty() {
        return Vec::new();
    }
    let tables = match source.for_run(spec, Some("site")).and_then(|source| AnalysisTables::open(&source)) {
        Ok(tables) => tables,
        Err(error) => return vec![format!("the table cannot be compared: {error}")],
    };
    let Some(table) = table.filter(|_| spec.pipeline().is_private()) else {
        return tables.problems(spec).iter().map(|problem| problem.message().to_owned()).collect();
    };
    let selected = ColumnSelection::for_run(spec).map(|selection| selection.in_schema(&spec.data));
    let is_training = selected.is_none();
    let columns = selected.unwrap_or_else(|| table.columns.iter().chain([&table.label]).cloned().collect());
    // A filter would hide the values of a site with another unit, so only derived variables are compared after it.
    let unfiltered = (!Cohort::for_run(spec).is_empty())
        .then(|| AnalysisTables::open(&source.with_nominal_columns(spec).ok()?).ok())
        .flatten();
    let is_own = |column: &Column| {
        unfiltered.as_ref().is_some_and(|all| {
            all.tables
                .iter()
                .all(|(_, _, sheet)| sheet.header().locate(std::slice::from_ref(column), &all.keys).is_ok())
        })
    };
    let label = is_training.then_some(&table.label);
    let (own, others): (Vec<_>, Vec<_>) = columns.into_iter().partition(is_own);
    let ranges = spec::survey::ranges(spec);
    let before = unfiltered.iter().flat_map(|all| compare_columns(all, &own, label, &ranges));
    before
        .map(|text| text + ", before the run's filters")
        .chain(compare_columns(&tables, &others, label, &ranges))
        .collect()
}

/// `ranges` has the declared ranges of surveyed columns, whose scales no longer imply them.
fn compare_columns(
    tables: &AnalysisTables,
    columns: &[Column],
    label: Option<&Column>,
    ranges: &[(String, [f64; 2])],
) -> Vec<String> {
    let (keys, mut found) = (&tables.keys, Vec::new());
    for ((_, _, sheet), column) in
        tables.tables.iter().flat_map(|own| columns.iter().map(move |column| (own, column)))
    {
        let (name, is_label, mut values) = (column.name.escape_name(), label == Some(column), Vec::new());
        let header = sheet.header();
        let index = if is_label {
            header.locate_label(column, keys)
        } else {
            header.locate(std::slice::from_ref(column), keys).map(|all| all[0])
        };
        let has_aliases = |index| {
            is_label
                || !keys.classes.is_empty()
                    && keys.label.as_ref().and_then(|label| sheet.find(label)) == Some(index)
        };
        match (
            index
                .and_then(|index| column_values(sheet, keys, column, index, has_aliases(index), &mut values)),
            &column.kind,
        ) {
            (Err(error), _) => found.push(format!("`{name}`: {}", error.text)),
            (Ok(_), &ColumnKind::Number { mean, std, .. }) => {
                let declared = analyses::Column {
                    name: String::new(),
                    kind: analyses::ColumnKind::Number { mean, std, unit: None },
                };
                let surveyed = ranges.iter().find(|(name, _)| *name == column.name).map(|(_, range)| *range);
                let Some([low, high]) = surveyed.or(declared.declared_range()) else { continue };
                let outside = values.iter().filter(|value| **value < low || **value > high).count();
                let [least, most] =
                    [f64::min, f64::max].map(|pick| values.iter().copied().fold(f64::NAN, pick));
                found.extend((outside > 0).then(|| {
                    format!("`{name}`: {outside} of {} values are outside {low} to {high}; yours span {least} to {most}", values.len())
                }));
            }
            (Ok(0), _) => {}
            (Ok(unknown), _) => found
                .push(format!("`{name}`: {unknown} of {} values are not among those declared", values.len())),
        }
    }
    found
}
