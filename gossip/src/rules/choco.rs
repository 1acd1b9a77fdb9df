//! CHOCO-SGD: public copies that all neighbours hold move by compressed differences. Traffic: what the
//! compressor makes of d, to each neighbour. Rule of thumb: γ = min(1, 2ω) for a compressor of quality ω.

use crate::{
    report::Mode,
    rule::{Compressed, Local, Row, params_of, parse},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The registry's row.
pub const ROW: Row = Row {
    name: "choco-sgd",
    citation: "Koloskova, Stich and Jaggi, ICML 2019, arXiv:1902.00340",
    mode: Mode::Symmetric,
    local: LOCAL,
    make: |params, local| {
        let Config { gamma, compressor } = parse(params)?;
        Compressed::build(local, gamma, compressor)
    },
    defaults: || params_of(&Config::default()),
};

const LOCAL: Local = Local::SGD;

/// Keys under `[algorithm]`, beside those of the local rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Consensus step γ.
    pub gamma: f64,
    /// How differences are compressed: a compressor of the federated algorithms, e.g. `{ kind = "top-k",
    /// ratio = 0.1 }`.
    pub compressor: Value,
}

impl Default for Config {
    fn default() -> Self {
        Self { gamma: 0.2, compressor: json!({ "kind": "top-k", "ratio": 0.1 }) }
    }
}
