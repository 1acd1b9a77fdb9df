//! OSGP (overlap SGP): stochastic gradient push in which nodes train later rounds while shares are still in
//! flight.
//!
//! Traffic: as for SGP.

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, GradientPush, LocalStepConfig, params_of, parse, range_error},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "osgp",
    citation: "Assran et al., ICML 2019, arXiv:1811.10792",
    mode: MixingMode::Push,
    local: LOCAL,
    make: |params, local| {
        let config: Config = parse(params)?;
        if !(1..=1_000).contains(&config.tau) {
            return Err(range_error("tau", config.tau, "1 to 1,000"));
        }
        Ok(Box::new(GradientPush::overlapping(local, config.tau)))
    },
    defaults: || params_of(&Config::default()),
};

const LOCAL: LocalStepConfig = LocalStepConfig::SGD;

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Maximum number of rounds that a node may run ahead of missing shares, from 1 to 1,000.
    pub tau: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self { tau: 1 }
    }
}
