//! The few incomplete rows that a site leaves out of every result, and the record of the rows that no release has used.
//!
//! Results with and without a row reveal it, so only a row that nothing has ever used may be left out, and then for good.

use super::{
    JobError,
    data_description::{self, read, write},
    disclosures::{DisclosureKind, DisclosureLog},
};
use crate::Config;
use data::{
    DataSource,
    table::{LeftOutRows, RowIdentities},
};
use platform::sync::lock;
use serde::{Deserialize, Serialize};
use spec::RunSpec;
use std::{collections::BTreeSet, path::PathBuf, sync::Mutex};
use training::TrainError;

/// The most unused rows that are remembered. The others count as used.
const MAX_UNUSED: usize = 1 << 16;

/// Guards the files, because training and analyses run concurrently.
static FILE_LOCK: Mutex<()> = Mutex::new(());

/// What is stored about one data set. It never leaves the site.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RowRecord {
    #[serde(flatten)]
    left_out: LeftOutRows,
    /// The hashes of the rows that no release has used. It is `None` before the first release.
    unused: Option<BTreeSet<u64>>,
}

pub(crate) fn file(config: &Config, dataset: &str) -> PathBuf {
    config.state_dir.join(format!("left-out-{:016x}.json", algorithms::seed::hash_name(dataset)))
}

impl RowRecord {
    /// Without a stored record, any release in the disclosure log or in the histories has used all rows.
    fn load(config: &Config, dataset: &str) -> Result<Self, TrainError> {
        let file = file(config, dataset);
        if file.exists() {
            return read(&file);
        }
        let is_release = |entry: std::io::Result<super::disclosures::Disclosure>| {
            entry.ok().is_none_or(|entry| {
                entry.data == dataset
                    && entry.kind != DisclosureKind::Failure
                    && entry.run != super::catalogue::RUN
            })
        };
        let has_releases =
            DisclosureLog::new(&config.state_dir).read().ok().is_none_or(|mut log| log.any(is_release))
                || data_description::has_described(config, dataset)?;
        Ok(Self { unused: has_releases.then(BTreeSet::new), ..Self::default() })
    }

    fn has_unused_rows(&self) -> bool {
        self.unused.as_ref().is_none_or(|unused| !unused.is_empty())
    }

    fn is_unused(&self, hash: u64) -> bool {
        self.unused.as_ref().is_none_or(|unused| unused.contains(&hash))
    }

    fn identify(&self, config: &Config, spec: &RunSpec) -> Result<RowIdentities, TrainError> {
        let source = config.datasets.get(&spec.data.name);
        let LeftOutRows { columns, hashes } = &self.left_out;
        let rows =
            source.map(|source| RowIdentities::read(source, spec, columns)).transpose()?.unwrap_or_default();
        match columns.difference(&rows.columns).next().filter(|_| !hashes.is_empty()) {
            Some(column) => Err(TrainError::Data(format!(
                "the table has lost the column `{column}`, by which this site recognises the rows that it leaves out of every \
                 result; its owner must restore the column, and can hide it with `exclude`"
            ))),
            None => Ok(rows),
        }
    }
}

/// Returns whether the site can keep rows out of all later releases. Code that reads the files itself would still use them.
fn can_leave_out(config: &Config, spec: &RunSpec) -> bool {
    let policy = &config.policy;
    let has_code = !config.models.is_empty()
        || !policy.models.is_empty()
        || config.pretrained.is_some()
        || policy.code.is_some();
    let is_table = matches!(config.datasets.get(&spec.data.name), Some(DataSource::Table(_)));
    is_table && !has_code && policy.min_records > 1 && policy.compare_analyses
}

/// Records a job before it sends anything. Unless `is_screened`, as the answers of an exact analysis are, it uses all rows.
pub(crate) fn note_job(config: &Config, spec: &RunSpec, is_screened: bool) -> Result<(), TrainError> {
    let (dataset, _guard) = (&spec.data.name, lock(&FILE_LOCK));
    let file = file(config, dataset);
    let is_table =
        matches!(super::snapshots::redirected(config).datasets.get(dataset), Some(DataSource::Table(_)));
    if !is_table || is_screened && file.exists() {
        return Ok(());
    }
    let mut record = RowRecord::load(config, dataset)?;
    if file.exists() && !record.has_unused_rows() {
        return Ok(());
    }
    if !is_screened {
        record.unused = Some(BTreeSet::new());
    }
    write(&file, &record)
}

/// Returns the number of distinct rows that are left out of a data set.
pub fn count(config: &Config, dataset: &str) -> Result<usize, TrainError> {
    Ok(read::<Option<RowRecord>>(&file(config, dataset))?.map_or(0, |record| record.left_out.hashes.len()))
}

/// Returns the positions of the left-out rows in the table that a run reads.
pub fn positions(config: &Config, spec: &RunSpec) -> Result<BTreeSet<usize>, TrainError> {
    let record = read::<Option<RowRecord>>(&file(config, &spec.data.name))?.unwrap_or_default();
    if record.left_out.hashes.is_empty() {
        return Ok(BTreeSet::new());
    }
    let rows = record.identify(config, spec)?.hashes.into_iter().enumerate();
    Ok(rows.filter(|(_, hash)| record.left_out.hashes.contains(hash)).map(|(position, _)| position).collect())
}

/// Returns the positions of the rows that the site could leave out.
pub fn unused_rows(config: &Config, spec: &RunSpec) -> Result<BTreeSet<usize>, TrainError> {
    let record = RowRecord::load(config, &spec.data.name)?;
    if !can_leave_out(config, spec) || !record.has_unused_rows() {
        return Ok(BTreeSet::new());
    }
    let rows = record.identify(config, spec)?.hashes.into_iter().enumerate();
    Ok(rows.filter(|(_, hash)| record.is_unused(*hash)).map(|(position, _)| position).collect())
}

/// Records the rows that an exact analysis uses, and leaves out those at the positions `new` for good. Returns their lines.
///
/// # Errors
/// Fails if another run has used one of the `new` rows in the meantime.
pub fn record_analysis(
    config: &Config,
    spec: &RunSpec,
    is_used: &[bool],
    new: &BTreeSet<usize>,
) -> Result<Vec<u64>, JobError> {
    let (dataset, _guard) = (&spec.data.name, lock(&FILE_LOCK));
    let stored = RowRecord::load(config, dataset)?;
    let mut record = RowRecord { unused: Some(BTreeSet::new()), ..stored.clone() };
    let mut lines = Vec::new();
    if !new.is_empty() || stored.has_unused_rows() && can_leave_out(config, spec) && is_used.contains(&false)
    {
        let rows = stored.identify(config, spec)?;
        let is_free = |hash: u64| stored.is_unused(hash) || stored.left_out.hashes.contains(&hash);
        if rows.hashes.len() != is_used.len() || !new.iter().all(|&position| is_free(rows.hashes[position])) {
            let text = "another run has used the few incomplete rows that this one would leave out, or the table has \
                        changed: submit the run again";
            return Err(JobError::disclosure(text.to_owned()));
        }
        let hashes = |used: bool| {
            rows.hashes
                .iter()
                .zip(is_used)
                .filter(move |(_, is_used)| **is_used == used)
                .map(|(hash, _)| *hash)
        };
        let mut unused: BTreeSet<u64> =
            hashes(false).filter(|hash| stored.is_unused(*hash)).take(MAX_UNUSED).collect();
        for hash in hashes(true) {
            unused.remove(&hash);
        }
        record.left_out.hashes.extend(new.iter().map(|&position| rows.hashes[position]));
        lines.extend(new.iter().map(|&position| rows.lines[position]));
        (record.unused, record.left_out.columns) = (Some(unused), rows.columns);
    }
    if record.left_out.hashes != stored.left_out.hashes {
        data_description::forget_sums(config, dataset)?;
    }
    if record != stored {
        write(&file(config, dataset), &record)?;
    }
    Ok(lines)
}
