//! Replaces nearly collinear terms by orthogonal combinations of them.
//!
//! An information matrix loses twice as many digits as its design matrix. Repeated, shifted Cholesky factorisations recover
//! them (shifted CholeskyQR), so the fit is about as accurate as a QR decomposition of the pooled rows.

use serde::{Deserialize, Serialize};

use super::Scale;
use crate::{
    cholesky::{Cholesky, Dependence, back_substitute, dot, multiply_transposed},
    eigen::identity,
};

/// The share by which the diagonal is raised, so that rounding cannot make a pivot negative.
const SHIFT: f64 = 1e-9;
/// The largest variance inflation factor that is accepted for the original terms.
const MAX_INFLATION: f64 = 1e7;
/// The same for combinations. It is low, so that magnified rounding errors cannot pass for an independent term.
const MAX_REFINED_INFLATION: f64 = 100.0;
/// A term is collinear if making it orthogonal magnifies rounding errors by more than this.
const MAX_MAGNIFICATION: f64 = 1e12;

/// The rows of a lower triangular matrix T. The sites use Tz in place of the standardised terms z. Without rows, T is the
/// identity.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Basis(Vec<Vec<f64>>);

impl Basis {
    pub(super) fn is_identity(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_valid(&self, terms: usize) -> bool {
        self.is_identity()
            || self.0.iter().map(Vec::len).eq(1..=terms)
                && self.0.iter().flatten().all(|value| value.is_finite())
    }

    pub(super) fn apply(&self, vector: Vec<f64>) -> Vec<f64> {
        if self.is_identity() { vector } else { self.0.iter().map(|row| dot(row, &vector)).collect() }
    }

    /// Applies T to several rows, which are stored by term.
    pub(crate) fn apply_to_block(&self, terms: &mut [Vec<f64>]) {
        for (index, weights) in self.0.iter().enumerate().rev() {
            let mut combined = vec![0.0; terms[index].len()];
            for (weight, term) in weights.iter().zip(&*terms) {
                for (sum, value) in combined.iter_mut().zip(term) {
                    *sum += weight * value;
                }
            }
            terms[index] = combined;
        }
    }

    /// Converts coefficients of the combinations to coefficients of the standardised terms.
    pub(super) fn apply_transposed(&self, vector: &[f64]) -> Vec<f64> {
        if self.is_identity() {
            return vector.to_vec();
        }
        multiply_transposed(&self.0, vector)
    }

    /// Inverts [`Self::apply_transposed`].
    pub(super) fn solve_transposed(&self, vector: Vec<f64>) -> Vec<f64> {
        back_substitute(&self.0, vector)
    }

    /// Returns a better basis, or `None` if the `information` in this one can be inverted accurately.
    pub(super) fn improved(
        &self,
        information: &[Vec<f64>],
        scales: &[Scale],
    ) -> Result<Option<Self>, Dependence> {
        let (unit, axes) = (information[0][0], identity(information.len()));
        let size = |term: usize| information[term][term].max(unit);
        let mut shifted = information.to_vec();
        for (term, row) in shifted.iter_mut().enumerate() {
            row[term] += SHIFT * size(term);
        }
        let factor = Cholesky::new(&shifted, 0.0)?;
        let limit = if self.is_identity() { MAX_INFLATION } else { MAX_REFINED_INFLATION };
        if axes.iter().enumerate().all(|(term, axis)| size(term) * factor.inverse_form(axis) <= limit) {
            return Ok(None);
        }
        let mut rows = Vec::new();
        for (column, axis) in axes.into_iter().enumerate() {
            let row = self.apply_transposed(&factor.backward(axis));
            let row: Vec<f64> = row[..=column].iter().map(|weight| weight * libm::sqrt(unit)).collect();
            let errors = row
                .iter()
                .zip(scales)
                .map(|(weight, scale)| weight.abs() * libm::hypot(1.0, scale.centre / scale.spread));
            if errors.sum::<f64>() > MAX_MAGNIFICATION {
                let on = (0..column).filter(|&other| row[other].abs() > 1e-3 * row[column].abs()).collect();
                return Err(Dependence { column, on });
            }
            rows.push(row);
        }
        Ok(Some(Self(rows)))
    }
}
