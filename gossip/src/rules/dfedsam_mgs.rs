//! DFedSAM-MGS: DFedSAM with Q gossip steps per round. If Q is the period of a finite-time exact schedule, it
//! equals FedSAM with full participation.
//!
//! Traffic: Q · d to each neighbour.

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, GossipAveraging, LocalStepConfig, params_of, parse, range_error},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "dfedsam-mgs",
    citation: "Shi et al., ICML 2023, arXiv:2302.04083",
    mode: MixingMode::Symmetric,
    local: LOCAL,
    make: |params, local| {
        let config: Config = parse(params)?;
        if !(1..=1_000).contains(&config.repeats) {
            return Err(range_error("repeats", config.repeats, "1 to 1,000"));
        }
        Ok(Box::new(GossipAveraging::new(local, config.repeats)))
    },
    defaults: || params_of(&Config::default()),
};

const LOCAL: LocalStepConfig = LocalStepConfig { rho: 0.01, ..LocalStepConfig::SGD };

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of mixing steps per round Q, from 1 to 1,000.
    pub repeats: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self { repeats: 4 }
    }
}
