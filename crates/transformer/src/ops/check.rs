//! The start-up check that compares fused kernels with their composed forms, forward and backward.

use super::{Activation, Attention, Backend, Composed, Input, Kernels, Operation, ScoreOptions, Span};
use crate::random;
use candle_core::{Device, Error, Result, Tensor};

/// The largest accepted difference, relative to the largest magnitude in the composed result.
const TOLERANCE: f32 = 1e-4;
/// The sizes are not multiples of a warp or a vector register, so that the remainders of loops are covered.
const ROWS: usize = 7;
const WIDTH: usize = 76;

impl Backend {
    /// Creates a backend that uses the composed form of each operation whose kernel fails on sample inputs.
    pub(super) fn checked(device: Device, fused: Box<dyn Kernels>) -> Result<Self> {
        let mut backend = Self::new(device, fused);
        for (operation, inputs) in samples(&backend.device)? {
            let expected = results(&Composed, &operation, &inputs)?;
            let outcome =
                results(&*backend.fused, &operation, &inputs).and_then(|found| compare(&found, &expected));
            if let Err(problem) = outcome
                && backend.rejected.insert(operation.name())
            {
                backend.warnings.push(format!(
                    "the fused {} kernel failed its start-up check ({problem}); using the slower composed form",
                    operation.name()
                ));
            }
        }
        Ok(backend)
    }
}

fn sample(name: &str, shape: (usize, usize), device: &Device) -> Result<Tensor> {
    Tensor::from_vec(random::uniform(0, name, shape.0 * shape.1, 2.0), shape, device)
}

/// Returns each operation and variant, with inputs.
fn samples(device: &Device) -> Result<Vec<(Operation, Vec<Tensor>)>> {
    let matrix = |name, rows, columns| sample(name, (rows, columns), device);
    let (x, y) = (matrix("x", ROWS, WIDTH)?, matrix("y", ROWS, WIDTH)?);
    let (weight, gain, bias) =
        (matrix("weight", WIDTH, WIDTH)?, matrix("gain", 1, WIDTH)?, matrix("bias", 1, WIDTH)?);
    let low_rank = vec![y.clone(), x.clone(), matrix("a", 3, WIDTH)?, matrix("b", WIDTH, 3)?];
    let mut labels: Vec<u32> = x.argmax(1)?.to_vec1()?;
    labels[..3].copy_from_slice(&[0, 40, WIDTH as u32 - 1]);
    let mut unary = vec![
        Operation::Mask(y.clone()),
        Operation::Scale(gain.clone()),
        Operation::SoftCap(1.5),
        Operation::Reshape(WIDTH / 2),
        Operation::Means(vec![0..1, 1..ROWS]),
        Operation::Rows(vec![5, 0, 5]),
        Operation::Columns(3..40),
        Operation::CrossEntropy(labels),
    ];
    let mut samples = vec![
        (Operation::Dense, vec![x.clone(), weight.clone(), bias.clone()]),
        (Operation::LowRank { scale: 1.5 }, low_rank),
        (Operation::Add, vec![x.clone(), y.clone()]),
    ];
    for pairs in [WIDTH / 4, 5] {
        unary.push(Operation::Rotary {
            cos: matrix("cos", ROWS, pairs)?,
            sin: matrix("sin", ROWS, pairs)?,
            head_size: WIDTH / 2,
        });
    }
    for bias in [None, Some(bias)] {
        unary.push(Operation::Linear { weight: weight.clone(), bias: bias.clone() });
        unary.push(Operation::Norm { weight: gain.clone(), bias, epsilon: 0.01 });
    }
    for activation in
        [Activation::Gelu, Activation::GeluTanh, Activation::Relu, Activation::Silu, Activation::Tanh]
    {
        unary.push(Operation::Activation(activation));
        samples.push((Operation::Gated(activation), vec![x.clone(), y.clone()]));
    }
    let [plain, mut sliding, mut capped] = [ScoreOptions::default(); 3];
    (sliding.max_distance, sliding.scale, capped.soft_cap) = (Some(1), Some(0.1), Some(2.0));
    // Four query heads share two key heads. The second example has earlier keys, as in decoding.
    for (is_causal, options) in
        [(false, plain), (true, plain), (false, sliding), (true, sliding), (true, capped)]
    {
        let spans = vec![Span { queries: 0..4, keys: 0..4 }, Span { queries: 4..ROWS, keys: 4..10 }];
        let inputs = vec![matrix("q", ROWS, 2 * WIDTH)?, matrix("k", 10, WIDTH)?, matrix("v", 10, WIDTH)?];
        samples.push((
            Operation::Attention(Attention { spans, head_size: WIDTH / 2, is_causal }, options),
            inputs,
        ));
    }
    samples.extend(unary.into_iter().map(|operation| (operation, vec![x.clone()])));
    Ok(samples)
}

/// Returns the output, followed by the gradient of each input.
fn results(kernels: &dyn Kernels, operation: &Operation, tensors: &[Tensor]) -> Result<Vec<Tensor>> {
    let output = kernels.forward(operation, &tensors.iter().collect::<Vec<_>>())?;
    let inputs = tensors.iter().enumerate().map(|(index, tensor)| Input::new(operation, index, tensor, true));
    let gradient = sample("gradient", output.dims2()?, output.device())?;
    let gradients = kernels.backward(operation, &inputs.collect::<Result<Vec<_>>>()?, &gradient)?;
    Ok([output].into_iter().chain(gradients.into_iter().flatten()).collect())
}

fn compare(found: &[Tensor], expected: &[Tensor]) -> Result<()> {
    if !found.iter().map(Tensor::shape).eq(expected.iter().map(Tensor::shape)) {
        return Err(Error::msg("a result is missing or has the wrong shape"));
    }
    for (found, expected) in found.iter().zip(expected) {
        let (found, expected) =
            (found.flatten_all()?.to_vec1::<f32>()?, expected.flatten_all()?.to_vec1::<f32>()?);
        let limit = TOLERANCE * expected.iter().fold(0.0, |largest, value| value.abs().max(largest));
        for (found, expected) in found.into_iter().zip(expected) {
            let difference = (found - expected).abs();
            if difference.is_nan() || difference > limit {
                return Err(Error::msg(format!("it gave {found} instead of {expected}")));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{Gradients, cpu::CpuKernels};
    use super::*;
    use crate::tests::assert_backend_matches_peft;

    /// The CPU kernels with a different defect in each of four operations.
    #[derive(Debug)]
    struct Defective;

    impl Kernels for Defective {
        fn forward(&self, operation: &Operation, inputs: &[&Tensor]) -> Result<Tensor> {
            let output = CpuKernels.forward(operation, inputs)?;
            match operation {
                Operation::Norm { bias: None, .. } => output * 1.001,
                Operation::Rotary { .. } => output * f64::NAN,
                Operation::Gated(_) => Err(Error::msg("launch failed")),
                _ => Ok(output),
            }
        }

        fn backward(&self, operation: &Operation, inputs: &[Input], gradient: &Tensor) -> Result<Gradients> {
            let mut gradients = CpuKernels.backward(operation, inputs, gradient)?;
            if matches!(operation, Operation::Attention(..)) {
                gradients.swap(1, 2);
            }
            Ok(gradients)
        }
    }

    #[test]
    fn every_cpu_kernel_equals_its_composed_form() {
        assert_eq!(Backend::checked(Device::Cpu, Box::new(CpuKernels)).unwrap().warnings, [""; 0]);
    }

    #[test]
    fn a_defective_kernel_is_reported_and_replaced_by_its_composed_form() {
        let backend = Backend::checked(Device::Cpu, Box::new(Defective)).unwrap();
        let names = ["attention", "gated activation", "normalisation", "rotary embedding"];
        assert_eq!(backend.rejected, names.into());
        assert_eq!(backend.warnings.len(), names.len());
        assert!(names.iter().all(|name| backend.warnings.iter().any(|warning| warning.contains(name))));
        assert_backend_matches_peft("llama", backend);
    }
}
