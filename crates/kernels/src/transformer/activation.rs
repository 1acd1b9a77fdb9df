//! Activation functions and their derivatives.

use crate::{
    math::{normal_density, normal_distribution, sigmoid, tanh},
    transformer::zip_map,
};

/// An element-wise nonlinearity. The numbers are those of the CUDA kernels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activation {
    /// `x` times the standard normal CDF of `x`.
    Gelu = 0,
    /// GELU's approximation by a hyperbolic tangent.
    GeluTanh = 1,
    /// `max(x, 0)`
    Relu = 2,
    /// `x` times the sigmoid of `x`.
    Silu = 3,
    /// The hyperbolic tangent.
    Tanh = 4,
}

/// `2 √(2/π)` and the cubic coefficient of GELU's approximation, which equals `x · sigmoid(SLOPE · (x + CUBIC
/// · x³))`.
const SLOPE: f32 = 1.595_769;
const CUBIC: f32 = 0.044_715;

/// Returns the function's value and derivative. The compiler drops whichever is not used.
#[inline(always)]
fn evaluate(activation: Activation, x: f32) -> (f32, f32) {
    match activation {
        Activation::Gelu => {
            let density = normal_density(x);
            let distribution = normal_distribution(x, density);
            (x * distribution, distribution + x * density)
        }
        Activation::GeluTanh => {
            let gate = sigmoid((SLOPE * x * (1.0 + CUBIC * x * x)).clamp(-50.0, 50.0));
            (x * gate, gate + x * gate * (1.0 - gate) * SLOPE * (1.0 + 3.0 * CUBIC * x * x))
        }
        Activation::Relu => {
            if x <= 0.0 {
                (0.0, 0.0)
            } else {
                (x, 1.0)
            }
        }
        Activation::Silu => {
            let gate = sigmoid(x);
            (x * gate, gate * (1.0 + x * (1.0 - gate)))
        }
        Activation::Tanh => {
            let y = tanh(x);
            (y, 1.0 - y * y)
        }
    }
}

/// Maps pairs of an input and a factor with `combine`, in a separate loop for each activation.
#[inline(always)]
fn map(
    activation: Activation,
    x: &[f32],
    factors: &[f32],
    combine: impl Fn((f32, f32), f32) -> f32,
) -> Vec<f32> {
    macro_rules! loops {
        ($($kind:ident),*) => {
            match activation {
                $(Activation::$kind => zip_map(
                    x,
                    factors,
                    #[inline(always)]
                    |x, factor| combine(evaluate(Activation::$kind, x), factor),
                ),)*
            }
        };
    }
    loops!(Gelu, GeluTanh, Relu, Silu, Tanh)
}

/// Returns `f(x)`, multiplied by any `factors`.
pub fn apply(activation: Activation, x: &[f32], factors: Option<&[f32]>) -> Vec<f32> {
    match factors {
        Some(factors) => map(activation, x, factors, |(y, _), factor| y * factor),
        None => map(activation, x, x, |(y, _), _| y),
    }
}

/// Returns `f′(x) ⊙ dy`.
pub fn gradient(activation: Activation, x: &[f32], dy: &[f32]) -> Vec<f32> {
    map(activation, x, dy, |(_, derivative), dy| derivative * dy)
}

/// Returns `tanh(x)` with a small relative error near zero, where a soft cap magnifies the absolute error.
#[inline(always)]
pub(crate) fn precise_tanh(x: f32) -> f32 {
    let square = x * x;
    let series = -1.0 / 3.0 + square * (2.0 / 15.0 + square * (-17.0 / 315.0 + square * (62.0 / 2_835.0)));
    if square < 0.09 { x + x * square * series } else { tanh(x) }
}

/// Returns `cap · tanh(x / cap)`.
pub fn soft_cap(x: &[f32], cap: f32) -> Vec<f32> {
    zip_map(
        x,
        x,
        #[inline(always)]
        |x, _| cap * precise_tanh(x / cap),
    )
}

/// Returns the gradient of [`soft_cap`].
pub fn soft_cap_gradient(x: &[f32], cap: f32, dy: &[f32]) -> Vec<f32> {
    zip_map(
        x,
        dy,
        #[inline(always)]
        |x, dy| {
            let y = precise_tanh(x / cap);
            dy * (1.0 - y * y)
        },
    )
}
