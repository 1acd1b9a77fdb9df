//! Decides when a peer with `until_done` may exit.
//!
//! All other members must have completed all rounds, and have had time to learn that this peer has too.

use super::{
    bootstrap::PeerBootstrap,
    context::PeerContext,
    initial_hashes::InitialTensorHashes,
    reachability::{PeerContact, Reachability},
};
use gossip::machine::{Member, PeerMachine};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

/// Interval between polls of members that have not completed all rounds.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time to stay reachable so that the others can poll this peer. A peer that misses it waits until it evicts
/// this one.
const LINGER: Duration = Duration::from_secs(3);

/// Tracks which other members have completed all rounds.
#[derive(Debug, Default)]
pub(super) struct CompletionTracker {
    done: Arc<Mutex<BTreeSet<u64>>>,
    questions: JoinSet<()>,
    asked: Option<Instant>,
    /// Time at which all members were found to be complete.
    all_since: Option<Instant>,
}

impl CompletionTracker {
    /// Returns whether this peer, which has completed all rounds, may exit. Polls the others until it may.
    pub(super) fn is_done_everywhere(
        &mut self,
        context: &Arc<PeerContext>,
        machine: &PeerMachine<f32>,
        peers: &Reachability,
    ) -> bool {
        let me = machine.me();
        let done = lock(&self.done).clone();
        let live = machine.membership().live();
        let unknown: Vec<u64> =
            live.iter().map(|member| member.id).filter(|id| *id != me.id && !done.contains(id)).collect();
        if unknown.is_empty() {
            return self.all_since.get_or_insert_with(Instant::now).elapsed() > LINGER;
        }
        self.all_since = None;
        if self.asked.is_none_or(|asked| asked.elapsed() > POLL_INTERVAL) {
            self.asked = Some(Instant::now());
            // Cancel unanswered requests and send them again.
            self.questions = JoinSet::new();
            for id in unknown {
                if let Some(contact) = peers.contact(id).cloned() {
                    self.poll_progress(Arc::clone(context), me, id, contact);
                }
            }
        }
        false
    }

    /// Asks a member for its round in the background, because that member may be polling this peer too.
    fn poll_progress(&mut self, context: Arc<PeerContext>, me: Member, id: u64, contact: PeerContact) {
        let done = Arc::clone(&self.done);
        self.questions.spawn(async move {
            let total_steps = context.spec.rounds * context.mixing.repeats;
            let bootstrap = PeerBootstrap { context: &context, first: InitialTensorHashes::default() };
            let reply = bootstrap.query_peer(&contact.name, &contact.address, me).await;
            if reply.is_some_and(|reply| reply.begun && reply.round >= total_steps) {
                lock(&done).insert(id);
            }
        });
    }
}

fn lock(done: &Mutex<BTreeSet<u64>>) -> MutexGuard<'_, BTreeSet<u64>> {
    done.lock().unwrap_or_else(PoisonError::into_inner)
}
