//! Tests of secure aggregation against its golden vectors, and of each protocol check.
#![allow(clippy::unwrap_used, reason = "tests")]

mod common;
mod masking_groups;
mod share_release;
mod specification;
mod unmasking;
mod vectors;
