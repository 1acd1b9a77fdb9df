//! Logistic regression on the embeddings of a frozen base.
//!
//! The head is small, so it is computed on the host. Each example's row is independent of the rest of its batch.

use crate::{Model, Result, Sample, Totals};
use kernels::transformer::{Matrix, linear};

/// The name of the layer. It differs from a checkpoint's own classifier, whose inputs are not scaled.
pub(crate) const LINEAR_HEAD: &str = "linear_head";

/// Scales an embedding to a root mean square of 1, so that one learning rate suits every base.
pub(crate) fn normalise(embedding: &mut [f32]) {
    let scale = (embedding.len() as f64).sqrt() / algorithms::local::norm(embedding).max(1e-12);
    algorithms::scale(embedding, scale as f32);
}

/// The head's forward pass over a batch.
pub(crate) struct LinearPass {
    embeddings: Vec<f32>,
    width: usize,
    classes: usize,
    logits: Vec<f32>,
    labels: Vec<usize>,
}

impl LinearPass {
    /// Computes the logits. The base runs only for samples that have no embedding.
    pub(crate) fn new(model: &Model, values: &[f32], batch: &[Sample]) -> Result<Self> {
        model.plan.check_length(values)?;
        let (width, classes) = (model.plan.config.pooled_width(), model.plan.task.classes().unwrap_or(1));
        let mut embeddings = Vec::with_capacity(batch.len() * width);
        for sample in model.embed(batch)? {
            embeddings.extend_from_slice(sample.embedding().unwrap_or_default());
        }
        let (weight, bias) = values.split_at(classes * width);
        let inputs = Matrix { values: &embeddings, rows: batch.len(), columns: width };
        let logits = if batch.is_empty() {
            Vec::new()
        } else {
            linear::forward(inputs, Matrix { values: weight, rows: classes, columns: width }, bias)
        };
        let labels = batch.iter().flat_map(Sample::targets).map(|(_, label)| label as usize).collect();
        Ok(Self { embeddings, width, classes, logits, labels })
    }

    pub(crate) fn logits(&self) -> Vec<Vec<f32>> {
        self.logits.chunks(self.classes).map(<[f32]>::to_vec).collect()
    }

    /// Returns the totals, and the gradient of their summed loss with respect to the logits.
    pub(crate) fn loss(&self) -> (Totals, Vec<f32>) {
        let (mut totals, mut errors) = (Totals::default(), Vec::with_capacity(self.logits.len()));
        for (row, &label) in self.logits.chunks(self.classes).zip(&self.labels) {
            let best =
                (1..row.len()).fold(0, |best, class| if row[class] > row[best] { class } else { best });
            let shifted = |class: usize| f64::from(row[class]) - f64::from(row[best]);
            let odds: Vec<f64> = (0..row.len()).map(|class| libm::exp(shifted(class))).collect();
            let sum: f64 = odds.iter().sum();
            totals += Totals {
                loss: libm::log(sum) - shifted(label),
                correct: u64::from(best == label),
                targets: 1,
            };
            errors.extend((0..row.len()).map(|class| (odds[class] / sum - f64::from(class == label)) as f32));
        }
        (totals, errors)
    }

    /// Overwrites `sum` with the sum of the examples' gradients. With `max_norm`, each is clipped to that norm, and one
    /// that is not finite contributes zero.
    pub(crate) fn sum_gradients(mut self, max_norm: Option<f32>, sum: &mut [f32]) -> Totals {
        let (totals, mut errors) = self.loss();
        if let Some(max_norm) = max_norm {
            for (error, embedding) in
                errors.chunks_mut(self.classes).zip(self.embeddings.chunks_mut(self.width))
            {
                // An example's gradient is the outer product of its error with its embedding and the bias's 1.
                let norm =
                    algorithms::local::norm(error) * libm::hypot(algorithms::local::norm(embedding), 1.0);
                if norm.is_finite() {
                    algorithms::scale(error, (f64::from(max_norm) / norm).min(1.0) as f32);
                } else {
                    error.fill(0.0);
                    embedding.fill(0.0);
                }
            }
        }
        let rows = self.labels.len();
        if rows == 0 {
            sum.fill(0.0);
            return totals;
        }
        let errors = Matrix { values: &errors, rows, columns: self.classes };
        let (weight, bias) = sum.split_at_mut(self.classes * self.width);
        let inputs = Matrix { values: &self.embeddings, rows, columns: self.width };
        weight.copy_from_slice(&linear::weight_gradient(errors, inputs));
        bias.copy_from_slice(&linear::column_sums(errors));
        totals
    }
}
