//! The masking group of a round: its members, their keys, and the parameters derived from them.
//!
//! Every party computes the group from the same inputs, and the group ID is an input to every mask,
//! ciphertext and vote. If the coordinator sends two workers different members, parameters or models, their
//! masks do not cancel and it learns nothing. The model is one of the inputs because a coordinator that gave
//! one worker a different model could extract that worker's update from a correct sum (Pasquini, Francati and
//! Ateniese, CCS 2022).

use crate::{
    Digest, GroupSizes, KeyAnnouncement, ProtocolRefusal, WordWidth,
    hash::{HashInput, derive, keyed},
    shamir::HELPERS_MAX,
};
use std::collections::{BTreeMap, BTreeSet};

/// A public random value that identifies one upload. If a worker uploads twice, the salt ensures that only
/// one of the uploads can be unmasked.
pub type Salt = [u8; 16];

/// The length and digest of each vector in an assignment, by name.
pub type VectorDigests<'a> = BTreeMap<&'a str, (u64, Digest)>;

/// Returns the task digest, which covers the exact bytes of the run specification, the learning rate, the
/// clipping norm and all vectors.
pub fn task_digest(spec: &str, lr: f32, clip_norm: Option<f64>, vectors: &VectorDigests<'_>) -> Digest {
    let task_input = HashInput::default().text(spec).bytes(&lr.to_le_bytes());
    let task_input = task_input.bytes(&clip_norm.unwrap_or(0.0).to_le_bytes());
    let add = |task_input: HashInput, (name, (length, digest)): (&&str, &(u64, Digest))| {
        task_input.text(name).u64(*length).bytes(digest)
    };
    derive("task", vectors.iter().fold(task_input, add).as_bytes())
}

/// Public parameters of a round, identical for all members of its masking group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundParameters {
    /// Identifier of the run.
    pub run: String,
    /// The round number.
    pub round: u64,
    /// Digest of the [`task_digest`].
    pub task: Digest,
    /// Bit width of the summed integers.
    pub width: WordWidth,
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
pub struct MaskingGroup {
    terms: RoundParameters,
    members: Vec<KeyAnnouncement>,
    sizes: GroupSizes,
    least: usize,
    id: Digest,
    /// Member indices in ring order. Empty if the neighbour graph is complete.
    order: Vec<usize>,
    /// Ring position of each member, by index.
    places: Vec<usize>,
    /// Member index of each helper, by helper number.
    helping: Vec<usize>,
}

impl MaskingGroup {
    /// Builds the group of `members`. Fails if the list is invalid for every worker, regardless of site
    /// policy.
    pub fn new(terms: RoundParameters, members: Vec<KeyAnnouncement>) -> Result<Self, ProtocolRefusal> {
        let sizes =
            GroupSizes::for_members(members.len()).ok_or(ProtocolRefusal::Size { members: members.len() })?;
        Self::with_sizes(terms, members, sizes)
    }

    /// Builds a group with non-standard sizes, for experiments. Never take `sizes` from a coordinator,
    /// because the security of the protocol depends on them.
    pub fn with_sizes(
        terms: RoundParameters,
        members: Vec<KeyAnnouncement>,
        sizes: GroupSizes,
    ) -> Result<Self, ProtocolRefusal> {
        check_members(&terms.run, &members)?;
        let n = members.len();
        assert!(sizes.helpers <= n.min(HELPERS_MAX) && sizes.degree < n, "{sizes:?} do not fit {n} members");
        let least = sizes.min_set_size(n).max(terms.min_updates);
        let id = group_id(&terms, &members, &sizes, least);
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
    pub fn terms(&self) -> &RoundParameters {
        &self.terms
    }

    /// Returns the members, by index.
    pub fn members(&self) -> &[KeyAnnouncement] {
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
    pub fn sizes(&self) -> &GroupSizes {
        &self.sizes
    }

    /// Returns the minimum number of updates in a sum.
    pub fn min_set_size(&self) -> usize {
        self.least
    }

    /// Returns the group ID, a digest of the round parameters, the sizes and the members' keys.
    pub fn id(&self) -> &Digest {
        &self.id
    }

    /// Returns the member index of each helper, by helper number.
    pub fn helper_indices(&self) -> &[usize] {
        &self.helping
    }

    /// Returns the members with which member `index` shares pairwise masks, in ascending order.
    pub fn neighbours(&self, index: usize) -> Vec<usize> {
        let n = self.members.len();
        if self.order.is_empty() {
            return (0..n).filter(|other| *other != index).collect();
        }
        let mut around: Vec<usize> = self.ring_neighbours(index).collect();
        around.sort_unstable();
        around
    }

    /// Returns a member's neighbours on the ring, unsorted.
    fn ring_neighbours(&self, index: usize) -> impl Iterator<Item = usize> {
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
            self.ring_neighbours(index).filter(|other| *other < neighbour).count()
        }
    }

    /// Returns the ID of a survivor set, which covers its members and the salt of each one's upload. A
    /// ciphertext decrypts only with its own salt, so one ID never refers to two uploads from the same
    /// worker.
    pub fn survivor_set_id(&self, salts: &BTreeMap<usize, Salt>) -> Digest {
        let set = HashInput::default().bytes(&self.id);
        let add = |set: HashInput, (index, salt): (&usize, &Salt)| set.u32(*index as u32).bytes(salt);
        derive("closing", salts.iter().fold(set, add).as_bytes())
    }

    /// Checks that `set` is admissible, which helpers require before they vote or release shares.
    pub fn check_set(&self, set: &BTreeSet<usize>) -> Result<(), ProtocolRefusal> {
        if let Some(index) = set.iter().find(|index| **index >= self.members.len()) {
            return Err(ProtocolRefusal::NoMember { index: *index });
        }
        if set.len() < self.least {
            return Err(ProtocolRefusal::FewUpdates { there: set.len(), least: self.least });
        }
        if self.order.is_empty() {
            return Ok(());
        }
        for index in set {
            let there = self.ring_neighbours(*index).filter(|other| set.contains(other)).count();
            // Cutting the ring would leave some member with little more than half of its neighbours.
            if 4 * there < 3 * self.sizes.degree {
                let worker = self.name(*index).into();
                let degree = self.sizes.degree;
                return Err(ProtocolRefusal::CutOff { worker, there, degree });
            }
        }
        Ok(())
    }

    /// Lists the seeds needed to unmask the sum of `set`, in the order in which helpers send their shares.
    ///
    /// The self-mask seeds of the set's members come first, then their pairwise seeds with neighbours outside
    /// the set. A pairwise seed between two members of the set is never included, so no individual update is
    /// exposed.
    pub fn required_seeds(&self, set: &BTreeSet<usize>) -> Vec<MaskSeedId> {
        let own = set.iter().map(|index| MaskSeedId { of: *index, with: None });
        let absent = set.iter().flat_map(|index| {
            let around = self.neighbours(*index).into_iter().filter(move |other| !set.contains(other));
            around.map(move |other| MaskSeedId { of: *index, with: Some(other) })
        });
        own.chain(absent).collect()
    }
}

/// Identifies the seed of one mask.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MaskSeedId {
    /// Index of the member whose update carries the mask.
    pub of: usize,
    /// The neighbour that shares this pairwise mask, or `None` for the self mask.
    pub with: Option<usize>,
}

fn check_members(run: &str, members: &[KeyAnnouncement]) -> Result<(), ProtocolRefusal> {
    if let Some(pair) = members.windows(2).find(|pair| pair[0].worker >= pair[1].worker) {
        return Err(ProtocolRefusal::Order { worker: pair[1].worker.clone() });
    }
    let mut keys = BTreeSet::new();
    for member in members {
        if !keys.insert(member.mask_key) || !keys.insert(member.vouching_key) {
            return Err(ProtocolRefusal::SameKey { worker: member.worker.clone() });
        }
        if !member.is_valid(run) {
            return Err(ProtocolRefusal::Unsigned { worker: member.worker.clone() });
        }
    }
    Ok(())
}

fn group_id(
    terms: &RoundParameters,
    members: &[KeyAnnouncement],
    sizes: &GroupSizes,
    least: usize,
) -> Digest {
    let hash_input = HashInput::default().text(&terms.run).u64(terms.round).bytes(&terms.task);
    let hash_input = hash_input.bytes(&[terms.width.bits()]).u64(terms.length);
    let numbers = [least, sizes.degree, sizes.helpers, sizes.threshold(), members.len()];
    let hash_input = numbers.iter().fold(hash_input, |hash_input, number| hash_input.u32(*number as u32));
    let add = |hash_input: HashInput, member: &KeyAnnouncement| {
        hash_input.text(&member.worker).bytes(&member.mask_key).bytes(&member.vouching_key)
    };
    derive("circle", members.iter().fold(hash_input, add).as_bytes())
}
