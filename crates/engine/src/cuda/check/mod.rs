//! Checks that a GPU computes the same results as the CPU. Used by the tests and by `starling bench train
//! --check`.
//!
//! The CPU operations are themselves tested against f64 and finite differences. This module compares each GPU
//! operation with them over irregular shapes, then whole models and whole local runs. It also checks that
//! runs are bit-for-bit reproducible.

mod local;
mod models;
mod ops;

use super::{device::CudaDevice, placement::Precision};
use crate::EngineError;
use algorithms::seed;
use std::sync::Arc;

/// The result of one comparison between GPU and CPU.
#[derive(Debug, Clone)]
pub struct CheckResult {
    /// Name of what was compared.
    pub what: String,
    /// The largest relative error, ‖GPU − CPU‖ / ‖CPU‖.
    pub error: f64,
    /// Largest error that passes.
    pub limit: f64,
    /// The error message, if the comparison could not run.
    pub failure: Option<String>,
}

impl CheckResult {
    /// Returns whether the check passed. A NaN error fails.
    pub fn is_good(&self) -> bool {
        self.failure.is_none() && self.error <= self.limit
    }
}

/// Runs all checks on `device`, calling `on_check` with each result as it completes.
pub fn check(device: &Arc<CudaDevice>, on_check: &mut dyn FnMut(CheckResult)) {
    for precision in [Precision::F32, Precision::Tf32, Precision::Bf16] {
        ops::check(device, precision, on_check);
        models::check(device, precision, on_check);
    }
    local::check(device, on_check);
}

fn limit(precision: Precision, f32: f64) -> f64 {
    match precision {
        Precision::F32 => f32,
        Precision::Tf32 => 3e-2,
        Precision::Bf16 => 6e-2,
    }
}

/// A finding from the error of a comparison.
fn finding(what: String, limit: f64, error: Result<f64, EngineError>) -> CheckResult {
    match error {
        Ok(error) => CheckResult { what, error, limit, failure: None },
        Err(failure) => CheckResult { what, error: f64::NAN, limit, failure: Some(failure.to_string()) },
    }
}

/// Returns ‖got − want‖ / ‖want‖, or infinity if the lengths differ or a value is not finite.
fn error(got: &[f32], want: &[f32]) -> f64 {
    if got.len() != want.len() || got.iter().chain(want).any(|v| !v.is_finite()) {
        return f64::INFINITY;
    }
    let square = |x: f64| x * x;
    let difference: f64 = got.iter().zip(want).map(|(g, w)| square(f64::from(*g) - f64::from(*w))).sum();
    let size: f64 = want.iter().map(|w| square(f64::from(*w))).sum();
    if size == 0.0 { difference.sqrt() } else { (difference / size).sqrt() }
}

/// Returns `n` pseudo-random numbers in [-1, 1).
fn numbers(n: usize, stream: u64) -> Vec<f32> {
    (0..n as u64).map(|i| (2.0 * seed::unit_interval(seed::mix(i ^ (stream << 40))) - 1.0) as f32).collect()
}

/// Returns `n` pseudo-random indices below `limit`.
fn indices(n: usize, limit: usize, stream: u64) -> Vec<u32> {
    let unit = |i: u64| seed::unit_interval(seed::mix(i ^ (stream << 40)));
    (0..n as u64).map(|i| (unit(i) * limit as f64) as u32).collect()
}
