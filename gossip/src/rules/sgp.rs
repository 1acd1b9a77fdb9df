//! Stochastic gradient push (SGP): nodes push shares of their numerator and mass over any strongly connected
//! graph.
//!
//! Traffic: d and the mass to each receiver.

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, GradientPush, LocalStepConfig, NoKeys, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "sgp",
    citation: "Assran et al., ICML 2019, arXiv:1811.10792",
    mode: MixingMode::Push,
    local: LOCAL,
    make: GradientPush::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: LocalStepConfig = LocalStepConfig::SGD;
