//! Saves a job two round trips: small vectors are sent ahead of it, and a small upload need not wait for `Ready`.
//!
//! Both use the coordinator's memory before it can refuse, so each worker gets an equal share of `upload_memory_mib`. A relay
//! downloads each vector once for its region, so its workers get no hints.

use crate::run::actor::RunActor;
use bytes::Bytes;
use proto::{
    digest::Digest,
    limits::WINDOW_BYTES,
    v1::{CoordinatorMessage, InlineVector, JobHints, VectorRef, coordinator_message::Body},
};
use std::collections::{BTreeMap, BTreeSet};

/// The most bytes of vectors before one job, because the session's later messages wait behind them.
const INLINE_BYTES: u64 = 128 << 10;

/// The vectors that workers have been sent with their jobs.
#[derive(Debug, Default)]
pub(crate) struct InlineVectors {
    /// The number of each worker's session, and the vectors of its latest jobs, which it has cached.
    sent: BTreeMap<String, (Option<u64>, BTreeSet<Digest>)>,
    /// The vectors of the latest job, which the next worker probably needs too.
    loaded: BTreeMap<Digest, Bytes>,
}

impl InlineVectors {
    /// Forgets what a worker has if `session` is a new one, because the worker may have restarted. A run that starts
    /// while a worker connects hears of the same session twice.
    pub(crate) fn note_session(&mut self, worker: &str, session: Option<u64>) {
        if self.sent.get(worker).is_some_and(|(known, _)| *known != session) {
            self.sent.remove(worker);
        }
    }
}

pub(super) fn takes_hints(actor: &RunActor, worker: &str) -> bool {
    actor.parts.fleet.session_number(worker).is_some() && !actor.parts.fleet.is_relayed(worker)
}

/// Sends the hints for a message, if it is a job that they would speed up.
pub(crate) fn send(actor: &mut RunActor, worker: &str, job: &Body) {
    let (vectors, is_training): (Vec<&VectorRef>, _) = match job {
        Body::Assignment(job) => (job.vectors.iter().collect(), true),
        Body::Evaluate(job) => (job.model.iter().chain(&job.buffers).collect(), false),
        _ => return,
    };
    // With many runs, further messages could overflow the session's queue.
    if !takes_hints(actor, worker) || !actor.parts.fleet.is_queue_short(worker) {
        return;
    }
    let share =
        ((actor.parts.config.upload_memory_mib as u64) << 20) / actor.machine.members().len().max(1) as u64;
    let limit = share.min(WINDOW_BYTES.into());
    let is_early = is_training && actor.shared.wire_words() as u64 * 4 <= limit;
    // Only the worker knows which form of a compressed model it needs.
    let is_compressed = actor.shared.plan.algorithm().is_some_and(|algorithm| algorithm.packed().is_some())
        || vectors.iter().any(|vector| vector.encoded.is_some());
    let is_small = vectors.iter().map(|vector| vector.length * 4).sum::<u64>() <= share.min(INLINE_BYTES);
    let vectors =
        if is_small && !is_compressed { load(actor, worker, &vectors, is_training) } else { Vec::new() };
    if is_early || !vectors.is_empty() {
        let early_upload_bytes = if is_early { limit } else { 0 };
        let hints = JobHints { run: actor.shared.id.clone(), vectors, early_upload_bytes };
        actor.parts.fleet.send(worker, CoordinatorMessage { body: Some(Body::Hints(hints)) });
    }
}

/// Reads the vectors that the worker lacks, and counts them as downloaded. One that cannot be read is left to `Fetch`.
fn load(actor: &mut RunActor, worker: &str, vectors: &[&VectorRef], is_training: bool) -> Vec<InlineVector> {
    let RunActor { inline: InlineVectors { sent, loaded }, parts, shared, .. } = actor;
    let named: BTreeSet<Digest> =
        vectors.iter().filter_map(|vector| Digest::from_bytes(&vector.digest).ok()).collect();
    let (_, sent) = sent
        .entry(worker.to_owned())
        .or_insert_with(|| (parts.fleet.session_number(worker), BTreeSet::new()));
    loaded.retain(|digest, _| named.contains(digest));
    let mut inline = Vec::new();
    for digest in named.difference(sent) {
        let read =
            || Some(Bytes::copy_from_slice(&parts.store.blobs().reader(*digest).ok()??.chunk(0).ok()??.data));
        let Some(data) = loaded.get(digest).cloned().or_else(read) else { continue };
        loaded.insert(*digest, data.clone());
        shared.bytes_down.fetch_add(data.len() as u64, std::sync::atomic::Ordering::Relaxed);
        inline.push(InlineVector { digest: digest.0.to_vec(), data });
    }
    if is_training {
        sent.clear();
    }
    sent.extend(named);
    inline
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_session_gets_its_vectors_again() {
        let mut inline = InlineVectors::default();
        inline.sent.insert("a".to_owned(), (Some(1), BTreeSet::new()));
        inline.note_session("a", Some(1));
        assert!(inline.sent.contains_key("a"));
        inline.note_session("a", Some(2));
        assert!(inline.sent.is_empty());
    }
}
