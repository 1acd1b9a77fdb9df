//! Reports vector files that are missing or damaged, and fails their runs so that all others can continue.

use super::{BlobStore, RunRecord, Store, StoreError, StoredEvent, StoredRunState, run_index};
use causes::{Code, Message};
use proto::{digest::Digest, event::RunEvent, model::CONSTANTS};
use std::collections::BTreeMap;

/// Returns whether a stored run failed because of a missing or damaged file. Such a run has released nothing since, so it
/// can be resumed even if it is private.
pub(crate) fn is_damage(state: &StoredRunState) -> bool {
    state.has_failed_with(Code::FileLost)
}

/// Checks that every vector of a run exists and is intact.
///
/// # Errors
/// Names the first vector that is not.
pub(crate) fn verify_vectors(blobs: &BlobStore, run: &RunRecord) -> Result<(), String> {
    run.digests().into_iter().try_for_each(|digest| match blobs.verify(digest) {
        Ok(()) => Ok(()),
        Err(_) if blobs.is_missing(digest) => Err(describe_missing(blobs, run, digest)),
        Err(error) => Err(format!("{} of run `{}` is unusable ({error})", vector_name(run, digest), run.id)),
    })
}

/// Names the run and the vector whose file is missing, and explains how to get it back.
pub(crate) fn describe_missing(blobs: &BlobStore, run: &RunRecord, digest: Digest) -> String {
    let cause = if blobs.is_cache() { "object storage lacks it, and the leader has" } else { "there is" };
    // Only a commit uploads the file again.
    let caveat = if blobs.is_cache() {
        ", and resume or export the run before the leader changes or restarts"
    } else {
        ""
    };
    format!(
        "{} of run `{}` is missing: {cause} no file {}; copy it from the folder `vectors` of a backup{caveat}",
        vector_name(run, digest),
        run.id,
        blobs.path(digest).display()
    )
}

/// Describes the role that a vector has in a run.
fn vector_name(run: &RunRecord, digest: Digest) -> String {
    let find = |vectors: &BTreeMap<String, Digest>| {
        // Several names may share one file. The model is the one that an operator looks for.
        let names = vectors.iter().filter(|(_, known)| **known == digest).map(|(name, _)| name);
        let name = names.min_by_key(|name| *name != algorithms::MODEL)?;
        let role = if name == algorithms::MODEL { "model vector" } else { "vector" };
        Some(format!("the {role} `{name}`"))
    };
    let constants = || {
        let constants = run.file.as_ref()?.constants?;
        (constants == digest).then(|| format!("the vector `{CONSTANTS}`"))
    };
    let of_round = || {
        let mut rounds = run.selected.models.iter().chain(&run.recalled);
        rounds.find_map(|(round, vectors)| Some(format!("{} from round {round}", find(vectors)?)))
    };
    let of_checkpoint = || {
        let mut checkpoints = run.history.kept.iter();
        checkpoints
            .find_map(|(rounds, state)| Some(format!("{} in checkpoint {rounds}", find(&state.vectors)?)))
    };
    let version = || {
        let (version, _) = run.versions.iter().find(|(_, known)| **known == digest)?;
        Some(format!("model version {version}"))
    };
    let name =
        find(&run.vectors).or_else(constants).or_else(of_round).or_else(of_checkpoint).or_else(version);
    name.unwrap_or_else(|| "a stored update".to_owned())
}

/// Loads all runs in order of submission. Marks an unfinished run as failed if one of its vectors is lost. It
/// can be resumed once the file is restored. Logs the missing vectors of all runs.
///
/// # Errors
/// Fails if the database does.
pub(crate) fn load_verified_runs(store: &Store, now_ms: u64) -> Result<Vec<RunRecord>, StoreError> {
    let mut runs = store.runs()?;
    for run in runs.iter_mut().filter(|run| !run.is_placeholder()) {
        for digest in run.digests().into_iter().filter(|digest| store.blobs().is_missing(*digest)) {
            tracing::error!(run = run.id, "{}", describe_missing(store.blobs(), run, digest));
        }
        // Hashing the vectors of all ended runs would make the start slow.
        if run.has_ended() {
            continue;
        }
        let Err(error) = verify_vectors(store.blobs(), run) else { continue };
        let reason =
            Message::new(Code::FileLost).public("problem", error).public("run", &run.id).into_public().text;
        tracing::error!(run = run.id, reason, "the run has failed");
        run.state = StoredRunState::Failed { reason: reason.clone(), cause: Some(Code::FileLost.into()) };
        let sequence = store.next_sequence(&run.id)?;
        let failed = StoredEvent {
            sequence,
            time_ms: now_ms,
            event: RunEvent::Failed { reason, cause: Some(Code::FileLost.into()) },
        };
        store.save(run, &[failed], None)?;
    }
    run_index::index_runs(store, &runs)?;
    Ok(runs)
}
