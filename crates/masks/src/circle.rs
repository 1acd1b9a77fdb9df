//! The circle of a round: who is in it, with which keys, and what follows from that.
//!
//! Everybody computes it from the same facts, and its digest goes into every mask, seal and vote. A coordinator that
//! tells two workers different members, numbers or models has workers whose masks do not cancel: it learns nothing.
//! For that reason the model that everybody was told to train on is one of the facts: by a model of its own one
//! worker's update could be read out of a perfect sum (Pasquini, Francati and Ateniese, CCS 2022).

use crate::{
    Digest, Introduction, Objection, Sizes, Width,
    hash::{Facts, derive, keyed},
    shares::HELPERS_MAX,
};
use std::collections::{BTreeMap, BTreeSet};

/// Public random bytes of an upload, by which of two uploads of one worker only one can be opened.
pub type Salt = [u8; 16];

/// Vectors that everybody was told to train on: length and digest by name.
pub type Vectors<'a> = BTreeMap<&'a str, (u64, Digest)>;

/// Digest of a task: the specification byte for byte, the learning rate, the norm to clip to, all vectors.
pub fn task(spec: &str, lr: f32, clip_norm: Option<f64>, vectors: &Vectors<'_>) -> Digest {
    let told = Facts::default().text(spec).bytes(&lr.to_le_bytes());
    let told = told.bytes(&clip_norm.unwrap_or(0.0).to_le_bytes());
    let add = |told: Facts, (name, (length, digest)): (&&str, &(u64, Digest))| {
        told.text(name).u64(*length).bytes(digest)
    };
    derive("task", vectors.iter().fold(told, add).as_bytes())
}

/// Facts of a round, the same for all its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// Identifier of the run.
    pub run: String,
    /// Number of the round.
    pub round: u64,
    /// Digest of the [`task`].
    pub task: Digest,
    /// Width of the integers that are summed up.
    pub width: Width,
    /// Number of these integers.
    pub length: u64,
    /// Fewest updates that the run sums up; a circle may ask for more.
    pub min_updates: usize,
}

/// The members of a round and all that follows from them. An *index* is a member's place by name, a *number* a
/// helper's place among the helpers by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Circle {
    terms: Terms,
    members: Vec<Introduction>,
    sizes: Sizes,
    least: usize,
    id: Digest,
    /// Indices in the order in which they stand on the ring; empty where everybody masks with everybody.
    order: Vec<usize>,
    /// Place on the ring of each index.
    places: Vec<usize>,
    /// Index of each helper.
    helping: Vec<usize>,
}

impl Circle {
    /// The circle of these members, unless a worker must refuse it, whoever it is.
    pub fn new(terms: Terms, members: Vec<Introduction>) -> Result<Self, Objection> {
        let sizes = Sizes::of(members.len()).ok_or(Objection::Size { members: members.len() })?;
        Self::with_sizes(terms, members, sizes)
    }

    /// A circle of other sizes, to study them. Whoever takes sizes from a coordinator is not protected from it.
    pub fn with_sizes(terms: Terms, members: Vec<Introduction>, sizes: Sizes) -> Result<Self, Objection> {
        check(&terms.run, &members)?;
        let n = members.len();
        assert!(sizes.helpers <= n.min(HELPERS_MAX) && sizes.degree < n, "{sizes:?} do not fit {n} members");
        let least = sizes.least(n).max(terms.min_updates);
        let id = identify(&terms, &members, &sizes, least);
        let ranked = |purpose: &str| {
            let mut all: Vec<usize> = (0..n).collect();
            all.sort_by_cached_key(|index| keyed::<32>(&id, purpose, &(*index as u32).to_le_bytes()));
            all
        };
        let order = if sizes.degree == n - 1 { Vec::new() } else { ranked("order") };
        let mut places = vec![0; order.len()];
        order.iter().enumerate().for_each(|(place, index)| places[*index] = place);
        let mut helping = if sizes.helpers == n { (0..n).collect() } else { ranked("helpers") };
        helping.truncate(sizes.helpers);
        helping.sort_unstable();
        Ok(Self { terms, members, sizes, least, id, order, places, helping })
    }

    /// Facts of the round.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Members by index.
    pub fn members(&self) -> &[Introduction] {
        &self.members
    }

    /// Name of a member, for people.
    pub fn name(&self, index: usize) -> &str {
        self.members.get(index).map_or("nobody", |member| member.worker.as_str())
    }

    /// Index of a worker.
    pub fn index(&self, worker: &str) -> Option<usize> {
        self.members.binary_search_by(|member| member.worker.as_str().cmp(worker)).ok()
    }

    /// Neighbours and helpers.
    pub fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    /// Fewest updates that are summed up.
    pub fn least(&self) -> usize {
        self.least
    }

    /// Digest of all this.
    pub fn id(&self) -> &Digest {
        &self.id
    }

    /// Index of each helper, by number.
    pub fn helping(&self) -> &[usize] {
        &self.helping
    }

    /// Members that a member has masks with, in ascending order.
    pub fn neighbours(&self, index: usize) -> Vec<usize> {
        let n = self.members.len();
        if self.order.is_empty() {
            return (0..n).filter(|other| *other != index).collect();
        }
        let mut around: Vec<usize> = self.beside(index).collect();
        around.sort_unstable();
        around
    }

    /// Neighbours on a ring, in no order.
    fn beside(&self, index: usize) -> impl Iterator<Item = usize> {
        let n = self.order.len();
        let at = self.places[index];
        let both =
            move |distance: usize| [self.order[(at + distance) % n], self.order[(at + n - distance) % n]];
        (1..=self.sizes.degree / 2).flat_map(both)
    }

    /// Place of a neighbour among those of a member, by index.
    pub(crate) fn rank(&self, index: usize, neighbour: usize) -> usize {
        if self.order.is_empty() {
            neighbour - usize::from(neighbour > index)
        } else {
            self.beside(index).filter(|other| *other < neighbour).count()
        }
    }

    /// Name of a set of updates: who is in, and with which upload. A seal opens with its own salt only, so that a
    /// set never stands for two uploads of one worker.
    pub fn closing(&self, salts: &BTreeMap<usize, Salt>) -> Digest {
        let set = Facts::default().bytes(&self.id);
        let add = |set: Facts, (index, salt): (&usize, &Salt)| set.u32(*index as u32).bytes(salt);
        derive("closing", salts.iter().fold(set, add).as_bytes())
    }

    /// Why nobody may help to open this set.
    pub fn check_set(&self, set: &BTreeSet<usize>) -> Result<(), Objection> {
        if let Some(index) = set.iter().find(|index| **index >= self.members.len()) {
            return Err(Objection::NoMember { index: *index });
        }
        if set.len() < self.least {
            return Err(Objection::FewUpdates { there: set.len(), least: self.least });
        }
        if self.order.is_empty() {
            return Ok(());
        }
        for index in set {
            let there = self.beside(*index).filter(|other| set.contains(other)).count();
            // Whoever cuts the ring leaves somebody with hardly more than half of the neighbours.
            if 4 * there < 3 * self.sizes.degree {
                let worker = self.name(*index).into();
                let degree = self.sizes.degree;
                return Err(Objection::CutOff { worker, there, degree });
            }
        }
        Ok(())
    }

    /// Secrets that must be known to take the masks off the sum of a set, in the order in which helpers give their
    /// shares: what protects each update alone, then each mask with a neighbour that is not in the set. Never both
    /// for one update.
    pub fn wanted(&self, set: &BTreeSet<usize>) -> Vec<Secret> {
        let own = set.iter().map(|index| Secret { of: *index, with: None });
        let absent = set.iter().flat_map(|index| {
            let around = self.neighbours(*index).into_iter().filter(move |other| !set.contains(other));
            around.map(move |other| Secret { of: *index, with: Some(other) })
        });
        own.chain(absent).collect()
    }
}

/// Secret from which a mask follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret {
    /// Index of the member on whose update the mask lies.
    pub of: usize,
    /// The neighbour that has the same mask; `None`: the member's own.
    pub with: Option<usize>,
}

fn check(run: &str, members: &[Introduction]) -> Result<(), Objection> {
    if let Some(pair) = members.windows(2).find(|pair| pair[0].worker >= pair[1].worker) {
        return Err(Objection::Order { worker: pair[1].worker.clone() });
    }
    let mut keys = BTreeSet::new();
    for member in members {
        if !keys.insert(member.mask_key) || !keys.insert(member.vouching_key) {
            return Err(Objection::SameKey { worker: member.worker.clone() });
        }
        if !member.is_sound(run) {
            return Err(Objection::Unsigned { worker: member.worker.clone() });
        }
    }
    Ok(())
}

fn identify(terms: &Terms, members: &[Introduction], sizes: &Sizes, least: usize) -> Digest {
    let facts = Facts::default().text(&terms.run).u64(terms.round).bytes(&terms.task);
    let facts = facts.bytes(&[terms.width.bits()]).u64(terms.length);
    let numbers = [least, sizes.degree, sizes.helpers, sizes.threshold(), members.len()];
    let facts = numbers.iter().fold(facts, |facts, number| facts.u32(*number as u32));
    let add = |facts: Facts, member: &Introduction| {
        facts.text(&member.worker).bytes(&member.mask_key).bytes(&member.vouching_key)
    };
    derive("circle", members.iter().fold(facts, add).as_bytes())
}
