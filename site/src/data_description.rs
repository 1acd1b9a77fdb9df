//! Describes a worker's data before the first round of a run without a schema. The description has names,
//! kinds and exact sums, but never a cell.
//!
//! The difference between two sums can reveal a single added record. The worker therefore stores each
//! column's description and repeats it until more than a few values have changed. Data with a privacy budget
//! is never described, because exact sums are not private.

use super::description::{Contents, Description};
use crate::Config;
use analyses::disclosure::Figure;
use data::{AnalysisTables, DataDescription, DataSource, DescriptionHistory};
use platform::files;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use spec::{
    ColumnSelection, RunSpec,
    names::WorkerName,
    schema::{ColumnRemark, ColumnSummary, DeclaredVariables, SiteDescription, profiles::ProfiledSite},
};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};
use training::TrainError;

/// Maximum number of variants of one image data set that are described. Differences between more variants
/// could reveal single images.
const FORMS_MAX: usize = 64;
/// File in the state directory that stores the descriptions sent so far.
const FILE: &str = "told.json";
/// File in the same directory with the [`DescriptionHistory`] of each data set.
pub(crate) const HISTORY_FILE: &str = "description-history.json";

/// Guards both files, because a worker works on several runs at once.
static FILE_LOCK: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// Produces descriptions of a worker's data sets.
#[derive(Debug, Clone)]
pub struct DataDescriber {
    worker: WorkerName,
    sources: BTreeMap<String, DataSource>,
    file: PathBuf,
    /// The site's `policy.min_records`.
    min_records: u64,
    /// The site's `policy.send_profiles`.
    sends_profiles: bool,
}

/// Names of the data sets that a worker can describe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DescribableDatasets {
    /// Data sets that need a schema to be read correctly.
    pub needy: Vec<String>,
    /// Data sets that are described only if those of other workers need a schema.
    pub others: Vec<String>,
}

/// Descriptions sent so far, by data set.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SentDescriptions(BTreeMap<String, Vec<SiteDescription>>);

impl DataDescriber {
    pub fn new(config: &Config) -> Self {
        let mut sources = if config.describes_data { config.datasets.clone() } else { BTreeMap::new() };
        sources.retain(|name, _| {
            !config.budgets.contains_key(name)
                || config.policy.exact_analysis_data.iter().any(|exact| exact == name)
        });
        Self {
            worker: config.name.clone(),
            sources,
            file: config.state_dir.join(FILE),
            min_records: config.policy.min_records,
            sends_profiles: super::facts::sends_profiles(config),
        }
    }

    /// Returns whether descriptions for training have profiles.
    pub fn sends_profiles(&self) -> bool {
        self.sends_profiles
    }

    /// Lists the data sets that can be described. Reads text sources, because their characters determine
    /// whether they need a schema.
    pub fn names(&self) -> DescribableDatasets {
        let sources = self.sources.iter().filter(|(_, source)| source.negotiates_schema());
        let (needy, others): (Vec<_>, Vec<_>) = sources.partition(|(_, source)| source.needs_schema());
        let names = |sources: Vec<(&String, &DataSource)>| {
            sources.into_iter().map(|(name, _)| name.clone()).collect()
        };
        DescribableDatasets { needy: names(needy), others: names(others) }
    }

    /// Reads a run's data and describes it as JSON. For an analysis, only its columns are described. Also
    /// returns the columns, each with the fewest people behind any of its sums or values.
    ///
    /// # Errors
    /// Fails if the data cannot be read or the description cannot be stored.
    pub fn describe(&self, spec: &RunSpec) -> Result<(String, Contents), TrainError> {
        if spec.pipeline().is_private() {
            return Err(TrainError::Data("a private run gets no exact statistics".to_owned()));
        }
        let run = &spec.data_to_read();
        let source =
            self.sources.get(&run.name).filter(|source| source.negotiates_schema()).ok_or_else(|| {
                TrainError::Data(format!("this worker does not describe data set `{}`", run.name))
            })?;
        let source = &source.for_run(spec, Some(self.worker.as_str()))?;
        let guesses_header = matches!(source, DataSource::Table(table) if table.keys.header.is_none());
        let _guard = FILE_LOCK.lock();
        let mut sent: SentDescriptions = read(&self.file)?;
        let before = sent.0.entry(run.name.clone()).or_default();
        let history_file = self.file.with_file_name(HISTORY_FILE);
        let mut histories: BTreeMap<String, DescriptionHistory> = read(&history_file)?;
        let history = histories.entry(run.name.clone()).or_default();
        if let Some(columns) = &ColumnSelection::for_run(spec) {
            let mut description = AnalysisTables::read_and_retain(source, |tables| {
                let site = self.worker.as_str();
                history.describe_columns(tables, columns, site, before, self.min_records)
            })??;
            if guesses_header {
                // A column that the run file names and the table has confirms the header.
                if columns.named.is_empty() && spec::Cohort::for_run(spec).is_empty() {
                    refuse_only_unique_text(&description)?;
                }
                withhold_doubtful_names(&mut description);
            }
            write(&history_file, &histories)?;
            log_withheld_identifiers(source, &description);
            return self.encode(description);
        }
        let source = &data::with_declared_types(source, &DeclaredVariables::from_spec(spec));
        let mut description = history.describe_for_training(
            source,
            run,
            self.worker.as_str(),
            before,
            self.min_records,
            self.sends_profiles,
        )?;
        if guesses_header {
            withhold_doubtful_names(&mut description);
        }
        let sites = &description.sites;
        let mut known = sites.clone();
        known.extend(before.iter().filter(|old| !sites.iter().any(|site| site.replaces(old))).cloned());
        if *before != known {
            if known.len() > FORMS_MAX && known.len() > sites.len() {
                let text = format!("this worker has already described `{}` in {FORMS_MAX} forms", run.name);
                return Err(TrainError::Data(text));
            }
            *before = known;
            write(&self.file, &sent)?;
        }
        write(&history_file, &histories)?;
        log_withheld_identifiers(source, &description);
        self.encode(description)
    }

    /// Stores a description of an analysis's columns without sending it. After a run that brought its own schema, later
    /// statistics then repeat these sums until more than a few values have changed.
    ///
    /// # Errors
    /// Fails if the data cannot be read or the description cannot be stored.
    pub fn remember_analysed(&self, spec: &RunSpec) -> Result<(), TrainError> {
        let source = self.sources.get(&spec.data.name).filter(|source| source.negotiates_schema());
        let Some((source, mut columns)) = source.zip(ColumnSelection::for_run(spec)) else { return Ok(()) };
        columns.with_sums = false;
        let site = self.worker.as_str();
        let tables = AnalysisTables::open(&source.for_run(spec, Some(site))?)?;
        let _guard = FILE_LOCK.lock();
        let SentDescriptions(mut sent) = read(&self.file)?;
        let before = sent.remove(&spec.data.name).unwrap_or_default();
        let file = self.file.with_file_name(HISTORY_FILE);
        let mut histories: BTreeMap<String, DescriptionHistory> = read(&file)?;
        let history = histories.entry(spec.data.name.clone()).or_default();
        // Descriptions from before the history was kept count only while it is empty.
        if before.is_empty() || *history != DescriptionHistory::default() {
            history.describe_columns(&tables, &columns, site, &before, self.min_records)?;
            write(&file, &histories)?;
        }
        Ok(())
    }

    fn encode(&self, mut description: DataDescription) -> Result<(String, Contents), TrainError> {
        // A folder may have one file for each patient, named after them.
        for (site, number) in description.sites.iter_mut().zip(1..) {
            if let SiteDescription::Table(table) = site
                && table.site != self.worker.as_str()
            {
                table.site = format!("{}/{number}", self.worker);
            }
        }
        let profiled = |(site, profile): (&SiteDescription, _)| ProfiledSite { site: site.clone(), profile };
        let sent: Vec<ProfiledSite> =
            description.sites.iter().zip(description.profiles).map(profiled).collect();
        let json = serde_json::to_string(&sent).map_err(|error| history_file_error(&self.file, &error))?;
        let mut contents = Contents::new(Vec::new());
        let mut without_figures = Vec::new();
        for (column, people) in description.columns {
            match people {
                Some(people) => contents.figures.push(Figure::total(format!("values of `{column}`"), people)),
                None => without_figures.push(column),
            }
        }
        for site in &description.sites {
            if let SiteDescription::Images(images) = site {
                contents.figures.push(Figure::total("images", images.count));
            }
        }
        if !without_figures.is_empty() {
            contents.notes.push(format!("no sums or values were sent for {}", without_figures.join(", ")));
        }
        if sent.iter().any(|one| !one.profile.is_empty()) {
            contents.notes.push("the statistics include a rounded profile of each column".to_owned());
        }
        contents.columns = Description::from_statistics(&description.sites).columns;
        Ok((json, contents))
    }
}

/// Logs the columns that wait for a decision by the owner.
fn log_withheld_identifiers(source: &DataSource, description: &DataDescription) {
    let tables = description
        .sites
        .iter()
        .filter_map(|site| if let SiteDescription::Table(table) = site { Some(table) } else { None });
    let reports = tables.flat_map(|table| &table.reports).filter(|report| report.is(ColumnRemark::FreeText));
    let left_out: Vec<&str> = reports.map(|report| report.column.as_str()).collect();
    if left_out.is_empty() {
        return;
    }
    for column in data::table::find_identifiers(source).unwrap_or_default() {
        if left_out.contains(&spec::schema::normalise_name(&column.name).as_str()) {
            tracing::warn!(
                "{column} seems to hold repeated identifiers or names, and is not sent; name it in `person` or `exclude`, or \
                 allow it as a category in `types`"
            );
        }
    }
}

/// Refuses a table with fewer than two columns of numbers or recurring values. One unusual cell would make its first record
/// look like a header.
fn refuse_only_unique_text(description: &DataDescription) -> Result<(), TrainError> {
    let is_unique_text = |summary: &ColumnSummary| match summary {
        ColumnSummary::Category { values } => values.is_empty(),
        other => matches!(other, ColumnSummary::Empty {}),
    };
    for site in &description.sites {
        if let SiteDescription::Table(table) = site
            && table.columns.iter().filter(|column| !is_unique_text(&column.told)).count() < 2
            && (table.columns.iter().any(|column| is_unique_text(&column.told))
                || table.reports.iter().any(|report| report.is(ColumnRemark::FreeText)))
        {
            let text = "the table has at most one column of numbers or categories, so its first row may be a record: name the columns in \
                        the run file, or set `header` at the site";
            return Err(TrainError::Data(text.to_owned()));
        }
    }
    Ok(())
}

/// Removes the names of omitted text columns, unless a name above numbers or yes/no values shows that the first row is a
/// header. A name above categories does not, because it may be a rare category.
fn withhold_doubtful_names(description: &mut DataDescription) {
    let (mut withheld, mut sent) = (Vec::new(), Vec::new());
    for site in &mut description.sites {
        let SiteDescription::Table(table) = site else { continue };
        let label = (table.label.name != spec::schema::placeholder_label().name).then_some(&table.label);
        let mut summaries = table.columns.iter().chain(label).map(|column| &column.told);
        let has_header = summaries
            .any(|summary| matches!(summary, ColumnSummary::Number { .. } | ColumnSummary::YesNo { .. }));
        let doubtful =
            table.reports.extract_if(.., |report| !has_header && report.is(ColumnRemark::FreeText));
        withheld.extend(doubtful.map(|report| report.label()));
        sent.extend(table.reports.iter().map(spec::schema::ColumnReport::label));
    }
    description.columns.retain(|(name, _)| sent.contains(name) || !withheld.contains(name));
}

/// Returns whether the site has described a data set, or stored a description after an analysis.
pub(crate) fn has_described(config: &Config, dataset: &str) -> Result<bool, TrainError> {
    let stored = |name| read::<BTreeMap<String, serde_json::Value>>(&config.state_dir.join(name));
    Ok(stored(FILE)?.contains_key(dataset) || stored(HISTORY_FILE)?.contains_key(dataset))
}

/// Forgets the stored sums of a data set, which include rows that are now left out. None of them has been sent.
pub(crate) fn forget_sums(config: &Config, dataset: &str) -> Result<(), TrainError> {
    let (file, _guard) = (config.state_dir.join(HISTORY_FILE), FILE_LOCK.lock());
    let mut histories: BTreeMap<String, DescriptionHistory> = read(&file)?;
    histories.get_mut(dataset).into_iter().for_each(DescriptionHistory::forget_sums);
    write(&file, &histories)
}

pub fn read<T: Default + DeserializeOwned>(file: &Path) -> Result<T, TrainError> {
    match fs::read(file) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| history_file_error(file, &error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(history_file_error(file, &error)),
    }
}

pub fn write(file: &Path, content: &impl Serialize) -> Result<(), TrainError> {
    let text = serde_json::to_vec(content).map_err(|error| history_file_error(file, &error))?;
    files::replace_file(file, files::SECRET, |out| out.write_all(&text))
        .map_err(|error| history_file_error(file, &error))
}

/// Builds the error for an unusable history file. Without the earlier descriptions, a new one could reveal
/// single rows.
fn history_file_error(file: &Path, error: &dyn std::fmt::Display) -> TrainError {
    TrainError::Source {
        text: format!("{}: {error}", file.display()),
        without_cells: "this worker cannot read or write its record of earlier descriptions and analyses"
            .to_owned(),
    }
}

/// Returns a run whose schema spells yes and no as this site has described them.
pub fn with_own_spellings(config: &Config, spec: &RunSpec) -> RunSpec {
    let SentDescriptions(sent) = read(&config.state_dir.join(FILE)).unwrap_or_default();
    let tables = sent.get(&spec.data.name).into_iter().flatten().rev().filter_map(|site| match site {
        SiteDescription::Table(table) => Some(table),
        _ => None,
    });
    let mut spec = spec.clone();
    spec.data.schema = spec.data.schema.take().map(|schema| {
        let spellings = spec::schema::spellings::Spellings::from_tables(&schema, tables);
        schema.with_spellings(spellings)
    });
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(dataset: &str) -> RunSpec {
        RunSpec::from_toml(&format!("name='r'\nrounds=1\nmodel.kind='linear'\ndata.name='{dataset}'"))
            .unwrap()
    }

    fn describe(folder: &std::path::Path, rows: usize) -> String {
        let line = |row: usize| format!("{},{}\n", row % 7, row % 2);
        let table: String = std::iter::once("x,ill\n".to_owned()).chain((0..rows).map(line)).collect();
        fs::write(folder.join("t.csv"), table).unwrap();
        let source = serde_json::json!({"kind": "table", "path": folder.join("t.csv"), "label": "ill"});
        let descriptions = DataDescriber {
            worker: "w".parse().unwrap(),
            sources: BTreeMap::from([("t".to_owned(), serde_json::from_value(source).unwrap())]),
            file: folder.join(FILE),
            min_records: 1,
            sends_profiles: true,
        };
        assert_eq!(descriptions.names().needy, ["t"]);
        descriptions.describe(&run("t")).unwrap().0
    }

    #[test]
    fn a_text_needs_a_schema_only_for_characters_outside_the_default_alphabet() {
        let folder = tempfile::tempdir().unwrap();
        let source = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text.repeat(20)).unwrap();
            let source = serde_json::json!({"kind": "text", "path": folder.path().join(name), "key": "none"});
            (name.to_owned(), serde_json::from_value(source).unwrap())
        };
        let descriptions = DataDescriber {
            worker: "w".parse().unwrap(),
            sources: BTreeMap::from([source("en", "a bee\n"), source("ru", "щука\n")]),
            file: folder.path().join(FILE),
            min_records: 1,
            sends_profiles: true,
        };
        assert_eq!(
            descriptions.names(),
            DescribableDatasets { needy: vec!["ru".into()], others: vec!["en".into()] }
        );
        let describe_data = |name: &str| descriptions.describe(&run(name));
        assert_eq!(describe_data("ru").unwrap().0, r#"[{"site":"w","characters":"\nакущ"}]"#);
        assert_eq!(describe_data("en").unwrap().0, r#"[{"site":"w","characters":"\n abe"}]"#);
    }

    #[test]
    fn one_more_row_reveals_nothing_new() {
        let folder = tempfile::tempdir().unwrap();
        let first = describe(folder.path(), 40);
        assert_eq!(describe(folder.path(), 41), first);
        assert_ne!(describe(folder.path(), 60), first);
        assert_eq!(describe(folder.path(), 41), first, "older versions count too");
    }

    #[test]
    fn a_profile_is_repeated_until_enough_rows_have_changed() {
        let folder = tempfile::tempdir().unwrap();
        let profile = |rows| {
            let sent: Vec<ProfiledSite> = serde_json::from_str(&describe(folder.path(), rows)).unwrap();
            sent[0].profile.clone()
        };
        // With 48 rows, the rounded counts rise.
        let first = profile(47);
        assert_eq!(first.keys().collect::<Vec<_>>(), ["ill", "x"]);
        assert_eq!(profile(48), first);
        assert_ne!(profile(60), first);
    }

    #[test]
    fn a_first_record_is_not_sent_as_column_names() {
        let describe = |rows: usize, second: fn(usize) -> String, header: Option<bool>| {
            let folder = tempfile::tempdir().unwrap();
            let lines: Vec<_> = (1..rows).map(|row| format!("name{row}x,{}", second(row))).collect();
            let path = folder.path().join("t.csv");
            fs::write(&path, format!("Ada,rare\n{}\n", lines.join("\n"))).unwrap();
            let source = serde_json::json!({"kind": "table", "path": path, "header": header});
            let descriptions = DataDescriber {
                worker: "w".parse().unwrap(),
                sources: BTreeMap::from([("t".to_owned(), serde_json::from_value(source).unwrap())]),
                file: folder.path().join(FILE),
                min_records: 1,
                sends_profiles: true,
            };
            let analysis =
                RunSpec::from_toml("name='r'\ndata.name='t'\n[analysis]\nkind='describe'").unwrap();
            descriptions.describe(&analysis).map(|(json, _)| json)
        };
        let text = |row| format!("street{row}x");
        for rows in [8, 60] {
            let error = describe(rows, text, None).unwrap_err().to_string();
            assert!(error.contains("set `header`") && !error.contains("Ada"), "{error}");
        }
        describe(60, |row| ["flu", "cold"][row % 2].to_owned(), None).unwrap_err();
        describe(60, |row| (row % 7).to_string(), None).unwrap_err();
        assert!(describe(60, text, Some(true)).unwrap().contains("Ada"));
    }
}
