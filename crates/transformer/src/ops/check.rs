//! The start-up check that compares fused kernels with their composed forms, forward and backward.

use super::{
    Activation, Attention, Backend, Composed, DeviceMatrix, Input, Kernels, Operation, ScoreOptions, Span,
};
use crate::{WeightFormat, random};
use candle_core::{DType, Device, Error, Result, Tensor};
use kernels::transformer::quantised::QuantisedMatrix;
use std::sync::Arc;

/// The largest accepted difference, relative to the largest magnitude in the composed result.
const TOLERANCE: f32 = 1e-4;
/// One rounding to bf16 changes a value by up to 0.4 %, and an operation rounds up to four times.
const BF16_TOLERANCE: f32 = 2e-2;
/// The sizes are not multiples of a warp or a vector register, so that the remainders of loops are covered.
const ROWS: usize = 7;
const WIDTH: usize = 76;

impl Backend {
    /// Creates a backend that uses the composed form of each operation whose kernel fails on sample inputs.
    pub(super) fn checked(device: Device, dtype: DType, fused: Box<dyn Kernels>) -> Result<Self> {
        let mut backend = Self::new(device, dtype, fused);
        for (operation, inputs) in samples(&backend.device, dtype)? {
            if let Some(problem) = difference(&*backend.fused, &operation, &inputs)?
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

/// Returns how `kernels` fail or differ from the composed form, if they do.
pub(super) fn difference(
    kernels: &dyn Kernels,
    operation: &Operation,
    inputs: &[Tensor],
) -> Result<Option<Error>> {
    let tolerance = if inputs[0].dtype() == DType::BF16 { BF16_TOLERANCE } else { TOLERANCE };
    let expected = results(&Composed, operation, inputs)?;
    Ok(results(kernels, operation, inputs).and_then(|found| compare(&found, &expected, tolerance)).err())
}

pub(super) fn sample(name: &str, shape: (usize, usize), device: &Device) -> Result<Tensor> {
    Tensor::from_vec(random::uniform(0, name, shape.0 * shape.1, 2.0), shape, device)
}

/// Returns each operation and variant, with inputs.
fn samples(device: &Device, dtype: DType) -> Result<Vec<(Operation, Vec<Tensor>)>> {
    let matrix = |name, rows, columns| sample(name, (rows, columns), device);
    let (x, y) = (matrix("x", ROWS, WIDTH)?, matrix("y", ROWS, WIDTH)?);
    let (weight, gain, bias) =
        (matrix("weight", WIDTH, WIDTH)?, matrix("gain", 1, WIDTH)?, matrix("bias", 1, WIDTH)?);
    let low_rank = vec![y.clone(), x.clone(), matrix("a", 3, WIDTH)?, matrix("b", WIDTH, 3)?];
    let mut labels: Vec<u32> = x.argmax(1)?.to_vec1()?;
    labels[..3].copy_from_slice(&[0, 40, WIDTH as u32 - 1]);
    // Rounding could make the two largest logits equal, and candle's GPU kernel may then predict either.
    let classes = Tensor::arange(0, WIDTH as u32, device)?.unsqueeze(0)?;
    let logits = (&x + x.argmax_keepdim(1)?.broadcast_eq(&classes)?.to_dtype(DType::F32)?)?;
    let mut unary = vec![
        Operation::Mask(y.clone()),
        Operation::Scale(gain.clone()),
        Operation::SoftCap(1.5),
        Operation::Reshape(WIDTH / 2),
        Operation::Means(vec![0..1, 1..ROWS]),
        Operation::Rows(vec![5, 0, 5]),
        Operation::Rows(vec![6, 1]),
        Operation::Columns(3..40),
    ];
    let mut samples = vec![
        (Operation::Dense, vec![x.clone(), weight.clone(), bias.clone()]),
        (Operation::LowRank { scale: 1.5 }, low_rank),
        (Operation::Add, vec![x.clone(), y.clone()]),
        (Operation::CrossEntropy(labels), vec![logits]),
    ];
    for pairs in [WIDTH / 4, 5] {
        unary.push(Operation::Rotary {
            cos: matrix("cos", ROWS, pairs)?,
            sin: matrix("sin", ROWS, pairs)?,
            head_size: WIDTH / 2,
        });
    }
    let mut encoded = QuantisedMatrix::with_capacity(WeightFormat::Bf16, WIDTH, WIDTH).map_err(Error::msg)?;
    encoded.push_rows(&weight.flatten_all()?.to_vec1()?);
    let pieces = Arc::new(DeviceMatrix::new(&encoded, 40 * WIDTH, device)?);
    for bias in [None, Some(bias)] {
        unary.push(Operation::DeviceLinear { weight: pieces.clone(), bias: bias.clone() });
        unary.push(Operation::Linear { weight: weight.to_dtype(dtype)?, bias: bias.clone() });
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
    for input in samples.iter_mut().flat_map(|(_, inputs)| inputs) {
        *input = input.to_dtype(dtype)?;
    }
    Ok(samples)
}

/// Returns the output, followed by the gradient of each input.
fn results(kernels: &dyn Kernels, operation: &Operation, tensors: &[Tensor]) -> Result<Vec<Tensor>> {
    let output = kernels.forward(operation, &tensors.iter().collect::<Vec<_>>())?;
    let inputs = tensors.iter().enumerate().map(|(index, tensor)| Input::new(operation, index, tensor, true));
    let gradient = sample("gradient", output.dims2()?, output.device())?.to_dtype(output.dtype())?;
    let gradients = kernels.backward(operation, &inputs.collect::<Result<Vec<_>>>()?, &gradient)?;
    Ok([output].into_iter().chain(gradients.into_iter().flatten()).collect())
}

fn compare(found: &[Tensor], expected: &[Tensor], tolerance: f32) -> Result<()> {
    let kind = |tensor: &Tensor| (tensor.shape().clone(), tensor.dtype());
    if !found.iter().map(kind).eq(expected.iter().map(kind)) {
        return Err(Error::msg("a result is missing or has the wrong shape or type"));
    }
    let values = |tensor: &Tensor| tensor.to_dtype(DType::F32)?.flatten_all()?.to_vec1::<f32>();
    for (found, expected) in found.iter().zip(expected) {
        let (found, expected) = (values(found)?, values(expected)?);
        let limit = tolerance * expected.iter().fold(0.0, |largest, value| value.abs().max(largest));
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
    use super::{
        super::{Gradients, cpu::CpuKernels},
        *,
    };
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
        assert_eq!(
            Backend::checked(Device::Cpu, DType::F32, Box::new(CpuKernels)).unwrap().warnings,
            [""; 0]
        );
    }

    #[test]
    fn a_defective_kernel_is_reported_and_replaced_by_its_composed_form() {
        let backend = Backend::checked(Device::Cpu, DType::F32, Box::new(Defective)).unwrap();
        let names = ["attention", "gated activation", "normalisation", "rotary embedding"];
        assert_eq!(backend.rejected, names.into());
        assert_eq!(backend.warnings.len(), names.len());
        assert!(names.iter().all(|name| backend.warnings.iter().any(|warning| warning.contains(name))));
        assert_backend_matches_peft("llama", backend);
    }
}
