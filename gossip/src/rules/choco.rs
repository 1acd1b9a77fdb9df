//! CHOCO-SGD: nodes send compressed updates to the public copies of their models that their neighbours hold.
//! As a rule of thumb, use γ = min(1, 2ω) for a compressor of quality ω.
//!
//! Traffic: one compressed vector of d values to each neighbour.

use crate::{
    report::MixingMode,
    rule::{AlgorithmEntry, CompressedGossip, LocalStepConfig, params_of, parse},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The registry entry of this algorithm.
pub const ROW: AlgorithmEntry = AlgorithmEntry {
    name: "choco-sgd",
    citation: "Koloskova, Stich and Jaggi, ICML 2019, arXiv:1902.00340",
    mode: MixingMode::Symmetric,
    local: LOCAL,
    make: |params, local| {
        let Config { gamma, compressor } = parse(params)?;
        CompressedGossip::build(local, gamma, compressor)
    },
    defaults: || params_of(&Config::default()),
};

const LOCAL: LocalStepConfig = LocalStepConfig::SGD;

/// The algorithm's hyperparameters, set under `[algorithm]` together with the local training settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Consensus step size γ, above 0 and at most 1.
    pub gamma: f64,
    /// The compressor for updates: a table with one of the kinds of `[compression]` and its parameters.
    /// Default: `{ kind = "top-k", ratio = 0.1 }`.
    pub compressor: Value,
}

impl Default for Config {
    fn default() -> Self {
        Self { gamma: 0.2, compressor: json!({ "kind": "top-k", "ratio": 0.1 }) }
    }
}
