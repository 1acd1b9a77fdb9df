//! A cached data set, with the runs that use it and a fingerprint of its files.

use data::{
    DataSource, Dataset, FileInventory, MemoryFootprint, SourceFingerprint, Split,
    resident::{InputStore, Tokens},
};
use spec::{Cohort, DataSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// Sources with at most this many files are checked for changes before every job.
const FEW_FILES: usize = 100;
/// Minimum interval between change checks of a source with more files.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Interval between change checks of a large source, as a multiple of the duration of one check.
const CHECK_SPACING: u32 = 100;

/// A data set loaded with particular `[data]` settings. Each split is loaded on first use.
#[derive(Debug)]
pub(super) struct LoadedData {
    /// The `[data]` section of the first run that asked for it.
    reading: DataSpec,
    cohort: Cohort,
    split: Option<spec::held_out::ContentSplit>,
    is_by_position: bool,
    /// Whether unreadable records become blank placeholders instead of errors.
    is_tolerant: bool,
    /// The declarations that the rows were checked against.
    declared: spec::schema::DeclaredVariables,
    /// Estimated memory of both splits; zero if the worker has no memory limit.
    pub(super) footprint: MemoryFootprint,
    /// Fingerprint of the files, taken before they were read.
    fingerprint: SourceFingerprint,
    /// Earliest time of the next change check.
    next_check: Instant,
    /// Interval between change checks.
    interval: Duration,
    /// Ids of the runs that use this data set.
    pub(super) runs: BTreeSet<String>,
    train: Option<Dataset>,
    test: Option<Dataset>,
    /// This worker's partitions of the splits: index lists that share the splits' memory.
    pub(super) parts: BTreeMap<String, Dataset>,
}

impl LoadedData {
    /// Fingerprints the source's files and, if `is_limited`, estimates their memory. Loads no examples.
    pub(super) fn new(source: &DataSource, spec: &RunSpec, is_limited: bool) -> Self {
        let started = Instant::now();
        let inventory = FileInventory::new(source);
        let interval = check_interval(inventory.file_count(), started.elapsed());
        Self {
            reading: spec.data.clone(),
            cohort: Cohort::for_run(spec),
            split: spec::held_out::ContentSplit::for_run(spec),
            is_by_position: spec::held_out::is_by_position(spec),
            declared: spec::schema::DeclaredVariables::from_spec(spec),
            is_tolerant: spec.charges_workers(),
            footprint: if is_limited {
                MemoryFootprint::new(source, &inventory, spec)
            } else {
                MemoryFootprint::default()
            },
            fingerprint: inventory.fingerprint(),
            next_check: started + interval,
            interval,
            runs: BTreeSet::new(),
            train: None,
            test: None,
            parts: BTreeMap::new(),
        }
    }

    /// Returns whether the run would load the same examples from the same source.
    pub(super) fn matches_run(&self, spec: &RunSpec) -> bool {
        // List every field, so that adding a key forces a decision on whether it affects loading.
        let DataSpec {
            name,
            sequence,
            schema,
            size,
            fit,
            predicts,
            partition: _,
            partition_seed: _,
            noise: _,
            augment: _,
            class_weights: _,
            // These are compared in their checked forms, below.
            variables: _,
            filters: _,
            derived: _,
            held_out: _,
        } = &self.reading;
        let data = &spec.data;
        self.declared == spec::schema::DeclaredVariables::from_spec(spec)
            && self.is_tolerant == spec.charges_workers()
            && (name, sequence, size, fit, predicts)
                == (&data.name, &data.sequence, &data.size, &data.fit, &data.predicts)
            && *schema == data.schema
            && self.cohort == Cohort::for_run(spec)
            && self.split == spec::held_out::ContentSplit::for_run(spec)
            && self.is_by_position == spec::held_out::is_by_position(spec)
    }

    /// Returns whether the files differ from the stored fingerprint. A source with many files is only checked
    /// at intervals.
    pub(super) fn has_changed(&mut self, source: &DataSource, now: Instant) -> bool {
        if !self.interval.is_zero() && now < self.next_check {
            return false;
        }
        self.next_check = now + self.interval;
        FileInventory::new(source).fingerprint() != self.fingerprint
    }

    /// Returns the cache slot of a split.
    pub(super) fn split(&mut self, split: Split) -> &mut Option<Dataset> {
        match split {
            Split::Train => &mut self.train,
            Split::Test => &mut self.test,
        }
    }

    /// Returns the size in bytes of the loaded inputs and labels.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |data: &Dataset| {
            let parts = data.parts();
            let inputs = match &parts.store {
                InputStore::Pixels { bytes, .. }
                | InputStore::Windows { tokens: Tokens::Narrow(bytes), .. } => bytes.len(),
                InputStore::Windows { tokens: Tokens::Wide(tokens), .. } => size_of_val(tokens.as_slice()),
                InputStore::Features { values, .. } => size_of_val(values.as_slice()),
            };
            (inputs + data.len() * size_of::<u32>()) as u64
        };
        self.train.iter().chain(&self.test).map(bytes).sum()
    }
}

/// Returns the interval between change checks for a source with `files` files that took `listing` to list.
fn check_interval(files: usize, listing: Duration) -> Duration {
    if files <= FEW_FILES { Duration::ZERO } else { CHECK_INTERVAL.max(listing * CHECK_SPACING) }
}
