//! An LSTM layer over a whole sequence, with backpropagation through time.
//!
//! One matrix product projects the inputs of all time steps. Each step then needs one small product and a few
//! passes over its gates. The gates are in PyTorch's order: input, forget, cell, output. They are by far the
//! largest data, so one buffer holds the projection, the pre-activations, the activations and finally the
//! gradient. On a GPU, a linear layer does the projection and a separate operation does the recurrence.
//!
//! The operands are batch-major, so the rows of one time step are pages apart and compete for the same cache
//! sets. The working buffers are therefore time-major, with each row padded by one cache line.

use super::{
    add,
    gemm::{MatrixView, OutputMatrix, PackedMatrix, product, product_packed},
    linear::linear,
    math::{sigmoid, tanh},
};
use crate::{
    buffer::{LINE, PooledBuffer},
    cuda,
    tape::{Operation, apply, apply_as},
    tensor::{Result, Tensor, bail},
};
use kernels::simd::vectorised;
use std::cell::RefCell;

/// The weight `[4h, _]` and bias `[4h]` of one projection onto the gates.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GateProjection<'a> {
    pub(crate) weight: &'a Tensor,
    pub(crate) bias: &'a Tensor,
}

/// `x` is `[b, t, n]`, the result the hidden states `[b, t, h]`. Starts from zero states.
pub(crate) fn lstm(x: &Tensor, of_input: GateProjection<'_>, of_state: GateProjection<'_>) -> Result<Tensor> {
    if x.is_on_device() {
        let projected = linear(x, of_input.weight, Some(of_input.bias), false)?;
        let recurrence = Box::new(cuda::ops::lstm::Recurrence::default());
        return apply_as(recurrence, &[&projected, of_state.weight, of_state.bias]);
    }
    apply(Lstm::default(), &[x, of_input.weight, of_input.bias, of_state.weight, of_state.bias])
}

/// The LSTM operation. It holds the forward trace until the backward pass consumes it.
#[derive(Debug, Default)]
struct Lstm(RefCell<Option<LstmTrace>>);

#[derive(Debug, Clone, Copy)]
struct LstmDims {
    batch: usize,
    steps: usize,
    inputs: usize,
    hidden: usize,
}

impl LstmDims {
    fn new(x: &Tensor, input_weight: &Tensor, state_weight: &Tensor) -> Result<Self> {
        let [batch, steps, inputs] = x.dims()?;
        let [gates, hidden] = state_weight.dims()?;
        if gates != 4 * hidden || input_weight.shape() != [gates, inputs] {
            bail!(
                "lstm: weights {:?} and {:?} do not fit {:?}",
                input_weight.shape(),
                state_weight.shape(),
                x.shape()
            );
        }
        Ok(Self { batch, steps, inputs, hidden })
    }

    /// Returns the row stride of the gate buffer.
    fn wide(self) -> usize {
        4 * self.hidden + LINE
    }

    /// Returns the row stride of the buffer of hidden states and inputs.
    fn narrow(self) -> usize {
        (self.inputs + self.hidden).next_multiple_of(LINE) + LINE
    }

    /// Maps a time-major row of the trace to the batch-major row of the operands.
    fn given(self, kept: usize) -> usize {
        kept % self.batch * self.steps + kept / self.batch
    }
}

/// The intermediate values of all time steps, in time-major order.
#[derive(Debug)]
struct LstmTrace {
    sizes: LstmDims,
    /// Each step's previous hidden state followed by its input. One extra step holds the final state.
    sources: PooledBuffer,
    /// The activated gates. The backward pass replaces them with the gradients of their pre-activations.
    gates: PooledBuffer,
    /// The cell states, starting with the initial zeros.
    cells: PooledBuffer,
}

/// Splits a row into the input, forget, cell and output gates.
#[inline(always)]
fn quarters(row: &mut [f32]) -> [&mut [f32]; 4] {
    let (low, high) = row.split_at_mut(row.len() / 2);
    let (i, f) = low.split_at_mut(low.len() / 2);
    let (g, o) = high.split_at_mut(high.len() / 2);
    [i, f, g, o]
}

/// Runs one time step of one sequence. Activates `gates` in place and writes the cell and hidden state. Each
/// loop applies a single function, so that the CPU can overlap its iterations.
#[inline(always)]
fn activate(gates: &mut [f32], before: &[f32], cell: &mut [f32], hidden: &mut [f32]) {
    let [i, f, g, o] = quarters(gates);
    for gate in [&mut *i, &mut *f, &mut *o] {
        for v in gate {
            *v = sigmoid(*v);
        }
    }
    for ((((cell, g), i), f), before) in cell.iter_mut().zip(g).zip(&*i).zip(&*f).zip(before) {
        *g = tanh(*g);
        *cell = f * before + i * *g;
    }
    for ((hidden, o), cell) in hidden.iter_mut().zip(&*o).zip(&*cell) {
        *hidden = o * tanh(*cell);
    }
}

/// The inputs of the backward pass for one time step of one sequence.
struct BackwardStep<'a> {
    before: &'a [f32],
    cell: &'a [f32],
    /// The gradient of this step's hidden state from the next layer.
    above: &'a [f32],
    /// The gradient of this step's hidden state from the next time step.
    next: &'a [f32],
}

impl BackwardStep<'_> {
    /// Replaces `gates` with the gradients of their pre-activations, and propagates the cell gradient
    /// `carried` back by one step. `squashed` is scratch space for one row.
    #[inline(always)]
    fn back(&self, gates: &mut [f32], carried: &mut [f32], squashed: &mut [f32]) {
        for (squashed, cell) in squashed.iter_mut().zip(self.cell) {
            *squashed = tanh(*cell);
        }
        let [i, f, g, o] = quarters(gates);
        let above = self.above.iter().zip(self.next);
        for (((o, carried), squashed), (above, next)) in
            o.iter_mut().zip(&mut *carried).zip(&*squashed).zip(above)
        {
            let dh = above + next;
            *carried += dh * *o * (1.0 - squashed * squashed);
            *o = dh * squashed * *o * (1.0 - *o);
        }
        for ((i, g), dc) in i.iter_mut().zip(g).zip(&*carried) {
            (*i, *g) = (dc * *g * *i * (1.0 - *i), dc * *i * (1.0 - *g * *g));
        }
        for ((f, dc), before) in f.iter_mut().zip(carried).zip(self.before) {
            (*f, *dc) = (*dc * before * *f * (1.0 - *f), *dc * *f);
        }
    }
}

impl LstmTrace {
    /// Creates a trace whose gates hold the projected inputs plus the bias.
    fn new(sizes: LstmDims, x: &[f32], weight: &[f32], bias: &[f32]) -> Self {
        let LstmDims { batch: b, steps: t, inputs: n, hidden: h } = sizes;
        let mut sources = PooledBuffer::uninitialised((t + 1) * b * sizes.narrow());
        sources[..b * sizes.narrow()].fill(0.0);
        for (kept, row) in sources.chunks_exact_mut(sizes.narrow()).enumerate().take(t * b) {
            row[h..h + n].copy_from_slice(&x[sizes.given(kept) * n..][..n]);
        }
        let mut gates = PooledBuffer::uninitialised(t * b * sizes.wide());
        let target = OutputMatrix::biased(&mut gates, sizes.wide(), bias);
        product(
            [t * b, 4 * h, n],
            target,
            MatrixView::rows(&sources[h..], sizes.narrow()),
            MatrixView::columns(weight, n),
        );
        let mut cells = PooledBuffer::uninitialised((t + 1) * b * h);
        cells[..b * h].fill(0.0);
        Self { sizes, sources, gates, cells }
    }

    /// Runs the recurrence and returns the hidden states.
    fn forward(&mut self, weight: &[f32]) -> PooledBuffer {
        let LstmDims { batch: b, steps: t, hidden: h, .. } = self.sizes;
        let wide = self.sizes.wide();
        let narrow = self.sizes.narrow();
        let mut hidden = PooledBuffer::uninitialised(b * t * h);
        let weight = PackedMatrix::new(MatrixView::columns(weight, h), h, 4 * h);
        for (step, gates) in self.gates.chunks_exact_mut(b * wide).enumerate() {
            let (sources, next) = self.sources[step * b * narrow..].split_at_mut(b * narrow);
            let (before, cells) = self.cells[step * b * h..].split_at_mut(b * h);
            if step > 0 {
                product_packed(b, OutputMatrix::add(gates, wide), MatrixView::rows(sources, narrow), &weight);
            }
            vectorised(
                #[inline(always)]
                || {
                    for j in 0..b {
                        let state = &mut next[j * narrow..][..h];
                        activate(
                            &mut gates[j * wide..][..4 * h],
                            &before[j * h..],
                            &mut cells[j * h..][..h],
                            state,
                        );
                        hidden[(j * t + step) * h..][..h].copy_from_slice(state);
                    }
                },
            );
        }
        hidden
    }

    /// Backpropagates through time from the gradient of the hidden states. Returns the bias gradient.
    fn backward(&mut self, weight: &[f32], above: &[f32]) -> PooledBuffer {
        let LstmDims { batch: b, steps: t, hidden: h, .. } = self.sizes;
        let wide = self.sizes.wide();
        let mut bias = PooledBuffer::zeros(4 * h);
        let mut squashed = PooledBuffer::uninitialised(h);
        let mut next = PooledBuffer::zeros(b * h);
        let mut carried = PooledBuffer::zeros(b * h);
        let weight = PackedMatrix::new(MatrixView::rows(weight, h), 4 * h, h);
        for (step, gates) in self.gates.chunks_exact_mut(b * wide).enumerate().rev() {
            vectorised(
                #[inline(always)]
                || {
                    for j in 0..b {
                        let kept = step * b + j;
                        let parts = BackwardStep {
                            before: &self.cells[kept * h..],
                            cell: &self.cells[(kept + b) * h..],
                            above: &above[(j * t + step) * h..],
                            next: &next[j * h..],
                        };
                        let gates = &mut gates[j * wide..][..4 * h];
                        parts.back(gates, &mut carried[j * h..][..h], &mut squashed);
                        add(&mut bias, gates);
                    }
                },
            );
            if step > 0 {
                product_packed(
                    b,
                    OutputMatrix::replace(&mut next, h),
                    MatrixView::rows(gates, wide),
                    &weight,
                );
            }
        }
        bias
    }

    /// Returns the gradients of the input and recurrent weights, from one product over all steps. Call it
    /// after `backward`.
    fn weight_gradients(&self) -> (PooledBuffer, PooledBuffer) {
        let LstmDims { batch: b, steps: t, inputs: n, hidden: h } = self.sizes;
        let mut both = PooledBuffer::uninitialised(4 * h * (h + n));
        let slopes = MatrixView::columns(&self.gates, self.sizes.wide());
        let sources = MatrixView::rows(&self.sources, self.sizes.narrow());
        product([4 * h, h + n, t * b], OutputMatrix::replace(&mut both, h + n), slopes, sources);
        let mut of_input = PooledBuffer::uninitialised(4 * h * n);
        let mut of_state = PooledBuffer::uninitialised(4 * h * h);
        for (gate, row) in both.chunks_exact(h + n).enumerate() {
            of_state[gate * h..][..h].copy_from_slice(&row[..h]);
            of_input[gate * n..][..n].copy_from_slice(&row[h..]);
        }
        (of_input, of_state)
    }

    /// Returns the gradient of the inputs. Call it after `backward`.
    fn input_gradient(&self, weight: &[f32]) -> PooledBuffer {
        let LstmDims { batch: b, steps: t, inputs: n, hidden: h } = self.sizes;
        let mut by_step = PooledBuffer::uninitialised(t * b * n);
        let slopes = MatrixView::rows(&self.gates, self.sizes.wide());
        product(
            [t * b, n, 4 * h],
            OutputMatrix::replace(&mut by_step, n),
            slopes,
            MatrixView::rows(weight, n),
        );
        let mut dx = PooledBuffer::uninitialised(by_step.len());
        for (kept, row) in by_step.chunks_exact(n).enumerate() {
            dx[self.sizes.given(kept) * n..][..n].copy_from_slice(row);
        }
        dx
    }
}

impl Operation for Lstm {
    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [x, input_weight, input_bias, state_weight, state_bias] = inputs else {
            bail!("lstm: expected five inputs")
        };
        let sizes = LstmDims::new(x, input_weight, state_weight)?;
        if [input_bias, state_bias].iter().any(|bias| bias.len() != 4 * sizes.hidden) {
            bail!("lstm: biases {:?} and {:?} do not fit the gates", input_bias.shape(), state_bias.shape());
        }
        let mut bias = PooledBuffer::copy(input_bias.values());
        add(&mut bias, state_bias.values());
        let mut trace = LstmTrace::new(sizes, x.values(), input_weight.values(), &bias);
        let hidden = trace.forward(state_weight.values());
        self.0.replace(Some(trace));
        Ok(Tensor::new(hidden, &[sizes.batch, sizes.steps, sizes.hidden]))
    }

    fn backward(&self, inputs: &[Tensor], _: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [x, input_weight, bias, state_weight, _] = inputs else { bail!("lstm: expected five inputs") };
        let Some(mut trace) = self.0.take() else { bail!("lstm: backward called before forward") };
        let db = Tensor::new(trace.backward(state_weight.values(), gradient.values()), bias.shape());
        let (of_input, of_state) = trace.weight_gradients();
        Ok(vec![
            x.tracked().then(|| Tensor::new(trace.input_gradient(input_weight.values()), x.shape())),
            Some(Tensor::new(of_input, input_weight.shape())),
            Some(db.clone()),
            Some(Tensor::new(of_state, state_weight.shape())),
            Some(db),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    fn naive(v: &[Vec<f64>], [b, t, n, h]: [usize; 4]) -> Vec<f64> {
        let s = |x: f64| 1.0 / (1.0 + (-x).exp());
        let mut out = vec![0.0; b * t * h];
        for j in 0..b {
            let (mut hidden, mut cell) = (vec![0.0; h], vec![0.0; h]);
            for step in 0..t {
                let gate = |q: usize, e: usize| {
                    let row = q * h + e;
                    let input = (0..n).map(|k| v[1][row * n + k] * v[0][(j * t + step) * n + k]);
                    let state = (0..h).map(|k| v[3][row * h + k] * hidden[k]);
                    v[2][row] + v[4][row] + input.chain(state).sum::<f64>()
                };
                let now: Vec<(f64, f64)> = (0..h)
                    .map(|e| {
                        let c = s(gate(1, e)) * cell[e] + s(gate(0, e)) * gate(2, e).tanh();
                        (c, s(gate(3, e)) * c.tanh())
                    })
                    .collect();
                for (e, (c, y)) in now.into_iter().enumerate() {
                    (cell[e], hidden[e]) = (c, y);
                    out[(j * t + step) * h + e] = y;
                }
            }
        }
        out
    }

    fn operands([b, t, n, h]: [usize; 4]) -> Vec<Tensor> {
        let shapes: [&[usize]; 5] = [&[b, t, n], &[4 * h, n], &[4 * h], &[4 * h, h], &[4 * h]];
        let filled =
            |(shape, seed): (&[usize], u64)| tensor(&numbers(shape.iter().product(), seed), shape).unwrap();
        shapes.into_iter().zip(1..).map(filled).collect()
    }

    fn layer(v: &[Tensor]) -> Result<Tensor> {
        lstm(
            &v[0],
            GateProjection { weight: &v[1], bias: &v[2] },
            GateProjection { weight: &v[3], bias: &v[4] },
        )
    }

    fn check(case: [usize; 4]) {
        check_gradients(&operands(case), &layer, &|v| naive(v, case));
    }

    #[test]
    fn matches_naive_loops_and_finite_differences() {
        for case in [[1, 2, 1, 1], [2, 3, 2, 3], [3, 6, 7, 5], [1, 9, 4, 4]] {
            check(case);
        }
    }

    #[test]
    fn random_shapes_match_naive_loops_and_finite_differences() {
        // Use at least two steps, because the recurrent weights get no gradient from a single one.
        shapes(16, &(1..=3_usize, 2..=6_usize, 1..=4_usize, 1..=5_usize), |(b, t, n, h)| check([b, t, n, h]));
    }

    #[test]
    fn wrong_shapes_are_errors() {
        let mut unfit = operands([1, 1, 3, 2]);
        unfit.swap(1, 3);
        assert!(layer(&unfit).unwrap_err().to_string().contains("do not fit"));
    }
}
