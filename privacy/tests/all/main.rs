//! Tests of the public interface, in one binary so that generic code is compiled only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod long_run;
mod oracle;
mod properties;
mod vectors;
