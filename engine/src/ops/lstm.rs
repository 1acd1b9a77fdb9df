//! The recurrent part of an LSTM layer over a whole sequence, with its backward pass through time.
//!
//! The input projections of all steps are one ordinary linear layer outside; what is left per step is
//! one small product and one fused pass over the gates. Gates lie in PyTorch's order: input, forget,
//! cell, output.
//!
//! Operands lie sequence after sequence, so that the rows of one step are many pages apart and have the same few
//! places in the caches. What a step multiplies and keeps lies step after step, in rows that are one line longer.

use super::column_sums;
use super::gemm::{Matrix, Packed, Target, product, product_packed};
use super::math::{sigmoid, tanh, vectorised};
use crate::buffer::{Buffer, LINE};
use crate::cuda;
use crate::tape::{Operation, apply};
use crate::tensor::{Result, Tensor, bail};

/// Results of the forward pass that the backward pass needs.
#[derive(Debug, Default)]
struct Recurrence {
    /// Activated gates `[t, b, 4h + LINE]`.
    gates: Buffer,
    /// Cell states `[t, b, h]`.
    cells: Buffer,
}

/// `projected` is `[b, t, 4h]` (input weights and their bias applied), `weight` `[4h, h]`, `bias`
/// `[4h]`; the result is the hidden states `[b, t, h]`. Starts from zero states.
pub(crate) fn recurrence(projected: &Tensor, weight: &Tensor, bias: &Tensor) -> Result<Tensor> {
    apply(Recurrence::default(), &[projected, weight, bias])
}

fn sizes(projected: &Tensor, weight: &Tensor) -> Result<[usize; 3]> {
    let [b, t, four] = projected.dims()?;
    let [rows, h] = weight.dims()?;
    if rows != four || four != 4 * h {
        bail!("recurrence: weights {:?} do not fit gates {:?}", weight.shape(), projected.shape());
    }
    Ok([b, t, h])
}

/// Four equal parts of a row of gates.
#[inline(always)]
fn quarters(row: &[f32]) -> [&[f32]; 4] {
    let (low, high) = row.split_at(row.len() / 2);
    let (i, f) = low.split_at(low.len() / 2);
    let (g, o) = high.split_at(high.len() / 2);
    [i, f, g, o]
}

#[inline(always)]
fn quarters_mut(row: &mut [f32]) -> [&mut [f32]; 4] {
    let (low, high) = row.split_at_mut(row.len() / 2);
    let (i, f) = low.split_at_mut(low.len() / 2);
    let (g, o) = high.split_at_mut(high.len() / 2);
    [i, f, g, o]
}

/// One step of one sequence: activates `gates` in place, updates `cell`, writes the hidden state.
#[inline(always)]
fn activate(gates: &mut [f32], before: &[f32], cell: &mut [f32], hidden: &mut [f32]) {
    let [i, f, g, o] = quarters_mut(gates);
    let n = cell.len();
    let i = &mut i[..n];
    let f = &mut f[..n];
    let g = &mut g[..n];
    let o = &mut o[..n];
    let before = &before[..n];
    let hidden = &mut hidden[..n];
    for e in 0..n {
        i[e] = sigmoid(i[e]);
        f[e] = sigmoid(f[e]);
        g[e] = tanh(g[e]);
        o[e] = sigmoid(o[e]);
        cell[e] = f[e] * before[e] + i[e] * g[e];
        hidden[e] = o[e] * tanh(cell[e]);
    }
}

/// One step of one sequence, backwards.
struct Step<'a> {
    gates: &'a [f32],
    before: &'a [f32],
    cell: &'a [f32],
    /// Gradient that reaches this step's hidden state from above.
    above: &'a [f32],
    /// Gradient that reaches this step's hidden state from the next step.
    next: &'a [f32],
}

impl Step<'_> {
    /// Writes the gradient of the gates before activation, and turns the cell's gradient after this
    /// step into the one before it.
    #[inline(always)]
    fn back(&self, carried: &mut [f32], gradient: &mut [f32]) {
        let [i, f, g, o] = quarters(self.gates);
        let [di, df, dg, dout] = quarters_mut(gradient);
        let n = carried.len();
        let i = &i[..n];
        let f = &f[..n];
        let g = &g[..n];
        let o = &o[..n];
        let before = &self.before[..n];
        let cell = &self.cell[..n];
        let above = &self.above[..n];
        let next = &self.next[..n];
        let di = &mut di[..n];
        let df = &mut df[..n];
        let dg = &mut dg[..n];
        let dout = &mut dout[..n];
        for e in 0..n {
            let squashed = tanh(cell[e]);
            let dh = above[e] + next[e];
            let dc = carried[e] + dh * o[e] * (1.0 - squashed * squashed);
            dout[e] = dh * squashed * o[e] * (1.0 - o[e]);
            di[e] = dc * g[e] * i[e] * (1.0 - i[e]);
            dg[e] = dc * i[e] * (1.0 - g[e] * g[e]);
            df[e] = dc * before[e] * f[e] * (1.0 - f[e]);
            carried[e] = dc * f[e];
        }
    }
}

/// Gives what the backward pass needs, and the hidden states.
fn forward(projected: &[f32], weight: &[f32], bias: &[f32], sizes: [usize; 3]) -> (Recurrence, Buffer) {
    let [b, t, h] = sizes;
    let wide = 4 * h + LINE;
    let narrow = h + LINE;
    let mut memory = Recurrence { gates: Buffer::any(t * b * wide), cells: Buffer::any(t * b * h) };
    let mut hidden = Buffer::any(b * t * h);
    let mut last = Buffer::any(b * narrow);
    let zeros = Buffer::zeros(b * h);
    let weight = Packed::new(Matrix::columns(weight, h), h, 4 * h);
    let mut before = &zeros[..];
    let steps = memory.gates.chunks_exact_mut(b * wide).zip(memory.cells.chunks_exact_mut(b * h));
    for (step, (gates, cells)) in steps.enumerate() {
        vectorised(
            #[inline(always)]
            || {
                for (j, gates) in gates.chunks_exact_mut(wide).enumerate() {
                    let projected = &projected[(j * t + step) * 4 * h..][..4 * h];
                    for ((gate, p), b) in gates.iter_mut().zip(projected).zip(bias) {
                        *gate = p + b;
                    }
                }
            },
        );
        if step > 0 {
            product_packed(b, Target::add(gates, wide), Matrix::rows(&last, narrow), &weight);
        }
        vectorised(
            #[inline(always)]
            || {
                for j in 0..b {
                    let last = &mut last[j * narrow..][..h];
                    activate(
                        &mut gates[j * wide..][..4 * h],
                        &before[j * h..],
                        &mut cells[j * h..][..h],
                        last,
                    );
                    hidden[(j * t + step) * h..][..h].copy_from_slice(last);
                }
            },
        );
        before = cells;
    }
    (memory, hidden)
}

/// Gives the gradient of the gates before their activation, `[b, t, 4h]`.
fn backward(memory: &Recurrence, weight: &[f32], above: &[f32], sizes: [usize; 3]) -> Buffer {
    let [b, t, h] = sizes;
    let wide = 4 * h + LINE;
    let zero = vec![0.0; h];
    let mut gradient = Buffer::any(b * t * 4 * h);
    let mut slopes = Buffer::any(b * wide);
    let mut next = Buffer::zeros(b * h);
    let mut carried = Buffer::zeros(b * h);
    let weight = Packed::new(Matrix::rows(weight, h), 4 * h, h);
    for step in (0..t).rev() {
        vectorised(
            #[inline(always)]
            || {
                for j in 0..b {
                    let kept = step * b + j;
                    let given = j * t + step;
                    let parts = Step {
                        gates: &memory.gates[kept * wide..][..4 * h],
                        before: if step > 0 { &memory.cells[(kept - b) * h..] } else { &zero },
                        cell: &memory.cells[kept * h..],
                        above: &above[given * h..],
                        next: &next[j * h..],
                    };
                    let slopes = &mut slopes[j * wide..][..4 * h];
                    parts.back(&mut carried[j * h..][..h], slopes);
                    gradient[given * 4 * h..][..4 * h].copy_from_slice(slopes);
                }
            },
        );
        if step > 0 {
            product_packed(b, Target::replace(&mut next, h), Matrix::rows(&slopes, wide), &weight);
        }
    }
    gradient
}

impl Operation for Recurrence {
    fn on_device(&self) -> Option<Box<dyn Operation>> {
        Some(Box::new(cuda::ops::lstm::Recurrence::default()))
    }

    fn forward(&mut self, inputs: &[&Tensor]) -> Result<Tensor> {
        let [projected, weight, bias] = inputs else { bail!("recurrence: three operands") };
        let [b, t, h] = sizes(projected, weight)?;
        let (memory, hidden) = forward(projected.values(), weight.values(), bias.values(), [b, t, h]);
        *self = memory;
        Ok(Tensor::new(hidden, &[b, t, h]))
    }

    fn backward(&self, inputs: &[Tensor], result: &Tensor, gradient: Tensor) -> Result<Vec<Option<Tensor>>> {
        let [projected, weight, bias] = inputs else { bail!("recurrence: three operands") };
        let [b, t, h] = sizes(projected, weight)?;
        let hidden = result.values();
        let gradient = backward(self, weight.values(), gradient.values(), [b, t, h]);

        // Hidden states one step late, so that one product sums over all steps and sequences.
        let mut before = Buffer::any(b * t * h);
        for (to, from) in before.chunks_exact_mut(t * h).zip(hidden.chunks_exact(t * h)) {
            to[..h].fill(0.0);
            to[h..].copy_from_slice(&from[..(t - 1) * h]);
        }
        let mut dw = Buffer::any(weight.len());
        let left = Matrix::columns(&gradient, 4 * h);
        let right = Matrix::rows(&before, h);
        product([4 * h, h, b * t], Target::replace(&mut dw, h), left, right);
        let db = column_sums(&gradient, 4 * h);
        Ok(vec![
            Some(Tensor::new(gradient, projected.shape())),
            Some(Tensor::new(dw, weight.shape())),
            Some(Tensor::new(db, bias.shape())),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::testing::{check_gradients, numbers, shapes, tensor};

    fn naive(v: &[Vec<f64>], [b, t, h]: [usize; 3]) -> Vec<f64> {
        let s = |x: f64| 1.0 / (1.0 + (-x).exp());
        let mut out = vec![0.0; b * t * h];
        for j in 0..b {
            let (mut hidden, mut cell) = (vec![0.0; h], vec![0.0; h]);
            for step in 0..t {
                let gate = |q: usize, e: usize| {
                    let row = q * h + e;
                    v[0][(j * t + step) * 4 * h + row]
                        + v[2][row]
                        + (0..h).map(|k| v[1][row * h + k] * hidden[k]).sum::<f64>()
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

    fn check([b, t, h]: [usize; 3]) {
        let inputs = [
            tensor(&numbers(b * t * 4 * h, 1), &[b, t, 4 * h]).unwrap(),
            tensor(&numbers(4 * h * h, 2), &[4 * h, h]).unwrap(),
            tensor(&numbers(4 * h, 3), &[4 * h]).unwrap(),
        ];
        check_gradients(&inputs, &|v| recurrence(&v[0], &v[1], &v[2]), &|v| naive(v, [b, t, h]));
    }

    #[test]
    fn matches_plain_loops_and_differences() {
        for case in [[1, 2, 1], [2, 3, 3], [3, 6, 5], [1, 9, 4]] {
            check(case);
        }
    }

    #[test]
    fn random_shapes_match_plain_loops_and_differences() {
        // One step sees no earlier state: its weights have no gradient to compare.
        shapes(16, &(1..=3_usize, 2..=6_usize, 1..=5_usize), |(b, t, h)| check([b, t, h]));
    }

    #[test]
    fn wrong_shapes_are_errors() {
        let p = tensor(&[0.0; 8], &[1, 1, 8]).unwrap();
        let w = tensor(&[0.0; 4], &[4, 1]).unwrap();
        assert!(recurrence(&p, &w, &tensor(&[0.0; 4], &[4]).unwrap()).is_err());
    }
}
