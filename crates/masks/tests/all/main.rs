//! Tests of secure aggregation against its golden vectors, and of each protocol check.
#![allow(clippy::unwrap_used, reason = "tests")]

mod circles;
mod closings;
mod common;
mod openings;
mod specification;
mod vectors;
