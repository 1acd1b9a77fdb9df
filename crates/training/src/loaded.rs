//! One data set in memory as runs read it, with the runs that need it and the state of its files when it was loaded.

use data::{
    Dataset, Fingerprint, Footprint, Inventory, Source, Split,
    resident::{Store, Tokens},
};
use spec::{DataSpec, RunSpec};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// Most files of a source that are checked before every job.
const FEW_FILES: usize = 100;
/// Shortest time between two checks of a source with more files.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Time between two checks of such a source, in multiples of the time that a check takes.
const CHECK_SPACING: u32 = 100;

/// A data set as some runs read it. Its splits are loaded when they are first needed.
#[derive(Debug)]
pub(super) struct LoadedData {
    /// The `[data]` section of the first run that asked for it.
    reading: DataSpec,
    /// Whether records that cannot be read become blanks instead of errors.
    is_tolerant: bool,
    /// Estimated memory of both splits; zero if the worker has no memory limit.
    pub(super) footprint: Footprint,
    /// The files before anything was read from them.
    fingerprint: Fingerprint,
    /// Time from which the files are checked again.
    next_check: Instant,
    /// Time between two checks.
    interval: Duration,
    /// Ids of the runs that need it.
    pub(super) runs: BTreeSet<String>,
    train: Option<Dataset>,
    test: Option<Dataset>,
    /// This worker's partitions of the splits: index lists that share the splits' memory.
    pub(super) parts: BTreeMap<String, Dataset>,
}

impl LoadedData {
    /// Notes the state of the source's files, and with `is_limited` estimates their memory. Loads nothing yet.
    pub(super) fn new(source: &Source, spec: &RunSpec, is_limited: bool) -> Self {
        let began = Instant::now();
        let inventory = Inventory::new(source);
        let interval = check_interval(inventory.file_count(), began.elapsed());
        Self {
            reading: spec.data.clone(),
            is_tolerant: spec.charges_workers(),
            footprint: if is_limited {
                Footprint::new(source, &inventory, spec)
            } else {
                Footprint::default()
            },
            fingerprint: inventory.fingerprint(),
            next_check: began + interval,
            interval,
            runs: BTreeSet::new(),
            train: None,
            test: None,
            parts: BTreeMap::new(),
        }
    }

    /// Whether the run reads the same examples from the same source.
    pub(super) fn serves(&self, spec: &RunSpec) -> bool {
        // No `..`: whoever adds a key must decide whether it changes what is loaded.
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
        } = &self.reading;
        let data = &spec.data;
        self.is_tolerant == spec.charges_workers()
            && (name, sequence, size, fit, predicts)
                == (&data.name, &data.sequence, &data.size, &data.fit, &data.predicts)
            && *schema == data.schema
    }

    /// Whether the files differ from those that were noted. A source with many files is only checked at intervals.
    pub(super) fn has_changed(&mut self, source: &Source, now: Instant) -> bool {
        if !self.interval.is_zero() && now < self.next_check {
            return false;
        }
        self.next_check = now + self.interval;
        Inventory::new(source).fingerprint() != self.fingerprint
    }

    /// A split, once it is loaded.
    pub(super) fn split(&mut self, split: Split) -> &mut Option<Dataset> {
        match split {
            Split::Train => &mut self.train,
            Split::Test => &mut self.test,
        }
    }

    /// Bytes of the inputs and labels that are loaded.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |data: &Dataset| {
            let parts = data.parts();
            let inputs = match &parts.store {
                Store::Pixels { bytes, .. } | Store::Windows { tokens: Tokens::Narrow(bytes), .. } => {
                    bytes.len()
                }
                Store::Windows { tokens: Tokens::Wide(tokens), .. } => size_of_val(tokens.as_slice()),
                Store::Features { values, .. } => size_of_val(values.as_slice()),
            };
            (inputs + data.len() * size_of::<u32>()) as u64
        };
        self.train.iter().chain(&self.test).map(bytes).sum()
    }
}

/// Time between two checks of a source with so many files, whose listing took `listing`.
fn check_interval(files: usize, listing: Duration) -> Duration {
    if files <= FEW_FILES { Duration::ZERO } else { CHECK_INTERVAL.max(listing * CHECK_SPACING) }
}
