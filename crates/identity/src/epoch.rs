//! Rejects former leaders, whose certificates are still valid.
//!
//! Each takeover raises the epoch of the coordinators' lease. A worker or a relay stores the highest epoch of each
//! history before it acts on any message of that leader.

use platform::{files, sync::lock};
use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::Mutex,
};

/// The reason why a leader is not accepted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EpochError {
    /// Another coordinator has taken over since.
    #[error(
        "the coordinator is a former leader: its epoch is {epoch}, but {} records epoch {highest}; if this \
         persists, check that all coordinators use the same database", file.display()
    )]
    Stale {
        /// The coordinator's epoch.
        epoch: u64,
        /// The highest epoch seen.
        highest: u64,
        /// The file that records it.
        file: PathBuf,
    },
    /// The record cannot be read or written.
    #[error(
        "cannot keep the leader's epoch in {}: {error}; check the disk, and delete the file if it is damaged",
        file.display()
    )]
    Storage {
        /// The file that records the highest epoch.
        file: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

/// The durable record of the highest epoch, with one file per history.
#[derive(Debug)]
pub struct EpochFence {
    /// The lock keeps concurrent sessions from lowering an epoch.
    folder: Mutex<PathBuf>,
}

impl EpochFence {
    /// Uses the folder `epochs` in `state_dir`, which is created when it is first needed.
    pub fn new(state_dir: &Path) -> Self {
        Self { folder: Mutex::new(state_dir.join("epochs")) }
    }

    /// Accepts a leader and stores its epoch. Epoch 0 means that there is no lease, and is always accepted.
    /// Call on a blocking thread.
    ///
    /// # Errors
    /// Fails if this history has had a higher epoch, or if the record cannot be read or written.
    pub fn admit(&self, history: u64, epoch: u64) -> Result<(), EpochError> {
        if epoch == 0 {
            return Ok(());
        }
        let folder = lock(&self.folder);
        let file = folder.join(format!("{history:016x}"));
        match raise(&folder, &file, epoch) {
            Ok(highest) if highest > epoch => Err(EpochError::Stale { epoch, highest, file }),
            Ok(_) => Ok(()),
            Err(error) => Err(EpochError::Storage { file, error }),
        }
    }
}

/// Stores `epoch` if it is the highest so far, and returns the previous highest.
fn raise(folder: &Path, file: &Path, epoch: u64) -> io::Result<u64> {
    let highest: u64 = match fs::read_to_string(file) {
        Ok(text) => text.trim().parse().map_err(io::Error::other)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    if epoch > highest {
        fs::create_dir_all(folder)?;
        files::sync_folder(&folder.join(".."))?;
        files::replace_file(file, files::SECRET, |out| writeln!(out, "{epoch}"))?;
    }
    Ok(highest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lower_epoch_of_the_same_history_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let admit = |history, epoch| EpochFence::new(folder.path()).admit(history, epoch);
        for (history, epoch) in [(1, 5), (1, 7), (1, 7), (1, 0), (2, 3)] {
            admit(history, epoch).unwrap();
        }
        assert!(matches!(admit(1, 6), Err(EpochError::Stale { highest: 7, .. })));
        fs::write(folder.path().join("epochs/0000000000000001"), "damaged").unwrap();
        assert!(matches!(admit(1, 8), Err(EpochError::Storage { .. })));
    }
}
