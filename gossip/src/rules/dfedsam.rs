//! DFedSAM: DFedAvg with sharpness-aware minimisation (SAM) in the local steps.
//!
//! Traffic: d to each neighbour.

use crate::{
    report::Mode,
    rule::{Average, Local, NoKeys, Row, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "dfedsam",
    citation: "Shi et al., ICML 2023, arXiv:2302.04083",
    mode: Mode::Symmetric,
    local: LOCAL,
    make: Average::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local { rho: 0.01, ..Local::SGD };
