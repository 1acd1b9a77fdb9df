//! Single-file simulation checkpoints, with a digest that detects corruption.

use crate::training::SimulationError;
use platform::files;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fs,
    io::{ErrorKind, Write},
    path::Path,
    time::{Duration, Instant},
};

const MAGIC: &[u8; 16] = b"starling-sim-1\r\n";
const DIGEST_BYTES: usize = 32;
/// The interval between checkpoints is at least this multiple of the time needed to write one.
const RARELY: u32 = 20;

/// Writes a checkpoint, replacing the file atomically.
pub(crate) fn write<T: Serialize>(file: &Path, state: &T) -> Result<(), SimulationError> {
    let failed = |error: &dyn std::fmt::Display| SimulationError::file(file, error);
    let mut bytes = MAGIC.to_vec();
    postcard::to_extend(state, &mut bytes).map_err(|error| failed(&error))?;
    let digest = blake3::hash(&bytes[MAGIC.len()..]);
    let written = files::replace_file(file, files::SHARED, |out| {
        out.write_all(&bytes)?;
        out.write_all(digest.as_bytes())
    });
    written.map_err(|error| failed(&error))
}

/// Reads a checkpoint, or returns `None` if there is none. Also deletes partial files, so no other process
/// may be writing to the folder.
pub(crate) fn read<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, SimulationError> {
    let failed = |why: &dyn std::fmt::Display| {
        SimulationError::file(file, format!("{why}; remove its folder to restart the simulation"))
    };
    file.parent().map_or(Ok(()), files::remove_partial).map_err(|error| failed(&error))?;
    let bytes = match fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(&error)),
    };
    let body = bytes.strip_prefix(MAGIC).filter(|body| body.len() >= DIGEST_BYTES);
    let (body, digest) = body
        .map(|body| body.split_at(body.len() - DIGEST_BYTES))
        .ok_or_else(|| failed(&"it is not a simulation snapshot from this version of starling"))?;
    if blake3::hash(body).as_bytes() != digest {
        return Err(failed(&"it is damaged"));
    }
    postcard::from_bytes(body).map(Some).map_err(|error| failed(&error))
}

/// Decides when the next checkpoint is due.
#[derive(Debug)]
pub(crate) struct CheckpointSchedule {
    least: Duration,
    last: Instant,
    cost: Duration,
}

impl CheckpointSchedule {
    /// Creates a schedule with a minimum interval of `least`. With zero, a checkpoint is always due.
    pub(crate) fn new(least: Duration) -> Self {
        Self { least, last: Instant::now(), cost: Duration::ZERO }
    }

    pub(crate) fn due(&self) -> bool {
        self.least.is_zero() || self.last.elapsed() >= self.least.max(self.cost * RARELY)
    }

    /// Runs `write` and records how long it took.
    pub(crate) fn run_timed<T>(&mut self, write: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let done = write();
        (self.last, self.cost) = (Instant::now(), started.elapsed());
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_snapshot_is_an_error_and_a_missing_one_is_none() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("peers");
        assert_eq!(read::<Vec<f32>>(&file).unwrap(), None);
        let state = vec![1.0_f32, f32::MIN_POSITIVE, -0.0];
        write(&file, &state).unwrap();
        assert_eq!(read::<Vec<f32>>(&file).unwrap(), Some(state));
        let whole = fs::read(&file).unwrap();
        for at in [0, MAGIC.len() + 1, whole.len() - 1] {
            let mut broken = whole.clone();
            broken[at] ^= 1;
            fs::write(&file, broken).unwrap();
            assert!(read::<Vec<f32>>(&file).unwrap_err().to_string().contains("to restart"), "byte {at}");
        }
        fs::write(&file, &whole[..whole.len() / 2]).unwrap();
        assert!(read::<Vec<f32>>(&file).is_err());
    }
}
