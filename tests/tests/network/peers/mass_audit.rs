//! Checks conservation of push-sum mass from the peers' stored state. No host runs between two simulation
//! steps, so the stored records form a consistent snapshot of nodes and links.

use gossip::{
    Mass,
    machine::{Member, Membership, PeerMachine, PeerMachineConfig, PeerState, TransferKind},
};
use serde::Deserialize;
use std::{collections::BTreeMap, path::PathBuf};

type Node = PeerMachine<f32>;

/// The contents of the state file that `peer` writes, without its 16-byte header and its digest.
#[derive(Deserialize)]
struct Record {
    _run: [u8; 32],
    machine: PeerState<f32>,
    _last_end: Option<Vec<f32>>,
    /// The contents of the machine's vectors, which are stored apart from it.
    vectors: Vec<StoredVector>,
}

/// The scenarios' vectors are short enough to be stored in the state file.
#[derive(Deserialize)]
enum StoredVector {
    Inline(Vec<f32>),
}

/// Every peer's stored state, and the published total mass of each epoch.
pub(crate) struct MassAudit {
    config: PeerMachineConfig,
    files: Vec<PathBuf>,
    bytes: BTreeMap<usize, Vec<u8>>,
    /// State machines by peer index.
    pub(crate) nodes: BTreeMap<usize, Node>,
    published: Vec<(Membership, Mass)>,
    /// Number of times the total mass was compared with the published sum.
    pub(crate) counted: u64,
}

impl MassAudit {
    pub(crate) fn new(config: PeerMachineConfig, files: Vec<PathBuf>) -> Self {
        Self {
            config,
            files,
            bytes: BTreeMap::new(),
            nodes: BTreeMap::new(),
            published: Vec::new(),
            counted: 0,
        }
    }

    /// Returns the number of epochs on which all members have agreed.
    pub(crate) fn epochs(&self) -> usize {
        self.published.len()
    }

    /// Reloads changed state files and returns whether there were any.
    fn read(&mut self) -> Result<bool, String> {
        let mut changed = false;
        for (index, file) in self.files.iter().enumerate() {
            let Ok(bytes) = std::fs::read(file) else {
                changed |= self.nodes.remove(&index).is_some();
                self.bytes.remove(&index);
                continue;
            };
            if self.bytes.get(&index) == Some(&bytes) {
                continue;
            }
            let body = bytes.get(16..bytes.len() - 32).ok_or("a record is cut off")?;
            let mut record: Record = postcard::from_bytes(body).map_err(|error| error.to_string())?;
            for (vector, StoredVector::Inline(values)) in
                record.machine.vectors().into_iter().zip(record.vectors)
            {
                *vector = values.into();
            }
            match PeerMachine::resume(self.config.clone(), record.machine) {
                Ok(node) => drop(self.nodes.insert(index, node)),
                // The stored state of an evicted incarnation belongs to no membership.
                Err(_) => drop(self.nodes.remove(&index)),
            }
            self.bytes.insert(index, bytes);
            changed = true;
        }
        Ok(changed)
    }

    /// Returns the mass in flight from one node to another.
    fn on_link(from: &Node, to: &Node) -> Mass {
        match from.in_flight(to.me()) {
            Some(transfer) if !to.has_taken(from.me(), transfer.seq) => match transfer.content {
                TransferKind::Share { mass } => mass,
                TransferKind::Offer { .. } => Mass::ZERO,
            },
            _ => Mass::ZERO,
        }
    }

    /// Checks the current state. If all members agree on the epoch, the mass in nodes and on links must
    /// exactly equal the sum that they published for it.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        if !self.read()? {
            return Ok(());
        }
        let mut seen: Vec<&Membership> = Vec::new();
        for node in self.nodes.values() {
            if !node.balanced() {
                return Err(format!("the books of {:?} are wrong", node.me()));
            }
            if !seen.contains(&node.membership()) {
                seen.push(node.membership());
            }
        }
        for membership in seen {
            let node = |member: Member| {
                let of = |node: &&Node| node.me() == member && node.membership() == membership;
                self.nodes.values().find(of)
            };
            let members: Option<Vec<&Node>> = membership.live().into_iter().map(node).collect();
            let Some(members) = members else { continue };
            let accounts: Mass = members.iter().map(|node| node.account()).sum();
            let held: Mass = members.iter().map(|node| node.holding()).sum();
            let pairs = members.iter().flat_map(|from| members.iter().map(|to| Self::on_link(from, to)));
            let physical = held + pairs.sum();
            let known = self.published.iter().find(|(known, _)| known == membership).map(|(_, sum)| *sum);
            let published = known.unwrap_or(accounts);
            if (physical, accounts) != (published, published) {
                let (physical, accounts, published) = (physical.value(), accounts.value(), published.value());
                return Err(format!(
                    "mass {physical}, accounts {accounts}, published {published} in epoch {} of {} members",
                    membership.epoch(),
                    members.len()
                ));
            }
            if known.is_none() {
                self.published.push((membership.clone(), published));
            }
            self.counted += 1;
        }
        Ok(())
    }
}
