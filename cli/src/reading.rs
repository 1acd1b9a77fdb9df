//! Decisions about a table or text on the command line: the keys that a worker's `[data.NAME]` has.

use crate::exit::Failure;
use data::TableKeys;

/// `--read KEY=VALUE`, in every command that reads tables or text.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Reading {
    /// Decides how a table is read, as the keys of a worker's [data.NAME] do: label=ill, decimal=, or key=hospital
    /// (a column that names the client of each row); of a text encoding=windows-1251; of images in A/B/*
    /// key=none (A is the class) or key=client (B is)
    #[arg(long = "read", value_name = "KEY=VALUE")]
    keys: Vec<String>,
}

impl Reading {
    /// The keys, checked.
    pub(crate) fn keys(&self) -> Result<TableKeys, Failure> {
        let mut table = toml::Table::new();
        for text in &self.keys {
            let wrong = || Failure::usage(format!("--read {text}: expected KEY=VALUE, e.g. label=ill"));
            let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or_else(wrong)?;
            // `header=false` and `leave_out=["id"]` are TOML; all else is a text.
            let read =
                format!("value = {value}").parse::<toml::Table>().ok().and_then(|mut t| t.remove("value"));
            let read = read.filter(|value| !value.is_integer() && !value.is_float() && !value.is_datetime());
            let value = match (key, read) {
                ("leave_out" | "use" | "gaps", Some(list @ toml::Value::Array(_))) => list,
                ("leave_out" | "use" | "gaps", _) => {
                    value.split(',').map(|name| toml::Value::from(name.trim())).collect::<Vec<_>>().into()
                }
                (_, read) => read.unwrap_or_else(|| value.into()),
            };
            table.insert(key.to_owned(), value);
        }
        table.try_into().map_err(|error: toml::de::Error| {
            Failure::usage(format!("--read: {}", proto::nearest::explain(error.message())))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(keys: &[&str]) -> Result<TableKeys, Failure> {
        Reading { keys: keys.iter().map(|key| (*key).to_owned()).collect() }.keys()
    }

    #[test]
    fn keys_are_those_of_a_workers_file() {
        let keys = read(&["label=2", "decimal=,", "header=false", "leave_out=id, name"]).unwrap();
        assert_eq!((keys.label.as_deref(), keys.decimal, keys.header), (Some("2"), Some(','), Some(false)));
        assert_eq!(keys.leave_out, ["id", "name"]);
        assert!(read(&["lable=x"]).unwrap_err().message.contains("did you mean `label`"));
        assert!(read(&["label"]).unwrap_err().message.contains("KEY=VALUE"));
    }
}
