//! Logs the sender and mixing step of each vector that a peer receives in a private run.
//!
//! `starling privacy pairwise --peers` uses these logs and the ledgers to compute what each peer could have
//! learned about each other peer. An entry is written before its vector is used. No entry depends on the
//! data.

use gossip::machine::{Envelope, MessageBody, PeerMachine, RoundBarrier, TransferVerdict};
use serde::{Deserialize, Serialize};
use site::WorkerError;
use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
};

/// The file's name in a peer's state directory.
pub const SEEN: &str = "seen.jsonl";

/// One entry of the receipt log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case", deny_unknown_fields)]
pub enum ReceiptEntry {
    /// The peer has started.
    Started {
        /// Name of the peer.
        peer: String,
        /// Name of the run.
        run: String,
        /// Directory of the ledgers that the peer's updates are charged to.
        ledgers: PathBuf,
    },
    /// A vector has arrived.
    Vector {
        /// Id of the sender, or `None` for a sponsor's model.
        from: Option<u64>,
        /// The sender's mixing step, or `None` if it is unknown.
        step: Option<u64>,
        /// The mixing step of this peer.
        at: u64,
    },
}

/// An open receipt log.
#[derive(Debug)]
pub(crate) struct ReceiptLog {
    file: File,
    path: PathBuf,
    /// Whether an answer belongs to the mixing step in which it arrives.
    in_step: bool,
}

impl ReceiptLog {
    /// Opens the log for appending and writes the `started` entry.
    pub(crate) fn open(
        path: PathBuf,
        started: &ReceiptEntry,
        barrier: RoundBarrier,
    ) -> Result<Self, WorkerError> {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let file = opened.map_err(|error| unusable(&path, &error))?;
        let mut receipts = Self { file, path, in_step: barrier == RoundBarrier::Synchronous };
        receipts.append(started)?;
        Ok(receipts)
    }

    /// Appends an entry.
    fn append(&mut self, seen: &ReceiptEntry) -> Result<(), WorkerError> {
        let mut line =
            serde_json::to_string(seen).map_err(|error| WorkerError::Internal(error.to_string()))?;
        line.push('\n');
        self.file.write_all(line.as_bytes()).map_err(|error| unusable(&self.path, &error))
    }

    /// Records that a sponsor's model was adopted at mixing step `at`.
    pub(crate) fn record_sponsor(&mut self, at: u64) -> Result<(), WorkerError> {
        self.append(&ReceiptEntry::Vector { from: None, step: None, at })
    }

    /// Records a message if it carries a vector.
    pub(crate) fn record_message(
        &mut self,
        envelope: &Envelope<f32>,
        machine: &PeerMachine<f32>,
    ) -> Result<(), WorkerError> {
        let at = machine.round();
        let step = match &envelope.body {
            MessageBody::Transfer(transfer) => Some(transfer.round),
            MessageBody::Verdict { verdict: TransferVerdict::Answered(_), .. } => self.in_step.then_some(at),
            _ => return Ok(()),
        };
        self.append(&ReceiptEntry::Vector { from: Some(envelope.from.id), step, at })
    }
}

fn unusable(path: &Path, error: &io::Error) -> WorkerError {
    WorkerError::StateDir { path: path.to_owned(), problem: error.to_string() }
}
