//! After a partition in which both sides have given each other up: the smaller side comes back to the larger one,
//! and takes its view. Merging the two views would evict everybody.
//!
//! So a single peer that was cut off cannot evict all others. A peer that is there but was given up is told
//! of the view. The side with fewer live members (of equally many, the one without the lowest id) takes the
//! other's view, a sponsor's round and model, and a new incarnation. An evicted life is never stored: a peer
//! that dies before it has come back hears of its eviction again.
//!
//! A peer may also have been away for too short a time to be given up, and yet the others have gone on without it. Then
//! it gives itself up: it would train all rounds that it has missed alone, while the others wait for it or after their
//! end.

use super::{
    begin_alike::FirstMarks,
    bootstrap::Bootstrap,
    context::PeerContext,
    reachability::{Contact, Reachability},
};
use gossip::machine::{Machine, Member, Membership};
use proto::peers;
use std::{
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Nobody is answered more often: two who answer each other would never end. Nor is a way back tried more often.
const PAUSE: Duration = Duration::from_millis(500);
/// A peer that comes back more rounds behind than that, or ahead, takes a sponsor's model and round. Fewer it makes up
/// for by itself, and nothing that it has trained is lost.
const BEHIND: u64 = 5;
/// Time for which an evicted peer looks for somebody who says how far the others are, before it goes on with its own
/// model. News of the eviction may arrive before the failure detector counts any other peer as reachable.
const SEARCH: Duration = Duration::from_secs(15);

/// Reaction to another peer's view of the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum View {
    /// It brings news.
    Merge,
    /// Its sender does not know what has become of its side, and is told.
    Answer,
    /// It is that of the larger side, which has given this peer up.
    Yield,
}

/// Compares the view of `me` with that of the sender `from`.
pub(super) fn compare(me: Member, mine: &Membership, from: Member, theirs: &Membership) -> View {
    // They may still know the life before of one who came back without them.
    let given_up = theirs.all().any(|(member, gone)| member.id == me.id && gone);
    let against = (theirs.is_gone(me) && !mine.is_live(from)) || (given_up && mine.is_gone(from));
    match (against, mine.is_gone(from)) {
        (true, _) if size(theirs).cmp(&size(mine)) == Ordering::Greater => View::Yield,
        (true, _) | (_, true) => View::Answer,
        _ => View::Merge,
    }
}

/// Live members; of equally many the side with the lowest id counts as the larger.
fn size(view: &Membership) -> (usize, Option<Reverse<u64>>) {
    let live = view.live();
    (live.len(), live.first().map(|member| Reverse(member.id)))
}

/// Way back of a peer that others have given up.
#[derive(Debug, Default)]
pub(super) struct PartitionRecovery {
    /// Whether this incarnation was evicted and the next one has not begun.
    evicted: bool,
    /// View of a larger side, to which this peer comes back.
    larger: Option<Membership>,
    /// Peers that were told of this peer's view, and when they last were.
    answered: BTreeMap<u64, Instant>,
    /// Last time in which this peer went on without somebody.
    apart: Option<Apart>,
    /// Peer that has gone on without this one.
    ahead: Option<u64>,
    /// Moment when nobody gave the model that is needed, or said how far the others are.
    failed: Option<Instant>,
    /// Beginning of the search for somebody who says how far the others are.
    searching_since: Option<Instant>,
}

/// Rounds that a peer does without somebody whom it cannot reach, as on one side of a cut.
#[derive(Debug)]
struct Apart {
    first: u64,
    last: u64,
    is_over: bool,
}

impl Apart {
    /// Whether a peer in that round has made up for what it was behind then. It does so by itself, since it would lose
    /// what it has trained, and for as many rounds at most.
    fn is_made_up(&self, round: u64) -> bool {
        self.is_over && round > 2 * self.last - self.first
    }
}

/// Beginning of the incarnation that follows an eviction.
pub(super) struct NextLife {
    pub(super) me: Member,
    pub(super) membership: Membership,
    pub(super) round: u64,
    /// Model to go on from.
    pub(super) model: Arc<Vec<f32>>,
    /// Whether it is a sponsor's.
    pub(super) is_sponsored: bool,
}

impl PartitionRecovery {
    pub(super) fn is_evicted(&self) -> bool {
        self.evicted
    }

    /// Notes that others have given this incarnation up.
    pub(super) fn evict(&mut self) {
        self.evicted = true;
    }

    /// Gives this incarnation up in favour of a larger side with that view.
    pub(super) fn yield_to(&mut self, larger: Membership) {
        self.larger = Some(larger);
        self.evicted = true;
    }

    /// Whether a peer may be told this one's view, which it was not told a moment ago; notes that it is.
    pub(super) fn may_answer(&mut self, id: u64) -> bool {
        let may = self.answered.get(&id).is_none_or(|at| at.elapsed() > PAUSE);
        if may {
            self.answered.insert(id, Instant::now());
        }
        may
    }

    /// Notes whether this peer, in that round, goes on without somebody whom it cannot reach.
    pub(super) fn go_on(&mut self, round: u64, is_apart: bool) {
        self.apart = match self.apart.take().filter(|apart| !apart.is_made_up(round)) {
            Some(apart) if is_apart => Some(Apart { last: round, is_over: false, ..apart }),
            Some(apart) => Some(Apart { is_over: true, ..apart }),
            None => is_apart.then_some(Apart { first: round, last: round, is_over: false }),
        };
    }

    /// Notes that this peer does not go on, but waits for the network.
    pub(super) fn stand_still(&mut self) {
        self.apart = None;
    }

    /// Whether this peer, in that round, has to join the others anew, since `by` has done `missed` rounds without it;
    /// notes who that is.
    pub(super) fn is_left_behind(&mut self, round: u64, by: u64, missed: u64) -> bool {
        let is_left_behind =
            missed > BEHIND && self.apart.as_ref().is_none_or(|apart| apart.is_made_up(round));
        if is_left_behind {
            self.ahead = Some(by);
        }
        is_left_behind
    }

    /// Finds the next incarnation of a peer whom everybody has given up: with its own model if it was only cut off,
    /// with a sponsor's if the others have gone on. `None`: nobody says at the moment whether they have, or gives a model.
    pub(super) async fn next_life(
        &mut self,
        context: &PeerContext,
        machine: &Machine<f32>,
        peers: &Reachability,
    ) -> Option<NextLife> {
        if self.failed.is_some_and(|at| at.elapsed() <= PAUSE) {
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
        let bootstrap = Bootstrap { context, first: FirstMarks::default() };
        for contact in self.sponsors(peers, old.id, &membership) {
            let asked = bootstrap.ask(&contact.name, &contact.address, old).await;
            let Some(reply) = asked.filter(|reply| reply.begun) else { continue };
            if let Some(Ok(theirs)) = reply.membership.map(proto::peers::read_membership) {
                me = me.max(theirs.next(old.id));
                // Not merged: what one knows oneself may be that one's side gave up everybody.
                if theirs.live().len() >= membership.live().len() {
                    membership = theirs;
                }
            }
            let few = BEHIND * context.mixing.repeats;
            // Where somebody has gone on without this peer, one that is as far behind has been away as well.
            if self.ahead.is_some() && reply.round <= round + few {
                continue;
            }
            is_answered = true;
            if model.is_some() && reply.round.abs_diff(round) <= few {
                is_model_missing = false;
                break;
            }
            let sponsored = bootstrap.sponsor(&contact.name, &contact.address, old).await;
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
        membership.merge(&bootstrap.alone(me));
        *self = Self { answered: std::mem::take(&mut self.answered), ..Self::default() };
        Some(NextLife { me, membership, round, model, is_sponsored })
    }

    /// Tells whether a peer that has not learned how far the others are keeps looking; the first call starts the time.
    fn is_searching(&mut self, now: Instant) -> bool {
        now - *self.searching_since.get_or_insert(now) <= SEARCH
    }

    /// Peers to ask for a model: first the one that has gone on without this peer, then members of the side to which
    /// this one comes back, last those who were given up with it.
    fn sponsors(&self, peers: &Reachability, me: u64, membership: &Membership) -> Vec<Contact> {
        let live: BTreeSet<u64> = membership.live().iter().map(|member| member.id).collect();
        let mut contacts = peers.others(me);
        contacts.sort_by_key(|contact| {
            let id = peers::id_of(&contact.name);
            (self.ahead != Some(id), !live.contains(&id))
        });
        contacts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member { id, incarnation: 7 }
    }

    /// Members 0 to 4 of which some were evicted.
    fn view(without: &[u64]) -> Membership {
        let mut view = Membership::new((0..5).map(member));
        for id in without {
            view.evict(member(*id));
        }
        view
    }

    #[test]
    fn only_who_has_not_gone_on_itself_is_left_behind() {
        let mut recovery = PartitionRecovery::default();
        assert_eq!([5, 6].map(|missed| recovery.is_left_behind(7, 1, missed)), [false, true]);
        for round in [10, 20, 30] {
            recovery.go_on(round, true);
        }
        recovery.go_on(35, false);
        let mut is_left_behind = |round| recovery.is_left_behind(round, 1, 40);
        assert_eq!([30, 50, 51].map(&mut is_left_behind), [false, false, true]);
        recovery.go_on(60, true);
        assert!(!recovery.is_left_behind(70, 1, 40), "another cut");
        recovery.stand_still();
        assert!(recovery.is_left_behind(70, 1, 40));
    }

    #[test]
    fn an_evicted_peer_looks_for_the_others_before_it_goes_on_alone() {
        let (mut recovery, began) = (PartitionRecovery::default(), Instant::now());
        let is_searching = [0, 1, 2, 3].map(|halves| recovery.is_searching(began + SEARCH / 2 * halves));
        assert_eq!(is_searching, [true, true, true, false]);
    }

    #[test]
    fn the_smaller_side_yields_and_news_are_merged() {
        let (large, small) = (view(&[3, 4]), view(&[0, 1, 2]));
        assert_eq!(compare(member(3), &small, member(0), &large), View::Yield);
        assert_eq!(compare(member(0), &large, member(3), &small), View::Answer);
        // If both sides are equal, that with the lowest id goes on.
        let (low, high) = (view(&[2, 3, 4]), view(&[0, 1, 4]));
        assert_eq!(compare(member(3), &high, member(0), &low), View::Yield);
        assert_eq!(compare(member(0), &low, member(3), &high), View::Answer);
        // So do those who came back to each other in between, of which the other side has not heard.
        let (mut again, of_2) = (high.clone(), |incarnation| Member { id: 2, incarnation });
        again.evict(of_2(7));
        again.admit(of_2(8));
        assert_eq!(compare(of_2(8), &again, member(0), &low), View::Yield);
        assert_eq!(compare(member(0), &low, of_2(8), &again), View::Answer);
        // Given up by its own side.
        assert_eq!(compare(member(3), &view(&[]), member(0), &large), View::Merge);
        // An evicted one that has slept through it is told, and believes it.
        assert_eq!(compare(member(0), &large, member(3), &view(&[])), View::Answer);
        // One that has come back already tells the view to which it came back.
        let mut back = large.clone();
        back.admit(Member { id: 4, incarnation: 8 });
        assert_eq!(compare(member(0), &large, Member { id: 4, incarnation: 8 }, &back), View::Merge);
        // A newcomer of the other side speaks for it.
        let mut joined = small.clone();
        joined.admit(member(9));
        assert_eq!(compare(member(0), &large, member(9), &joined), View::Answer);
    }
}
