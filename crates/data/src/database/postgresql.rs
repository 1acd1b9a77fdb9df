//! Runs queries on a PostgreSQL server.
//!
//! Rows are fetched from a cursor in the server's text format, which is exact for every numeric type.

use super::{
    DatabaseKeys, DatabaseSource, QueryError, QueryOutput,
    result_writer::{NOT_READ_ONLY, ResultWriter, TIMED_OUT, deadline},
};
use causes::EscapeName;
use postgres::{
    Client, Column, Config, NoTls, SimpleQueryMessage,
    config::{Host, SslMode},
    types::Kind,
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use std::{
    error::Error,
    io::Write,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};
use tokio_postgres_rustls::MakeRustlsConnect;

/// Number of cells that are fetched at a time.
const BATCH_CELLS: usize = 100_000;
/// Time limit for connecting, and for a server that has become unreachable.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens the transaction, and overrides the settings that affect the form and order of rows.
const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL DateStyle = ISO; \
    SET LOCAL extra_float_digits = 3; SET LOCAL bytea_output = hex; SET LOCAL cursor_tuple_fraction = 1; \
    SET LOCAL synchronize_seqscans = off";

pub(super) fn execute(
    source: &DatabaseSource<'_>,
    url: &str,
    outputs: Vec<QueryOutput<'_>>,
) -> Result<(), QueryError> {
    let deadline = deadline(source);
    let mut session = Session { client: connect(&source.keys, url, deadline)?, deadline };
    session.client.batch_execute(BEGIN).map_err(query_error)?;
    for (query, output) in outputs {
        session.copy_rows(source, query, output)?;
    }
    session.client.batch_execute("ROLLBACK").map_err(query_error)
}

struct Session {
    client: Client,
    deadline: Instant,
}

impl Session {
    /// Returns the client, after limiting its next statement to the remaining time.
    fn limited(&mut self) -> Result<&mut Client, QueryError> {
        let remaining =
            self.deadline.saturating_duration_since(Instant::now()).as_millis().min(i32::MAX as u128);
        if remaining == 0 {
            return Err(QueryError::new(TIMED_OUT));
        }
        self.client
            .batch_execute(&format!("SET LOCAL statement_timeout = {remaining}"))
            .map_err(query_error)?;
        Ok(&mut self.client)
    }

    fn copy_rows(
        &mut self,
        source: &DatabaseSource<'_>,
        query: &str,
        output: &mut dyn Write,
    ) -> Result<(), QueryError> {
        // A prepared statement is a single command, so the query cannot end the read-only transaction.
        let statement = self.limited()?.prepare(query).map_err(query_error)?;
        let declaration = format!("DECLARE starling NO SCROLL CURSOR FOR {query}");
        self.limited()?.execute(declaration.as_str(), &[]).map_err(|error| {
            // The query is valid by itself, so these errors mean that a cursor cannot hold it.
            let is_command = error.code().is_some_and(|state| ["42601", "0A000"].contains(&state.code()));
            if is_command { QueryError::new(NOT_READ_ONLY) } else { query_error(error) }
        })?;
        let columns = statement.columns();
        let formats: Vec<CellFormat> =
            columns.iter().map(CellFormat::from_column).collect::<Result<_, _>>()?;
        let names: Vec<&str> = columns.iter().map(Column::name).collect();
        let mut writer = ResultWriter::new(
            source,
            &names,
            formats.iter().map(|format| matches!(format, CellFormat::Text)),
            output,
        )?;
        let fetch = format!("FETCH {} FROM starling", BATCH_CELLS.div_ceil(columns.len()));
        let mut has_rows = true;
        while std::mem::take(&mut has_rows) {
            for message in self.limited()?.simple_query(&fetch).map_err(query_error)? {
                let SimpleQueryMessage::Row(row) = message else { continue };
                has_rows = true;
                for (index, format) in formats.iter().enumerate() {
                    format.write(row.try_get(index).map_err(query_error)?, &mut writer)?;
                }
                writer.end_row()?;
            }
        }
        self.client.batch_execute("CLOSE starling").map_err(query_error)?;
        writer.finish()
    }
}

/// How the server's text for a value becomes a cell.
#[derive(Clone, Copy)]
enum CellFormat {
    Verbatim,
    Text,
    Boolean,
    Date,
}

impl CellFormat {
    fn from_column(column: &Column) -> Result<Self, QueryError> {
        Ok(match column.type_().name() {
            "int2" | "int4" | "int8" | "oid" | "float4" | "float8" | "numeric" | "uuid" | "bytea"
            | "time" | "timetz" | "bit" => Self::Verbatim,
            "text" | "varchar" | "bpchar" | "char" | "name" | "citext" => Self::Text,
            "bool" => Self::Boolean,
            "date" | "timestamp" | "timestamptz" => Self::Date,
            _ if matches!(column.type_().kind(), Kind::Enum(_)) => Self::Verbatim,
            other => {
                return Err(QueryError::new(format!(
                    "column `{}` has the type {other}, which a table cannot hold: convert it to a number or text in \
                     the query, or leave it out of the query",
                    column.name().escape_name()
                )));
            }
        })
    }

    fn write(self, value: Option<&str>, writer: &mut ResultWriter<'_>) -> Result<(), QueryError> {
        match (self, value) {
            (_, None) | (Self::Date, Some("infinity" | "-infinity")) => writer.value(""),
            (Self::Date, Some(date)) if date.ends_with(" BC") => writer.value(""),
            (Self::Boolean, Some(flag)) => writer.value(if flag == "t" { "true" } else { "false" }),
            (Self::Text, Some(text)) => writer.text(text),
            (Self::Verbatim | Self::Date, Some(value)) => writer.value(value),
        }
    }
}

fn connect(keys: &DatabaseKeys, url: &str, deadline: Instant) -> Result<Client, QueryError> {
    // The driver does not know libpq's names for verification, which is always on here.
    let url =
        url.replace("sslmode=verify-full", "sslmode=require").replace("sslmode=verify-ca", "sslmode=require");
    let mut config: Config = url.parse().map_err(|error: postgres::Error| QueryError {
        summary: "`url` is not a valid PostgreSQL URL".to_owned(),
        detail: error.source().map(ToString::to_string),
    })?;
    if let Some(password) = read_password(keys)? {
        config.password(password);
    }
    if config.get_application_name().is_none() {
        config.application_name("starling");
    }
    let timeout = config.get_connect_timeout().copied().unwrap_or(NETWORK_TIMEOUT);
    config.connect_timeout(timeout).keepalives_idle(NETWORK_TIMEOUT).tcp_user_timeout(NETWORK_TIMEOUT);
    // The driver would log notices, which may quote the query or a cell.
    config.notice_callback(drop);
    let is_socket = config.get_hostaddrs().is_empty()
        && config.get_hosts().iter().all(|host| !matches!(host, Host::Tcp(_)));
    let is_plain = is_socket || config.get_ssl_mode() == SslMode::Disable;
    if is_plain && keys.ca_file.is_some() {
        return Err(QueryError::new(
            "`ca_file` is set, but `url` names a connection without TLS: change one of them",
        ));
    }
    let tls = (!is_plain).then(|| tls_config(keys)).transpose()?;
    let limit = timeout.saturating_mul(config.get_hosts().len() as u32 + 1);
    // The driver's timeout does not cover a server that accepts the connection and then stays silent.
    let (sender, connected) = mpsc::channel();
    std::thread::spawn(move || {
        let _ = sender.send(match tls {
            Some(tls) => config.ssl_mode(SslMode::Require).connect(MakeRustlsConnect::new(tls)),
            None => config.connect(NoTls),
        });
    });
    connected
        .recv_timeout(limit.min(deadline.saturating_duration_since(Instant::now())))
        .map_err(|_| QueryError::new("PostgreSQL did not answer in time: check the host and port in `url`"))?
        .map_err(query_error)
}

/// Reads the password. Errors do not quote the keys' values, where an owner may have put the password by mistake.
fn read_password(keys: &DatabaseKeys) -> Result<Option<String>, QueryError> {
    if let Some(file) = &keys.password_file {
        let text = std::fs::read_to_string(file)
            .map_err(|error| QueryError::new(format!("cannot read `password_file`: {error}")))?;
        return Ok(Some(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned()));
    }
    let password = keys.password_env.as_ref().map(std::env::var).transpose();
    password.map_err(|_| QueryError::new("the environment variable that `password_env` names is not set"))
}

fn tls_config(keys: &DatabaseKeys) -> Result<ClientConfig, QueryError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &keys.ca_file {
        Some(file) => CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| QueryError::new(format!("cannot read `ca_file` {}: {error}", file.display())))?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    if roots.is_empty() {
        return Err(QueryError::new(
            "no certificate authority was found: set `ca_file` to a PEM file with the server's",
        ));
    }
    #[expect(deprecated, reason = "ring has no post-quantum algorithms; see SECURITY.md")]
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| QueryError::new(error.to_string()))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

#[allow(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn query_error(error: postgres::Error) -> QueryError {
    let Some(reported) = error.as_db_error() else {
        let cause = error.source().map_or_default(|cause| format!(": {cause}"));
        // Allowed text match: the PostgreSQL driver reports these causes only as text.
        let advice = match &cause {
            text if text.contains("certificate") => "; check `ca_file` and the host name in `url`",
            text if text.contains("does not support TLS") => {
                "; enable it, or add `?sslmode=disable` to `url`"
            }
            text if text.contains("password missing") => "; set `password_file` or `password_env`",
            _ => "",
        };
        return QueryError::new(format!("{error}{cause}{advice}"));
    };
    let code = reported.code().code();
    let problem = match code {
        "57014" => return QueryError::new(TIMED_OUT),
        "25006" => NOT_READ_ONLY,
        "28000" | "28P01" => "the server refused the login",
        "3D000" => "the database does not exist",
        "42501" => "the user lacks a privilege",
        _ => "the server rejected the query",
    };
    QueryError {
        summary: format!("{problem} (SQLSTATE {code})"),
        detail: Some(reported.message().to_owned()),
    }
}
