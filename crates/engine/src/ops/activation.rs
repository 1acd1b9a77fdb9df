//! Fused element-wise operations: GELU and the residual sum.

use super::{column_sums, math, rectify, rectify_gradient};
use crate::{
    buffer::PooledBuffer,
    cuda,
    tape::{Operation, apply},
    tensor::{Result, Tensor, bail},
};
use kernels::simd::vectorised;

/// Chunk length for GELU. Two short loops over data in the L1 cache are faster than one long loop.
const PART: usize = 512;

/// GELU. It saves its derivative for the backward pass, because the normal CDF is expensive.
#[derive(Debug)]
struct Gelu {
    slope: PooledBuffer,
}

/// `x · Φ(x)` with the exact normal distribution function, PyTorch's default `nn.GELU()`.
pub(crate) fn gelu(x: &Tensor) -> Result<Tensor> {
    apply(Gelu { slope: PooledBuffer::default() }, &[x])
}

impl Operation for Gelu {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::elementwise::Gelu))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let x = inputs[0];
        let mut y = PooledBuffer::uninitialised(x.len());
        self.slope = PooledBuffer::uninitialised(x.len());
        let parts = y.chunks_mut(PART).zip(self.slope.chunks_mut(PART)).zip(x.values().chunks(PART));
        vectorised(
            #[inline(always)]
            || {
                for ((y, slope), x) in parts {
                    for (density, &x) in slope.iter_mut().zip(x) {
                        *density = math::normal_density(x);
                    }
                    for ((y, slope), &x) in y.iter_mut().zip(slope).zip(x) {
                        let phi = math::normal_distribution(x, *slope);
                        *y = x * phi;
                        *slope = phi + x * *slope;
                    }
                }
            },
        );
        Ok(Tensor::new(y, x.shape()))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let mut dx = gradient.into_buffer();
        vectorised(
            #[inline(always)]
            || dx.iter_mut().zip(self.slope.iter()).for_each(|(d, s)| *d *= s),
        );
        Ok(vec![Some(Tensor::new(dx, inputs[0].shape()))])
    }
}

#[derive(Debug)]
struct Sum {
    relu: bool,
}

/// Returns `a + b`, followed by a ReLU if `relu` is set. `b` is broadcast over any leading dimensions that it
/// lacks.
pub(crate) fn sum(a: &Tensor, b: &Tensor, relu: bool) -> Result<Tensor> {
    apply(Sum { relu }, &[a, b])
}

impl Operation for Sum {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::elementwise::Sum { relu: self.relu }))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let a = inputs[0];
        let b = inputs[1];
        if !a.shape().ends_with(b.shape()) {
            bail!("sum: shape {:?} does not end with {:?}", a.shape(), b.shape());
        }
        let mut y = PooledBuffer::uninitialised(a.len());
        vectorised(
            #[inline(always)]
            || {
                for (y, a) in y.chunks_exact_mut(b.len()).zip(a.values().chunks_exact(b.len())) {
                    for ((y, a), b) in y.iter_mut().zip(a).zip(b.values()) {
                        *y = a + b;
                    }
                    if self.relu {
                        rectify(y);
                    }
                }
            },
        );
        Ok(Tensor::new(y, a.shape()))
    }

    fn backward(&self, inputs: &[Tensor], result: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let a = &inputs[0];
        let b = &inputs[1];
        let da = if self.relu {
            let mut da = gradient.into_buffer();
            rectify_gradient(&mut da, result.values());
            Tensor::new(da, a.shape())
        } else {
            gradient
        };
        let db = if a.len() == b.len() {
            da.clone()
        } else {
            Tensor::new(column_sums(da.values(), b.len()), b.shape())
        };
        Ok(vec![Some(da), Some(db)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        shapes(16, &(1..=5_usize, 1..=40_usize, 0..=9_u64), |(rows, n, seed)| {
            let wide: Vec<f32> = numbers(rows * n, seed).iter().map(|v| v * 4.0).collect();
            let x = [tensor(&wide, &[rows, n]).unwrap()];
            check_gradients(&x, &|t| gelu(&t[0]), &|v| {
                v[0].iter().map(|x| 0.5 * x * (1.0 + libm::erf(x / 2f64.sqrt()))).collect()
            });
            let both = [x[0].clone(), tensor(&numbers(n, seed + 1), &[n]).unwrap()];
            check_gradients(&both, &|t| sum(&t[0], &t[1], false), &|v| {
                v[0].iter().zip(v[1].iter().cycle()).map(|(a, b)| a + b).collect()
            });
        });
    }

    #[test]
    fn activations_match_naive_loops_and_finite_differences() {
        let scaled: Vec<f32> = numbers(61, 1).iter().map(|v| v * 4.0).collect();
        let x = [tensor(&scaled, &[61]).unwrap()];
        check_gradients(&x, &|t| gelu(&t[0]), &|v| {
            v[0].iter().map(|x| 0.5 * x * (1.0 + libm::erf(x / 2f64.sqrt()))).collect()
        });
        let both = [tensor(&numbers(14, 2), &[2, 7]).unwrap(), tensor(&numbers(14, 3), &[2, 7]).unwrap()];
        check_gradients(&both, &|t| sum(&t[0], &t[1], true), &|v| {
            v[0].iter().zip(&v[1]).map(|(a, b)| (a + b).max(0.0)).collect()
        });
        let repeated =
            [tensor(&numbers(24, 2), &[3, 2, 4]).unwrap(), tensor(&numbers(8, 3), &[2, 4]).unwrap()];
        check_gradients(&repeated, &|t| sum(&t[0], &t[1], false), &|v| {
            v[0].iter().zip(v[1].iter().cycle()).map(|(a, b)| a + b).collect()
        });
        assert!(sum(&repeated[0], &both[0], false).is_err());
    }
}
