//! The agreement on one final model, as a pure function of the members' votes.
//!
//! This is single-decree Paxos (Lamport 1998) over published states. The member with the first name opens a ballot.
//! When all current members have promised, it proposes the candidate with the highest ballot that any of them has
//! accepted, or else computes one. A member stores the candidate's weights before it accepts. The candidate is final
//! once all current members have accepted it.
//!
//! Each step also needs the run's quorum, and a majority of the members at the first ballot. A member that returns after
//! the others have gone therefore waits, instead of choosing a second model.

use super::result::{Contribution, FinalModel, SiteScores};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An attempt to agree. Ballots are ordered by their number and then by their leader.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Ballot {
    number: u64,
    leader: String,
    /// The members at the first ballot.
    pub(super) electorate: BTreeSet<String>,
}

/// A member's part in the final step. It is stored before it is published.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Vote {
    /// Set once the member has done all rounds.
    pub(super) contribution: Option<Contribution>,
    /// Whether the member has trained in the last round.
    pub(super) trained_last: bool,
    pub(super) promised: Option<Ballot>,
    pub(super) accepted: Option<(Ballot, FinalModel)>,
    /// The member's scores of the final model.
    pub(super) scores: Option<SiteScores>,
    /// Whether the member has the final model and its pooled metrics.
    pub(super) is_done: bool,
}

impl Vote {
    /// Returns whether the member has promised a ballot that has no candidate yet.
    pub(crate) fn awaits_candidate(&self) -> bool {
        self.promised.as_ref().is_some_and(|ballot| self.candidate_of(ballot).is_none())
    }

    fn candidate_of(&self, ballot: &Ballot) -> Option<&FinalModel> {
        self.accepted.as_ref().filter(|(of, _)| of == ballot).map(|(_, candidate)| candidate)
    }
}

/// What a member does next.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    Wait,
    /// Too few of the electorate are left. These are the absent ones.
    NoMajority(Vec<String>),
    Promise(Ballot),
    /// Compute a candidate, and accept it in the promised ballot.
    Compute,
    /// Fetch this candidate from the named member, and accept it in the promised ballot.
    Accept(String, FinalModel),
    Decide(FinalModel),
}

/// Returns the next step of `me`. `votes` has every current member, including `me`, and may be outdated for the others.
pub(super) fn next_step(me: &str, votes: &BTreeMap<String, Vote>, quorum: usize) -> Step {
    if votes.len() < quorum || votes.values().any(|vote| vote.contribution.is_none()) {
        return Step::Wait;
    }
    let (own, leads) = (&votes[me], votes.keys().next().is_some_and(|first| first == me));
    let open = |number, electorate| Step::Promise(Ballot { number, leader: me.to_owned(), electorate });
    let Some(ballot) = votes.values().filter_map(|vote| vote.promised.as_ref()).max() else {
        return if leads { open(0, votes.keys().cloned().collect()) } else { Step::Wait };
    };
    let absent: Vec<String> =
        ballot.electorate.iter().filter(|name| !votes.contains_key(*name)).cloned().collect();
    // Of two halves, the one with the first name counts as the majority.
    if 2 * absent.len() + usize::from(absent.first() == ballot.electorate.first()) > ballot.electorate.len() {
        return Step::NoMajority(absent);
    }
    if own.promised.as_ref() != Some(ballot) {
        return Step::Promise(ballot.clone());
    }
    if let Some((holder, candidate)) =
        votes.iter().find_map(|(name, vote)| Some((name, vote.candidate_of(ballot)?)))
    {
        return match own.candidate_of(ballot) {
            None => Step::Accept(holder.clone(), candidate.clone()),
            Some(own) if votes.values().all(|vote| vote.candidate_of(ballot) == Some(own)) => {
                Step::Decide(own.clone())
            }
            Some(_) => Step::Wait,
        };
    }
    if leads && ballot.leader != me {
        return open(ballot.number.saturating_add(1), ballot.electorate.clone());
    }
    if !leads || votes.values().any(|vote| vote.promised.as_ref() != Some(ballot)) {
        return Step::Wait;
    }
    let accepted = votes.iter().filter_map(|(name, vote)| Some((name, vote.accepted.as_ref()?)));
    accepted
        .max_by_key(|(_, (ballot, _))| ballot)
        .map_or(Step::Compute, |(holder, (_, candidate))| Step::Accept(holder.clone(), candidate.clone()))
}

/// Returns the other members that are still training, or else those that are behind `me` in the agreement.
pub(super) fn awaited<'a>(me: &str, votes: &'a BTreeMap<String, Vote>) -> Vec<&'a String> {
    let stage = |vote: &Vote| (vote.contribution.is_some(), vote.promised.clone(), vote.accepted.is_some());
    let earliest = votes.values().map(stage).min();
    votes
        .iter()
        .filter(|(name, vote)| *name != me && Some(stage(vote)) == earliest)
        .map(|(name, _)| name)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::digest::Digest;

    /// Members whose copies of each other's votes may be outdated.
    struct Members {
        views: Vec<Vec<Vote>>,
        decided: BTreeMap<usize, Digest>,
        computed: u64,
    }

    impl Members {
        fn new(count: usize) -> Self {
            let ready = Vote { contribution: Some(Contribution::default()), ..Vote::default() };
            Self { views: vec![vec![ready; count]; count], decided: BTreeMap::new(), computed: 0 }
        }

        /// Lets `me` act. The bit masks select the members that it counts as live, and those that it hears from.
        fn act(&mut self, me: usize, live: u64, heard: u64, quorum: usize) -> Step {
            let count = self.views.len();
            let selected =
                move |mask: u64| (0..count).filter(move |other| *other == me || mask >> other & 1 == 1);
            for other in selected(heard) {
                self.views[me][other] = self.views[other][other].clone();
            }
            let votes =
                selected(live).map(|other| (other.to_string(), self.views[me][other].clone())).collect();
            let step = next_step(&me.to_string(), &votes, quorum);
            let own = &mut self.views[me][me];
            match step.clone() {
                Step::Wait | Step::NoMajority(_) => {}
                Step::Promise(ballot) => own.promised = Some(ballot),
                Step::Accept(_, candidate) => own.accepted = own.promised.clone().zip(Some(candidate)),
                Step::Compute => {
                    self.computed += 1;
                    let digest = Digest::hash(&self.computed.to_le_bytes());
                    let candidate = FinalModel {
                        digest,
                        mass: 1.0,
                        members: [].into(),
                        missing: [].into(),
                        older: [].into(),
                        outliers: [].into(),
                        graph_problem: None,
                    };
                    own.accepted = own.promised.clone().zip(Some(candidate));
                }
                Step::Decide(model) => {
                    assert!(self.decided.values().all(|digest| *digest == model.digest), "two final models");
                    self.decided.insert(me, model.digest);
                }
            }
            step
        }

        fn settle(&mut self, live: u64, quorum: usize) {
            for me in (0..self.views.len()).cycle().take(100).filter(|me| live >> me & 1 == 1) {
                self.act(me, live, live, quorum);
            }
        }
    }

    #[test]
    fn a_majority_quorum_gives_one_model_under_any_partitions_and_delays() {
        let mut contested = 0;
        for seed in 0..300 {
            let count = 3 + seed as usize % 3;
            let mut members = Members::new(count);
            for turn in 0..200 {
                let draw = |label, turn| algorithms::seed::derive(seed, label, &[turn]);
                let live = draw("live", turn / 12) | draw("also live", turn / 30);
                let me = draw("member", turn) as usize % count;
                if live >> me & 1 == 1 {
                    members.act(
                        me,
                        live,
                        live & (draw("heard", turn) | draw("also heard", turn)),
                        count / 2 + 1,
                    );
                }
            }
            members.settle(u64::MAX, count / 2 + 1);
            assert_eq!(members.decided.len(), count, "seed {seed}");
            contested += usize::from(members.computed > 1);
        }
        assert!(contested > 0, "no schedule had competing candidates");
    }

    #[test]
    fn a_member_that_is_killed_at_any_step_never_chooses_another_model() {
        for (killed, steps) in (0..4).flat_map(|killed| (4..16).map(move |steps| (killed, steps))) {
            let mut members = Members::new(4);
            for turn in 0..steps {
                members.act(turn % 4, 15, 15, 1);
            }
            members.settle(15 ^ (1 << killed), 1);
            assert!(members.decided.len() >= 3);
            assert!(matches!(members.act(killed, 0, 0, 1), Step::NoMajority(absent) if absent.len() == 3));
            members.settle(15, 1);
            assert_eq!(members.decided.len(), 4);
        }
    }
}
