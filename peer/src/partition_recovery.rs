//! Recovers from a network partition in which each side has evicted the other.
//!
//! Merging the two membership views would evict every peer, so the smaller side rejoins the larger one. This
//! also stops one isolated peer from evicting all others. A tie goes to the side with the lowest id. A
//! reachable but evicted peer is sent the current view. It adopts that view, a sponsor's round and model, and
//! a new incarnation. An evicted state is never persisted, so a peer that crashes before rejoining learns of
//! its eviction again.
//!
//! A peer that stood still while the others trained rejoins in the same way, so that its old model is dropped. A peer that
//! is only slow does not. Its state machine catches up by itself.

use super::{
    bootstrap::PeerBootstrap,
    context::PeerContext,
    initial_hashes::InitialTensorHashes,
    reachability::{PeerContact, Reachability},
};
use gossip::machine::{CURRENT_ROUNDS, Envelope, Member, Membership, MessageBody, PeerMachine};
use proto::peers;
use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Minimum interval between replies to the same peer, which prevents reply loops, and between attempts to
/// rejoin.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A peer whose round has not changed for this long may have been absent. In faster rounds, lagging is normal.
const STANDSTILL: Duration = Duration::from_secs(2);
/// Number of rounds after a standstill or a restart in which a peer may still learn that it was left behind.
const ROUNDS_AFTER_ABSENCE: u32 = 3;
/// Time that an evicted peer spends looking for the others' round before it continues with its own model.
/// News of the eviction may arrive before the failure detector counts any other peer as reachable.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// Reaction to another peer's view of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ViewAction {
    /// Merge the view into this peer's view.
    Merge,
    /// The sender's view is outdated, so reply with this peer's view.
    Answer,
    /// Adopt the view, because it comes from a larger side that has evicted this peer.
    Yield,
}

/// Compares the view of `me` with that of the sender `from`.
pub(crate) fn compare_views(me: Member, mine: &Membership, from: Member, theirs: &Membership) -> ViewAction {
    // Compare by id, because they may only know an earlier incarnation of this peer.
    let given_up = theirs.all().any(|(member, gone)| member.id == me.id && gone);
    let against = (theirs.is_gone(me) && !mine.is_live(from)) || (given_up && mine.is_gone(from));
    match (against, mine.is_gone(from)) {
        (true, _) if size(theirs).cmp(&size(mine)) == Ordering::Greater => ViewAction::Yield,
        (true, _) | (_, true) => ViewAction::Answer,
        _ => ViewAction::Merge,
    }
}

/// Returns a sort key for the size of a side: the number of live members, with ties won by the lowest id.
fn size(view: &Membership) -> (usize, Option<Reverse<u64>>) {
    let live = view.live();
    (live.len(), live.first().map(|member| Reverse(member.id)))
}

/// State for rejoining the run after an eviction.
#[derive(Debug, Default)]
pub(crate) struct PartitionRecovery {
    /// Whether this incarnation was evicted and the next one has not started yet.
    evicted: bool,
    /// View of the larger side that this peer will rejoin.
    larger: Option<Membership>,
    /// Time at which each peer was last sent this peer's view.
    answered: BTreeMap<u64, Instant>,
    /// Time of the last failed attempt to get a model or the others' round.
    failed: Option<Instant>,
    /// Start of the search for a peer that reports the others' round.
    searching_since: Option<Instant>,
    /// The member that has shown this peer to be left behind, and its step.
    ahead: Option<(u64, u64)>,
    /// The time of the last change of round, and the number of changes since the last standstill.
    steady: Option<(Instant, u32)>,
}

/// Initial state of the incarnation that follows an eviction.
pub(crate) struct NextIncarnation {
    pub(crate) me: Member,
    pub(crate) membership: Membership,
    pub(crate) round: u64,
    /// Model to continue from.
    pub(crate) model: Arc<Vec<f32>>,
    /// Whether the model came from a sponsor.
    pub(crate) is_sponsored: bool,
}

impl PartitionRecovery {
    /// Creates the state of a peer whose model is current, or of one that resumes with a stored model.
    pub(crate) fn new(is_current: bool) -> Self {
        Self { steady: is_current.then(|| (Instant::now(), ROUNDS_AFTER_ABSENCE)), ..Self::default() }
    }

    fn steady_rounds(&self) -> u32 {
        self.steady.filter(|(at, _)| at.elapsed() < STANDSTILL).map_or(0, |(_, rounds)| rounds)
    }

    pub(crate) fn note_round(&mut self) {
        self.steady = Some((Instant::now(), self.steady_rounds().saturating_add(1)));
    }

    /// Returns whether this peer's model is outdated, as far as the messages up to this one show. If so, it must rejoin.
    pub(crate) fn is_left_behind(
        &mut self,
        context: &PeerContext,
        machine: &PeerMachine<f32>,
        message: &Envelope<f32>,
    ) -> bool {
        // Waiting for a member that lags, such as the slower side of a partition, is not an absence.
        if sender_lags(machine, message) {
            self.steady = Some((Instant::now(), self.steady_rounds()));
        }
        if self.ahead.is_none() && self.steady_rounds() < ROUNDS_AFTER_ABSENCE {
            let step =
                machine.left_behind_at(message).filter(|step| !has_better_model(context, machine, *step));
            self.ahead = step.map(|step| (message.from.id, step));
            self.evicted |= self.ahead.is_some();
        }
        self.ahead.is_some()
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.evicted
    }

    /// Records that this incarnation was evicted.
    pub(crate) fn evict(&mut self) {
        self.evicted = true;
    }

    /// Evicts this incarnation in order to rejoin the larger side with this view.
    pub(crate) fn yield_to(&mut self, larger: Membership) {
        self.larger = Some(larger);
        self.evicted = true;
    }

    /// Returns whether this peer's view may be sent to `id` again, and records the time if so.
    pub(crate) fn may_answer(&mut self, id: u64) -> bool {
        let may = self.answered.get(&id).is_none_or(|at| at.elapsed() > RETRY_INTERVAL);
        if may {
            self.answered.insert(id, Instant::now());
        }
        may
    }

    /// Builds the next incarnation of an evicted peer. It keeps its own model if it is still close to the
    /// others' round, and otherwise takes a sponsor's. Returns `None` if no peer can currently provide the
    /// round or a model.
    pub(crate) async fn next_incarnation(
        &mut self,
        context: &PeerContext,
        machine: &PeerMachine<f32>,
        peers: &Reachability,
    ) -> Option<NextIncarnation> {
        if self.failed.is_some_and(|at| at.elapsed() <= RETRY_INTERVAL) {
            return None;
        }
        let old = machine.me();
        let own = machine.membership();
        let mut membership = self.larger.clone().unwrap_or_else(|| own.clone());
        let mut me = membership.next(old.id).max(own.next(old.id));
        let mut round = machine.round();
        let mut model = machine.model();
        let mut is_sponsored = false;
        let mut is_model_missing = model.is_none();
        let mut is_answered = false;
        let bootstrap = PeerBootstrap { context, first: InitialTensorHashes::default() };
        for contact in sponsors(peers, machine, &membership, self.ahead.map(|(id, _)| id)) {
            let asked = bootstrap.query_peer(&contact.name, &contact.address, old).await;
            let few = CURRENT_ROUNDS * context.mixing.repeats;
            let is_current = |round: u64| self.ahead.is_none_or(|(_, step)| round + few >= step);
            let Some(reply) = asked.filter(|reply| reply.begun && is_current(reply.round)) else { continue };
            if let Some(Ok(theirs)) = reply.membership.map(proto::peers::read_membership) {
                bootstrap.retire(&contact.name, &contact.address, &theirs, old.id).await;
                me = me.max(theirs.next(old.id));
                // Replace the view instead of merging, because this side may have evicted all the others.
                if theirs.live().len() >= membership.live().len() {
                    membership = theirs;
                }
            }
            is_answered = true;
            if model.is_some() && reply.round.abs_diff(round) <= few {
                is_model_missing = false;
                break;
            }
            if !machine.may_send(peers::peer_id(&contact.name), old.id)
                || (model.is_some() && has_better_model(context, machine, reply.round))
            {
                // No peer with an edge to this one has a better model, so only the round is adopted.
                round = reply.round;
                break;
            }
            let sponsored = bootstrap.fetch_from_sponsor(&contact.name, &contact.address, old).await;
            is_model_missing = sponsored.is_none();
            if let Some((theirs, sponsored)) = sponsored {
                (round, model, is_sponsored) = (theirs, Some(Arc::new(sponsored)), true);
                break;
            }
        }
        if is_answered {
            self.searching_since = None;
        }
        is_model_missing |= !is_answered && self.is_searching(Instant::now());
        let Some(model) = model.filter(|_| !is_model_missing) else {
            self.failed = Some(Instant::now());
            return None;
        };
        membership.merge(&bootstrap.sole_membership(me));
        if let Some((_, step)) = self.ahead.filter(|_| !is_sponsored) {
            // Otherwise the next message would end this incarnation too.
            round = round.max(step - step % context.mixing.repeats);
        }
        *self = Self { answered: std::mem::take(&mut self.answered), ..Self::new(true) };
        Some(NextIncarnation { me, membership, round, model, is_sponsored })
    }

    /// Returns whether to keep looking for the others' round. The first call starts the timer.
    fn is_searching(&mut self, now: Instant) -> bool {
        now - *self.searching_since.get_or_insert(now) <= SEARCH_TIMEOUT
    }
}

fn sender_lags(machine: &PeerMachine<f32>, message: &Envelope<f32>) -> bool {
    let step = match &message.body {
        MessageBody::Transfer(transfer) => transfer.round,
        MessageBody::Progress { round } => *round,
        _ => return false,
    };
    step.saturating_add(CURRENT_ROUNDS) < machine.round()
}

/// Returns whether this peer's model is nearer to the answer than that of members at `step`. That is so if it holds most
/// of the examples, and has trained for longer than it was absent.
fn has_better_model(context: &PeerContext, machine: &PeerMachine<f32>, step: u64) -> bool {
    let (membership, me) = (machine.membership(), machine.me());
    let others = membership.live().into_iter().filter(|member| member.id != me.id);
    let others: u64 = others.map(|member| membership.examples(member)).fold(0, u64::saturating_add);
    let view = context.shared.view();
    context.mixing.config.weighted && view.examples > others && !view.is_copy && 2 * machine.round() >= step
}

/// Returns candidate sponsors. Peers that may send to this one come first, and among them the one that is `ahead` and
/// the members of the side being rejoined.
fn sponsors(
    peers: &Reachability,
    machine: &PeerMachine<f32>,
    membership: &Membership,
    ahead: Option<u64>,
) -> Vec<PeerContact> {
    let me = machine.me().id;
    let live: BTreeSet<u64> = membership.live().iter().map(|member| member.id).collect();
    let mut contacts = peers.others(me);
    contacts.sort_by_key(|contact| {
        let id = peers::peer_id(&contact.name);
        (!machine.may_send(id, me), ahead != Some(id), !live.contains(&id))
    });
    contacts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member { id, incarnation: 7 }
    }

    /// Builds a view of members 0 to 4, with those in `without` evicted.
    fn view(without: &[u64]) -> Membership {
        let mut view = Membership::new((0..5).map(member));
        for id in without {
            view.evict(member(*id));
        }
        view
    }

    #[test]
    fn an_evicted_peer_looks_for_the_others_before_continuing_alone() {
        let (mut recovery, started) = (PartitionRecovery::default(), Instant::now());
        let is_searching =
            [0, 1, 2, 3].map(|halves| recovery.is_searching(started + SEARCH_TIMEOUT / 2 * halves));
        assert_eq!(is_searching, [true, true, true, false]);
    }

    #[test]
    fn the_smaller_partition_yields_and_membership_views_are_merged() {
        let (large, small) = (view(&[3, 4]), view(&[0, 1, 2]));
        assert_eq!(compare_views(member(3), &small, member(0), &large), ViewAction::Yield);
        assert_eq!(compare_views(member(0), &large, member(3), &small), ViewAction::Answer);
        // If the sides are the same size, the one with the lowest id wins.
        let (low, high) = (view(&[2, 3, 4]), view(&[0, 1, 4]));
        assert_eq!(compare_views(member(3), &high, member(0), &low), ViewAction::Yield);
        assert_eq!(compare_views(member(0), &low, member(3), &high), ViewAction::Answer);
        // The same holds for a peer with a new incarnation that the other side has not seen.
        let (mut again, of_2) = (high.clone(), |incarnation| Member { id: 2, incarnation });
        again.evict(of_2(7));
        again.admit(of_2(8));
        assert_eq!(compare_views(of_2(8), &again, member(0), &low), ViewAction::Yield);
        assert_eq!(compare_views(member(0), &low, of_2(8), &again), ViewAction::Answer);
        // A peer evicted by its own side merges the view.
        assert_eq!(compare_views(member(3), &view(&[]), member(0), &large), ViewAction::Merge);
        // A peer that missed its eviction is sent the current view.
        assert_eq!(compare_views(member(0), &large, member(3), &view(&[])), ViewAction::Answer);
        // A peer that has already rejoined sends the view that it adopted.
        let mut back = large.clone();
        back.admit(Member { id: 4, incarnation: 8 });
        assert_eq!(
            compare_views(member(0), &large, Member { id: 4, incarnation: 8 }, &back),
            ViewAction::Merge
        );
        // A new member of the other side is treated as part of that side.
        let mut joined = small.clone();
        joined.admit(member(9));
        assert_eq!(compare_views(member(0), &large, member(9), &joined), ViewAction::Answer);
    }
}
