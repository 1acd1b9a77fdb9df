//! Tests of the public interface, in one program: separate ones would each compile the same generic code.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod asynchronous;
mod buffered;
mod common;
mod degenerate;
mod estimate;
mod golden;
mod momentum;
mod optimizers;
mod own_rules;
mod personal;
mod state;
mod subspace;

// What files of `crates/algorithms/src/rules` find in their crate.
use algorithms::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, RoundFacts, Rule, Scalar, Vectors, fold, local, rule,
    scale, zeros,
};
