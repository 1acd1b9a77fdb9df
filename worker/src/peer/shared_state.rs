//! State shared by a peer's server and its node: the wire format, partially received vectors and certificate
//! revocations.

use super::{digest_cache::DigestCache, log_limiter::LogLimiter, wire_format::WireFormat};
use gossip::machine::Member;
use identity::{Identity, IdentityError, RevocationList, Role, SharedRevocations};
use proto::{chunk::ChunkAssembler, digest::Digest};
use rustls::pki_types::CertificateDer;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
};

/// Partially received vectors, keyed by sender id and whether the vector is an answer. Each value holds the
/// sender's incarnation, the sequence number and the received bytes.
pub(super) type PartialTransfers = BTreeMap<(u64, bool), (Member, u64, ChunkAssembler)>;

/// State that both the server and the node access.
pub(super) struct SharedPeerState {
    pub(super) run: [u8; 32],
    /// Wire format of the vectors, set once the model is open.
    pub(super) form: OnceLock<WireFormat>,
    /// Sequence number of the last settled transfer from each sender.
    pub(super) settled: Mutex<BTreeMap<Member, u64>>,
    /// Partially received vectors, kept so that transfers can resume.
    pub(super) partial: Mutex<PartialTransfers>,
    pub(super) refusals: LogLimiter,
    pub(super) digests: DigestCache,
    /// Spare allocations for incoming vectors.
    memory: Mutex<Vec<Vec<f32>>>,
    pub(super) revoked: SharedRevocations,
    /// Certificate of the authority that signs lists of revoked certificates.
    authority: CertificateDer<'static>,
    /// Issue time of the newest certificate that each peer has presented, by name.
    pub(super) issued: Mutex<BTreeMap<String, u64>>,
}

/// Number of spare allocations to keep for incoming vectors.
const KEPT: usize = 2;

impl SharedPeerState {
    pub(super) fn new(run: [u8; 32], authority: CertificateDer<'static>, revoked: SharedRevocations) -> Self {
        Self {
            revoked,
            authority,
            issued: Mutex::default(),
            run,
            form: OnceLock::new(),
            settled: Mutex::default(),
            partial: Mutex::default(),
            refusals: LogLimiter::default(),
            digests: DigestCache::default(),
            memory: Mutex::default(),
        }
    }

    /// Lets the server answer repetitions of these transfers without their vectors.
    pub(super) fn note_settled(&self, transfers: impl Iterator<Item = (Member, u64)>) {
        let mut settled = self.settled.lock().unwrap_or_else(PoisonError::into_inner);
        settled.clear();
        settled.extend(transfers);
    }

    /// Returns whether more spare allocations are needed.
    pub(super) fn needs_spare_buffer(&self) -> bool {
        self.memory().len() < KEPT
    }

    /// Adds a spare allocation for an incoming vector.
    pub(super) fn add_spare_buffer(&self, memory: Vec<f32>) {
        self.memory().push(memory);
    }

    fn memory(&self) -> MutexGuard<'_, Vec<Vec<f32>>> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates an assembler for a vector, reusing a spare allocation if possible.
    pub(super) fn assembler(&self, length: usize, digest: Digest) -> ChunkAssembler {
        let mut memory = self.memory().pop().unwrap_or_default();
        if memory.len() != length {
            memory = vec![0.0; length];
        }
        ChunkAssembler::filling(memory, digest)
    }

    /// Verifies and applies a revocation list. Returns false if it is not newer than the current one.
    pub(super) fn apply_revocations(&self, text: &str) -> Result<bool, IdentityError> {
        Ok(self.revoked.take(RevocationList::read(text, &self.authority)?))
    }

    pub(super) fn record_certificate(&self, who: &Identity) {
        let mut issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        match issued.get_mut(&who.name) {
            Some(at) => *at = who.issued.max(*at),
            None => drop(issued.insert(who.name.clone(), who.issued)),
        }
    }

    /// Returns whether the named peer's certificate is revoked and no newer one has been seen.
    pub(super) fn is_revoked(&self, name: &str) -> bool {
        let Some(until) = self.revoked.list().until(Role::Peer, name) else { return false };
        let issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        issued.get(name).is_none_or(|at| *at <= until)
    }
}
