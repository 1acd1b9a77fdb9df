//! Tests of the public interface. They form one binary so that the generic code is compiled only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod conformance;
mod golden;
mod mass;
mod methods;
mod report;
mod rounds;
mod rules;
mod support;
mod vectors;
mod weights;
