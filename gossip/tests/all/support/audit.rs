//! Checks that the simulated network conserves mass and tracked gradients.

use super::{Net, Node};
use gossip::{
    Mass,
    machine::{Member, Membership, RoundPhase, TransferKind},
};

impl Net {
    /// Returns the mass that `from` has sent and `to` has not yet accepted.
    pub fn on_link(from: &Node, to: &Node) -> Mass {
        match from.in_flight(to.me()) {
            Some(transfer) if !to.has_taken(from.me(), transfer.seq) => match transfer.content {
                TransferKind::Share { mass } => mass,
                TransferKind::Offer { .. } => Mass::ZERO,
            },
            _ => Mass::ZERO,
        }
    }

    /// Returns the first coordinate of the numerator that `from` has sent and `to` has not yet accepted.
    pub fn payload_on_link(from: &Node, to: &Node) -> f64 {
        let under_way = from.in_flight(to.me()).filter(|transfer| !to.has_taken(from.me(), transfer.seq));
        under_way.map_or(0.0, |transfer| transfer.payload[0])
    }

    /// Returns the mass that `nodes` hold plus the mass in flight between them.
    pub fn physical(nodes: &[&Node]) -> Mass {
        let held: Mass = nodes.iter().map(|node| node.holding()).sum();
        let links = nodes.iter().flat_map(|from| nodes.iter().map(|to| Self::on_link(from, to)));
        held + links.sum()
    }

    /// Returns the nodes of `membership` if all of them agree on it.
    fn settled(&self, membership: &Membership) -> Option<Vec<&Node>> {
        let node = |member: Member| {
            let peer = self.peers.get(&member.id).filter(|peer| peer.node.me() == member)?;
            (peer.node.membership() == membership).then_some(&peer.node)
        };
        membership.live().into_iter().map(node).collect()
    }

    /// Asserts that each node's account balances. When all nodes agree on the membership, also asserts that
    /// the total mass equals the total published when they first agreed.
    pub(super) fn check(&mut self) {
        for peer in self.peers.values() {
            assert!(peer.node.balanced(), "{:?}", peer.node.me());
            assert!(peer.node.mass() >= Mass::ZERO);
            if !peer.left && peer.node.phase() != RoundPhase::Leaving {
                self.lowest_mass = self.lowest_mass.min(peer.node.mass().value());
            }
        }
        let Some(membership) = self.up().next().map(|node| node.membership().clone()) else { return };
        let Some(nodes) = self.settled(&membership) else { return };
        let accounts: Mass = nodes.iter().map(|node| node.account()).sum();
        let physical = Self::physical(&nodes);
        let published = match &self.published {
            Some((known, sum)) if *known == membership => *sum,
            _ => accounts,
        };
        assert_eq!((physical, accounts), (published, published), "at {} ms", self.now);
        let tracking_error = Self::tracked_gap(&nodes);
        if let Some((tracking_error, size)) = tracking_error {
            assert!(
                tracking_error <= 1e-11 * size,
                "Σ y is {tracking_error} from Σ g, of {size}, at {} ms",
                self.now
            );
            self.tracked += 1;
        }
        self.published = Some((membership, published));
        self.counted += 1;
    }

    /// Returns the gap between Σ y (over nodes and links) and Σ g, and their magnitude. Returns `None` while
    /// only one end of an exchange has been applied.
    pub fn tracked_gap(nodes: &[&Node]) -> Option<(f64, f64)> {
        let (mut off, mut size) = ([0.0; 3], 0.0);
        let mut count = |sign: f64, vector: &[f64]| {
            for (off, value) in off.iter_mut().zip(vector) {
                *off += sign * value;
                size += value.abs();
            }
        };
        for node in nodes {
            count(-1.0, node.tracked()?);
            count(1.0, &node.numerator()[3..]);
        }
        for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (from, to))) {
            let Some(transfer) = from.in_flight(to.me()) else { continue };
            match (transfer.content, to.has_taken(from.me(), transfer.seq)) {
                (TransferKind::Offer { .. }, true) => return None,
                (TransferKind::Share { .. }, false) if transfer.epoch == from.membership().epoch() => {
                    count(1.0, &transfer.payload[3..]);
                }
                _ => {}
            }
        }
        Some((off.iter().map(|off| off.abs()).sum(), size))
    }
}
