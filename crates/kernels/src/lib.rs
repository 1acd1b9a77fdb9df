//! The numerical loops that run on the CPU: vectors, the matrix product, elementary functions and transformers.
//!
//! Every function is single-threaded and sums in a fixed order, so results are bit-identical on all processors
//! with fused multiply-add. The crate is separate from `engine` because candle's CUDA backend cannot be linked
//! into the same binary as the engine's.

#![allow(clippy::inline_always, reason = "must be inlined into `vectorised` to use wide SIMD")]

pub mod buffer;
pub mod gemm;
pub mod math;
pub mod seed;
pub mod simd;
pub mod testing;
pub mod transformer;
pub mod vector;
