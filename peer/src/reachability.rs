//! Tracks which peers are reachable, and for how long the others have not been.
//!
//! Gossip shows that a peer is alive, but only direct calls show that it is reachable from here. If calls to
//! a peer fail for `cohort.rejoin_s`, this peer stops waiting for it. It remains a member as long as gossip reports it
//! alive.
//!
//! An isolated peer loses all the others, but notices one at a time. A peer is therefore only suspected if
//! there is a witness: another peer that has answered since the silence began. Without a witness, this peer
//! waits instead of finishing the run alone.

use super::{failure_detector::FailureDetector, outbox::Outbox, serve::SharedPeerState};
use gossip::machine::{Member, Membership};
use proto::peers;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};
use tokio::time::Instant;

/// Duration of failed calls after which a peer counts as absent, even if gossip reports it alive.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that an isolated peer waits for the network before it assumes that the others are gone.
const CUT_OFF_MAX: Duration = Duration::from_mins(10);
/// Extra time before evicting a peer that this process has never reached, because it may have just started.
const GRACE: Duration = Duration::from_secs(15);

/// Margin after the start of a silence. A call that started within it may have succeeded before the network
/// failed.
const WITNESS_MARGIN: Duration = Duration::from_secs(1);

/// Name and address of a peer.
#[derive(Debug, Clone)]
pub(crate) struct PeerContact {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
}

/// One peer's view of which other peers are reachable.
pub(crate) struct Reachability {
    detector: FailureDetector,
    /// Time for which rounds wait for an absent peer.
    rejoin: Duration,
    /// Time for which a peer may be unreachable before it is evicted.
    timeout: Duration,
    /// Peers that have been seen at least once, by id.
    contacts: BTreeMap<u64, PeerContact>,
    reachable: BTreeSet<u64>,
    /// Peers that have gone silent, and since when.
    missing: BTreeMap<u64, Instant>,
    /// Peers that this peer no longer waits for.
    suspected: BTreeSet<u64>,
    /// Time since which this peer has reached no other peer.
    cut_off_since: Option<Instant>,
    /// Whether the wait for the network has timed out.
    is_left_alone: bool,
}

/// Returns whether another peer has answered a call that started well after `id` went silent.
fn has_answered_since(since: Instant, id: u64, answers: &[(u64, Option<Instant>)]) -> bool {
    let is_later = |at: &Option<Instant>| at.is_some_and(|at| at > since + WITNESS_MARGIN);
    answers.iter().any(|(other, at)| *other != id && is_later(at))
}

impl Reachability {
    /// Creates a tracker that knows no peers until the first [`Self::refresh`].
    pub(crate) fn new(detector: FailureDetector, rejoin: Duration, timeout: Duration) -> Self {
        Self {
            detector,
            rejoin: rejoin.min(timeout),
            timeout,
            contacts: BTreeMap::new(),
            reachable: BTreeSet::new(),
            missing: BTreeMap::new(),
            suspected: BTreeSet::new(),
            cut_off_since: None,
            is_left_alone: false,
        }
    }

    /// Gets the live peers from the failure detector and passes their addresses to the outbox.
    pub(crate) async fn refresh(&mut self, me: u64, shared: &SharedPeerState, outbox: &mut Outbox) {
        let mut live = self.detector.live().await;
        live.retain(|name, _| !shared.certificates.is_revoked(name));
        self.reachable.clear();
        for (name, address) in live {
            let id = peers::peer_id(&name);
            self.reachable.insert(id);
            if id != me {
                outbox.set_address(&name, &address.to_string());
            }
            self.contacts.insert(id, PeerContact { name, address });
        }
    }

    /// Returns whether this peer appears to be isolated, because it reaches none of several others. It then
    /// waits for the network instead of finishing the run alone.
    pub(crate) fn is_cut_off(&mut self, others: &[Member], finished: bool) -> bool {
        let reaches_one = others.iter().any(|member| self.reachable.contains(&member.id));
        self.is_left_alone = false;
        if reaches_one || finished || others.len() < 2 {
            if self.cut_off_since.take().is_some() && reaches_one {
                tracing::info!("others can be reached again");
            }
            return false;
        }
        let since = *self.cut_off_since.get_or_insert_with(|| {
            tracing::warn!(others = others.len(), "no other peer is reachable; waiting for the network");
            Instant::now()
        });
        self.is_left_alone = since.elapsed() > CUT_OFF_MAX;
        !self.is_left_alone
    }

    /// Returns whether another peer has answered since `id` went silent, or the wait for the network has
    /// timed out. `answers` holds the start time of each other peer's last answered call.
    pub(crate) fn has_witness(&self, id: u64, silence: Duration, answers: &[(u64, Option<Instant>)]) -> bool {
        let started = Instant::now().checked_sub(silence);
        let since = started.into_iter().chain(self.missing.get(&id).copied()).min();
        self.is_left_alone || since.is_some_and(|since| has_answered_since(since, id, answers))
    }

    /// Clears all suspicions and returns the peers that were suspected. While this peer is isolated, silence
    /// is no evidence against them.
    pub(crate) fn clear_suspicions(&mut self, others: &[Member]) -> Vec<u64> {
        self.missing.clear();
        others.iter().map(|member| member.id).filter(|id| self.suspected.remove(id)).collect()
    }

    /// Updates the status of a member whose calls have failed for `silence`. Returns whether it is suspected,
    /// if that changed. A new suspicion requires a witness.
    pub(crate) fn update_suspicion(
        &mut self,
        id: u64,
        silence: Duration,
        is_confirmed: bool,
    ) -> Option<bool> {
        if self.reachable.contains(&id) {
            self.missing.remove(&id);
            let why = "other peers report it alive, but calls to it fail";
            let is_silent =
                silence > SILENCE_TIMEOUT.max(self.rejoin) && (is_confirmed || self.suspected.contains(&id));
            return self.suspect(id, is_silent, why);
        }
        let since = *self.missing.entry(id).or_insert_with(Instant::now);
        // A newly started peer has no contacts yet. It must wait for them, or it would train alone.
        let has_waited = if self.contacts.contains_key(&id) {
            since.elapsed().max(silence) >= self.rejoin
        } else {
            since.elapsed() > self.timeout
        };
        if is_confirmed && has_waited {
            return self.suspect(id, true, "it cannot be reached");
        }
        None
    }

    /// Sets or clears a suspicion. Returns the new status if it changed.
    fn suspect(&mut self, id: u64, suspected: bool, why: &str) -> Option<bool> {
        let changed = if suspected { self.suspected.insert(id) } else { self.suspected.remove(&id) };
        if !changed {
            return None;
        }
        let peer = self.name_of(id);
        if suspected {
            tracing::warn!(peer, why, "no longer waiting for this peer");
        } else {
            tracing::info!(peer, "can be reached again");
        }
        Some(suspected)
    }

    /// Returns whether a member has been missing long enough to be evicted, and stops tracking it if so.
    pub(crate) fn should_evict(&mut self, id: u64) -> bool {
        let Some(since) = self.missing.get(&id) else { return false };
        let grace = if self.contacts.contains_key(&id) { Duration::ZERO } else { GRACE };
        if since.elapsed() <= self.timeout + grace {
            return false;
        }
        tracing::warn!(peer = self.name_of(id), "evicted");
        self.missing.remove(&id);
        self.suspected.remove(&id);
        true
    }

    /// Clears the missing and suspected peers, for a new incarnation of this peer.
    pub(crate) fn start_over(&mut self) {
        self.missing.clear();
        self.suspected.clear();
    }

    /// Returns a peer that is reachable but was evicted, and may have continued in another partition. `turn`
    /// rotates through such peers.
    pub(crate) fn reachable_evicted_peer(&self, membership: &Membership, turn: usize) -> Option<Member> {
        let there = |(member, gone): &(Member, bool)| *gone && self.reachable.contains(&member.id);
        let members: Vec<Member> = membership.all().filter(there).map(|(member, _)| member).collect();
        members.get(turn % members.len().max(1)).copied()
    }

    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        self.reachable.contains(&id)
    }

    /// Returns whether a peer is alive and answers calls, which have failed for `silence`.
    pub(crate) fn responds(&self, id: u64, silence: Duration) -> bool {
        self.is_reachable(id) && silence <= SILENCE_TIMEOUT
    }

    pub(crate) fn contact(&self, id: u64) -> Option<&PeerContact> {
        self.contacts.get(&id)
    }

    /// Returns the reachable peers other than `me`.
    pub(crate) fn others(&self, me: u64) -> Vec<PeerContact> {
        let others = self.reachable.iter().filter(|id| **id != me);
        others.filter_map(|id| self.contacts.get(id).cloned()).collect()
    }

    /// Returns the ids of all peers that have been seen at least once.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.contacts.keys().copied()
    }

    /// Returns a peer's name, or its id in hexadecimal if the name is unknown.
    pub(crate) fn name_of(&self, id: u64) -> String {
        self.contacts.get(&id).map_or_else(|| format!("{id:016x}"), |contact| contact.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_peer_that_answered_after_the_cut_confirms_a_failure() {
        let (cut, later) = (Instant::now(), Instant::now() + WITNESS_MARGIN * 2);
        let is_confirmed = |answers: &[(u64, Option<Instant>)]| has_answered_since(cut, 1, answers);
        assert!(
            !is_confirmed(&[(1, None), (2, Some(cut)), (3, None)]),
            "all were cut off in the same moment"
        );
        assert!(!is_confirmed(&[(1, Some(later))]), "nobody is a witness of its own absence");
        assert!(is_confirmed(&[(1, None), (2, Some(later)), (3, None)]));
    }
}
