//! Tests that the protocol can grow without breaking released programs or released Rust code.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod growth;
mod wire_compatibility;

// Generated code refers to the released types as `crate::v1`.
use proto::v1;
