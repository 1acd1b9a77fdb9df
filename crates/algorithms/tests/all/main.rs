//! Tests of the public interface. They form one binary so that the generic code is compiled only once.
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
mod weighted;

// The generated files in `fixtures/written` import these from the crate root, as files in
// `crates/algorithms/src/rules` do.
use algorithms::{
    Algorithm, Finished, LocalRun, MODEL, ParamError, RoundMetadata, Rule, Scalar, Vectors, fold, local,
    rule, scale, zeros,
};
