//! DFedAvg: each node takes K local steps and then averages once with its neighbours.
//!
//! Traffic: d to each neighbour.

use crate::{
    report::Mode,
    rule::{Average, Local, NoKeys, Row, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "dfedavg",
    citation: "Sun, Li and Wang, TPAMI 2022, arXiv:2104.11981",
    mode: Mode::Symmetric,
    local: LOCAL,
    make: Average::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local::SGD;
