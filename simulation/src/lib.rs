//! The simulator behind `starling simulate`. It trains with thousands of clients in one process, on a virtual
//! clock.
//!
//! [`training`] simulates federated runs with the real coordinator's state machine, store and commit code,
//! and the real worker's local training. [`peers`] simulates decentralised runs. [`evaluation`] measures
//! model quality, and [`unlearning`] measures what a model retains about a client. Crashes and network faults
//! are covered by the fault schedules in `starling-tests` instead.

pub mod analysis;
pub mod cross_validation;
pub mod evaluation;
pub mod experiments;
pub mod parallel;
pub mod peers;
pub mod private_subspace;
mod replicas;
mod secure;
mod snapshot;
pub mod training;
pub mod unlearning;
