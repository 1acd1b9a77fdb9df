//! Stores a member's copy of the run, and the last update of a private run.
//!
//! A file has a prefix, a payload and the hash of both. The prefix of `state` names the run, as that of a gossip run does.

use super::{
    frame::{self, SumPayload},
    rounds::SumRounds,
};
use crate::runs::unusable;
use platform::files;
use site::WorkerError;
use std::{
    fs,
    io::{self, Write},
    path::Path,
};

/// Replaces a file atomically and durably.
pub(super) fn save(path: &Path, prefix: &[u8], payload: SumPayload) -> Result<(), WorkerError> {
    let (pieces, mut hasher) = (frame::encode(payload), blake3::Hasher::new());
    let written = files::replace_file(path, files::SECRET, |out| {
        for piece in std::iter::once(prefix).chain(pieces.iter().map(|piece| &piece[..])) {
            hasher.update(piece);
            out.write_all(piece)?;
        }
        out.write_all(hasher.finalize().as_bytes())
    });
    written.map_err(|error| unusable(path, error))
}

/// Returns `None` if the file does not exist, and an error if it is damaged or has another prefix.
pub(super) fn load(path: &Path, prefix: &[u8], rounds: &SumRounds) -> Result<Option<SumPayload>, String> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| error.to_string())?,
    };
    let (body, _) = bytes
        .split_last_chunk::<32>()
        .filter(|(body, hash)| blake3::hash(body).as_bytes() == *hash)
        .ok_or("it is damaged")?;
    frame::decode(body.strip_prefix(prefix).ok_or("it belongs to another run file")?, rounds).map(Some)
}
