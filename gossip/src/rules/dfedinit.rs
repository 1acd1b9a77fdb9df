//! DFedInit: DFedAvg with FedInit's relaxed initialisation (arXiv:2306.05706). Each node starts slightly away
//! from its model, in the direction opposite to its previous training result.
//!
//! Traffic: d to each neighbour. State: the previous training result (d).

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, GossipAveraging, LocalStepConfig, NoKeys, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "dfedinit",
    citation: "Sun, Shen and Tao, NeurIPS 2023, arXiv:2306.05706",
    mode: MixingMode::Symmetric,
    local: LOCAL,
    make: GossipAveraging::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: LocalStepConfig = LocalStepConfig { relax: 0.1, ..LocalStepConfig::SGD };
