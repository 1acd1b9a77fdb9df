//! DFedInit: DFedAvg with FedInit's relaxed initialisation (arXiv:2306.05706). Each node starts slightly away
//! from its model, in the direction opposite to its previous training result.
//!
//! Traffic: d to each neighbour. State: the previous training result (d).

use crate::{
    report::Mode,
    rule::{Average, Local, NoKeys, Row, params_of},
};

/// The registry entry of this algorithm.
pub const ROW: Row = Row {
    name: "dfedinit",
    citation: "Sun, Shen and Tao, NeurIPS 2023, arXiv:2306.05706",
    mode: Mode::Symmetric,
    local: LOCAL,
    make: Average::build,
    defaults: || params_of(&NoKeys {}),
};

const LOCAL: Local = Local { relax: 0.1, ..Local::SGD };
