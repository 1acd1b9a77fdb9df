//! The objects that belong to a run: its vectors, and its noise secrets, which must stay out of the database's log.

use super::bucket::Object;
use crate::{
    machine::secret::RoundSecret,
    store::{
        RunRecord, StoredRunState, decode, encode,
        tables::{Layout, TableId},
    },
};
use proto::digest::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The manifest of each run. It is committed with the run's record.
pub(super) const MANIFESTS: TableId = TableId { name: "manifests", layout: Layout::NameToBytes };

/// The secrets of the open round and of the correlated noise.
pub(super) type NoiseSecrets = [Option<RoundSecret>; 2];

/// Runs share no objects, so a commit alone decides which ones can be deleted.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) vectors: BTreeMap<Digest, Object>,
    pub(super) sealed_secrets: Option<Object>,
    #[serde(skip)]
    pub(super) secrets: NoiseSecrets,
    #[serde(skip)]
    pub(super) is_unreadable: bool,
}

impl Manifest {
    pub(super) fn parts(&self) -> impl Iterator<Item = String> {
        self.vectors.values().chain(&self.sealed_secrets).flat_map(Object::parts)
    }

    /// Puts the secrets back into an encoded record. A run whose secrets are lost must not continue with other noise.
    pub(super) fn restore_secrets(&self, bytes: &mut Vec<u8>) {
        if self.is_unreadable {
            // The record is incomplete. One that cannot be decoded is set aside, and is never overwritten.
            bytes.extend(b" without its manifest");
        }
        let Some(Ok(mut record)) = self.sealed_secrets.as_ref().map(|_| decode::<RunRecord>("run", bytes))
        else {
            return;
        };
        if self.secrets == NoiseSecrets::default() && !record.has_ended() {
            let reason = "its noise secret is missing from object storage; submit the run again".to_owned();
            record.state = StoredRunState::Failed { reason, cause: Some(causes::Code::RunFailed.into()) };
        }
        replace_secrets(&mut record, self.secrets.clone());
        *bytes = encode(&record);
    }
}

/// Replaces a record's secrets, and returns the former ones.
pub(super) fn replace_secrets(record: &mut RunRecord, [round, stream]: NoiseSecrets) -> NoiseSecrets {
    [
        record.opening.as_mut().and_then(|opening| std::mem::replace(&mut opening.secret, round)),
        record.privacy.as_mut().and_then(|privacy| std::mem::replace(&mut privacy.stream, stream)),
    ]
}
