//! Fully connected layer `y = x Wᵀ + b`, with an optional fused ReLU.

use super::{
    column_sums,
    gemm::{MatrixView, OutputMatrix, product},
    rectify, rectify_gradient, scale_examples, sum_of_squares,
};
use crate::{
    buffer::PooledBuffer,
    cuda,
    deferred_gradient::DeferredGradient,
    tape::{Operation, PerExampleBackward, apply},
    tensor::{Result, Tensor, bail},
};
use kernels::simd::vectorised;

#[derive(Debug, Clone, Copy)]
struct Linear {
    relu: bool,
}

/// Applies a fully connected layer to `x` `[.., k]`, with `weight` `[n, k]` and `bias` `[n]`. The result is
/// `[.., n]`.
pub(crate) fn linear(x: &Tensor, weight: &Tensor, bias: Option<&Tensor>, relu: bool) -> Result<Tensor> {
    match bias {
        Some(bias) => apply(Linear { relu }, &[x, weight, bias]),
        None => apply(Linear { relu }, &[x, weight]),
    }
}

impl Operation for Linear {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::linear::Linear::new(self.relu)))
    }

    fn forward(&mut self, operands: &[&Tensor]) -> Result<Tensor> {
        let x = operands[0];
        let weight = operands[1];
        let [outputs, inputs] = weight.dims()?;
        let mut shape = x.shape().to_vec();
        match shape.last_mut() {
            Some(last) if *last == inputs => *last = outputs,
            _ => bail!("linear: the last dimension of {:?} must be {inputs}", x.shape()),
        }
        let rows = x.len() / inputs;
        let mut y = PooledBuffer::uninitialised(rows * outputs);
        let size = [rows, outputs, inputs];
        let left = MatrixView::rows(x.values(), inputs);
        let right = MatrixView::columns(weight.values(), inputs);
        if let Some(bias) = operands.get(2) {
            product(size, OutputMatrix::biased(&mut y, outputs, bias.values()), left, right);
        } else {
            product(size, OutputMatrix::replace(&mut y, outputs), left, right);
        }
        if self.relu {
            vectorised(
                #[inline(always)]
                || rectify(&mut y),
            );
        }
        Ok(Tensor::new(y, &shape))
    }

    fn backward(
        &self,
        operands: &[Tensor],
        result: &Tensor,
        gradient: Tensor,
    ) -> Result<Vec<Option<Tensor>>> {
        let dy = if self.relu {
            let mut dy = gradient.into_buffer();
            rectify_gradient(&mut dy, result.values());
            Tensor::new(dy, result.shape())
        } else {
            gradient
        };
        let dx = input_gradient(operands, dy.values());
        let x = &operands[0];
        let weight = &operands[1];
        let size = weight.dims()?;
        if !(weight.is_leaf() && DeferredGradient::saves_memory(size, x.len() / size[1])) {
            let parameters = parameter_gradients(operands, dy.values()).into_iter().map(Some);
            return Ok(std::iter::once(dx).chain(parameters).collect());
        }
        let bias = operands.get(2).map(|bias| Tensor::new(column_sums(dy.values(), size[0]), bias.shape()));
        let dw = Tensor::from_deferred(DeferredGradient::new(dy, x.clone(), size), weight.shape());
        Ok([dx, Some(dw)].into_iter().chain(bias.map(Some)).collect())
    }

    fn split(
        &self,
        operands: &[Tensor],
        result: &Tensor,
        gradient: &Tensor,
        examples: usize,
    ) -> Result<Option<PerExampleBackward>> {
        let x = operands[0].values();
        let weight = &operands[1];
        let [outputs, inputs] = weight.dims()?;
        if x.len() != examples * inputs {
            // With several rows per example, terms may cancel, so fall back to one pass per example.
            return Ok(None);
        }
        let mut dy = PooledBuffer::copy(gradient.values());
        if self.relu {
            rectify_gradient(&mut dy, result.values());
        }
        // Each example's weight gradient is an outer product, so its norm is the product of two vector norms
        // (Goodfellow 2015, arXiv:1510.01799).
        let plus = if operands.len() > 2 { 1.0 } else { 0.0 };
        let shares = x.chunks_exact(inputs).zip(dy.chunks_exact(outputs));
        let squares = shares.map(|(x, dy)| sum_of_squares(dy) * (sum_of_squares(x) + plus)).collect();
        let input = input_gradient(operands, &dy);
        let operands = operands.to_vec();
        let weighted = Box::new(move |factors: &[f32]| {
            scale_examples(&mut dy, factors);
            parameter_gradients(&operands, &dy)
        });
        Ok(Some(PerExampleBackward { input, squares, weighted }))
    }
}

fn input_gradient(operands: &[Tensor], dy: &[f32]) -> Option<Tensor> {
    let x = &operands[0];
    let weight = &operands[1];
    x.tracked().then(|| {
        let [outputs, inputs] = [weight.shape()[0], weight.shape()[1]];
        let mut dx = PooledBuffer::uninitialised(x.len());
        product(
            [x.len() / inputs, inputs, outputs],
            OutputMatrix::replace(&mut dx, inputs),
            MatrixView::rows(dy, outputs),
            MatrixView::rows(weight.values(), inputs),
        );
        Tensor::new(dx, x.shape())
    })
}

/// Returns the gradients of the weight and, if present, the bias.
fn parameter_gradients(operands: &[Tensor], dy: &[f32]) -> Vec<Tensor> {
    let x = &operands[0];
    let weight = &operands[1];
    let [outputs, inputs] = [weight.shape()[0], weight.shape()[1]];
    let mut dw = PooledBuffer::uninitialised(outputs * inputs);
    product(
        [outputs, inputs, x.len() / inputs],
        OutputMatrix::replace(&mut dw, inputs),
        MatrixView::columns(dy, outputs),
        MatrixView::rows(x.values(), inputs),
    );
    let bias = operands.get(2).map(|bias| Tensor::new(column_sums(dy, outputs), bias.shape()));
    std::iter::once(Tensor::new(dw, weight.shape())).chain(bias).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    fn check([rows, k, n]: [usize; 3], relu: bool, biased: bool) {
        let reference = |v: &[Vec<f64>]| -> Vec<f64> {
            let one = |i: usize| {
                let (r, c) = (i / n, i % n);
                let sum = (0..k).map(|p| v[0][r * k + p] * v[1][c * k + p]).sum::<f64>();
                let y = sum + v.get(2).map_or(0.0, |bias| bias[c]);
                if relu { y.max(0.0) } else { y }
            };
            (0..rows * n).map(one).collect()
        };
        let ours = |t: &[Tensor]| linear(&t[0], &t[1], t.get(2), relu);
        let inputs = [
            tensor(&numbers(rows * k, 1), &[rows, k]).unwrap(),
            tensor(&numbers(n * k, 2), &[n, k]).unwrap(),
            tensor(&numbers(n, 3), &[n]).unwrap(),
        ];
        check_gradients(&inputs[..2 + usize::from(biased)], &ours, &reference);
    }

    #[test]
    fn matches_naive_loops_and_finite_differences() {
        for case in [[1, 3, 2], [4, 7, 5], [3, 33, 17]] {
            for (relu, biased) in [(false, true), (true, true), (true, false)] {
                check(case, relu, biased);
            }
        }
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        shapes(
            24,
            &(1..=7_usize, 1..=20_usize, 1..=20_usize, proptest::bool::ANY),
            |(rows, k, n, biased)| {
                check([rows, k, n], false, biased);
            },
        );
    }

    #[test]
    fn wrong_width_is_an_error() {
        let (x, w) = (tensor(&[0.0; 6], &[2, 3]).unwrap(), tensor(&[0.0; 4], &[1, 4]).unwrap());
        assert!(linear(&x, &w, None, false).unwrap_err().to_string().contains("must be 4"));
    }
}
