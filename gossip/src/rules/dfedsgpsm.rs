//! DFedSGPSM: stochastic gradient push (SGP) with SAM and momentum in the local steps.
//!
//! Traffic: as for SGP.

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, GradientPush, LocalStepConfig, NoKeys, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "dfedsgpsm",
    citation: "Li et al. 2023, arXiv:2310.05093",
    mode: MixingMode::Push,
    local: LOCAL,
    make: GradientPush::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: LocalStepConfig = LocalStepConfig { rho: 0.01, momentum: 0.9, ..LocalStepConfig::SGD };
