//! Tests of the public interface. They form one binary so that the generic code is compiled only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod conformance;
mod custom_graphs;
mod golden;
mod mass;
mod methods;
mod recovery;
mod report;
mod rounds;
mod rules;
mod support;
mod transfer_options;
mod vectors;
mod weighted_mixing;
mod weights;
