//! The Cholesky factorisation of a symmetric matrix, which also identifies linearly dependent columns.

/// The lower triangular factor of a positive definite matrix, by rows.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct Cholesky(Vec<Vec<f64>>);

/// The first column that is a linear combination of earlier ones.
#[derive(Debug)]
pub(crate) struct Dependence {
    pub(crate) column: usize,
    /// The earlier columns that take part in the combination.
    pub(crate) on: Vec<usize>,
}

/// A column counts as dependent if earlier columns explain all but this share of its diagonal element.
const RELATIVE_PIVOT: f64 = 1e-10;

impl Cholesky {
    /// Factorises a matrix that is given as the rows of its lower triangle. Pivots up to `floor` count as zero.
    pub(crate) fn new(lower: &[Vec<f64>], floor: f64) -> Result<Self, Dependence> {
        let mut factor = Self(Vec::with_capacity(lower.len()));
        for (column, row) in lower.iter().enumerate() {
            let mut solved = factor.forward(&row[..column]);
            let pivot = row[column] - dot(&solved, &solved);
            if pivot.is_nan() || pivot <= floor.max(RELATIVE_PIVOT * row[column]) {
                let weights = factor.backward(solved);
                let share = |other: usize| weights[other] * weights[other] * lower[other][other];
                let on = (0..column).filter(|&other| share(other) > floor.max(1e-6 * row[column])).collect();
                return Err(Dependence { column, on });
            }
            solved.push(libm::sqrt(pivot));
            factor.0.push(solved);
        }
        Ok(factor)
    }

    fn forward(&self, vector: &[f64]) -> Vec<f64> {
        let mut solved = Vec::with_capacity(vector.len() + 1);
        for (index, (row, value)) in self.0.iter().zip(vector).enumerate() {
            solved.push((value - dot(row, &solved)) / row[index]);
        }
        solved
    }

    /// Returns L⁻ᵀv for the factor L.
    pub(crate) fn backward(&self, vector: Vec<f64>) -> Vec<f64> {
        back_substitute(&self.0, vector)
    }

    /// Returns Lᵀv.
    pub(crate) fn multiply_transposed(&self, vector: &[f64]) -> Vec<f64> {
        multiply_transposed(&self.0, vector)
    }

    /// Returns A⁻¹v.
    pub(crate) fn solve(&self, vector: &[f64]) -> Vec<f64> {
        self.backward(self.forward(vector))
    }

    /// Returns vᵀA⁻¹v.
    pub(crate) fn inverse_form(&self, vector: &[f64]) -> f64 {
        let solved = self.forward(vector);
        dot(&solved, &solved)
    }
}

/// Returns L⁻ᵀv for a lower triangular matrix L that is given by rows.
pub(crate) fn back_substitute(lower: &[Vec<f64>], mut vector: Vec<f64>) -> Vec<f64> {
    for (index, row) in lower.iter().enumerate().rev() {
        let solved = vector[index] / row[index];
        vector[index] = solved;
        for (value, weight) in vector[..index].iter_mut().zip(row) {
            *value -= weight * solved;
        }
    }
    vector
}

/// Returns Lᵀv for a lower triangular matrix L that is given by rows.
pub(crate) fn multiply_transposed(lower: &[Vec<f64>], vector: &[f64]) -> Vec<f64> {
    let element =
        |column: usize| lower.iter().zip(vector).skip(column).map(|(row, value)| row[column] * value).sum();
    (0..vector.len()).map(element).collect()
}

/// Returns the dot product over the shorter length, summed from left to right.
pub(crate) fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).fold(0.0, |sum, (a, b)| sum + a * b)
}
