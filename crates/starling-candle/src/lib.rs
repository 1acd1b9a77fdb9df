//! Trains your own [candle](https://github.com/huggingface/candle) model with Starling.
//!
//! Implement [`Model`], and call [`serve`] from `main`. A worker, a peer or a simulation then starts your binary and
//! sends it requests over the model socket. The crate does not link Starling's engine, so the model can use any candle
//! device. `docs/tutorials/candle.md` has a complete example.

mod clipping;
mod connection;
mod local_steps;
mod metrics;
mod model;
mod server;
mod variables;

pub use metrics::Metrics;
pub use model::{Batch, Model, Setup, Split};
pub use server::serve;

/// The parts that `starling-pretrained` shares. They can change in any release.
pub mod unstable {
    pub use crate::clipping::{NORM_MARGIN, add_clipped, layer_lengths};
    pub use crate::connection::{Connection, SharedVectors, VectorLayout, error_response};
}
