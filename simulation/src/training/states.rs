//! Stores per-client algorithm state in memory, and spills to files beyond a budget.
//!
//! Each file holds a client's state after one round and has that round in its name. The run record lists each
//! client's committed round, so uncommitted files can be recognised and deleted. Files use the worker's
//! format and are not synced individually. Killing the process loses nothing, and a checksum detects damage
//! after a power failure.

use super::{SimulationError, client_name};
use algorithms::Vectors;
use site::client_state::{DurableClientState, StateOwner, read_file, write_file};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

/// Where a client's state is stored.
#[derive(Debug, Clone)]
pub(super) enum StateStorage {
    /// The client has no state yet, which is treated as zero.
    Empty,
    /// In memory, with the round that produced it.
    Memory(u64, Vectors),
    /// In a file, with the round that produced it.
    File(u64),
}

/// The location and owner of a client's state.
#[derive(Debug)]
pub(super) struct StateLocation {
    held: StateStorage,
    /// Path of the state's file, if it is in one.
    path: PathBuf,
    owner: StateOwner,
}

/// The states of all clients of a run.
#[derive(Debug)]
pub(super) struct ClientStates {
    folder: PathBuf,
    algorithm: String,
    /// Committed states.
    current: BTreeMap<usize, StateStorage>,
    /// States that the open round would leave.
    pending: BTreeMap<usize, StateStorage>,
    /// The round of each client's state in the last checkpoint. Those files stay until the next one.
    saved: BTreeMap<usize, u64>,
    bytes: u64,
    budget: u64,
}

fn size(state: &Vectors) -> u64 {
    state.values().map(|vector| vector.len() as u64 * 4).sum()
}

impl ClientStates {
    /// Opens the state folder and deletes uncommitted files. `counted` maps each client to its last committed
    /// round.
    pub(super) fn open(
        folder: PathBuf,
        algorithm: &str,
        counted: &BTreeMap<usize, u64>,
        budget: u64,
    ) -> Result<Self, SimulationError> {
        let fail = |error: std::io::Error| SimulationError::file(&folder, error);
        fs::create_dir_all(&folder).map_err(fail)?;
        let keep: BTreeSet<PathBuf> =
            counted.iter().map(|(client, round)| path(&folder, *client, *round)).collect();
        for entry in fs::read_dir(&folder).map_err(fail)? {
            let file = entry.map_err(fail)?.path();
            if !keep.contains(&file) {
                fs::remove_file(&file).map_err(|error| SimulationError::file(&file, error))?;
            }
        }
        let current = counted.iter().map(|(client, round)| (*client, StateStorage::File(*round))).collect();
        Ok(Self {
            folder,
            algorithm: algorithm.to_owned(),
            current,
            pending: BTreeMap::new(),
            saved: counted.clone(),
            bytes: 0,
            budget,
        })
    }

    fn owner(&self, client: usize) -> StateOwner {
        StateOwner {
            worker: client_name(client),
            run: "simulation".into(),
            algorithm: self.algorithm.clone(),
        }
    }

    /// Locates a client's state, so that the caller can read the file without holding the lock.
    pub(super) fn find(&self, client: usize) -> StateLocation {
        let held = self.current.get(&client).cloned().unwrap_or(StateStorage::Empty);
        let round = if let StateStorage::File(round) = held { round } else { 0 };
        StateLocation { held, path: path(&self.folder, client, round), owner: self.owner(client) }
    }

    /// Stages the state that a client will keep if the round commits.
    pub(super) fn stage(&mut self, client: usize, round: u64, next: Vectors) -> Result<(), SimulationError> {
        let bytes = size(&next);
        if let Some(again) = self.pending.remove(&client) {
            self.drop_held(client, again);
        }
        let held = if self.bytes + bytes <= self.budget {
            self.bytes += bytes;
            StateStorage::Memory(round, next)
        } else {
            write(&path(&self.folder, client, round), &self.owner(client), round, next)?;
            StateStorage::File(round)
        };
        self.pending.insert(client, held);
        Ok(())
    }

    /// Discards all staged states.
    pub(super) fn discard_pending(&mut self) {
        for (client, held) in std::mem::take(&mut self.pending) {
            self.drop_held(client, held);
        }
    }

    /// Commits the staged states of these clients and discards the rest.
    pub(super) fn commit(&mut self, counted: impl Iterator<Item = usize>) {
        for client in counted {
            let Some(held) = self.pending.remove(&client) else { continue };
            if let Some(old) = self.current.insert(client, held) {
                self.drop_held(client, old);
            }
        }
        self.discard_pending();
    }

    fn drop_held(&mut self, client: usize, held: StateStorage) {
        match held {
            StateStorage::File(round) if self.saved.get(&client) != Some(&round) => {
                self.delete(client, round);
            }
            StateStorage::Memory(_, state) => self.bytes -= size(&state),
            StateStorage::Empty | StateStorage::File(_) => {}
        }
    }

    fn delete(&self, client: usize, round: u64) {
        // A file that cannot be removed now is removed at the next start.
        let _ = fs::remove_file(path(&self.folder, client, round));
    }

    /// Writes unsaved states to files. Must be called before the store refers to them.
    pub(super) fn write(&self) -> Result<(), SimulationError> {
        for (&client, held) in &self.current {
            if let StateStorage::Memory(round, state) = held
                && self.saved.get(&client) != Some(round)
            {
                write(&path(&self.folder, client, *round), &self.owner(client), *round, state.clone())?;
            }
        }
        Ok(())
    }

    /// Deletes the replaced files of the last checkpoint. Must be called after the store refers to the files from
    /// [`Self::write`].
    pub(super) fn clean(&mut self) {
        for (&client, held) in &self.current {
            if let StateStorage::Memory(round, _) | StateStorage::File(round) = *held
                && let Some(old) = self.saved.insert(client, round)
                && old != round
            {
                self.delete(client, old);
            }
        }
    }
}

fn path(folder: &Path, client: usize, round: u64) -> PathBuf {
    folder.join(format!("{client}-{round}.state"))
}

fn write(path: &Path, owner: &StateOwner, round: u64, state: Vectors) -> Result<(), SimulationError> {
    let durable = DurableClientState { state, round: Some(round), pending: None };
    let written = || {
        let mut out = BufWriter::with_capacity(1 << 20, File::create(path)?);
        write_file(&mut out, owner, &durable)?;
        out.flush()
    };
    written().map_err(|error| SimulationError::file(path, error))
}

/// Loads the state that [`ClientStates::find`] located.
pub(super) fn load(location: StateLocation) -> Result<Vectors, SimulationError> {
    let StateLocation { held, path, owner } = location;
    match held {
        StateStorage::Empty => Ok(Vectors::new()),
        StateStorage::Memory(_, state) => Ok(state),
        StateStorage::File(_) => {
            let fail = |error: &dyn std::fmt::Display| SimulationError::file(&path, error);
            let file = File::open(&path).map_err(|error| fail(&error))?;
            let size = file.metadata().map_err(|error| fail(&error))?.len();
            let mut from = BufReader::with_capacity(1 << 20, file);
            read_file(&mut from, size, &owner).map(|durable| durable.state).map_err(|error| fail(&error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn state(value: f32) -> Vectors {
        Vectors::from([("c".to_owned(), Arc::new(vec![value; 4]))])
    }

    fn files(folder: &Path) -> BTreeSet<String> {
        let names = fs::read_dir(folder).unwrap().map(|e| e.unwrap().file_name().into_string().unwrap());
        names.collect()
    }

    #[test]
    fn client_state_takes_effect_only_when_its_round_is_committed() {
        for budget in [0, 16, 1_000] {
            let folder = tempfile::tempdir().unwrap();
            let open = |counted: &[(usize, u64)]| {
                let counted = counted.iter().copied().collect();
                ClientStates::open(folder.path().to_owned(), "scaffold", &counted, budget).unwrap()
            };
            let mut states = open(&[]);
            states.stage(3, 0, state(1.0)).unwrap();
            states.stage(5, 0, state(2.0)).unwrap();
            assert_eq!(load(states.find(3)).unwrap(), Vectors::new());
            states.commit([3].into_iter());
            assert_eq!(load(states.find(3)).unwrap(), state(1.0));
            assert_eq!(load(states.find(5)).unwrap(), Vectors::new(), "it was not counted");
            states.write().unwrap();
            states.clean();
            assert_eq!(files(folder.path()), BTreeSet::from(["3-0.state".to_owned()]));
            // Simulate a kill after a write that the store never recorded.
            states.stage(3, 1, state(3.0)).unwrap();
            states.commit([3].into_iter());
            states.write().unwrap();
            let mut states = open(&[(3, 0)]);
            assert_eq!(load(states.find(3)).unwrap(), state(1.0));
            assert_eq!(files(folder.path()), BTreeSet::from(["3-0.state".to_owned()]));
            states.stage(3, 1, state(4.0)).unwrap();
            states.commit([3].into_iter());
            states.write().unwrap();
            states.clean();
            assert_eq!(load(states.find(3)).unwrap(), state(4.0));
            assert_eq!(files(folder.path()), BTreeSet::from(["3-1.state".to_owned()]));
        }
    }

    #[test]
    fn between_checkpoints_a_client_has_only_its_saved_and_its_current_file() {
        let folder = tempfile::tempdir().unwrap();
        let mut states =
            ClientStates::open(folder.path().to_owned(), "scaffold", &BTreeMap::new(), 0).unwrap();
        for round in 0..9 {
            states.stage(3, round, state(round as f32)).unwrap();
            states.commit([3].into_iter());
            if round == 1 {
                states.write().unwrap();
                states.clean();
            }
        }
        assert_eq!(files(folder.path()), ["3-1.state", "3-8.state"].map(str::to_owned).into());
    }

    #[test]
    fn the_state_of_a_round_that_was_abandoned_and_repeated_is_saved() {
        for budget in [0, 1_000] {
            let folder = tempfile::tempdir().unwrap();
            let open =
                |counted| ClientStates::open(folder.path().to_owned(), "scaffold", &counted, budget).unwrap();
            let mut states = open(BTreeMap::new());
            states.stage(3, 0, state(1.0)).unwrap();
            states.discard_pending();
            states.stage(3, 0, state(2.0)).unwrap();
            states.commit([3].into_iter());
            states.write().unwrap();
            states.clean();
            assert_eq!(load(open([(3, 0)].into()).find(3)).unwrap(), state(2.0));
        }
    }
}
