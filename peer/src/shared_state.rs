//! State shared by a peer's server and its node: the wire format, partially received vectors and a snapshot
//! of the run.

use super::{
    certificates::PeerCertificates, digest_cache::DigestCache, receipt_log::ReceiptLog, run_view::RunView,
    sum::SumOffers, wire_format::WireFormat,
};
use gossip::machine::Member;
use platform::sync::lock;
use proto::{chunk::ChunkAssembler, digest::Digest};
use site::WorkerError;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::AtomicBool},
};

/// Partially received vectors, keyed by sender id and whether the vector is an answer. Each value holds the
/// sender's incarnation, the sequence number and the received bytes.
pub(crate) type PartialTransfers = BTreeMap<(u64, bool), (Member, u64, ChunkAssembler)>;

/// State that both the server and the node access.
pub(crate) struct SharedPeerState {
    pub(crate) run: [u8; 32],
    /// Wire format of the vectors, set once the model is open.
    pub(crate) form: OnceLock<WireFormat>,
    /// Sequence number of the last settled transfer from each sender.
    pub(crate) settled: Mutex<BTreeMap<Member, u64>>,
    /// Partially received vectors, kept so that transfers can resume.
    pub(crate) partial: Mutex<PartialTransfers>,

    pub(crate) digests: DigestCache,
    /// Spare allocations for incoming vectors.
    memory: Mutex<Vec<Vec<f32>>>,
    pub(crate) certificates: Arc<PeerCertificates>,
    /// Log of received vectors, in private runs.
    pub(crate) receipts: Mutex<Option<ReceiptLog>>,
    /// Whether the node waits for disk space, and therefore answers no request.
    pub(crate) is_disk_full: AtomicBool,
    /// What this peer serves in a run with exact sums.
    pub(crate) sum: OnceLock<SumOffers>,
    view: Mutex<RunView>,
}

/// Number of spare allocations to keep for incoming vectors.
const KEPT: usize = 2;

impl SharedPeerState {
    pub(crate) fn new(run: [u8; 32], certificates: Arc<PeerCertificates>) -> Self {
        Self {
            certificates,
            receipts: Mutex::default(),
            is_disk_full: false.into(),
            view: Mutex::default(),
            run,
            form: OnceLock::new(),
            sum: OnceLock::new(),
            settled: Mutex::default(),
            partial: Mutex::default(),

            digests: DigestCache::default(),
            memory: Mutex::default(),
        }
    }

    /// Lets the server answer repetitions of these transfers without their vectors.
    pub(crate) fn note_settled(&self, transfers: impl Iterator<Item = (Member, u64)>) {
        let mut settled = lock(&self.settled);
        settled.clear();
        settled.extend(transfers);
    }

    /// Returns whether more spare allocations are needed.
    pub(crate) fn needs_spare_buffer(&self) -> bool {
        self.memory().len() < KEPT
    }

    /// Adds a spare allocation for an incoming vector.
    pub(crate) fn add_spare_buffer(&self, memory: Vec<f32>) {
        self.memory().push(memory);
    }

    fn memory(&self) -> MutexGuard<'_, Vec<Vec<f32>>> {
        lock(&self.memory)
    }

    /// Creates an assembler for a vector, reusing a spare allocation if possible.
    pub(crate) fn assembler(&self, length: usize, digest: Digest) -> ChunkAssembler {
        let mut memory = self.memory().pop().unwrap_or_default();
        if memory.len() != length {
            memory = vec![0.0; length];
        }
        ChunkAssembler::filling(memory, digest)
    }

    pub(crate) fn view(&self) -> MutexGuard<'_, RunView> {
        lock(&self.view)
    }

    /// Returns the number of model parameters, or 0 before the model is open.
    pub(crate) fn parameters(&self) -> usize {
        self.form.get().map_or(0, |form| form.parameters)
    }

    /// Writes to the log of received vectors, if the run has one.
    pub(crate) fn record_receipt(
        &self,
        write: impl FnOnce(&mut ReceiptLog) -> Result<(), WorkerError>,
    ) -> Result<(), WorkerError> {
        lock(&self.receipts).as_mut().map_or(Ok(()), write)
    }
}
