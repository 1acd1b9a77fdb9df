//! Connects the operations to the fused CPU kernels in `transformer_kernels`.
//!
//! candle only owns the memory here, so its optimisation level does not affect the speed of a step.

use super::{Composed, Gradients, Input, Kernels, Operation};
use candle_core::{CpuStorage, Device, Error, Result, Storage, Tensor};
use kernels::transformer::{Matrix, activation, add, attention, linear, multiply, rowwise};

/// Calls `f` with a view of each tensor. An absent tensor gives an empty matrix.
fn with_matrices<R>(tensors: &[Option<&Tensor>], f: impl FnOnce(&[Matrix<'_>]) -> R) -> Result<R> {
    let guards: Vec<_> = tensors.iter().map(|tensor| tensor.map(Tensor::storage_and_layout)).collect();
    let mut matrices = vec![Matrix::default(); tensors.len()];
    for (matrix, guard) in matrices.iter_mut().zip(&guards) {
        let Some((storage, layout)) = guard else { continue };
        let (Storage::Cpu(CpuStorage::F32(all)), Some((start, end)), &[rows, columns]) =
            (&**storage, layout.contiguous_offsets(), layout.dims())
        else {
            return Err(Error::msg("a CPU kernel needs contiguous f32 matrices"));
        };
        *matrix = Matrix { values: &all[start..end], rows, columns };
    }
    Ok(f(&matrices))
}

fn constants(operation: &Operation) -> [Option<&Tensor>; 2] {
    match operation {
        Operation::Linear { weight, bias } | Operation::Norm { weight, bias, .. } => {
            [Some(weight), bias.as_ref()]
        }
        Operation::HostLinear { bias, .. } => [None, bias.as_ref()],
        Operation::Mask(factors) | Operation::Scale(factors) => [Some(factors), None],
        Operation::Rotary { cos, sin, .. } => [Some(cos), Some(sin)],
        _ => [None, None],
    }
}

#[derive(Debug)]
pub(super) struct CpuKernels;

impl Kernels for CpuKernels {
    fn forward(&self, operation: &Operation, inputs: &[&Tensor]) -> Result<Tensor> {
        let tensors: Vec<_> =
            constants(operation).into_iter().chain(inputs.iter().copied().map(Some)).collect();
        let values = with_matrices(&tensors, |all| forward(operation, [all[0], all[1]], &all[2..]))?;
        let Some(values) = values else { return Composed.forward(operation, inputs) };
        let rows = match operation {
            Operation::Rows(rows) => rows.len(),
            Operation::Means(groups) => groups.len(),
            _ => inputs[0].dim(0)?,
        };
        Tensor::from_vec(values, (rows, ()), &Device::Cpu)
    }

    fn backward(&self, operation: &Operation, inputs: &[Input], gradient: &Tensor) -> Result<Gradients> {
        let kept = inputs.iter().map(|input| input.tensor.as_ref());
        let tensors: Vec<_> = constants(operation).into_iter().chain([Some(gradient)]).chain(kept).collect();
        let computed =
            with_matrices(&tensors, |all| backward(operation, [all[0], all[1]], all[2], &all[3..], inputs))?;
        let Some(computed) = computed else { return Composed.backward(operation, inputs, gradient) };
        let tensor = |(input, computed): (&Input, InputGradient)| match computed {
            InputGradient::Skipped => Ok(None),
            InputGradient::Unchanged => Ok(Some(gradient.clone())),
            InputGradient::Values(values) => Tensor::from_vec(values, input.shape, &Device::Cpu).map(Some),
        };
        inputs.iter().zip(computed).map(tensor).collect()
    }

    fn reads_host_weights(&self) -> bool {
        true
    }
}

/// Returns `None` for an operation that is left to candle.
fn forward(operation: &Operation, constants: [Matrix<'_>; 2], inputs: &[Matrix<'_>]) -> Option<Vec<f32>> {
    let x = inputs[0];
    Some(match operation {
        Operation::DeviceLinear { .. } | Operation::Reshape(_) => return None,
        Operation::HostLinear { weight, .. } => weight.forward(x, constants[1].values),
        Operation::Scale(_) => rowwise::scale_columns(x, constants[0].values),
        Operation::SoftCap(cap) => activation::soft_cap(x.values, *cap),
        Operation::Means(groups) => rowwise::means(x, groups),
        Operation::Linear { .. } => linear::forward(x, constants[0], constants[1].values),
        Operation::Dense => linear::forward(x, inputs[1], inputs[2].values),
        Operation::LowRank { scale } => linear::add_low_rank(x, inputs[1], [inputs[2], inputs[3]], *scale),
        Operation::Add => add(x.values, inputs[1].values),
        Operation::Mask(_) => multiply(x.values, constants[0].values),
        Operation::Norm { epsilon, .. } => rowwise::norm(x, constants, *epsilon),
        Operation::Activation(kind) => activation::apply(*kind, x.values, None),
        Operation::Gated(kind) => activation::apply(*kind, x.values, Some(inputs[1].values)),
        Operation::Rotary { head_size, .. } => rowwise::rotate_heads(x, constants, *head_size, 1.0),
        Operation::Attention(attention, options) => {
            attention::forward_with(attention, *options, [x, inputs[1], inputs[2]])
        }
        Operation::Rows(rows) => rows.iter().map(|&row| x.row(row as usize)).collect::<Vec<_>>().concat(),
        Operation::Columns(columns) => {
            (0..x.rows).map(|row| &x.row(row)[columns.clone()]).collect::<Vec<_>>().concat()
        }
        Operation::CrossEntropy(labels) => rowwise::cross_entropy(x, labels),
    })
}

/// The gradient of one input.
enum InputGradient {
    /// The input needs none.
    Skipped,
    /// It equals the gradient of the output.
    Unchanged,
    Values(Vec<f32>),
}

/// Returns `None` for an operation that is left to candle.
fn backward(
    operation: &Operation,
    constants: [Matrix<'_>; 2],
    dy: Matrix<'_>,
    kept: &[Matrix<'_>],
    inputs: &[Input],
) -> Option<Vec<InputGradient>> {
    use InputGradient::{Skipped, Unchanged, Values};
    let (x, (rows, columns)) = (kept[0], inputs[0].shape);
    let dx = match operation {
        Operation::Add => return Some(vec![Unchanged, Unchanged]),
        Operation::Dense => {
            let if_needed = |index: usize, compute: &dyn Fn() -> Vec<f32>| {
                if inputs[index].needs_gradient { Values(compute()) } else { Skipped }
            };
            return Some(vec![
                if_needed(0, &|| linear::input_gradient(dy, kept[1])),
                if_needed(1, &|| linear::weight_gradient(dy, x)),
                if_needed(2, &|| linear::column_sums(dy)),
            ]);
        }
        Operation::LowRank { scale } => {
            let needed = [1, 2, 3].map(|index| inputs[index].needs_gradient);
            let gradients = linear::low_rank_gradients(dy, kept[1], [kept[2], kept[3]], *scale, needed);
            return Some(
                [Unchanged]
                    .into_iter()
                    .chain(gradients.map(|values| values.map_or(Skipped, Values)))
                    .collect(),
            );
        }
        Operation::Gated(kind) => {
            let gate = activation::gradient(*kind, x.values, &multiply(dy.values, kept[1].values));
            return Some(vec![Values(gate), Values(activation::apply(*kind, x.values, Some(dy.values)))]);
        }
        Operation::Attention(attention, options) => {
            return Some(
                attention::backward_with(attention, *options, [x, kept[1], kept[2]], dy).map(Values).into(),
            );
        }
        Operation::Linear { .. } => linear::input_gradient(dy, constants[0]),
        Operation::DeviceLinear { .. } | Operation::Reshape(_) => return None,
        Operation::HostLinear { weight, .. } => weight.input_gradient(dy),
        Operation::Scale(_) => rowwise::scale_columns(dy, constants[0].values),
        Operation::SoftCap(cap) => activation::soft_cap_gradient(x.values, *cap, dy.values),
        Operation::Means(groups) => rowwise::means_gradient(rows, groups, dy),
        Operation::Mask(_) => multiply(dy.values, constants[0].values),
        Operation::Norm { epsilon, .. } => rowwise::norm_gradient(x, constants, *epsilon, dy),
        Operation::Activation(kind) => activation::gradient(*kind, x.values, dy.values),
        Operation::Rotary { head_size, .. } => rowwise::rotate_heads(dy, constants, *head_size, -1.0),
        Operation::CrossEntropy(labels) => rowwise::cross_entropy_gradient(x, labels, dy),
        Operation::Rows(selected) => {
            let mut dx = vec![0.0; rows * columns];
            for (index, &row) in selected.iter().enumerate() {
                algorithms::axpy(&mut dx[row as usize * columns..][..columns], 1.0, dy.row(index));
            }
            dx
        }
        Operation::Columns(selected) => {
            let mut dx = vec![0.0; rows * columns];
            for (index, row) in dx.chunks_exact_mut(columns).enumerate() {
                row[selected.clone()].copy_from_slice(dy.row(index));
            }
            dx
        }
    };
    Some(vec![Values(dx)])
}
