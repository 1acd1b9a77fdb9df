//! DFedInit: DFedAvg whose nodes start a little away from their model, opposite to where they ended last
//! time (FedInit, as in arXiv:2306.05706, over a graph). Traffic: d to each neighbour; state: the last end, d.

use crate::{
    report::Mode,
    rule::{Average, Local, NoKeys, Row, params_of},
};

/// The registry's row.
pub const ROW: Row = Row {
    name: "dfedinit",
    citation: "Sun, Shen and Tao, NeurIPS 2023, arXiv:2306.05706",
    mode: Mode::Symmetric,
    local: LOCAL,
    make: Average::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local { relax: 0.1, ..Local::SGD };
