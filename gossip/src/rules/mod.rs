//! The decentralised algorithms, one per file. To add one, declare its module here and add it to [`RULES`].
//!
//! Each file's header gives traffic per round in multiples of d, the number of model parameters.

pub mod adpsgd;
pub mod choco;
pub mod clipped_gossip;
pub mod dfedavg;
pub mod dfedavgm;
pub mod dfedinit;
pub mod dfedsam;
pub mod dfedsam_mgs;
pub mod dfedsgpsm;
pub mod dpsgd;
pub mod gossip_diloco;
pub mod gradient_tracking;
pub mod osgp;
pub mod push_diging;
pub mod qdfedavgm;
pub mod qgm;
pub mod relaysum;
pub mod sgp;

/// Every decentralised algorithm, sorted by file name.
pub static RULES: &[crate::rule::AlgorithmEntry] = &[
    adpsgd::ROW,
    choco::ROW,
    clipped_gossip::ROW,
    dfedavg::ROW,
    dfedavgm::ROW,
    dfedinit::ROW,
    dfedsam::ROW,
    dfedsam_mgs::ROW,
    dfedsgpsm::ROW,
    dpsgd::ROW,
    gossip_diloco::ROW,
    gradient_tracking::ROW,
    osgp::ROW,
    push_diging::ROW,
    qdfedavgm::ROW,
    qgm::ROW,
    relaysum::ROW,
    sgp::ROW,
];
