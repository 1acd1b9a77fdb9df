//! Runs queries on an SQLite file.

use super::{
    DatabaseSource, QueryError, QueryOutput,
    result_writer::{NOT_READ_ONLY, ResultWriter, TIMED_OUT, deadline},
};
use rusqlite::{
    Connection, Error, ErrorCode, OpenFlags,
    config::DbConfig,
    hooks::{AuthAction, AuthContext, Authorization},
    types::ValueRef,
};
use std::{
    io::Write,
    time::{Duration, Instant},
};

/// Number of SQLite instructions between checks of the time limit.
const CHECK_INTERVAL: i32 = 10_000;
/// Longest wait for a writer to unlock the file.
const LOCK_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) fn execute(source: &DatabaseSource<'_>, outputs: Vec<QueryOutput<'_>>) -> Result<(), QueryError> {
    let connection = begin(source).map_err(query_error)?;
    outputs.into_iter().try_for_each(|(query, output)| copy_rows(&connection, source, query, output))
}

/// Opens a read-only transaction.
fn begin(source: &DatabaseSource<'_>) -> Result<Connection, Error> {
    let deadline = deadline(source);
    let mut connection = Connection::open_with_flags(source.path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    connection.busy_timeout(deadline.saturating_duration_since(Instant::now()).min(LOCK_TIMEOUT))?;
    // By default, SQLite reads a misspelt column name in double quotes as a constant string.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    connection.execute_batch("BEGIN")?;
    connection.progress_handler(CHECK_INTERVAL, Some(move || Instant::now() > deadline))?;
    // SQLite counts these statements as read-only.
    connection.authorizer(Some(|context: AuthContext<'_>| match context.action {
        AuthAction::Attach { .. } | AuthAction::Transaction { .. } => Authorization::Deny,
        _ => Authorization::Allow,
    }))?;
    Ok(connection)
}

fn copy_rows(
    connection: &Connection,
    source: &DatabaseSource<'_>,
    query: &str,
    output: &mut dyn Write,
) -> Result<(), QueryError> {
    let mut statement = connection.prepare(query).map_err(query_error)?;
    if !statement.readonly() {
        return Err(QueryError::new(NOT_READ_ONLY));
    }
    let names: Vec<&str> = statement.column_names().collect();
    // Column names are sent to the coordinator, and SQLite names a computed column after its SQL.
    if let Some(index) = names.iter().position(|name| is_expression(name, query)) {
        return Err(QueryError::new(format!(
            "column {} of the query has no name; name it with AS",
            index + 1
        )));
    }
    let width = names.len();
    // These words give a column SQLite's text affinity.
    let is_text =
        |declared: &str| ["CHAR", "CLOB", "TEXT"].iter().any(|word| declared.to_uppercase().contains(word));
    let texts: Vec<bool> =
        statement.columns().map(|column| column.decl_type().is_some_and(is_text)).collect();
    let mut writer = ResultWriter::new(source, &names, texts.into_iter(), output)?;
    let mut rows = statement.query([]).map_err(query_error)?;
    while let Some(row) = rows.next().map_err(query_error)? {
        for index in 0..width {
            match row.get_ref(index).map_err(query_error)? {
                ValueRef::Null => writer.value(""),
                ValueRef::Integer(number) => writer.value(&number.to_string()),
                ValueRef::Real(number) => writer.value(&number.to_string()),
                ValueRef::Text(bytes) | ValueRef::Blob(bytes) => match std::str::from_utf8(bytes) {
                    Ok(text) if !text.contains('\0') => writer.text(text),
                    _ => writer.value(&format!("bytes-{}", &blake3::hash(bytes).to_hex()[..16])),
                },
            }?;
        }
        writer.end_row()?;
    }
    writer.finish()
}

/// Whether a column's name would need quotes as an identifier, but occurs in the query only without them.
fn is_expression(name: &str, query: &str) -> bool {
    name.contains(|c: char| c.is_ascii() && !c.is_ascii_alphanumeric() && !"_$".contains(c))
        && query.contains(name)
        && !query.match_indices(name).any(|(start, _)| query[..start].ends_with(['"', '`', '[', '\'']))
}

fn query_error(error: Error) -> QueryError {
    let (code, detail) = match error {
        Error::MultipleStatement => return QueryError::new(NOT_READ_ONLY),
        Error::SqlInputError { error, msg, .. } => (Some(error.code), msg),
        other => (other.sqlite_error_code(), other.to_string()),
    };
    let summary = match code {
        Some(ErrorCode::OperationInterrupted) => return QueryError::new(TIMED_OUT),
        Some(ErrorCode::AuthorizationForStatementDenied) => return QueryError::new(NOT_READ_ONLY),
        Some(ErrorCode::CannotOpen) => "cannot open the SQLite file",
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => "`path` is not an intact SQLite file",
        Some(ErrorCode::DatabaseBusy) => "another program has locked the SQLite file",
        _ => "SQLite rejected the query",
    };
    QueryError { summary: summary.to_owned(), detail: Some(detail) }
}
