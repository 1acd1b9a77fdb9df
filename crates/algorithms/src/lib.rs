//! Federated algorithms as data and pure functions. An algorithm defines the worker's local step, its upload
//! and client state, the aggregation of uploads, and the server update.
//!
//! This crate does no I/O, reads no clock, starts no thread and uses no tensor library. Vectors are flat
//! `f32` slices and every function is deterministic. The same code therefore runs in the daemons, in the
//! simulator and in thousands of seeded fault schedules.
//!
//! Start with [`rule`] (the trait) and one file of [`rules`]. Then read [`local`] (the local step), [`fold`]
//! (aggregation) and [`cohort`] (client sampling).

pub mod average;
pub mod bounded_gram;
pub mod cohort;
pub mod combine;
pub mod compress;
pub mod custom;
pub mod estimate;
pub mod evaluation;
pub mod fold;
pub mod local;
pub mod model_buffers;
mod parts;
pub mod personal;
pub mod ring;
pub mod rule;
pub mod rules;
pub mod scalar;
pub mod schedule;
mod server_step;
pub mod staleness;
pub mod subspace;
pub mod sum_format;
pub mod update_range;
mod vectors;
pub mod weighted;

pub use kernels::{
    seed,
    vector::{axpy, is_finite, scale},
};
pub use rule::{
    Algorithm, Finished, LocalRun, ParamError, Params, RoundMetadata, Rule, initial_server_state, make,
    make_as, params_of,
};
pub use scalar::Scalar;
pub use server_step::server_step;
pub use vectors::{MODEL, Vector, Vectors, concatenate, squares_and_largest, zeros};
