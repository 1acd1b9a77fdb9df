//! Decentralised learning without a coordinator: communication graphs, mixing weights, and the state machine
//! of a peer.
//!
//! The crate is deterministic. It uses no I/O, clock, thread or hash order, and takes time and randomness as
//! arguments.
//!
//! In a topology, a node id is the node's index (`0..nodes`) in the agreed order of the live members. *Mass*
//! is a node's push-sum weight. A *driver* is the caller that performs I/O and training for the state
//! machine.
//!
//! Suggested reading order: [`topology`] (the trait), one file of [`topologies`], [`mixing`] (the weights),
//! [`analysis`] and [`report`] (a graph's properties), [`machine`] (a peer, with the ledger that conserves
//! mass), [`rule`] and one file of [`rules`] (algorithms), and [`kernel`] (vector arithmetic).

pub mod analysis;
pub mod kernel;
pub mod machine;
pub mod mass;
pub mod mixing;
pub mod predict;
pub mod report;
pub mod robust;
pub mod rule;
pub mod rules;
pub mod schedule;
pub mod seed;
pub mod sketch;
pub mod sum;
pub mod topologies;
pub mod topology;

pub use mass::Mass;
pub use mixing::{GRID, MixingError, MixingMatrix, MixingShare, WeightScheme, shares};
pub use schedule::MixingSchedule;
pub use topology::{
    NoKeys, NodeCountError, ParamError, Params, Topology, TopologyContext, TopologyEntry, make,
};
