//! Loads and caches a worker's examples: the data set that a run names, or the worker's configured shard of
//! it.
//!
//! A data set is loaded when a run first needs it and stays in memory until no run needs it. Every new run
//! reads the files again. An active run reloads them when it detects a change.

use super::{TrainError, loaded_data::LoadedData, memory::has_dp_sgd};
use data::{
    DataError, DataSource, Dataset, MemoryFootprint, Split, partition, partition_held_out,
    sample_matching_labels,
};
use engine::cuda::{DeviceSelection, Precision};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use spec::{DataSpec, PartitionSpec, RunSpec, nearest::nearest};
use std::{collections::BTreeMap, time::Instant};

/// Maximum number of cached partitions per data set. They are only index lists, but each run adds one.
const MAX_CACHED_PARTITIONS: usize = 16;

/// Data and processors that a worker trains with.
#[derive(Debug, Clone, PartialEq)]
pub struct TrainerResources {
    /// The worker's name, which seeds its random sampling.
    pub worker: String,
    /// Data sets by the name that runs use.
    pub datasets: BTreeMap<String, DataSource>,
    /// This worker's shard when a run partitions a data set among workers.
    pub share: Option<DataShard>,
    /// Threads that training may use, at least 1.
    pub threads: usize,
    /// Device that training runs on.
    pub device: DeviceSelection,
    /// Precision of matrix products on a GPU.
    pub precision: Precision,
}

/// One shard of a data set that is partitioned among `of` workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DataShard {
    /// Index of this worker's shard, starting at 0.
    pub index: usize,
    /// Total number of shards.
    pub of: usize,
}

/// The worker's configured data sets and their cached contents.
#[derive(Debug)]
pub(super) struct DatasetCache {
    sources: BTreeMap<String, DataSource>,
    share: Option<DataShard>,
    /// Whether the memory of a data set is estimated before it is loaded.
    pub(super) is_limited: bool,
    /// Cached data sets, least recently used first.
    loaded: Vec<LoadedData>,
    /// Run id of the current job, or `None` if the caller does not announce jobs.
    run: Option<String>,
    /// The value of the variable `site`.
    worker: Option<String>,
    /// The typed form of the latest failure to load a split.
    pub(super) failure: Option<causes::Message>,
}

impl DatasetCache {
    pub(super) fn new(sources: BTreeMap<String, DataSource>, share: Option<DataShard>) -> Self {
        Self { sources, share, is_limited: false, loaded: Vec::new(), run: None, worker: None, failure: None }
    }

    pub(super) fn at_worker(self, worker: String) -> Self {
        Self { worker: Some(worker), ..self }
    }

    /// Attributes subsequent calls to `run`, and drops the run's cached data if it may be stale.
    pub(super) fn begin_job(&mut self, run: &str, spec: &RunSpec, now: Instant) {
        self.run = Some(run.to_owned());
        // A run reads its data differently once its schema has been negotiated.
        self.loaded.retain_mut(|data| data.matches_run(spec) || is_needed_without(data, run));
        let data = self.loaded.iter_mut().find(|data| data.matches_run(spec));
        let (Some(source), Some(data)) = (self.sources.get(&spec.data.name), data) else { return };
        // A new run does not rely on timestamps, which a file system may cache or round.
        let is_new = data.runs.insert(run.to_owned());
        if source.paths().is_empty() || !(is_new || data.has_changed(source, now)) {
            return;
        }
        if !is_new {
            tracing::info!(run, "the files of data set `{}` have changed and are read again", spec.data.name);
        }
        let runs = std::mem::take(&mut data.runs);
        // The old copy is released first: estimating the new one may need memory.
        self.loaded.retain(|data| !data.matches_run(spec));
        let mut fresh = LoadedData::new(source, spec, self.is_limited);
        fresh.runs = runs;
        self.loaded.push(fresh);
    }

    /// Drops cached data that no other run needs.
    pub(super) fn release_run(&mut self, run: &str) {
        self.loaded.retain_mut(|data| is_needed_without(data, run));
    }

    /// Returns the estimated memory of the run's data, or zero if this worker does not have the data set.
    pub(super) fn footprint(&mut self, spec: &RunSpec) -> MemoryFootprint {
        self.data(spec).map_or_default(|(_, data)| data.footprint)
    }

    /// Drops the data of other runs, least recently used first, until they occupy at most `spare` bytes. Those runs load
    /// them again for their next job.
    pub(super) fn evict_others(&mut self, spec: &RunSpec, spare: u64) {
        let mut held: u64 =
            self.loaded.iter().filter(|data| !data.matches_run(spec)).map(LoadedData::bytes).sum();
        self.loaded.retain(|data| {
            let is_kept = held <= spare || data.matches_run(spec);
            held -= if is_kept { 0 } else { data.bytes() };
            is_kept
        });
    }

    /// Returns this worker's training examples: its shard if the run partitions the data, otherwise all of
    /// them.
    pub(super) fn training_examples(&mut self, spec: &RunSpec) -> Result<Dataset, TrainError> {
        if spec.data.partition.is_none() {
            return Ok(trainable_examples(spec, self.load_split(spec, Split::Train)?));
        }
        let Some(share) = self.share else {
            return Err(TrainError::Data(format!(
                "the run partitions data set `{}` among workers, but this worker has no `shard`; set `shard` in \
                 its configuration, or leave `partition` out of the run to train on all that each worker holds",
                spec.data.name
            )));
        };
        Ok(trainable_examples(spec, self.load_shard(spec, Split::Train, share)?))
    }

    /// Returns this worker's held-out examples. With a shard, they come from [`partition_held_out`], unless
    /// the run asks for examples that match the worker's label distribution.
    pub(super) fn held_out_examples(&mut self, spec: &RunSpec) -> Result<Dataset, TrainError> {
        let examples = match self.share {
            Some(share) if spec.evaluation.matched => {
                let histogram = self.training_examples(spec)?.class_histogram();
                let whole = self.load_split(spec, Split::Test)?;
                let key = [spec.partition_seed(), share.index as u64];
                whole.subset(&sample_matching_labels(&whole, &histogram, share.of, &key))
            }
            Some(share) => self.load_shard(spec, Split::Test, share)?,
            None => self.load_split(spec, Split::Test)?,
        };
        // A blank (the placeholder for an unreadable record) has no label to score against.
        Ok(if spec.charges_workers() { examples.without_blanks() } else { examples })
    }

    /// Returns the notes on the run's training split, or none if it is not loaded.
    pub(super) fn data_notes(&mut self, spec: &RunSpec) -> Vec<causes::Note> {
        let loaded = self.loaded.iter_mut().find(|data| data.matches_run(spec));
        loaded.and_then(|data| Some(data.split(Split::Train).as_ref()?.notes().to_vec())).unwrap_or_default()
    }

    /// Counts the distinct people in this worker's part of a split.
    pub(super) fn count(&mut self, spec: &RunSpec, split: Split) -> Result<usize, TrainError> {
        // Expressions choose which records are blank, so a private run must count the blanks too.
        if spec::Cohort::has_secret_size(spec) {
            let all = match self.share.filter(|_| split == Split::Test || spec.data.partition.is_some()) {
                Some(share) => self.load_shard(spec, split, share)?,
                None => self.load_split(spec, split)?,
            };
            return Ok(all.count_people() as usize);
        }
        let examples =
            if split == Split::Train { self.training_examples(spec)? } else { self.held_out_examples(spec)? };
        Ok(examples.count_people() as usize)
    }

    fn load_shard(&mut self, spec: &RunSpec, split: Split, share: DataShard) -> Result<Dataset, TrainError> {
        // A worker with a shard always evaluates on that shard, even if the run does not partition the data.
        let division = spec.data.partition.as_ref().unwrap_or(&PartitionSpec::Iid {});
        let seed = spec.partition_seed();
        let key = format!("{split:?} {seed} {division:?}");
        if let Some(known) = self.data(spec)?.1.parts.get(&key) {
            return Ok(known.clone());
        }
        let whole = self.load_split(spec, split)?;
        let parts = match split {
            Split::Train => partition(&whole, division, share.of, seed),
            Split::Test => {
                let train = self.load_split(spec, Split::Train)?;
                partition_held_out(&train, &whole, division, share.of, seed)
            }
        };
        let parts = parts.map_err(TrainError::from)?;
        let mine = parts.get(share.index).ok_or_else(|| {
            TrainError::Data(format!("share {} of {} parts, expected one of them", share.index, parts.len()))
        })?;
        let part = whole.subset(mine);
        let known = &mut self.data(spec)?.1.parts;
        if known.len() >= MAX_CACHED_PARTITIONS {
            known.clear();
        }
        known.insert(key, part.clone());
        Ok(part)
    }

    /// Refuses DP-SGD on inputs that would be normalised by statistics of the data.
    pub(super) fn check_normalisation(&self, spec: &RunSpec) -> Result<(), TrainError> {
        let reads_data = spec.model.has_inputs();
        let Some(source) =
            self.source_normalised_from_data(&spec.data).filter(|_| reads_data && has_dp_sgd(spec))
        else {
            return Ok(());
        };
        let name = &spec.data.name;
        let advice = if matches!(source, DataSource::Table(_)) {
            "add `[data.schema]` to the run file: `starling schema` writes one, and docs/guides/differential-privacy.md shows \
             how to make it public".to_owned()
        } else {
            format!("set `mean` and `std` in `[data.{name}]`")
        };
        Err(TrainError::Data(format!(
            "the inputs of `{name}` would be normalised with statistics of the data, which `dp_sgd` does not protect; \
             {advice}"
        )))
    }

    /// Returns the source if the run has no schema and would normalise its inputs with statistics of the
    /// data. The privacy noise does not cover those statistics.
    fn source_normalised_from_data(&self, spec: &DataSpec) -> Option<&DataSource> {
        self.sources.get(&spec.name).filter(|source| spec.schema.is_none() && source.measures_normalisation())
    }

    /// Returns the run's source and cache entry, and marks the entry as most recently used.
    fn data(&mut self, spec: &RunSpec) -> Result<(&DataSource, &mut LoadedData), TrainError> {
        let source =
            self.sources.get(&spec.data.name).ok_or_else(|| self.unknown_dataset_error(&spec.data.name))?;
        let mut data = match self.loaded.iter().position(|data| data.matches_run(spec)) {
            Some(index) => self.loaded.remove(index),
            None => LoadedData::new(source, spec, self.is_limited),
        };
        data.runs.extend(self.run.clone());
        self.loaded.push(data);
        Ok((source, self.loaded.last_mut().expect("the data set was just added")))
    }

    /// Loads a whole split. In a run that charges this worker's privacy ledger, each unreadable record
    /// becomes a blank placeholder, so that no single cell decides whether the worker responds.
    fn load_split(&mut self, spec: &RunSpec, split: Split) -> Result<Dataset, TrainError> {
        let worker = self.worker.clone();
        let (source, data) = self.data(spec)?;
        if let Some(known) = data.split(split) {
            return Ok(known.clone());
        }
        let name = &spec.data.name;
        let source = &source.for_run(spec, worker.as_deref())?;
        if split == Split::Train || data.split(Split::Train).is_none() {
            data::check_declared_variables(source, spec)?;
        }
        let loaded = if spec.charges_workers() {
            source.load_tolerant(&spec.data, split)
        } else {
            source.load_for(&spec.data, split)
        };
        let loaded = match loaded {
            Ok(loaded) => loaded,
            Err(error) => {
                self.failure = error.message().cloned();
                return Err(error.into());
            }
        };
        if let Some(line) = loaded.summary().filter(|_| split == Split::Train) {
            if loaded.notes().iter().any(causes::Note::is_warning) {
                tracing::warn!("data set `{name}`: {line}");
            } else {
                tracing::info!("data set `{name}`: {line}");
            }
        }
        if let Some(warning) =
            data.split(Split::Train).as_ref().and_then(|train| train.shared_people_warning(&loaded))
        {
            tracing::warn!("data set `{name}`: {warning}");
        }
        if loaded.is_empty() {
            return Err(TrainError::Data(format!("data set `{name}` has no examples ({split:?})")));
        }
        Ok(data.split(split).insert(loaded).clone())
    }

    fn unknown_dataset_error(&self, name: &str) -> TrainError {
        let known: Vec<&str> = self.sources.keys().map(String::as_str).collect();
        let slip = nearest(name, known.iter().copied())
            .map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        TrainError::Data(format!("this worker has no data set `{name}`, it has {known}{slip}"))
    }
}

/// Removes a run from those that need the data, and returns whether the data are to be kept.
fn is_needed_without(data: &mut LoadedData, run: &str) -> bool {
    !(data.runs.remove(run) && data.runs.is_empty())
}

/// Returns the examples that a run trains on. DP-SGD keeps blanks, as records with a zero gradient, because
/// its sampling and its denominator must not depend on them. Other mechanisms protect the whole update, so
/// blanks are dropped.
fn trainable_examples(spec: &RunSpec, examples: Dataset) -> Dataset {
    if spec.charges_workers() && !has_dp_sgd(spec) { examples.without_blanks() } else { examples }
}

impl From<DataError> for TrainError {
    fn from(error: DataError) -> Self {
        Self::Source { text: error.to_string(), without_cells: error.without_cells() }
    }
}

#[cfg(test)]
mod tests;
