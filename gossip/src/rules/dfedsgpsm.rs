//! DFedSGPSM: stochastic gradient push (SGP) with SAM and momentum in the local steps.
//!
//! Traffic: as for SGP.

use crate::{
    report::Mode,
    rule::{Local, NoKeys, Push, Row, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "dfedsgpsm",
    citation: "Li et al. 2023, arXiv:2310.05093",
    mode: Mode::Push,
    local: LOCAL,
    make: Push::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local { rho: 0.01, momentum: 0.9, ..Local::SGD };
