//! Secure aggregation against its golden vectors, and rule by rule.
#![allow(clippy::unwrap_used, reason = "tests")]

mod circles;
mod closings;
mod common;
mod openings;
mod specification;
mod vectors;
