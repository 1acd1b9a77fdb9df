//! Notices when a site's held-out rows may be ones that a run's initial weights were trained on.
//!
//! A private or an older run splits a table without `test` or `person` by position. Appending rows keeps the split, but sorting or deleting them
//! does not. Each run therefore records the length and digest of the file.

use super::{KnownRun, RunStart};
use data::DataSource;
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use site::WorkerError;
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

const FILE: &str = "table.json";

/// The table file at the start of a run.
#[derive(Debug, Serialize, Deserialize)]
struct TableRecord {
    bytes: u64,
    digest: Digest,
    /// Whether rows may have moved since any of the runs that this one continues.
    has_moved: bool,
}

fn digest_of_start(path: &Path, bytes: u64) -> io::Result<Digest> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(path)?.take(bytes), &mut hasher)?;
    Ok(Digest(*hasher.finalize().as_bytes()))
}

fn measure(path: &Path, earlier: Option<&TableRecord>) -> io::Result<TableRecord> {
    let bytes = path.metadata()?.len();
    let has_moved = match earlier {
        Some(earlier) => earlier.has_moved || digest_of_start(path, earlier.bytes)? != earlier.digest,
        None => false,
    };
    Ok(TableRecord { bytes, digest: digest_of_start(path, bytes)?, has_moved })
}

/// Records the run's table file, and returns a warning for the owner if its rows may have moved since the earlier run.
pub(super) fn check(run: &KnownRun, start: &RunStart) -> Result<Option<String>, WorkerError> {
    let source = run.site.datasets.get(&run.spec.data.name).filter(|source| source.person_column().is_none());
    let Some(DataSource::Table(table)) = source else { return Ok(None) };
    let is_by_content = spec::held_out::ContentSplit::for_run(&run.spec).is_some();
    if is_by_content
        || table.test.is_some()
        || !table.path.is_file()
        || run.is_finished() && !run.folder.join(FILE).exists()
    {
        return Ok(None);
    }
    let record = if let Some(record) = run.read(FILE)? {
        record
    } else {
        let earlier = match start {
            RunStart::Run(earlier) if earlier.spec.data.name == run.spec.data.name => earlier.read(FILE)?,
            _ => None,
        };
        let record = measure(&table.path, earlier.as_ref())
            .map_err(|error| WorkerError::Training(format!("{}: {error}", table.path.display())))?;
        run.write(FILE, &record).map(|()| record)?
    };
    Ok(record.has_moved.then(|| {
        "this site's table has changed since the initial weights were trained; if rows were sorted or deleted, held-out rows \
         were trained on and the scores are too good, so set `test` or `person`"
            .to_owned()
    }))
}
