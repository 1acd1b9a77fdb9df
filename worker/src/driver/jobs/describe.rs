//! Description of a worker's data before the first round of a run that has no schema: names, kinds and exact sums,
//! never a cell.
//!
//! Sums before and after one more patient differ by that patient. So what was told of a column is kept, and told
//! again until the column has changed by more than a few values. Data whose privacy has a budget are never described:
//! sums are not free.

use crate::Config;
use data::Source;
use proto::{
    names::WorkerName,
    spec::{DataSpec, schema::Site},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::PathBuf,
};
use training::TrainError;

/// Forms of one data set's images of which sums are told: more would tell of single images by their differences.
const FORMS_MAX: usize = 64;
/// File in the state directory that holds what was told.
const FILE: &str = "told.json";

/// A worker's data sets, for who asks what they look like.
#[derive(Debug, Clone)]
pub(in crate::driver) struct Descriptions {
    worker: WorkerName,
    sources: BTreeMap<String, Source>,
    file: PathBuf,
}

/// Names of the data sets that a worker describes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::driver) struct Described {
    /// Data sets that are read wrongly without a schema.
    pub(in crate::driver) needy: Vec<String>,
    /// Data sets that are described only if those of other workers need a schema.
    pub(in crate::driver) others: Vec<String>,
}

/// Descriptions that were told, by data set.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Disclosures(BTreeMap<String, Vec<Site>>);

impl Descriptions {
    pub(in crate::driver) fn new(config: &Config) -> Self {
        let mut sources = if config.describes_data { config.datasets.clone() } else { BTreeMap::new() };
        sources.retain(|name, _| !config.budgets.contains_key(name));
        Self { worker: config.name.clone(), sources, file: config.state_dir.join(FILE) }
    }

    /// Names of the data sets that can be described. Reads texts, whose characters decide.
    pub(in crate::driver) fn names(&self) -> Described {
        let sources = self.sources.iter().filter(|(_, source)| source.can_tell());
        let (needy, others): (Vec<_>, Vec<_>) = sources.partition(|(_, source)| source.wants_schema());
        let names =
            |sources: Vec<(&String, &Source)>| sources.into_iter().map(|(name, _)| name.clone()).collect();
        Described { needy: names(needy), others: names(others) }
    }

    /// Reads a run's data and describes them as JSON.
    ///
    /// # Errors
    /// If they cannot be read, or what was told cannot be kept.
    pub(super) fn tell(&self, run: &DataSpec) -> Result<String, TrainError> {
        let source = self.sources.get(&run.name).filter(|source| source.can_tell()).ok_or_else(|| {
            TrainError::Data(format!("this worker does not tell what `{}` looks like", run.name))
        })?;
        let mut sites = source.tell(run, self.worker.as_str())?;
        let mut told = self.read()?;
        let before = told.0.entry(run.name.clone()).or_default();
        for site in &mut sites {
            site.repeat(before);
        }
        let mut known = sites.clone();
        known.extend(before.iter().filter(|old| !sites.iter().any(|site| site.replaces(old))).cloned());
        if *before != known {
            if known.len() > FORMS_MAX && known.len() > sites.len() {
                let text = format!("this worker has told of `{}` in {FORMS_MAX} forms already", run.name);
                return Err(TrainError::Data(text));
            }
            *before = known;
            self.write(&told).map_err(|error| self.unusable(&error))?;
        }
        serde_json::to_string(&sites).map_err(|error| self.unusable(&error))
    }

    fn read(&self) -> Result<Disclosures, TrainError> {
        match fs::read(&self.file) {
            Ok(text) => serde_json::from_slice(&text).map_err(|error| self.unusable(&error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Disclosures::default()),
            Err(error) => Err(self.unusable(&error)),
        }
    }

    fn write(&self, told: &Disclosures) -> io::Result<()> {
        let text = serde_json::to_vec(told)?;
        files::replace_file(&self.file, files::SECRET, |out| out.write_all(&text))
    }

    /// Refuses to tell anything while earlier descriptions are unknown: a difference could tell of single rows.
    fn unusable(&self, error: &dyn std::fmt::Display) -> TrainError {
        TrainError::Source {
            text: format!("{}: {error}", self.file.display()),
            without_cells: "what this worker told of its data cannot be read or kept".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(folder: &std::path::Path, rows: usize) -> String {
        let line = |row: usize| format!("{},{}\n", row % 7, row % 2);
        let table: String = std::iter::once("x,ill\n".to_owned()).chain((0..rows).map(line)).collect();
        fs::write(folder.join("t.csv"), table).unwrap();
        let source = serde_json::json!({"kind": "table", "path": folder.join("t.csv"), "label": "ill"});
        let descriptions = Descriptions {
            worker: "w".parse().unwrap(),
            sources: BTreeMap::from([("t".to_owned(), serde_json::from_value(source).unwrap())]),
            file: folder.join(FILE),
        };
        assert_eq!(descriptions.names().needy, ["t"]);
        descriptions.tell(&DataSpec { name: "t".into(), ..DataSpec::default() }).unwrap()
    }

    #[test]
    fn a_text_needs_a_schema_for_other_letters_only() {
        let folder = tempfile::tempdir().unwrap();
        let source = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text.repeat(20)).unwrap();
            let source = serde_json::json!({"kind": "text", "path": folder.path().join(name), "key": "none"});
            (name.to_owned(), serde_json::from_value(source).unwrap())
        };
        let descriptions = Descriptions {
            worker: "w".parse().unwrap(),
            sources: BTreeMap::from([source("en", "a bee\n"), source("ru", "щука\n")]),
            file: folder.path().join(FILE),
        };
        assert_eq!(descriptions.names(), Described { needy: vec!["ru".into()], others: vec!["en".into()] });
        let tell = |name: &str| descriptions.tell(&DataSpec { name: name.into(), ..DataSpec::default() });
        assert_eq!(tell("ru").unwrap(), r#"[{"site":"w","characters":"\nакущ"}]"#);
        assert_eq!(tell("en").unwrap(), r#"[{"site":"w","characters":"\n abe"}]"#);
    }

    #[test]
    fn one_more_row_tells_nothing_new() {
        let folder = tempfile::tempdir().unwrap();
        let first = describe(folder.path(), 40);
        assert_eq!(describe(folder.path(), 41), first);
        assert_ne!(describe(folder.path(), 60), first);
    }
}
