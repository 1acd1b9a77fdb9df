//! Reports missing data sets and variables at startup, so that the owner does not first find out when a run fails.
//!
//! The process keeps running, because the disk may be mounted later and other data sets may be available.

use data::DataSource;
use std::{collections::BTreeMap, fs};

/// The next step for a mapped variable that `use` hides.
pub(crate) const LIST_VARIABLE: &str = "list each variable in `use`, in place of the column that it replaces";

/// Logs each file and folder that cannot be found, and each mapped variable that runs cannot read.
pub(crate) fn warn(sources: &BTreeMap<String, DataSource>) {
    for line in missing(sources) {
        tracing::error!("{line}");
    }
    for (name, source) in sources {
        if let Some(warning) = hidden_variables(name, source) {
            tracing::warn!("{warning}");
        }
    }
}

/// Describes the mapped variables of a data set that runs cannot read, with the next step.
pub(crate) fn hidden_variables(name: &str, source: &DataSource) -> Option<String> {
    let warning = data::table::hidden_variables_warning(source)?;
    Some(format!("data set `{name}`: {warning}; {LIST_VARIABLE}"))
}

fn missing(sources: &BTreeMap<String, DataSource>) -> Vec<String> {
    let paths =
        sources.iter().flat_map(|(name, source)| source.paths().into_iter().map(move |path| (name, path)));
    let line = |(name, path): (&String, &std::path::Path)| {
        let error = fs::metadata(path).err()?;
        let whole = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Some(format!(
            "data set `{name}`: {}: {error}; runs on it fail here until it exists (`path` under [data.{name}])",
            whole.display()
        ))
    };
    paths.filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_data_is_reported_with_its_full_path() {
        let folder = tempfile::tempdir().unwrap();
        let there = folder.path().join("there.csv");
        fs::write(&there, "x,y\n").unwrap();
        let source = |value: serde_json::Value| serde_json::from_value::<DataSource>(value).unwrap();
        let sources = BTreeMap::from([
            ("digits".to_owned(), DataSource::default()),
            (
                "a".to_owned(),
                source(serde_json::json!({"kind": "table", "path": there, "test": "no/test.csv"})),
            ),
            ("b".to_owned(), source(serde_json::json!({"kind": "folder", "path": "/no/photos"}))),
        ]);
        let found = missing(&sources);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("data set `a`: /") && found[0].contains("/no/test.csv: "), "{found:?}");
        assert!(found[1].starts_with("data set `b`: /no/photos: "), "{found:?}");
    }
}
