//! Stores the long vectors of a peer's state in separate files.
//!
//! An unchanged vector is not rewritten, and a file is only overwritten if the current state record does not
//! refer to it. Files are reused, because allocating page-cache pages costs several times as much as copying
//! into existing ones.

use super::digest_cache::DigestCache;
use gossip::machine::CowVector;
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

/// Vectors shorter than this are stored inside the state record.
const LONG: usize = 1 << 14;

/// Storage location of one vector of a state record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum VectorLocation {
    /// Stored inline in the record.
    Here(Vec<f32>),
    /// Stored in a separate file.
    There(VectorSlot),
}

/// A file that holds one vector.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct VectorSlot {
    number: u32,
    scalars: u64,
    digest: Digest,
}

/// The vector files of one peer.
#[derive(Debug)]
pub(crate) struct VectorSlots {
    dir: PathBuf,
    /// Files that the current state record refers to.
    named: Vec<VectorSlot>,
    /// Numbers of the existing files.
    there: BTreeSet<u32>,
}

fn file(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("vector-{number}"))
}

impl VectorSlots {
    /// Lists the vector files in `dir`. None of them is marked as referenced yet.
    pub(crate) fn new(dir: &Path) -> io::Result<Self> {
        let mut there = BTreeSet::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            there.extend(name.to_str().and_then(|name| name.strip_prefix("vector-")?.parse::<u32>().ok()));
        }
        Ok(Self { dir: dir.to_owned(), named: Vec::new(), there })
    }

    /// Durably writes the vectors that are not stored yet and returns the locations of all. Files of the
    /// current record are left intact.
    pub(crate) fn store(
        &mut self,
        vectors: &[CowVector<f32>],
        digests: &DigestCache,
    ) -> io::Result<Vec<VectorLocation>> {
        let mut fresh: Vec<VectorSlot> = Vec::new();
        let mut places = Vec::new();
        for vector in vectors {
            if vector.len() < LONG {
                places.push(VectorLocation::Here(vector.to_vec()));
                continue;
            }
            let digest = digests.get_or_compute(&vector.shared());
            let same = |slot: &&VectorSlot| slot.digest == digest && slot.scalars == vector.len() as u64;
            let known = self.named.iter().chain(&fresh).find(same).copied();
            let slot = if let Some(slot) = known {
                slot
            } else {
                let taken: BTreeSet<u32> = self.named.iter().chain(&fresh).map(|slot| slot.number).collect();
                let number = (0..=taken.len() as u32).find(|number| !taken.contains(number));
                let number = number.expect("n + 1 slots include a free one if n are taken");
                self.write(number, vector)?;
                let slot = VectorSlot { number, scalars: vector.len() as u64, digest };
                fresh.push(slot);
                slot
            };
            places.push(VectorLocation::There(slot));
        }
        Ok(places)
    }

    /// Marks these locations as those of the current record, and deletes surplus files.
    pub(crate) fn mark_current(&mut self, places: &[VectorLocation]) {
        self.named.clear();
        let slots = places.iter().filter_map(|place| match place {
            VectorLocation::There(slot) => Some(*slot),
            VectorLocation::Here(_) => None,
        });
        self.named.extend(slots);
        // Keep enough files for the next record to be written alongside this one.
        let most =
            self.named.iter().map(|slot| slot.number + 1).max().unwrap_or(0).max(2 * self.named.len() as u32);
        for number in self.there.split_off(&most) {
            let _ = fs::remove_file(file(&self.dir, number));
        }
    }

    fn write(&mut self, number: u32, vector: &[f32]) -> io::Result<()> {
        let path = file(&self.dir, number);
        let mut out = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
        out.write_all(bytemuck::cast_slice(vector))?;
        out.set_len(vector.len() as u64 * 4)?;
        out.sync_data()?;
        self.there.insert(number);
        Ok(())
    }

    /// Reads a vector from its location.
    pub(crate) fn read(&self, place: VectorLocation) -> Result<CowVector<f32>, String> {
        let slot = match place {
            VectorLocation::Here(values) => return Ok(values.into()),
            VectorLocation::There(slot) => slot,
        };
        let path = file(&self.dir, slot.number);
        let wrong = |why: String| format!("{}: {why}", path.display());
        let mut file = File::open(&path).map_err(|error| wrong(error.to_string()))?;
        let bytes = file.metadata().map_err(|error| wrong(error.to_string()))?.len();
        // Check the file size first, so that a corrupt record cannot cause a huge allocation.
        if bytes != slot.scalars * 4 {
            return Err(wrong(format!("{bytes} bytes, expected {}", slot.scalars * 4)));
        }
        let mut values = vec![0.0_f32; slot.scalars as usize];
        file.read_exact(bytemuck::cast_slice_mut(&mut values)).map_err(|error| wrong(error.to_string()))?;
        if Digest::hash_vector(&values) != slot.digest {
            return Err(wrong("it is damaged".into()));
        }
        Ok(values.into())
    }
}
