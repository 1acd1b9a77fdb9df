//! The masking group of a round: its members, their keys, and the parameters derived from them.
//!
//! Every party computes the group from the same inputs, and the group ID is an input to every mask,
//! ciphertext and vote. If the coordinator sends two workers different members, parameters or models, their
//! masks do not cancel and it learns nothing. The model is one of the inputs because a coordinator that gave
//! one worker a different model could extract that worker's update from a correct sum (Pasquini, Francati and
//! Ateniese, CCS 2022).

use crate::{
    Digest, Introduction, Objection, Sizes, Width,
    hash::{Facts, derive, keyed},
    shares::HELPERS_MAX,
};
use std::collections::{BTreeMap, BTreeSet};

/// A public random value that identifies one upload. If a worker uploads twice, the salt ensures that only
/// one of the uploads can be unmasked.
pub type Salt = [u8; 16];

/// The length and digest of each vector in an assignment, by name.
pub type Vectors<'a> = BTreeMap<&'a str, (u64, Digest)>;

/// Returns the task digest, which covers the exact bytes of the run specification, the learning rate, the
/// clipping norm and all vectors.
pub fn task(spec: &str, lr: f32, clip_norm: Option<f64>, vectors: &Vectors<'_>) -> Digest {
    let told = Facts::default().text(spec).bytes(&lr.to_le_bytes());
    let told = told.bytes(&clip_norm.unwrap_or(0.0).to_le_bytes());
    let add = |told: Facts, (name, (length, digest)): (&&str, &(u64, Digest))| {
        told.text(name).u64(*length).bytes(digest)
    };
    derive("task", vectors.iter().fold(told, add).as_bytes())
}

/// Public parameters of a round, identical for all members of its masking group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terms {
    /// Identifier of the run.
    pub run: String,
    /// The round number.
    pub round: u64,
    /// Digest of the [`task`].
    pub task: Digest,
    /// Bit width of the summed integers.
    pub width: Width,
    /// Number of integers in an update.
    pub length: u64,
    /// Minimum number of updates in a sum, according to the run file. The group size may require more.
    pub min_updates: usize,
}

/// The masking group of a round: its members, neighbour graph and helper committee.
///
/// A member's *index* is its position when members are sorted by name. A helper's *number* is its position
/// when helpers are sorted by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Circle {
    terms: Terms,
    members: Vec<Introduction>,
    sizes: Sizes,
    least: usize,
    id: Digest,
    /// Member indices in ring order. Empty if the neighbour graph is complete.
    order: Vec<usize>,
    /// Ring position of each member, by index.
    places: Vec<usize>,
    /// Member index of each helper, by helper number.
    helping: Vec<usize>,
}

impl Circle {
    /// Builds the group of `members`. Fails if the list is invalid for every worker, regardless of site
    /// policy.
    pub fn new(terms: Terms, members: Vec<Introduction>) -> Result<Self, Objection> {
        let sizes = Sizes::of(members.len()).ok_or(Objection::Size { members: members.len() })?;
        Self::with_sizes(terms, members, sizes)
    }

    /// Builds a group with non-standard sizes, for experiments. Never take `sizes` from a coordinator,
    /// because the security of the protocol depends on them.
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

    /// Returns the public parameters of the round.
    pub fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Returns the members, by index.
    pub fn members(&self) -> &[Introduction] {
        &self.members
    }

    /// Returns a member's name, for use in messages.
    pub fn name(&self, index: usize) -> &str {
        self.members.get(index).map_or("nobody", |member| member.worker.as_str())
    }

    /// Returns the index of the member named `worker`.
    pub fn index(&self, worker: &str) -> Option<usize> {
        self.members.binary_search_by(|member| member.worker.as_str().cmp(worker)).ok()
    }

    /// Returns the numbers of neighbours and helpers.
    pub fn sizes(&self) -> &Sizes {
        &self.sizes
    }

    /// Returns the minimum number of updates in a sum.
    pub fn least(&self) -> usize {
        self.least
    }

    /// Returns the group ID, a digest of the round parameters, the sizes and the members' keys.
    pub fn id(&self) -> &Digest {
        &self.id
    }

    /// Returns the member index of each helper, by helper number.
    pub fn helping(&self) -> &[usize] {
        &self.helping
    }

    /// Returns the members with which member `index` shares pairwise masks, in ascending order.
    pub fn neighbours(&self, index: usize) -> Vec<usize> {
        let n = self.members.len();
        if self.order.is_empty() {
            return (0..n).filter(|other| *other != index).collect();
        }
        let mut around: Vec<usize> = self.beside(index).collect();
        around.sort_unstable();
        around
    }

    /// Returns a member's neighbours on the ring, unsorted.
    fn beside(&self, index: usize) -> impl Iterator<Item = usize> {
        let n = self.order.len();
        let at = self.places[index];
        let both =
            move |distance: usize| [self.order[(at + distance) % n], self.order[(at + n - distance) % n]];
        (1..=self.sizes.degree / 2).flat_map(both)
    }

    /// Returns the position of `neighbour` in the sorted neighbour list of member `index`.
    pub(crate) fn rank(&self, index: usize, neighbour: usize) -> usize {
        if self.order.is_empty() {
            neighbour - usize::from(neighbour > index)
        } else {
            self.beside(index).filter(|other| *other < neighbour).count()
        }
    }

    /// Returns the ID of a survivor set, which covers its members and the salt of each one's upload. A
    /// ciphertext decrypts only with its own salt, so one ID never refers to two uploads from the same
    /// worker.
    pub fn closing(&self, salts: &BTreeMap<usize, Salt>) -> Digest {
        let set = Facts::default().bytes(&self.id);
        let add = |set: Facts, (index, salt): (&usize, &Salt)| set.u32(*index as u32).bytes(salt);
        derive("closing", salts.iter().fold(set, add).as_bytes())
    }

    /// Checks that `set` is admissible, which helpers require before they vote or release shares.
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
            // Cutting the ring would leave some member with little more than half of its neighbours.
            if 4 * there < 3 * self.sizes.degree {
                let worker = self.name(*index).into();
                let degree = self.sizes.degree;
                return Err(Objection::CutOff { worker, there, degree });
            }
        }
        Ok(())
    }

    /// Lists the seeds needed to unmask the sum of `set`, in the order in which helpers send their shares.
    ///
    /// The self-mask seeds of the set's members come first, then their pairwise seeds with neighbours outside
    /// the set. A pairwise seed between two members of the set is never included, so no individual update is
    /// exposed.
    pub fn wanted(&self, set: &BTreeSet<usize>) -> Vec<Secret> {
        let own = set.iter().map(|index| Secret { of: *index, with: None });
        let absent = set.iter().flat_map(|index| {
            let around = self.neighbours(*index).into_iter().filter(move |other| !set.contains(other));
            around.map(move |other| Secret { of: *index, with: Some(other) })
        });
        own.chain(absent).collect()
    }
}

/// Identifies the seed of one mask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret {
    /// Index of the member whose update carries the mask.
    pub of: usize,
    /// The neighbour that shares this pairwise mask, or `None` for the self mask.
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
