//! The communication topologies, one per file. To add one, declare its module here and add it to [`TOPOLOGIES`].

pub mod base_graph;
pub mod broadcast_hub;
pub mod directed_ring;
pub mod edges;
pub mod erdos_renyi;
pub mod full;
pub mod grid;
pub mod hypercube;
pub mod k_peer_exponential;
pub mod one_peer_exponential;
pub mod one_peer_hypercube;
pub mod path;
pub mod random_k_out;
pub mod random_pair;
pub mod reset_chain;
pub mod ring;
pub mod star;
pub mod static_exponential;
pub mod torus;

/// Every topology, sorted by file name.
pub static TOPOLOGIES: &[crate::TopologyEntry] = &[
    base_graph::ROW,
    broadcast_hub::ROW,
    directed_ring::ROW,
    edges::ROW,
    erdos_renyi::ROW,
    full::ROW,
    grid::ROW,
    hypercube::ROW,
    k_peer_exponential::ROW,
    one_peer_exponential::ROW,
    one_peer_hypercube::ROW,
    path::ROW,
    random_k_out::ROW,
    random_pair::ROW,
    reset_chain::ROW,
    ring::ROW,
    star::ROW,
    static_exponential::ROW,
    torus::ROW,
];
