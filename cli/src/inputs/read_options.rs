//! Command-line options for reading a table or text, with the same keys as a worker's `[data.NAME]`.

use causes::CommandError;
use data::TableOptions;
use spec::aliases::CONFIGURATION;

/// The `--read KEY=VALUE` flag, shared by all commands that read tables or text.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ReadOptionArgs {
    /// Sets a reading option, with the keys of a worker's [data.NAME]. For tables, e.g. `label=ill`,
    /// `types=zip:category`, `decimal=,` or `key=hospital` (the column that identifies each row's client). For text, e.g.
    /// `encoding=windows-1251`. For images in `A/B/*`, `key=none` (A is the class) or `key=client` (B is the
    /// class). `@FILE` reads options from a TOML file, such as each simulated site's `[sites.NAME.variables]`
    #[arg(long = "read", value_name = "KEY=VALUE")]
    keys: Vec<String>,
}

/// Sets an option. The last value wins, except that mappings are never dropped.
fn insert(table: &mut toml::Table, key: &str, value: toml::Value) -> Result<(), CommandError> {
    if table.insert(key.to_owned(), value).is_some() && ["variables", "sites"].contains(&key) {
        return Err(CommandError::usage(format!(
            "--read: `{key}` is set twice; put all mappings in one place"
        )));
    }
    Ok(())
}

impl ReadOptionArgs {
    /// Returns the values of the flag.
    pub(crate) fn as_given(&self) -> &[String] {
        &self.keys
    }

    /// Parses and validates the options.
    pub(crate) fn keys(&self) -> Result<TableOptions, CommandError> {
        self.table()?.try_into().map_err(|error: toml::de::Error| {
            CommandError::usage(format!("--read: {}", CONFIGURATION.explain(error.message())))
        })
    }

    /// Returns the options as a table with released names, without validating them.
    pub(crate) fn table(&self) -> Result<toml::Table, CommandError> {
        let mut table = toml::Table::new();
        for text in &self.keys {
            if let Some(path) = text.strip_prefix('@') {
                let invalid =
                    |error: &dyn std::fmt::Display| CommandError::usage(format!("--read {text}: {error}"));
                let file = std::fs::read_to_string(path).map_err(|error| invalid(&error))?;
                for (key, value) in file.parse::<toml::Table>().map_err(|error| invalid(&error))? {
                    insert(&mut table, &key, value)?;
                }
                continue;
            }
            let wrong = || CommandError::usage(format!("--read {text}: expected KEY=VALUE, e.g. label=ill"));
            let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or_else(wrong)?;
            // Run files and `init` call the column to predict the target.
            let key = if key.trim() == "target" { "label" } else { key.trim() };
            // Values such as `header=false` and `exclude=["id"]` are parsed as TOML. All others are
            // strings.
            let read =
                format!("value = {value}").parse::<toml::Table>().ok().and_then(|mut t| t.remove("value"));
            let read = read.filter(|value| !value.is_integer() && !value.is_float() && !value.is_datetime());
            let is_list = ["exclude", "use", "missing_values", "not_missing"]
                .contains(&CONFIGURATION.standard_name(key));
            let value = match (key, read) {
                (_, Some(list @ toml::Value::Array(_))) => list,
                _ if is_list => {
                    value.split(',').map(|name| toml::Value::from(name.trim())).collect::<Vec<_>>().into()
                }
                ("types", None) => {
                    let entry = |entry: &str| {
                        let (column, kind) = entry.rsplit_once(':')?;
                        Some((column.trim().to_owned(), kind.trim().into()))
                    };
                    let types: Option<toml::Table> = value.split(',').map(entry).collect();
                    let expected = "expected COLUMN:TYPE, e.g. types=zip:category,seen:date";
                    types.ok_or_else(|| CommandError::usage(format!("--read {text}: {expected}")))?.into()
                }
                (_, read) => read.unwrap_or_else(|| value.into()),
            };
            insert(&mut table, key, value)?;
        }
        CONFIGURATION
            .translate(&mut table, &["data", "NAME"])
            .map_err(|error| CommandError::usage(format!("--read: {}", error.detail)))?;
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(keys: &[&str]) -> Result<TableOptions, CommandError> {
        ReadOptionArgs { keys: keys.iter().map(|key| (*key).to_owned()).collect() }.keys()
    }

    #[test]
    fn read_options_use_the_keys_of_the_worker_configuration() {
        let keys = read(&["label=2", "decimal=,", "header=false", "leave_out=id, name"]).unwrap();
        assert_eq!((keys.label.as_deref(), keys.decimal, keys.header), (Some("2"), Some(','), Some(false)));
        assert_eq!(keys.leave_out, ["id", "name"]);
        let standard = read(&["exclude=id", "missing_values=-9,?"]).unwrap();
        assert_eq!(standard, read(&["leave_out=id", "gaps=-9,?"]).unwrap());
        assert!(
            read(&["exclude=a", "leave_out=b"]).unwrap_err().message.contains("`exclude` and `leave_out`")
        );
        let types = read(&["types=zip:category, seen:date"]).unwrap();
        assert_eq!(types, read(&[r#"types = { zip = "category", seen = "date" }"#]).unwrap());
        assert_eq!(types.types["zip"], data::ColumnType::Category);
        assert!(read(&["types=zip"]).unwrap_err().message.contains("COLUMN:TYPE"));
        assert!(read(&["lable=x"]).unwrap_err().message.contains("did you mean `label`"));
        assert!(read(&["label"]).unwrap_err().message.contains("KEY=VALUE"));
    }
}
