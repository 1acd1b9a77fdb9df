//! Finds the columns that a run needs and a table lacks. The run's filters and derived variables are never evaluated, so
//! a run file cannot use the result to ask about a row.

use crate::{
    DataError, DataSource,
    table::{
        AnalysisTables, ParsedTable, TableReadError, TableSource, access,
        discovery::listing::locate,
        parsing::{header::TableHeader, records::RecordTable},
        request::ReadRequest,
    },
};
use causes::{Code, Note};
use spec::{
    Cohort, ColumnSelection, RunSpec, SITE,
    schema::{Column, ColumnKind, DeclaredVariables, Schema, TableSchema, normalise_name},
};
use std::collections::BTreeSet;

/// Lists the problems that follow from the headers of a source, in words that may leave the site. `source` must not be
/// bound to the run. With `is_private`, not even the table's layout is detected from its rows.
///
/// Columns that the owner excludes are not looked up, and a source that is not a table has no such problems.
///
/// # Errors
/// Fails if a header cannot be read, or lacks a column that the owner has excluded.
pub fn header_problems(
    source: &DataSource,
    spec: &RunSpec,
    is_private: bool,
) -> Result<Vec<String>, DataError> {
    let DataSource::Table(table) = source.as_table() else { return Ok(Vec::new()) };
    let columns: Vec<Column> = needed_names(spec, table.keys.label.is_some())
        .into_iter()
        .filter(|name| AnalysisTables::check_names(source, [name.as_str()]).is_ok())
        .map(|name| Column { name, kind: ColumnKind::YesNo {} })
        .collect();
    let detected = if is_private { None } else { AnalysisTables::open(source).ok() };
    let headers = match detected {
        Some(opened) => opened.tables.iter().map(|(_, _, sheet)| sheet.names().to_vec()).collect(),
        None => match first_lines(&table, &columns) {
            Err(DataError::Table { refusal, .. }) if refusal.key == "variables" => {
                return Ok(vec![refusal.without_cells()]);
            }
            other => other?,
        },
    };
    let label = table.keys.label.as_ref().filter(|_| !spec.pipeline().is_analysis());
    let mut problems = BTreeSet::new();
    for names in &headers {
        let header = TableHeader(names);
        access::check_left_out_exist(header, &table.keys).map_err(DataError::table(&table.path))?;
        let errors = [
            header.locate(&columns, &table.keys).err(),
            label.and_then(|label| header.require("label", label).err()),
        ];
        problems.extend(errors.iter().flatten().map(TableReadError::without_cells));
    }
    Ok(problems.into_iter().collect())
}

/// Returns whether `use` keeps runs from a column of the source's files. It does if they cannot be read.
pub fn use_hides_columns(table: &TableSource) -> bool {
    let keys = &table.keys;
    let hides = |names: &[String]| {
        let header = TableHeader(names);
        let listed: BTreeSet<usize> =
            keys.only.iter().chain(&keys.label).flat_map(|name| header.find_all(name)).collect();
        // No run can use a column without a name, whatever the list says.
        names.iter().enumerate().any(|(index, name)| !name.is_empty() && !listed.contains(&index))
    };
    let hides_in = |path: &std::path::Path, held_out: bool| -> Result<bool, DataError> {
        let resolved = table.keys.clone();
        let request = ReadRequest { held_out, ..ReadRequest::tolerant(&resolved, None) };
        let mut is_hidden = false;
        for files in &locate(table, path, held_out)? {
            is_hidden |= match RecordTable::open(files, request) {
                Ok(text) if !text.is_typed => hides(&text.names),
                // JSON records have no header, and a tolerant reader skips the lists that nothing refers to.
                _ => {
                    let sheet = ParsedTable::open_files(
                        files,
                        ReadRequest { held_out, ..ReadRequest::strict(&resolved, None) },
                    )?;
                    let is_unread = |note: &Note| note.is(Code::NotRead) && !note.columns().is_empty();
                    hides(sheet.names()) || sheet.notes.iter().any(is_unread)
                }
            };
        }
        Ok(is_hidden)
    };
    let mut paths = std::iter::once((&table.path, false)).chain(table.test.iter().map(|test| (test, true)));
    // A site's own variables can replace the columns that they read.
    let has_variables = || !table.keys.mappings.variables.is_empty();
    !keys.only.is_empty()
        && (has_variables() || paths.any(|(path, held_out)| hides_in(path, held_out).unwrap_or(true)))
}

/// Reads the header of each table as a private run does.
fn first_lines(table: &TableSource, columns: &[Column]) -> Result<Vec<Vec<String>>, DataError> {
    // JSON records have no header, and lists have no declared length. Their columns come from the schema.
    let schema = columns.first().map(|first| TableSchema { label: first.clone(), columns: columns.to_vec() });
    let keys = table.keys.clone();
    let request = ReadRequest::tolerant(&keys, schema.as_ref());
    locate(table, &table.path, false)?
        .iter()
        .map(|files| Ok(RecordTable::open(files, request)?.names))
        .collect()
}

/// Returns the names that the table itself must supply. If the owner `has_label`, a training run may call it anything.
fn needed_names(spec: &RunSpec, has_label: bool) -> BTreeSet<String> {
    let selection = ColumnSelection::for_run(spec).unwrap_or(ColumnSelection {
        named: Vec::new(),
        all_others: true,
        with_sums: false,
    });
    let mut names: BTreeSet<String> =
        selection.in_schema(&spec.data).into_iter().map(|column| column.name).collect();
    if spec.data.schema.is_none() {
        names.extend(selection.named.into_iter().map(|request| request.name));
        names.extend(DeclaredVariables::from_spec(spec).iter().map(|(name, _)| name.to_owned()));
    }
    names.extend(spec::study(spec).iter().flat_map(|study| study.identifier_columns()).map(str::to_owned));
    let cohort = Cohort::for_run(spec);
    let label = spec
        .data
        .schema
        .as_ref()
        .filter(|_| has_label && !spec.pipeline().is_analysis())
        .map(Schema::predicts);
    let supplied: Vec<String> =
        cohort.derived().keys().map(String::as_str).chain(label).map(normalise_name).collect();
    names.retain(|name| !supplied.contains(&normalise_name(name)));
    names.extend(cohort.inputs());
    names.retain(|name| normalise_name(name) != SITE || !spec::names_site(spec));
    names
}
