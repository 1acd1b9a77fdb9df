//! The worker, which connects a site to a coordinator. Its jobs run through the controls of the crate `site`.
//!
//! Suggested reading order:
//!
//! 1. [`session`]: the pure state machine that decides what to do and when.
//! 2. [`transfer`]: vector downloads and uploads.
//! 3. [`driver`]: the sockets, timers and threads that run these.

pub mod access;
pub mod coordinator_clock;
pub mod driver;
#[cfg(test)]
mod mock_coordinator;
pub mod session;
pub mod transfer;

pub use driver::{run_with_engine, run_worker};
