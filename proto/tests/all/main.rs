//! Tests that the protocol keeps the promised operator API.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod wire_compatibility;
