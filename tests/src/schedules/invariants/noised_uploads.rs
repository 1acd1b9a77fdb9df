//! Invariants for workers that add noise: an upload is charged to the ledger exactly once and stored on disk
//! before it is sent, and a local run never yields two different uploads.

use privacy::{PrivacyJournal, journal::JournalEntry};
use proto::digest::Digest;

/// Checks an outgoing upload against the worker's stored ledger.
///
/// # Errors
/// Fails if the upload is missing or duplicated in the ledger, or if the ledger is unreadable.
pub fn upload_is_charged(worker: &str, digest: &Digest, ledger: &str) -> Result<(), String> {
    let journal =
        PrivacyJournal::parse(ledger).map_err(|error| format!("the ledger of {worker}: {error}"))?;
    let name = digest.to_string();
    let of =
        |entry: &&JournalEntry| matches!(entry, JournalEntry::Released { digest: Some(d), .. } if *d == name);
    match journal.entries().iter().filter(of).count() {
        1 => Ok(()),
        0 => Err(format!("upload {name} leaves {worker}, whose ledger does not have it")),
        more => Err(format!("the ledger of {worker} has upload {name} {more} times")),
    }
}

/// Checks an outgoing upload against the copy on disk (`stored`) and any `earlier` upload for the same round
/// and basis.
///
/// # Errors
/// Fails if the upload was, or could be, regenerated with different noise.
pub fn upload_is_persisted(
    worker: &str,
    digest: &Digest,
    stored: Option<&Digest>,
    earlier: Option<&Digest>,
) -> Result<(), String> {
    match (stored, earlier) {
        (_, Some(earlier)) if earlier != digest => {
            Err(format!("{worker} sends {digest} where it sent {earlier} before: two noises on one update"))
        }
        (Some(stored), _) if stored == digest => Ok(()),
        (stored, _) => Err(format!("{digest} leaves {worker}, whose disk has {stored:?}")),
    }
}
