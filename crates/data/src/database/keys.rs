//! The configuration keys of `kind = "sql"`.

use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    num::NonZeroU32,
    path::{Path, PathBuf},
};

/// The `path` of a data set on a server. Messages show it in place of the URL.
const SERVER_PATH: &str = "PostgreSQL";
/// Table keys that describe a file.
const FILE_KEYS: [&str; 5] = ["test", "header", "encoding", "separator", "sheet"];

/// The result of a query on SQLite or PostgreSQL, which is read like a table. Each run sees one snapshot of it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseKeys {
    /// One `SELECT` statement, whose result is the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) query: Option<String>,
    /// The query for the test rows. Default: a tenth of the rows of `query` is held out from training.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) test_query: Option<String>,
    /// The PostgreSQL database, as `postgresql://USER@HOST:PORT/DATABASE`, without a password. TCP connections use TLS
    /// and verify the server, unless the URL has `?sslmode=disable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) url: Option<String>,
    /// A file that holds the PostgreSQL password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub(crate) password_file: Option<PathBuf>,
    /// The name of an environment variable that holds the PostgreSQL password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) password_env: Option<String>,
    /// A PEM file with the authorities that may sign the server's certificate. Default: those of the system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "path"))]
    pub(crate) ca_file: Option<PathBuf>,
    /// The time limit of the queries, in seconds. Default: 600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) query_seconds: Option<NonZeroU32>,
}

impl std::fmt::Debug for DatabaseKeys {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("DatabaseKeys").finish_non_exhaustive()
    }
}

impl DatabaseKeys {
    pub(super) fn query_for(&self, held_out: bool) -> &str {
        self.test_query.as_deref().filter(|_| held_out).or(self.query.as_deref()).unwrap_or_default()
    }

    /// Returns the URL's host, port and database.
    pub(super) fn server(&self) -> Option<&str> {
        self.url.as_ref()?.split_once("://")?.1.split('?').next()?.rsplit('@').next()
    }

    /// Validates a configured table, and returns its `path` and `test`. `is_set` says whether it has another key.
    pub(crate) fn resolve_paths(
        &self,
        path: Option<PathBuf>,
        test: Option<PathBuf>,
        is_set: &dyn Fn(&str) -> bool,
    ) -> Result<(PathBuf, Option<PathBuf>), String> {
        if *self == Self::default() {
            return Ok((path.ok_or("missing field `path`")?, test));
        }
        let path = path
            .or_else(|| self.url.as_ref().map(|_| SERVER_PATH.into()))
            .ok_or("a query needs a database: set `path` for SQLite, or `url` for PostgreSQL")?;
        self.check(&path)?;
        if let Some(key) = FILE_KEYS.into_iter().find(|key| is_set(key)) {
            return Err(format!("`{key}` does not apply to a query: remove it"));
        }
        let held_out = self.test_query.as_ref().map(|_| path.clone());
        if test.is_some() && test != held_out {
            return Err("`test` does not apply to a query: set `test_query`".to_owned());
        }
        Ok((path, held_out))
    }

    /// Rejects keys that contradict each other. No message quotes a value.
    pub(super) fn check(&self, path: &Path) -> Result<(), &'static str> {
        if [false, true].into_iter().any(|held_out| self.query_for(held_out).trim().is_empty()) {
            return Err("a query is missing or empty: set `query` to a SELECT statement");
        }
        if path.to_string_lossy().contains("://") {
            return Err("`path` names an SQLite file: set `url` for PostgreSQL");
        }
        let Some(url) = &self.url else {
            if self.password_file.is_some() || self.password_env.is_some() || self.ca_file.is_some() {
                return Err(
                    "`password_file`, `password_env` and `ca_file` apply only to PostgreSQL: set `url`",
                );
            }
            return Ok(());
        };
        let Some(("postgresql" | "postgres", rest)) = url.split_once("://") else {
            return Err("`url` must be postgresql://USER@HOST:PORT/DATABASE; for SQLite, set `path` instead");
        };
        if rest.rsplit_once('@').is_some_and(|(user, _)| user.contains(':')) || rest.contains("password=") {
            return Err("`url` must not contain a password: set `password_file` or `password_env`");
        }
        if path != Path::new(SERVER_PATH) {
            return Err("set either `path` for SQLite or `url` for PostgreSQL, not both");
        }
        if self.password_file.is_some() && self.password_env.is_some() {
            return Err("set either `password_file` or `password_env`, not both");
        }
        Ok(())
    }
}

/// Adds `kind = "sql"` to the JSON Schema of a data source. The released enum cannot gain a variant for it.
pub(crate) fn add_sql_kind(source: &mut Schema) {
    let Some(Value::Array(kinds)) = source.get_mut("oneOf") else { return };
    let settings = schemars::generate::SchemaSettings::default().with(|all| all.inline_subschemas = true);
    let table = settings.into_generator().into_root_schema_for::<crate::TableSource>().to_value();
    let own = schemars::schema_for!(DatabaseKeys).to_value();
    let keys = [&own, &table].into_iter().filter_map(|schema| schema["properties"].as_object()).flatten();
    let mut properties: Value = keys
        .filter(|(key, _)| !FILE_KEYS.contains(&key.as_str()))
        .map(|(key, value)| (key, value.clone()))
        .collect();
    properties["kind"] = json!({ "type": "string", "const": "sql" });
    properties["path"]["description"] = json!("The SQLite file. Set either this key or `url`.");
    kinds.push(json!({
        "description": own["description"], "type": "object", "properties": properties, "required": ["kind", "query"],
    }));
}
