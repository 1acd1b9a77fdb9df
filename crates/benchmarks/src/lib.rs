//! The measurements behind `starling bench`, one module for each benchmark.
//!
//! The crate neither parses arguments nor prints. Functions take option structs and return their measurements. Benchmarks
//! that need a coordinator process start it through the [`Cluster`] trait, which the command line implements.

pub mod aggregate;
mod cluster;
pub mod connections;
mod crowd;
mod error;
pub mod gossip;
pub mod kernels;
mod limit;
pub mod mixing;
pub mod privacy;
mod process;
pub mod relay;
pub mod round;
mod rounds;
pub mod rule;
pub mod secure;
pub mod simulate;
mod size;
pub mod soak;
pub mod train;

pub use cluster::{Cluster, ClusterPlan};
pub use error::{BenchmarkError, FailureKind};
pub use rounds::Rounds;
pub use size::{Size, small_size};

/// Callback that receives each result as soon as it is available. An error stops the benchmark.
pub type OnResult<'a, T> = &'a mut dyn FnMut(T) -> Result<(), BenchmarkError>;
