//! The coordinator's phase between the last upload and the commit: votes for one set of updates, then shares.
//!
//! ```text
//! set, masked sum, salts, tags, seals durable ──▶ Voting ──threshold of votes──▶ Revealing ──shares fit──▶ Unmask
//!                                                    └────── too few helpers are left, or three deadlines ──▶ Void
//! ```
//!
//! Pure: `handle(event) -> actions`. There is one set a round, and no second one once a helper was asked: the
//! difference of two sums is somebody's update. Helpers see to that; a coordinator that tried would only lose the round.
//! A round that cannot be finished is void: it is committed without a change, and the next number follows.
//!
//! Votes and shares are not durable. After a restart a new value asks for them again, and helpers answer alike.

use crate::{
    Circle, Digest, Masks, Objection, Receipt, Signature, keys::is_vote, sealed::read_shares, unmask::unmask,
};
use std::collections::{BTreeMap, BTreeSet};

/// Deadlines after which a round is void.
const DEADLINES: u32 = 3;

/// News of a helper, by its number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// It is connected, and knows the circle.
    Joined(usize),
    /// It has voted.
    Voted {
        /// Number of the helper.
        helper: usize,
        /// Signature of the set's name.
        signature: Signature,
    },
    /// It does not help.
    Objected {
        /// Number of the helper.
        helper: usize,
    },
    /// It has given its shares.
    Revealed {
        /// Number of the helper.
        helper: usize,
        /// Bytes as they came.
        shares: Vec<u8>,
    },
    /// The time for the helpers' answers is over.
    Deadline,
}

/// Steps of the coordinator, to be done in this order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ask a helper for its vote.
    AskVote(usize),
    /// Ask a helper for its shares, with these votes.
    AskShares {
        /// Its number.
        helper: usize,
        /// Votes, as many as the threshold, by helper.
        votes: BTreeMap<usize, Signature>,
    },
    /// Say which helpers are waited for, and how many of them are needed; wait for another deadline.
    Wait {
        /// Their numbers.
        missing: BTreeSet<usize>,
        /// Fewest that must answer.
        needed: usize,
    },
    /// Name a helper that gave wrong shares or a wrong vote.
    Blame(usize),
    /// Apply these masks to the stored sum, which is the sum of the updates then.
    Unmask(Masks),
    /// Commit the round without a change.
    Void(Void),
}

/// Why a round is void.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Void {
    /// Too few helpers answered in time, or too many objected.
    Helpers {
        /// Those that answered.
        there: usize,
        /// Those that it takes.
        needed: usize,
    },
    /// A member has sealed shares that do not fit its masks; it should not be in the next circle.
    Shares {
        /// Index of the member.
        member: usize,
    },
}

/// A set of updates that is being opened.
#[derive(Debug, Clone)]
pub struct Closing {
    circle: Circle,
    receipts: BTreeMap<usize, Receipt>,
    name: Digest,
    /// Number of secrets of which helpers give their shares.
    wanted: usize,
    votes: BTreeMap<usize, Signature>,
    shares: BTreeMap<usize, Vec<u8>>,
    /// Helpers that have objected since they joined.
    refused: BTreeSet<usize>,
    /// Member on whose update a secret lies that the shares do not give.
    misfit: Option<usize>,
    deadlines: u32,
    is_over: bool,
}

impl Closing {
    /// Begins with a set that is durable, or goes on with it; refuses one that no helper would vote for.
    pub fn new(circle: Circle, receipts: BTreeMap<usize, Receipt>) -> Result<Self, Objection> {
        let set = receipts.keys().copied().collect();
        circle.check_set(&set)?;
        let wanted = circle.wanted(&set).len();
        let name = circle.closing(&receipts.iter().map(|(index, receipt)| (*index, receipt.salt)).collect());
        let (votes, shares, refused) = Default::default();
        Ok(Self {
            circle,
            receipts,
            name,
            wanted,
            votes,
            shares,
            refused,
            misfit: None,
            deadlines: 0,
            is_over: false,
        })
    }

    /// The circle whose updates these are.
    pub fn circle(&self) -> &Circle {
        &self.circle
    }

    /// Reacts to an event.
    pub fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut out = Vec::new();
        if self.is_over {
            return out;
        }
        match event {
            Event::Joined(helper) => {
                self.refused.remove(&helper);
                self.ask(helper, &mut out);
            }
            Event::Voted { helper, signature } => self.voted(helper, signature, &mut out),
            Event::Objected { helper } => self.objected(helper, &mut out),
            Event::Revealed { helper, shares } => self.revealed(helper, shares, &mut out),
            Event::Deadline => self.deadline(&mut out),
        }
        out
    }

    fn threshold(&self) -> usize {
        self.circle.sizes().threshold()
    }

    fn is_revealing(&self) -> bool {
        self.votes.len() >= self.threshold()
    }

    /// Asks a helper for what it has not given.
    fn ask(&self, helper: usize, out: &mut Vec<Action>) {
        if !self.votes.contains_key(&helper) {
            out.push(Action::AskVote(helper));
        } else if self.is_revealing() && !self.shares.contains_key(&helper) {
            let votes = self.votes.iter().take(self.threshold());
            let votes = votes.map(|(helper, signature)| (*helper, signature.clone())).collect();
            out.push(Action::AskShares { helper, votes });
        }
    }

    fn voted(&mut self, helper: usize, signature: Signature, out: &mut Vec<Action>) {
        let Some(index) = self.circle.helping().get(helper) else { return };
        if !is_vote(&self.circle.members()[*index].vouching_key, &self.name, &signature) {
            // Sent on, it would make all others refuse.
            out.push(Action::Blame(helper));
            return self.objected(helper, out);
        }
        let was_revealing = self.is_revealing();
        self.votes.insert(helper, signature);
        if was_revealing {
            self.ask(helper, out);
        } else if self.is_revealing() {
            let ready = self.votes.keys().filter(|helper| !self.refused.contains(helper));
            ready.for_each(|helper| self.ask(*helper, out));
        }
    }

    fn objected(&mut self, helper: usize, out: &mut Vec<Action>) {
        if helper >= self.circle.helping().len() || self.shares.contains_key(&helper) {
            return;
        }
        self.refused.insert(helper);
        let there = self.circle.helping().len() - self.refused.len();
        if there < self.threshold() {
            self.void(Void::Helpers { there, needed: self.threshold() }, out);
        }
        self.give_up_on_misfit(out);
    }

    fn revealed(&mut self, helper: usize, shares: Vec<u8>, out: &mut Vec<Action>) {
        if !self.is_revealing() || !self.votes.contains_key(&helper) || self.shares.contains_key(&helper) {
            return;
        }
        if read_shares(&shares, self.wanted).is_err() {
            out.push(Action::Blame(helper));
            return self.objected(helper, out);
        }
        self.refused.remove(&helper);
        self.shares.insert(helper, shares);
        if self.shares.len() < self.threshold() {
            return;
        }
        match unmask(&self.circle, &self.receipts, &self.shares) {
            Ok(unmasked) => {
                out.extend(unmasked.liar.map(Action::Blame));
                out.push(Action::Unmask(unmasked.masks));
                self.is_over = true;
            }
            Err(member) => {
                self.misfit = Some(member);
                self.give_up_on_misfit(out);
            }
        }
    }

    /// Ends a round whose shares do not fit, unless one more helper may show who is wrong.
    fn give_up_on_misfit(&mut self, out: &mut Vec<Action>) {
        let is_last = self.shares.len() + self.refused.len() == self.circle.helping().len();
        if let Some(member) = self.misfit.filter(|_| is_last && !self.is_over) {
            self.void(Void::Shares { member }, out);
        }
    }

    fn deadline(&mut self, out: &mut Vec<Action>) {
        self.deadlines += 1;
        let there = if self.is_revealing() { self.shares.len() } else { self.votes.len() };
        if self.deadlines == DEADLINES {
            let helpers = Void::Helpers { there, needed: self.threshold() };
            return self.void(self.misfit.map_or(helpers, |member| Void::Shares { member }), out);
        }
        let (missing, needed) = self.missing();
        out.push(Action::Wait { missing, needed });
    }

    /// Helpers that have not given what is asked for, and how many of them it takes.
    pub fn missing(&self) -> (BTreeSet<usize>, usize) {
        let there = if self.is_revealing() { self.shares.len() } else { self.votes.len() };
        let answered = |helper: &usize| {
            self.shares.contains_key(helper) || (!self.is_revealing() && self.votes.contains_key(helper))
        };
        let missing = (0..self.circle.helping().len()).filter(|helper| !answered(helper)).collect();
        (missing, self.threshold().saturating_sub(there).max(1))
    }

    fn void(&mut self, reason: Void, out: &mut Vec<Action>) {
        self.is_over = true;
        out.push(Action::Void(reason));
    }
}
