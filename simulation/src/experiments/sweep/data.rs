//! Finds and loads the data sets for simulations and evaluations. Each is loaded once and shared by all
//! trials.

use crate::experiments::Notify;
use causes::{CommandError, FailureCode};
use data::{
    self, DataSource, Dataset, Split, TableOptions, TableSource, TrainTestSplit,
    notes::format_notes,
    table::{
        diagnostics::problems::negotiate_declared, loading::splits::load_negotiated, split_people_warning,
    },
};
use privacy::spec::MechanismKind;
use spec::{
    DataSpec, PartitionSpec, RunSpec,
    pretrained::{FineTuningTask, is_pretrained},
    schema::{Schema, SchemaContent},
};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    str::FromStr,
};

/// A parsed `--data PATH` or `--data NAME=PATH` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataArg {
    name: Option<String>,
    path: PathBuf,
}

impl DataArg {
    /// Name of the data set, if the argument gives one.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Path of the data set.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl FromStr for DataArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Err("expected PATH or NAME=PATH".into());
        }
        let named = text.split_once('=').filter(|(name, _)| !name.contains(['/', '.']) && !name.is_empty());
        Ok(match named {
            Some((name, path)) => Self { name: Some(name.to_owned()), path: path.into() },
            None => Self { name: None, path: text.into() },
        })
    }
}

/// Cache key: data set name, sequence length, seed of generated digits, and the run's schema and size
/// settings.
type CacheKey = (String, usize, u64, String);

/// Returns the source through which a pretrained model reads the data at `path`.
///
/// # Errors
/// Fails if the format is unknown.
pub fn pretrained_source(
    spec: &RunSpec,
    path: PathBuf,
    keys: &TableOptions,
) -> Result<DataSource, CommandError> {
    let model = spec.external().and_then(spec::ExternalModel::fine_tuning);
    let reads_images = model.is_some_and(|model| model.task == FineTuningTask::ClassifyImages);
    let name = path.to_string_lossy().to_ascii_lowercase();
    let ending = name.trim_end_matches(".gz").rsplit('.').next();
    let may_be_nested = !reads_images && matches!(ending, Some("json" | "jsonl" | "ndjson" | "parquet"));
    let detect = || {
        if reads_images {
            data::detect(&path).map(|(_, source)| source)
        } else {
            data::raw::detect_records(&path)
        }
    };
    match (!may_be_nested).then(detect) {
        Some(Ok(source)) => Ok(source.with_keys(keys)),
        Some(Err(error)) if reads_images => Err(CommandError::usage(format!("--data: {error}"))),
        // The detection of tables refuses nested records, such as conversations.
        _ => Ok(DataSource::Table(TableSource { path, test: None, keys: keys.clone() })),
    }
}

/// A data set loaded with a run's settings.
#[derive(Debug, Clone)]
pub struct LoadedDataset {
    /// Training examples.
    pub train: Dataset,
    /// Held-out examples.
    pub test: Dataset,
    /// Digest of the data, used to detect changes when a trial is resumed. `None` for generated data.
    pub digest: Option<String>,
}

/// Loads and caches data sets by the names used in run files.
#[derive(Debug)]
pub struct DatasetCache {
    places: Vec<DataArg>,
    examples: u32,
    keys: TableOptions,
    notify: Notify,
    loaded: BTreeMap<CacheKey, LoadedDataset>,
}

impl DatasetCache {
    /// Creates an empty cache. `examples` is the number of digits to generate, and `keys` holds the settings
    /// for tabular data.
    pub fn new(places: &[DataArg], examples: u32, keys: TableOptions, notify: Notify) -> Self {
        Self { places: places.to_vec(), examples, keys, notify, loaded: BTreeMap::new() }
    }

    /// Returns the absolute path that `--data` gives for a run's data set.
    ///
    /// # Errors
    /// Fails if the path does not exist.
    pub fn path(&self, name: &str) -> Result<Option<PathBuf>, CommandError> {
        let own = self.places.iter().find(|place| place.name.as_deref() == Some(name));
        let place = own.or_else(|| self.places.iter().find(|place| place.name.is_none()));
        let absolute = |place: &DataArg| {
            place.path.canonicalize().map_err(|error| {
                CommandError::new(FailureCode::NotFound, format!("--data {}: {error}", place.path.display()))
            })
        };
        place.map(absolute).transpose()
    }

    pub(super) fn source(&self, spec: &RunSpec) -> Result<DataSource, CommandError> {
        let name = &spec.data.name;
        if let Some(path) = self.path(name)? {
            if is_pretrained(spec) {
                return pretrained_source(spec, path, &self.keys);
            }
            let (_, source) =
                data::detect(&path).map_err(|error| CommandError::usage(format!("--data: {error}")))?;
            return Ok(source.with_keys(&self.keys));
        }
        if name == "digits" {
            // Generate digits as the demo does. They depend on the partition seed, so fixing that seed also
            // fixes the data.
            let train = self.examples as usize;
            let test = (train / 5).clamp(10, 2_000);
            return Ok(DataSource::Digits { train, test, seed: spec.partition_seed() });
        }
        Err(CommandError::usage(format!(
            "where is the data set `{name}`? Give its folder or file with --data PATH"
        )))
    }

    /// Loads training and held-out examples. Clients with their own tables negotiate the schema as real workers do.
    pub fn load(&mut self, spec: &RunSpec) -> Result<LoadedDataset, CommandError> {
        let is_natural = spec.data.partition == Some(PartitionSpec::Natural {});
        self.load_with(spec, is_natural && spec.asks_for_schema())
    }

    /// Loads data again with another schema, without repeating its notes or keeping it.
    pub(super) fn load_again(&self, spec: &RunSpec) -> Result<LoadedDataset, CommandError> {
        Self::new(&self.places, self.examples, self.keys.clone(), drop).load(spec)
    }

    /// Loads the examples with a schema that the sites negotiate, or else with one that is derived from all rows.
    pub(super) fn load_with(
        &mut self,
        spec: &RunSpec,
        negotiates: bool,
    ) -> Result<LoadedDataset, CommandError> {
        let source = self.source(spec)?.for_run(spec, None).map_err(|error| unreadable(spec, &error))?;
        let drawn = matches!(source, DataSource::Digits { .. });
        let run = spec.data_to_read();
        let DataSpec { name, sequence, schema, size, fit, predicts, .. } = &run;
        let schema = schema.as_ref().map_or_default(Schema::to_json);
        let negotiates = negotiates && matches!(source, DataSource::Table(_));
        let declared = spec::schema::DeclaredVariables::from_spec(spec);
        let noise = spec
            .privacy
            .as_ref()
            .filter(|_| spec.charges_workers())
            .map(privacy::spec::PrivacySpec::mechanism);
        let form =
            format!("{schema} {size:?} {fit:?} {predicts:?} {negotiates} {noise:?} {declared:?} {source:?}");
        let key = (name.clone(), *sequence, if drawn { spec.partition_seed() } else { 0 }, form);
        if let Some(known) = self.loaded.get(&key) {
            return Ok(known.clone());
        }
        let agreed =
            negotiate_declared(&source, spec, negotiates).map_err(|error| unreadable(spec, &error))?;
        let split = if let Some(agreed) = agreed {
            let split = source.load_both(&DataSpec { schema: Some(agreed.schema), ..run.clone() });
            split.map(|split| {
                let notes = [&agreed.notes, split.train.schema_notes()].concat();
                TrainTestSplit { train: split.train.with_schema_notes(notes), ..split }
            })
        } else if negotiates {
            load_negotiated(&source, &run)
        } else {
            // The strict reader comes first, so that stored trials keep the digest of their data.
            source
                .load_both(&run)
                .or_else(|error| noise.and_then(|noise| load_tolerant(&source, &run, noise)).ok_or(error))
        };
        // A real site keeps each excluded row as a blank record, and holds out rows before it filters them.
        let split = split.map(|split| {
            let run = DataSpec { schema: split.train.schema().cloned(), ..run.clone() };
            let noise = noise.filter(|_| !spec::Cohort::for_run(spec).is_empty());
            noise.and_then(|noise| load_tolerant(&source, &run, noise)).unwrap_or(split)
        });
        let TrainTestSplit { train, test, .. } = split.map_err(|error| unreadable(spec, &error))?;
        let notes = train.schema_notes().iter().cloned().chain(split_people_warning(&source)).collect();
        let train = train.with_schema_notes(notes);
        if let [headline, others @ ..] = train.notes() {
            let headline = headline.clone().map_text(|text| format!("{name}: {text}"));
            (self.notify)(format_notes(&[&[headline], others].concat()));
        }
        if let (Some(_), None, Some(schema)) = (&spec.privacy, &spec.data.schema, train.schema()) {
            let what = match schema.content() {
                SchemaContent::Text(_) => "the alphabet is collected from the data",
                SchemaContent::Table(_) | SchemaContent::Images(_) => {
                    "means and deviations are measured on the data"
                }
            };
            (self.notify)(format!(
                "warning: {what}, which the run's privacy guarantee does not cover; set `[data.schema]` in the run file instead"
            ));
        }
        let digest = (!drawn).then(|| format!("{}{}", train.digest(), test.digest()));
        let loaded = LoadedDataset { train, test, digest };
        if drawn {
            // Keep only the latest generated set, because one set per seed could exhaust memory.
            self.loaded.retain(|(name, ..), _| *name != key.0);
        }
        self.loaded.insert(key, loaded.clone());
        Ok(loaded)
    }

    /// Loads the evaluation data for a model.
    ///
    /// For a table that the model was not trained on, this is every row, unless `held_out` is true. In all
    /// other cases it is the held-out split.
    pub fn load_for_evaluation(&self, spec: &RunSpec, held_out: bool) -> Result<Dataset, CommandError> {
        let source = self.source(spec)?.for_run(spec, None).map_err(|error| unreadable(spec, &error))?;
        let source = match (&source, &spec.data.schema) {
            (DataSource::Table(table), None) => {
                (self.notify)(
                    "warning: this model does not record how its inputs were scaled; the file's own scale is used".to_owned(),
                );
                data::detect_plain(&table.path).map_err(|error| unreadable(spec, &error))?
            }
            _ => source,
        };
        let run = spec.data_to_read();
        let data = if held_out { source.load_as(&run, Split::Test) } else { source.load_unseen(&run) };
        let data = data.map_err(|error| unreadable(spec, &error))?;
        if !data.notes().is_empty() {
            let people = held_out.then(|| split_people_warning(&source)).flatten();
            (self.notify)(format_notes(&[data.notes(), people.as_slice()].concat()));
        }
        Ok(data)
    }
}

/// Loads both splits as a worker that adds noise does. DP-SGD keeps an unreadable record, with a zero gradient.
fn load_tolerant(source: &DataSource, run: &DataSpec, noise: MechanismKind) -> Option<TrainTestSplit> {
    let all = source.load_tolerant(run, Split::Train).ok()?;
    let (readable, test) =
        (all.without_blanks(), source.load_tolerant(run, Split::Test).ok()?.without_blanks());
    if readable.is_empty() || test.is_empty() {
        return None;
    }
    let train = if noise == MechanismKind::DpSgd { all } else { readable };
    Some(TrainTestSplit { train, test, notes: Vec::new() })
}

fn unreadable(spec: &RunSpec, error: &data::DataError) -> CommandError {
    CommandError::new(FailureCode::NotFound, format!("data set `{}`: {error}", spec.data.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_argument_separates_the_name_from_the_path() {
        let read = |text: &str| text.parse::<DataArg>().unwrap();
        assert_eq!(read("mnist=/d"), DataArg { name: Some("mnist".into()), path: "/d".into() });
        assert_eq!(read("/d/a=b").name, None);
        assert!("".parse::<DataArg>().is_err());
    }

    #[test]
    fn a_data_set_without_a_path_asks_for_the_data_flag() {
        let spec =
            RunSpec::from_toml("name='x'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='mnist'").unwrap();
        let failure = DatasetCache::new(&[], 100, TableOptions::default(), drop).load(&spec).unwrap_err();
        assert!(failure.message.contains("`mnist`") && failure.message.contains("--data"), "{failure}");
    }
}
