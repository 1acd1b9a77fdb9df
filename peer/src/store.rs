//! Persists a peer's state as one record: the mixing state machine (model, push-sum weight, transfer ledger
//! and membership) and the driver's own data.
//!
//! Long vectors are first written and synced to separate files. The record is then replaced atomically, so
//! applying a message and recording it as applied are a single step.
//!
//! The machine's history follows the record in the same file. Older releases ignore it, and write none.
//!
//! A restarted peer resumes with the same incarnation. If it was evicted meanwhile, it rejoins with the next
//! one.

use super::{
    digest_cache::DigestCache,
    vector_slots::{VectorLocation, VectorSlots},
};
use gossip::machine::{CowVector, PeerHistory, PeerState};
use platform::files;
use serde::{Deserialize, Serialize};
use site::{WorkerError, client_state};
use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

const MAGIC: &[u8; 16] = b"starling-peer3\r\n";
/// Starts the state of a run with exact sums. The digest of the run file follows.
pub(crate) const SUM_MAGIC: &[u8; 16] = b"starling-sums1\r\n";
const DIGEST_BYTES: usize = 32;

/// A peer's persistent state.
#[derive(Debug)]
pub(crate) struct PeerStateRecord {
    /// Digest of the run file's content.
    pub(crate) run: [u8; 32],
    pub(crate) machine: PeerState<f32>,
    /// Final weights of the last local run, for relaxed initialisation.
    pub(crate) last_end: Option<CowVector<f32>>,
    pub(crate) history: PeerHistory<f32>,
}

/// The on-disk form of the record. Its vectors are removed, and `places` gives their locations in order.
#[derive(Debug, Serialize, Deserialize)]
struct StoredRecord {
    run: [u8; 32],
    machine: PeerState<f32>,
    last_end: Option<CowVector<f32>>,
    places: Vec<VectorLocation>,
}

/// The on-disk form of the history, in which `places` has the same role.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredHistory {
    history: PeerHistory<f32>,
    places: Vec<VectorLocation>,
}

/// Iterates over a record's vectors in a fixed order.
fn vectors<'a>(
    machine: &'a mut PeerState<f32>,
    last_end: &'a mut Option<CowVector<f32>>,
) -> impl Iterator<Item = &'a mut CowVector<f32>> {
    machine.vectors().into_iter().chain(last_end)
}

/// A peer's state directory, locked for the lifetime of this value.
#[derive(Debug)]
pub(crate) struct PeerStore {
    dir: PathBuf,
    slots: Mutex<VectorSlots>,
    _lock: File,
}

impl PeerStore {
    /// Opens the directory, creating it if necessary.
    pub(crate) fn open(dir: &Path) -> Result<Self, WorkerError> {
        let unusable =
            |error: io::Error| WorkerError::StateDir { path: dir.to_owned(), problem: error.to_string() };
        fs::create_dir_all(dir).map_err(unusable)?;
        let lock = client_state::lock(dir)?;
        files::remove_partial(dir).map_err(unusable)?;
        let slots = Mutex::new(VectorSlots::new(dir).map_err(unusable)?);
        Ok(Self { dir: dir.to_owned(), slots, _lock: lock })
    }

    /// Returns the path of a file in the state directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Loads the stored state, or returns `None` if there is none yet.
    pub(crate) fn load(&self, run: [u8; 32]) -> Result<Option<PeerStateRecord>, String> {
        // The files may be those of another run than before.
        *self.slots() = VectorSlots::new(&self.dir).map_err(|error| error.to_string())?;
        let file = self.path("state");
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("{}: {error}", file.display())),
        };
        let wrong = |why: String| {
            format!("{}: {why}; remove it to rejoin the run as a new incarnation", file.display())
        };
        let (record, StoredHistory { mut history, places: more }) = read(&bytes).map_err(wrong)?;
        let StoredRecord { run: of, mut machine, mut last_end, mut places } = record;
        places.extend(more);
        if of != run {
            let text = "it belongs to another run file; move it out of the state directory";
            return Err(format!("{}: {text}", file.display()));
        }
        let mut slots = self.slots();
        slots.mark_current(&places);
        let empty: Vec<_> = vectors(&mut machine, &mut last_end).chain(history.vectors()).collect();
        if empty.len() != places.len() {
            return Err(wrong("it has the wrong number of vectors".into()));
        }
        for (vector, place) in empty.into_iter().zip(places) {
            *vector = slots.read(place).map_err(wrong)?;
        }
        Ok(Some(PeerStateRecord { run, machine, last_end, history }))
    }

    /// Replaces the stored record atomically and durably.
    pub(crate) fn save(&self, record: PeerStateRecord, digests: &DigestCache) -> Result<(), String> {
        let to_message = |error: io::Error| error.to_string();
        let PeerStateRecord { run, mut machine, mut last_end, mut history } = record;
        let mut whole: Vec<_> = vectors(&mut machine, &mut last_end).map(std::mem::take).collect();
        let count = whole.len();
        whole.extend(history.vectors().map(std::mem::take));
        let mut slots = self.slots();
        let places = slots.store(&whole, digests).map_err(to_message)?;
        let hollow = StoredRecord { run, machine, last_end, places: places[..count].to_vec() };
        let bytes = bytes(&hollow, &StoredHistory { history, places: places[count..].to_vec() })?;
        files::replace_file(&self.path("state"), files::SECRET, |out| out.write_all(&bytes))
            .map_err(to_message)?;
        slots.mark_current(&places);
        Ok(())
    }

    fn slots(&self) -> MutexGuard<'_, VectorSlots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the digest of the run whose state is in `dir`, if there is one.
pub(crate) fn stored_run(dir: &Path) -> Result<Option<[u8; 32]>, String> {
    let file = dir.join("state");
    match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Ok(bytes) if bytes.starts_with(SUM_MAGIC) => Ok(bytes[SUM_MAGIC.len()..].first_chunk().copied()),
        bytes => bytes
            .map_err(|error| error.to_string())
            .and_then(|bytes| read(&bytes))
            .map(|(record, _)| Some(record.run))
            .map_err(|why| {
                format!("{}: {why}; remove it to rejoin the run as a new incarnation", file.display())
            }),
    }
}

fn read(bytes: &[u8]) -> Result<(StoredRecord, StoredHistory), String> {
    let body = bytes.strip_prefix(MAGIC).ok_or("it is not a peer state file")?;
    let split = body.len().checked_sub(DIGEST_BYTES).ok_or("it is cut off")?;
    let (body, digest) = body.split_at(split);
    if blake3::hash(body).as_bytes() != digest {
        return Err("it is damaged".into());
    }
    let parts = postcard::take_from_bytes(body).and_then(|(record, rest)| {
        Ok((record, if rest.is_empty() { StoredHistory::default() } else { postcard::from_bytes(rest)? }))
    });
    parts.map_err(|error| format!("it cannot be read ({error})"))
}

fn bytes(record: &StoredRecord, history: &StoredHistory) -> Result<Vec<u8>, String> {
    let mut bytes = MAGIC.to_vec();
    postcard::to_extend(&(record, history), &mut bytes).map_err(|error| error.to_string())?;
    let digest = blake3::hash(&bytes[MAGIC.len()..]);
    bytes.extend(digest.as_bytes());
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use gossip::{
        machine::{
            Member, Membership, MixingMethod, PeerEvent, PeerMachine, PeerMachineConfig, RoundBarrier,
        },
        report::MixingMode,
    };
    use std::sync::Arc;

    fn machine(model: Vec<f32>) -> PeerMachine<f32> {
        let members = Membership::new((0..3).map(|id| Member { id, incarnation: 1 << 40 }));
        let config = PeerMachineConfig {
            topology: Arc::from(gossip::make("ring", &gossip::Params::new()).unwrap()),
            mode: MixingMode::Push,
            method: MixingMethod::default(),
            weighted: false,
            barrier: RoundBarrier::Synchronous,
            seed: 1,
            w_min: 0.3,
            deadline_ms: None,
            retry_ms: 100,
        };
        PeerMachine::begin(config, members.live()[0], members, 0, model).unwrap()
    }

    fn record(machine: &PeerMachine<f32>) -> PeerStateRecord {
        PeerStateRecord {
            run: [7; 32],
            machine: machine.state().clone(),
            last_end: Some(vec![3.0].into()),
            history: machine.history(),
        }
    }

    fn seen(record: &PeerStateRecord) -> String {
        format!("{record:?}")
    }

    #[test]
    fn a_record_round_trips_and_corruption_is_detected() {
        let folder = tempfile::tempdir().unwrap();
        let store = PeerStore::open(folder.path()).unwrap();
        assert!(PeerStore::open(folder.path()).unwrap_err().to_string().contains("another peer"));
        assert!(store.load([7; 32]).unwrap().is_none());
        let mut machine = machine(vec![1.0, -2.0]);
        // Train once, so that the state includes transfers in flight.
        machine.handle(PeerEvent::Trained { round: 0, done: vec![0.5, f32::MIN_POSITIVE].into() }, 5);
        store.save(record(&machine), &DigestCache::default()).unwrap();
        assert_eq!(seen(&store.load([7; 32]).unwrap().unwrap()), seen(&record(&machine)));
        assert!(store.load([8; 32]).unwrap_err().contains("another run file"));
        let text = fs::read(store.path("state")).unwrap();
        for at in [0, MAGIC.len() + 40, text.len() - 1] {
            let mut broken = text.clone();
            broken[at] ^= 1;
            fs::write(store.path("state"), &broken).unwrap();
            assert!(store.load([7; 32]).unwrap_err().contains("remove it"), "byte {at}");
        }
        fs::write(store.path("state"), &text[..text.len() / 2]).unwrap();
        assert!(store.load([7; 32]).is_err());
    }

    #[test]
    fn a_record_without_a_history_opens() {
        let folder = tempfile::tempdir().unwrap();
        let (store, machine) = (PeerStore::open(folder.path()).unwrap(), machine(vec![1.0]));
        store.save(record(&machine), &DigestCache::default()).unwrap();
        let (older, _) = read(&fs::read(store.path("state")).unwrap()).unwrap();
        let body = postcard::to_vec(&older).unwrap();
        fs::write(store.path("state"), [&MAGIC[..], &body, blake3::hash(&body).as_bytes()].concat()).unwrap();
        assert_eq!(seen(&store.load([7; 32]).unwrap().unwrap()), seen(&record(&machine)));
    }

    #[test]
    fn long_vectors_are_written_once_and_never_overwrite_the_current_record() {
        let folder = tempfile::tempdir().unwrap();
        let (store, digests) = (PeerStore::open(folder.path()).unwrap(), DigestCache::default());
        let length = 20_000;
        let mut machine = machine((0..length).map(|k| k as f32).collect());
        let files = || {
            let name = |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
            fs::read_dir(folder.path()).unwrap().map(name).filter(|name| name.starts_with("vector-")).count()
        };
        store.save(record(&machine), &digests).unwrap();
        assert_eq!(files(), 1, "the model");
        // Equal vectors share one file: the thirds for the two neighbours and the remaining third.
        for round in 0..4_u64 {
            let before = seen(&store.load([7; 32]).unwrap().unwrap());
            let now = machine.clone();
            machine.handle(PeerEvent::Trained { round: 0, done: vec![round as f32; length].into() }, 5);
            // Simulate a crash after writing the vectors but before the record. The old record must stay
            // intact.
            let mut state = machine.state().clone();
            let vectors: Vec<_> = state.vectors().into_iter().map(std::mem::take).collect();
            store.slots().store(&vectors, &digests).unwrap();
            assert_eq!(seen(&store.load([7; 32]).unwrap().unwrap()), before);
            store.save(record(&machine), &digests).unwrap();
            assert_eq!(seen(&store.load([7; 32]).unwrap().unwrap()), seen(&record(&machine)));
            assert!(files() <= 6, "{} files", files());
            machine = now;
        }
        // Simulate a restart.
        drop(store);
        let store = PeerStore::open(folder.path()).unwrap();
        let loaded = store.load([7; 32]).unwrap().unwrap();
        store.save(loaded, &digests).unwrap();
        let mut any = Vec::new();
        for entry in fs::read_dir(folder.path()).unwrap() {
            any.extend(Some(entry.unwrap().path()).filter(|path| path.to_str().unwrap().contains("vector-")));
        }
        for path in any {
            let mut bytes = fs::read(&path).unwrap();
            bytes[77] ^= 1;
            fs::write(&path, bytes).unwrap();
        }
        assert!(store.load([7; 32]).unwrap_err().contains("damaged"));
    }
}
