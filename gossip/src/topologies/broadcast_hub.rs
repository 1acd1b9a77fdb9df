//! The broadcast hub, a test topology: a star with push weights, so that mass gathers at the hub. Node 0
//! keeps 1/n and sends 1/n to each leaf. A leaf keeps half and sends half to the hub.
//!
//! Its imbalance is known: `π = n/(3n − 2)` at the hub and `2/(3n − 2)` at a leaf, with λ = ½ for n ≥ 3.

use crate::{Topology, TopologyContext, TopologyEntry, topology::Parameterless};

/// The registry entry of this topology.
pub const ROW: TopologyEntry = TopologyEntry {
    citation: "Nedić, Olshevsky and Rabbat, Proc. IEEE 2018, arXiv:1709.08765 (push-sum imbalance)",
    ..TopologyEntry::plain::<BroadcastHub>()
};

#[derive(Debug, Default)]
struct BroadcastHub;

impl Parameterless for BroadcastHub {
    const NAME: &'static str = "broadcast-hub";
}

impl Topology for BroadcastHub {
    fn name(&self) -> &'static str {
        ROW.name
    }

    fn directed(&self) -> bool {
        true
    }

    fn out_neighbours(&self, node: usize, view: &TopologyContext) -> Vec<usize> {
        if node == 0 { (1..view.nodes).collect() } else { vec![0] }
    }
}
