//! The measurements behind `starling bench`, one module for each benchmark.
//!
//! The crate neither parses arguments nor prints. Functions take option structs and return their measurements. Benchmarks
//! that need a coordinator process start it through the [`Cluster`] trait, which the command line implements.

use causes::CommandError;

pub mod aggregate;
mod cluster;
pub mod connections;
pub mod custom_algorithm;
pub mod gloo;
pub mod gossip;
mod in_process_workers;
pub mod kernels;
mod lower_bound;
pub mod mixing;
pub mod privacy;
mod process;
mod python;
pub mod relay;
pub mod round;
mod round_measurements;
pub mod secure;
pub mod simulate;
mod size;
pub mod soak;
pub mod train;

pub use cluster::{Cluster, ClusterPlan};
pub use round_measurements::RoundMeasurements;
pub use size::{ModelSize, parse_small_size};

/// Callback that receives each result as soon as it is available. An error stops the benchmark.
pub type OnResult<'a, T> = &'a mut dyn FnMut(T) -> Result<(), CommandError>;
