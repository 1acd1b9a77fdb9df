//! The worker: a session state machine, transfers and durable client state around the local training in
//! [`training`].
//!
//! Suggested reading order:
//!
//! 1. [`session`]: the pure state machine that decides what to do and when.
//! 2. [`admission`], [`budget`] and [`disclosures`]: the controls on what may leave the site, and the record
//!    of what did.
//! 3. [`client_state`]: state that persists between rounds.
//! 4. [`transfer`]: vector downloads and uploads.
//! 5. [`secure`]: keys and votes for secure aggregation.
//! 6. [`driver`]: the sockets, timers and threads that run all of these.
//! 7. [`peer`]: decentralised training without a coordinator.

pub mod access;
pub mod client_state;
pub mod config;
pub mod coordinator_clock;
pub mod driver;
mod error;
pub mod message;
#[cfg(test)]
mod mock_coordinator;
pub mod peer;
pub mod provider;
pub mod secure;
pub mod session;
pub mod site;
mod trainers;
pub mod transfer;

pub use config::{Config, ConfigError, DataShard, Settings};
pub use driver::{run_with_engine, run_worker};
pub use error::WorkerError;
pub use trainers::{ParentProcess, Trainers};
