//! A worker's part in the secure rounds of one run: what it accepts, what it signs, what it opens, and what must be
//! durable before what.
//!
//! Pure: `handle(event) -> actions`, to be done in that order. [`Record`] is what a worker must not forget. It is on disk
//! before anything leaves that follows from it, and stays there, whatever the coordinator says. That a round is closed
//! may be a lie, told so that it can be summed up with different others. That the run is over may be one, too, or be true
//! until the coordinator's folder is put back from an older copy that has the run under way: what binds a worker outlives
//! its mask key. A worker that was itself restored from an older copy has forgotten its last vote and may vote twice; it
//! counts among those who collude with the coordinator. Backups must therefore leave out the folder in which key and
//! record lie.

use crate::{
    Circle, Digest, Identity, Masked, Objection, Opening, Salt,
    helper::reveal,
    keys::Signature,
    seat::{Seat, UploadSecret},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A circle or a set that binds a worker: it accepts no other in that round, and none in an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commitment {
    /// The round.
    pub round: u64,
    /// Digest of a circle, or of a set of updates.
    pub to: Digest,
}

impl Commitment {
    /// Whether this binds a worker to something else.
    fn excludes(&self, other: &Self) -> bool {
        self.round > other.round || (self.round == other.round && self.to != other.to)
    }
}

/// Facts that a worker must not forget, whatever becomes of the run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Circle of the last upload.
    pub uploaded: Option<Commitment>,
    /// Secret of that upload, until its round is closed.
    pub secret: Option<UploadSecret>,
    /// Set of the last vote.
    pub voted: Option<Commitment>,
}

impl Record {
    /// The last round for which the worker has uploaded or voted: a coordinator whose store is older learns from it
    /// which rounds are lost.
    pub fn last(&self) -> Option<u64> {
        self.uploaded.iter().chain(&self.voted).map(|commitment| commitment.round).max()
    }

    /// The commitments alone, as they stay when the mask key is erased.
    #[must_use]
    pub fn without_secret(self) -> Self {
        Self { secret: None, ..self }
    }
}

/// Conditions of a worker's owner: who may be in a circle with it, and how many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// Fewest updates in a sum: two more than the workers that the owner fears.
    pub least: usize,
    /// Vouching keys by name.
    pub keys: BTreeMap<String, Digest>,
    /// Whether nobody else may take part. Without that, a worker remembers the key that it sees first under a name.
    pub is_closed: bool,
}

impl Owner {
    /// Refuses a circle that does not hide this worker well enough; gives the members that it meets for the first time.
    fn check(&self, circle: &Circle, me: usize) -> Result<BTreeMap<String, Digest>, Objection> {
        let members = circle.members().len();
        let floor = self.least.max(2);
        // Fewer could not bear that many on the coordinator's side; three of three is the smallest that hides anybody.
        let smallest = if members > crate::sizes::COMPLETE_MAX { 10 * (floor - 2) } else { 3 * floor - 5 };
        if circle.least() < floor || (members < smallest && (members, floor) != (3, 3)) {
            return Err(Objection::TooFew { members, least: circle.least(), floor });
        }
        let mut newcomers = BTreeMap::new();
        for (_, member) in circle.members().iter().enumerate().filter(|(index, _)| *index != me) {
            let worker = member.worker.clone();
            match self.keys.get(&worker) {
                Some(key) if *key == member.vouching_key => {}
                Some(_) => return Err(Objection::OtherKey { worker }),
                None if self.is_closed => return Err(Objection::Stranger { worker }),
                None => {
                    newcomers.insert(worker, member.vouching_key);
                }
            }
        }
        Ok(newcomers)
    }
}

/// News for a worker: a message of the coordinator, or a step of its own that is done.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The members of a round, which the worker has put together to a circle itself.
    Members(Box<Circle>),
    /// An update for that round is ready; the secret was drawn for it from the operating system.
    Trained {
        /// Round of the update.
        round: u64,
        /// Digest of what the worker has trained on: see [`crate::task`].
        task: Digest,
        /// Never one that was used before.
        secret: UploadSecret,
    },
    /// The coordinator asks for a vote.
    Close {
        /// Round that is to be closed.
        round: u64,
        /// Salts of the updates that are to be summed up, by index.
        salts: BTreeMap<usize, Salt>,
    },
    /// The coordinator asks for shares.
    Open {
        /// Round that is to be opened.
        round: u64,
        /// Set, votes and seals.
        opening: Opening,
    },
    /// The coordinator says that the round is over.
    RoundClosed {
        /// That round.
        round: u64,
    },
    /// The run has ended.
    RunOver,
}

/// Steps of a worker, in this order: the next only when the one before is done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Remember these workers' keys durably, and tell the owner of them.
    Remember(BTreeMap<String, Digest>),
    /// Make the record durable; together with the update, if it names a new secret.
    Persist(Record),
    /// Apply the masks to the stored update and upload it. Given anew after a restart, with the same bytes.
    Upload {
        /// Round of the update.
        round: u64,
        /// Masks and seals.
        masked: Box<Masked>,
    },
    /// Take no part in a round.
    Decline {
        /// That round.
        round: u64,
        /// Why.
        objection: Objection,
    },
    /// Vote for the set.
    Vote {
        /// Its round.
        round: u64,
        /// Signature of the set's name.
        signature: Signature,
    },
    /// Do not help with the set.
    Object {
        /// Its round.
        round: u64,
        /// Why.
        objection: Objection,
    },
    /// Give the shares for the set.
    Reveal {
        /// Its round.
        round: u64,
        /// Shares in the order of [`Circle::wanted`].
        shares: Vec<u8>,
    },
    /// Erase the run's mask key.
    EraseKey,
}

/// A worker in the secure rounds of a run.
#[derive(Debug)]
pub struct Participant {
    identity: Identity,
    owner: Owner,
    record: Record,
    /// The circle that it has accepted last. It is told anew after a restart.
    circle: Option<Circle>,
    /// Whether the run has ended. A worker that takes part in it once more does so with a new mask key.
    is_over: bool,
}

impl Participant {
    /// Begins, or goes on from what is on disk.
    pub fn new(identity: Identity, owner: Owner, record: Record) -> Self {
        Self { identity, owner, record, circle: None, is_over: false }
    }

    /// Facts that the worker must not forget.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Reacts to an event.
    pub fn handle(&mut self, event: Event) -> Vec<Action> {
        if self.is_over {
            return Vec::new();
        }
        match event {
            Event::Members(circle) => {
                let round = circle.terms().round;
                self.meet(*circle).unwrap_or_else(|objection| vec![Action::Decline { round, objection }])
            }
            Event::Trained { round, task, secret } => {
                let actions = self.upload(round, &task, secret);
                actions.unwrap_or_else(|objection| vec![Action::Decline { round, objection }])
            }
            Event::Close { round, salts } => {
                self.vote(round, &salts).unwrap_or_else(|objection| vec![Action::Object { round, objection }])
            }
            Event::Open { round, opening } => {
                let shares = self.reveal(round, &opening);
                vec![match shares {
                    Ok(shares) => Action::Reveal { round, shares },
                    Err(objection) => Action::Object { round, objection },
                }]
            }
            Event::RoundClosed { round } => {
                // The commitments stay: this may be a lie.
                let is_last = self.record.uploaded.is_some_and(|uploaded| uploaded.round == round);
                if !is_last || self.record.secret.take().is_none() {
                    return Vec::new();
                }
                vec![Action::Persist(self.record.clone())]
            }
            Event::RunOver => {
                self.is_over = true;
                self.record.secret = None;
                vec![Action::Persist(self.record.clone()), Action::EraseKey]
            }
        }
    }

    fn meet(&mut self, circle: Circle) -> Result<Vec<Action>, Objection> {
        let seat = Seat::find(&circle, &self.identity)?;
        let newcomers = self.owner.check(&circle, seat.index)?;
        let round = circle.terms().round;
        let commitment = Commitment { round, to: *circle.id() };
        if self.record.uploaded.is_some_and(|uploaded| uploaded.excludes(&commitment)) {
            return Err(Objection::AnotherCircle { round });
        }
        if self.record.secret.is_none() && self.has_used_only_upload(&circle) {
            // It can neither repeat that upload nor make another, so it declines before it trains.
            return Err(Objection::SecondUpload { round });
        }
        let mut actions = Vec::new();
        if let (Some(secret), true) = (&self.record.secret, self.record.uploaded == Some(commitment)) {
            actions.push(Action::Upload { round, masked: Box::new(seat.mask(secret)?) });
        }
        if !newcomers.is_empty() {
            self.owner.keys.extend(newcomers.clone());
            actions.insert(0, Action::Remember(newcomers));
        }
        self.circle = Some(circle);
        Ok(actions)
    }

    fn upload(&mut self, round: u64, task: &Digest, secret: UploadSecret) -> Result<Vec<Action>, Objection> {
        let seat = self.seat(round)?;
        if seat.circle.terms().task != *task {
            return Err(Objection::AnotherTask { round });
        }
        let masked = Box::new(seat.mask(&secret)?);
        let commitment = Commitment { round, to: *seat.circle.id() };
        if self.record.uploaded.is_some_and(|uploaded| uploaded.excludes(&commitment)) {
            return Err(Objection::AnotherCircle { round });
        }
        if self.has_used_only_upload(seat.circle) {
            return Err(Objection::SecondUpload { round });
        }
        (self.record.uploaded, self.record.secret) = (Some(commitment), Some(secret));
        Ok(vec![Action::Persist(self.record.clone()), Action::Upload { round, masked }])
    }

    /// Whether this is a group of three for which the worker has already uploaded.
    ///
    /// The threshold of such a group is two, so one colluder can complete a different quorum with each honest member.
    /// Both sets contain all three members, and they are harmless as long as they contain the same honest uploads.
    fn has_used_only_upload(&self, circle: &Circle) -> bool {
        circle.members().len() == 3
            && self.record.uploaded.is_some_and(|uploaded| uploaded.to == *circle.id())
    }

    fn vote(&mut self, round: u64, salts: &BTreeMap<usize, Salt>) -> Result<Vec<Action>, Objection> {
        let circle = self.seat(round)?.circle;
        circle.check_set(&salts.keys().copied().collect())?;
        let commitment = Commitment { round, to: circle.closing(salts) };
        if self.record.voted.is_some_and(|voted| voted.excludes(&commitment)) {
            return Err(Objection::AnotherSet { round });
        }
        self.record.voted = Some(commitment);
        let signature = self.identity.vouching_key.vote(&commitment.to);
        Ok(vec![Action::Persist(self.record.clone()), Action::Vote { round, signature }])
    }

    fn reveal(&self, round: u64, opening: &Opening) -> Result<Vec<u8>, Objection> {
        let voted = self.record.voted.filter(|voted| voted.round == round);
        let seat = self.seat(round)?;
        reveal(&seat, opening, voted.as_ref().map(|voted| &voted.to), self.record.secret.as_ref())
    }

    /// The worker's place in the round's circle.
    fn seat(&self, round: u64) -> Result<Seat<'_>, Objection> {
        let circle = self.circle.as_ref().filter(|circle| circle.terms().round == round);
        Seat::find(circle.ok_or(Objection::NoCircle { round })?, &self.identity)
    }
}
