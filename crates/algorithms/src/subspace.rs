//! Steps that take a client's data out of a model, and their projection: Li, Shen, Sun, Hu, Hu and Tao, "Subspace based
//! Federated Unlearning", 2023 (arXiv:2302.12448).
//!
//! The client goes uphill on its own data. Of that change each layer takes the part that lies across the inputs of
//! everybody else: `W ← W + Δ (I − B Bᵀ)`, where `B` spans the leading directions of the others' inputs. So the others'
//! predictions stay, and whatever the client's data have in common with theirs stays, too. This takes out a pattern that
//! nobody else has, and not what a model has learnt from natural data: it is for experiments. The paper sends inputs
//! times a random factor, which are the records themselves; the sums of [`Gram`] are all that is needed.

use nalgebra::{DMatrix, SymmetricEigen};
use std::ops::Range;

/// Widest layer whose directions are computed: the cost grows with the cube of the width.
pub const WIDTH_MAX: usize = 4_096;

/// Steps uphill.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Climb {
    /// Number of steps.
    pub steps: u32,
    /// Learning rate.
    pub lr: f64,
    /// Norm that a gradient is shortened to: the loss has no top.
    pub clip: f64,
}

impl Climb {
    /// The change of the weights `start` by these steps. `gradient` gives that of the loss at some weights in a step.
    ///
    /// # Errors
    /// If `gradient` fails.
    pub fn change<E>(
        &self,
        start: &[f64],
        mut gradient: impl FnMut(&[f64], u32) -> Result<Vec<f64>, E>,
    ) -> Result<Vec<f64>, E> {
        let mut now = start.to_vec();
        for step in 0..self.steps {
            let slope = gradient(&now, step)?;
            let norm = slope.iter().map(|g| g * g).sum::<f64>().sqrt();
            let short = (self.clip / (norm + 1e-6)).min(1.0);
            now.iter_mut().zip(&slope).for_each(|(w, g)| *w += self.lr * short * g);
        }
        Ok(now.iter().zip(start).map(|(now, start)| now - start).collect())
    }
}

/// A fully connected layer in a flat vector: `y = W x + b`, and a rectifier unless it is the last one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// Place of `W`, row by row.
    pub weight: Range<usize>,
    /// Place of `b`.
    pub bias: Range<usize>,
    /// Length of `x`.
    pub inputs: usize,
}

/// Sum of `x xᵀ` over the inputs of a layer.
#[derive(Debug, Clone, PartialEq)]
pub struct Gram(DMatrix<f64>);

impl Gram {
    /// The sum of no inputs of so many numbers.
    pub fn new(width: usize) -> Self {
        Self(DMatrix::zeros(width, width))
    }

    /// Adds an input.
    fn add(&mut self, x: &[f64]) {
        for (column, factor) in x.iter().enumerate().filter(|(_, factor)| **factor != 0.0) {
            self.0.column_mut(column).iter_mut().zip(x).for_each(|(sum, x)| *sum += factor * x);
        }
    }

    /// The fewest leading directions that hold a share of the inputs' energy.
    pub fn directions(&self, energy: f64) -> Directions {
        let SymmetricEigen { eigenvalues, eigenvectors } = SymmetricEigen::new(self.0.clone());
        // Rounding may push a value below 0.
        let value = |at: usize| eigenvalues[at].max(0.0);
        let mut order: Vec<usize> = (0..eigenvalues.len()).collect();
        order.sort_by(|a, b| value(*b).total_cmp(&value(*a)));
        let total: f64 = order.iter().map(|at| value(*at)).sum();
        let mut held = 0.0;
        let before = order.iter().take_while(|at| {
            held += value(**at);
            held < energy * total
        });
        let count = (before.count() + 1).min(order.len());
        Directions(eigenvectors.select_columns(&order[..count]))
    }
}

/// Orthonormal directions that a layer's change must leave alone.
#[derive(Debug, Clone, PartialEq)]
pub struct Directions(DMatrix<f64>);

impl Directions {
    /// Number of directions.
    pub fn count(&self) -> usize {
        self.0.ncols()
    }

    /// Takes out of each row of a layer's change what lies in these directions.
    pub fn leave_alone(&self, change: &mut [f64]) {
        for row in change.chunks_exact_mut(self.0.nrows().max(1)) {
            let shares: Vec<f64> =
                self.0.column_iter().map(|b| b.iter().zip(&*row).map(|(b, d)| b * d).sum()).collect();
            for (b, share) in self.0.column_iter().zip(shares) {
                row.iter_mut().zip(b.iter()).for_each(|(d, b)| *d -= share * b);
            }
        }
    }
}

/// Adds an example to the sums of each layer.
///
/// # Panics
/// If lengths do not fit.
pub fn observe(layers: &[Layer], w: &[f64], example: &[f64], sums: &mut [Gram]) {
    let mut x = example.to_vec();
    for (layer, sum) in layers.iter().zip(sums) {
        sum.add(&x);
        let rows = w[layer.weight.clone()].chunks_exact(layer.inputs).zip(&w[layer.bias.clone()]);
        let output = |(row, bias): (&[f64], &f64)| {
            (row.iter().zip(&x).map(|(w, x)| w * x).sum::<f64>() + bias).max(0.0)
        };
        x = rows.map(output).collect();
    }
}

/// The part of a change that lies across the others' inputs. Biases stay as they were.
pub fn across(layers: &[Layer], change: &[f64], kept: &[Directions]) -> Vec<f64> {
    let mut part = vec![0.0; change.len()];
    for (layer, directions) in layers.iter().zip(kept) {
        let weight = &mut part[layer.weight.clone()];
        weight.copy_from_slice(&change[layer.weight.clone()]);
        directions.leave_alone(weight);
    }
    part
}

/// The layers of a network that has only fully connected ones, `NAME1`, `NAME2`, …, from its tensors in the order in
/// which they lie in the flat vector; `None` if it has others.
pub fn layers_of(tensors: &[(String, Vec<usize>)]) -> Option<Vec<Layer>> {
    let mut end = 0;
    let mut places = Vec::new();
    for (name, shape) in tensors {
        let start = end;
        end += shape.iter().product::<usize>();
        places.push((name.as_str(), shape.as_slice(), start..end));
    }
    let bias_of = |layer: &str| {
        let wanted = format!("{layer}.bias");
        places.iter().find(|(name, ..)| *name == wanted).map(|(_, _, place)| place.clone())
    };
    let mut layers = Vec::new();
    for (name, shape, place) in &places {
        match (name.strip_suffix(".weight"), *shape) {
            (Some(layer), [_, inputs]) => {
                let number = layer.trim_start_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or(0_u32);
                let bias = bias_of(layer)?;
                layers.push((number, Layer { weight: place.clone(), bias, inputs: *inputs }));
            }
            _ if name.rsplit('.').next() == Some("bias") => {}
            _ => return None,
        }
    }
    layers.sort_by_key(|(number, _)| *number);
    let is_chain = |pair: &[(u32, Layer)]| pair[0].1.bias.len() == pair[1].1.inputs;
    let layers = Some(layers).filter(|layers| !layers.is_empty() && layers.windows(2).all(is_chain))?;
    Some(layers.into_iter().map(|(_, layer)| layer).collect())
}

/// Width of the widest layer.
pub fn widest(layers: &[Layer]) -> usize {
    layers.iter().map(|layer| layer.inputs).max().unwrap_or(0)
}
