//! The catalogue entries that a site's owner publishes.
//!
//! Publishing stores a draft in the state directory, and sends nothing. The worker admits each draft under its present
//! configuration whenever it sends it, so a column that the owner restricts later leaves the catalogue. Data with a privacy
//! budget are never read for an entry, because even a column's type can depend on one record.

use super::{
    budget::preview,
    data_description::DataDescriber,
    snapshots::{SnapshotStore, redirected},
    unix_time,
};
use crate::{Config, config::policy::projects};
use data::{AnalysisTables, DataSource};
use platform::files;
use proto::v1::{CatalogueBudget, CatalogueColumn, CatalogueEntry};
use serde::{Deserialize, Serialize};
use spec::{
    RunSpec,
    names::RunId,
    schema::{ColumnRemark, ColumnSummary, ReportedColumn, SiteDescription},
};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

/// The types that an owner may declare.
pub const COLUMN_TYPES: [&str; 5] = ["number", "category", "yes-no", "date", "text"];
/// The name under which the disclosure record lists catalogue entries.
pub(crate) const RUN: &str = "catalogue";
/// The number of rows is rounded to at least this unit, and is withheld below it.
const ROWS_UNIT: u64 = 10;

/// Why an entry cannot be published, withdrawn or listed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CatalogueError(String);

impl CatalogueError {
    fn new(cause: impl std::fmt::Display) -> Self {
        Self(cause.to_string())
    }

    fn at(path: &Path, cause: impl std::fmt::Display) -> Self {
        Self(format!("{}: {cause}", path.display()))
    }
}

/// What the owner has asked to publish.
#[derive(Debug, Serialize, Deserialize)]
struct Draft {
    entry: CatalogueEntry,
    /// The number of people behind a measured entry. It never leaves the site.
    people: Option<u64>,
}

pub fn folder(state_dir: &Path) -> PathBuf {
    state_dir.join("catalogue")
}

fn draft_file(config: &Config, dataset: &str) -> Result<PathBuf, CatalogueError> {
    let name: RunId =
        dataset.parse().map_err(|_| CatalogueError(format!("{dataset:?} is not the name of a data set")))?;
    Ok(folder(&config.state_dir).join(format!("{name}.json")))
}

fn ledger<'a>(config: &'a Config, dataset: &'a str) -> String {
    if config.datasets.contains_key(dataset) {
        dataset.to_owned()
    } else {
        config.policy.ledger_of_model(dataset).to_owned()
    }
}

/// Returns a data set as a job reads it, if it is a table.
fn table(config: &Config, dataset: &str) -> Option<DataSource> {
    let source = redirected(config).datasets.remove(dataset)?;
    AnalysisTables::check_names(&source, []).is_ok().then_some(source)
}

/// Returns why an entry may hold only what the owner declares, if that is so.
pub fn reason_to_declare(config: &Config, dataset: &str) -> Option<&'static str> {
    if config.budgets.contains_key(&ledger(config, dataset)) {
        Some("it has a privacy budget")
    } else if !config.describes_data {
        Some("`send_statistics` is false")
    } else {
        table(config, dataset).is_none().then_some("it is not a table")
    }
}

/// Returns the entry that may leave the site, or why none may.
fn admit(config: &Config, Draft { entry, people }: &Draft) -> Result<CatalogueEntry, CatalogueError> {
    let dataset = &entry.dataset;
    let policy = &config.policy;
    if !config.datasets.contains_key(dataset) && !config.models.contains_key(dataset) {
        let known = config
            .datasets
            .keys()
            .chain(config.models.keys())
            .map(String::as_str)
            .collect::<Vec<_>>()
            .join(", ");
        return Err(CatalogueError(format!(
            "this worker has no data set or model `{dataset}`; it has: {known}"
        )));
    }
    let projects = projects::serving(policy, dataset);
    if projects.as_ref().is_some_and(Vec::is_empty) {
        return Err(CatalogueError(format!(
            "no project may use `{dataset}`; add one to `[policy.projects]`"
        )));
    }
    if let Some(why) = reason_to_declare(config, dataset).filter(|_| !entry.declared) {
        return Err(CatalogueError(format!(
            "the entry of `{dataset}` was read from the data, but now {why}; publish it again with declared values"
        )));
    }
    if people.is_some_and(|people| people < policy.min_records) {
        return Err(CatalogueError(format!(
            "`{dataset}` has fewer people than `policy.min_records`; declare its columns with --column instead"
        )));
    }
    let (mut entry, table, ledger) = (entry.clone(), table(config, dataset), ledger(config, dataset));
    if let Some(table) = &table {
        entry.columns.retain(|column| AnalysisTables::check_names(table, [column.name.as_str()]).is_ok());
        entry.analyses = policy.analyses.iter().map(ToString::to_string).collect();
    }
    if let Some(budget) = config.budgets.get(&ledger) {
        let remaining = preview::remaining(config, &ledger).map_err(CatalogueError::new)?;
        entry.budget = remaining.map(|(epsilon, remaining)| CatalogueBudget {
            epsilon,
            delta: budget.delta(),
            remaining,
        });
    }
    entry.projects = projects.unwrap_or_default();
    Ok(entry)
}

/// Rounds to two significant digits, and to at least [`ROWS_UNIT`].
fn round_rows(rows: u64) -> u64 {
    let unit = 10_u64.pow(rows.checked_ilog10().unwrap_or(0).saturating_sub(1)).max(ROWS_UNIT);
    rows.saturating_add(unit / 2) / unit * unit
}

/// Returns `None` for an empty column.
fn catalogue_column(column: &ReportedColumn) -> Option<CatalogueColumn> {
    let kind = match column.told {
        ColumnSummary::Number { .. } => "number",
        ColumnSummary::YesNo { .. } => "yes-no",
        ColumnSummary::Category { .. } => "category",
        ColumnSummary::Empty {} => return None,
    };
    Some(CatalogueColumn { name: column.name.clone(), kind: kind.to_owned() })
}

/// Reads a table as schema negotiation would, so the same rules restrict its columns. `config.state_dir` is scratch space.
async fn measure(config: &Config, mut entry: CatalogueEntry) -> Result<Draft, CatalogueError> {
    let dataset = &entry.dataset;
    let spec =
        RunSpec::from_toml(&format!("name = '{RUN}'\ndata.name = '{dataset}'\nanalysis.kind = 'describe'"));
    let (spec, run) = (spec.map_err(CatalogueError::new)?, RUN.parse().map_err(CatalogueError::new)?);
    SnapshotStore::new(config, || 0).select(&run, &spec, false).await.map_err(CatalogueError::new)?;
    let reading = redirected(config);
    let (json, _) = DataDescriber::new(&reading).describe(&spec).map_err(CatalogueError::new)?;
    let mut seen = BTreeSet::new();
    for site in serde_json::from_str::<Vec<SiteDescription>>(&json).map_err(CatalogueError::new)? {
        let SiteDescription::Table(table) = site else { continue };
        let texts = table.remarks().filter(|(_, remark)| *remark == ColumnRemark::FreeText);
        let texts = texts.map(|(name, _)| CatalogueColumn { name: name.to_owned(), kind: "text".to_owned() });
        let columns = table.columns.iter().filter_map(catalogue_column).chain(texts);
        entry.columns.extend(columns.filter(|column| seen.insert(column.name.clone())));
    }
    if let DataSource::Table(table) = &reading.datasets[dataset] {
        // A description omits free text. These names come from the owner's configuration.
        let is_listed = |(name, kind): &(&String, &data::ColumnType)| {
            **kind == data::ColumnType::Text && table.keys.only.contains(name) && seen.insert((*name).clone())
        };
        let column =
            |(name, _): (&String, _)| CatalogueColumn { name: name.clone(), kind: "text".to_owned() };
        entry.columns.extend(table.keys.types.iter().filter(is_listed).map(column));
    }
    let tables = AnalysisTables::open(&reading.datasets[dataset].clone().with_exact_codes())
        .map_err(CatalogueError::new)?;
    let rows = tables.sites().map_err(CatalogueError::new)?.of.len() as u64;
    let people = tables
        .people()
        .map_err(CatalogueError::new)?
        .map_or(rows, |ids| BTreeSet::from_iter(ids).len() as u64);
    entry.rows = (people >= ROWS_UNIT).then(|| round_rows(rows));
    Ok(Draft { entry, people: Some(people) })
}

/// Stores the entry of a data set, and returns it as the worker will send it. The data are read only if the owner declares
/// neither `columns` nor `rows`, and [`reason_to_declare`] finds nothing.
///
/// # Errors
/// Fails if the site's policy does not allow the entry, if it is too large, or if a file cannot be read or written.
pub async fn publish(
    config: &Config,
    dataset: &str,
    description: String,
    columns: Vec<CatalogueColumn>,
    rows: Option<u64>,
) -> Result<CatalogueEntry, CatalogueError> {
    let file = draft_file(config, dataset)?;
    let declared = !columns.is_empty() || rows.is_some() || reason_to_declare(config, dataset).is_some();
    let mut names = BTreeSet::new();
    if let Some(twice) = columns.iter().find(|column| !names.insert(&column.name)) {
        return Err(CatalogueError(format!("the column {:?} is declared twice; give it once", twice.name)));
    }
    let entry = CatalogueEntry {
        dataset: dataset.to_owned(),
        description,
        columns,
        rows,
        published: unix_time(),
        declared,
        ..CatalogueEntry::default()
    };
    let mut draft = Draft { entry, people: None };
    let allowed = admit(config, &draft)?.columns;
    if let Some(restricted) = draft.entry.columns.iter().find(|column| !allowed.contains(column)) {
        return Err(CatalogueError(format!(
            "the column {:?} is restricted by `use`, `exclude`, `person` or `key` in the configuration; leave it out",
            restricted.name
        )));
    }
    let folder = folder(&config.state_dir);
    fs::create_dir_all(&folder).map_err(|error| CatalogueError::at(&folder, error))?;
    if !declared {
        let scratch = Config { state_dir: folder.join(format!(".{dataset}.scratch")), ..config.clone() };
        let prepared =
            files::remove_folder(&scratch.state_dir).and_then(|()| fs::create_dir(&scratch.state_dir));
        prepared.map_err(|error| CatalogueError::at(&scratch.state_dir, error))?;
        let measured = measure(&scratch, draft.entry).await;
        files::remove_folder(&scratch.state_dir)
            .map_err(|error| CatalogueError::at(&scratch.state_dir, error))?;
        draft = measured?;
    }
    let entry = admit(config, &draft)?;
    let others = entries(config)?.into_iter().flatten().filter(|other| other.dataset != dataset);
    proto::catalogue::check(&others.chain([entry.clone()]).collect::<Vec<_>>())
        .map_err(|error| CatalogueError(error.to_string()))?;
    let json = serde_json::to_vec(&draft).map_err(CatalogueError::new)?;
    files::replace_file(&file, files::SECRET, |out| out.write_all(&json))
        .map_err(|error| CatalogueError::at(&file, error))?;
    Ok(entry)
}

/// Deletes the entry of a data set. Returns false if there was none.
///
/// # Errors
/// Fails if its file cannot be removed.
pub fn withdraw(config: &Config, dataset: &str) -> Result<bool, CatalogueError> {
    let file = draft_file(config, dataset)?;
    match fs::remove_file(&file).and_then(|()| files::sync_folder(&folder(&config.state_dir))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true).map_err(|error| CatalogueError::at(&file, error)),
    }
}

/// Returns each entry as the worker sends it, or why it is withheld.
///
/// # Errors
/// Fails if the folder of the entries cannot be read.
pub fn entries(config: &Config) -> Result<Vec<Result<CatalogueEntry, CatalogueError>>, CatalogueError> {
    let folder = folder(&config.state_dir);
    let listed = fs::read_dir(&folder).and_then(|files| files.map(|file| Ok(file?.path())).collect());
    let files: BTreeSet<PathBuf> = match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        listed => listed.map_err(|error| CatalogueError::at(&folder, error))?,
    };
    let read = |file: &PathBuf| {
        let bytes = fs::read(file).map_err(|error| CatalogueError::at(file, error))?;
        admit(config, &serde_json::from_slice(&bytes).map_err(|error| CatalogueError::at(file, error))?)
    };
    Ok(files
        .iter()
        .filter(|file| file.extension().is_some_and(|extension| extension == "json"))
        .map(read)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_rounded_to_two_digits_and_at_least_to_tens() {
        assert_eq!(
            [10, 14, 15, 99, 104, 1_049, 1_050, 123_456].map(round_rows),
            [10, 10, 20, 100, 100, 1_000, 1_100, 120_000]
        );
    }
}
