//! Stochastic gradient push (SGP): nodes push shares of their numerator and mass over any strongly connected
//! graph.
//!
//! Traffic: d and the mass to each receiver.

use crate::{
    report::Mode,
    rule::{Local, NoKeys, Push, Row, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "sgp",
    citation: "Assran et al., ICML 2019, arXiv:1811.10792",
    mode: Mode::Push,
    local: LOCAL,
    make: Push::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local::SGD;
