//! The loss of each task, with its metrics and its gradient.

use crate::forward::ForwardPass;
use crate::modules::LM_HEAD;
use crate::ops::{Backend, Operation};
use crate::tape::ShardGradients;
use crate::weights::matrix;
use crate::{LabelKind, Result, Task, Totals};
use candle_core::Tensor;

/// The number of rows for which a language model's logits exist at a time.
pub(crate) const LOGIT_ROWS: usize = 128;

impl ForwardPass<'_> {
    /// Returns each shard's totals and, if `is_training`, the gradients of each shard's summed loss.
    pub(crate) fn loss(mut self, is_training: bool) -> Result<(Vec<Totals>, Vec<ShardGradients>)> {
        self.checkpoints = (is_training && self.plan.options.checkpointing).then(Vec::new);
        let (batch, is_language_model) = (self.batch, self.plan.task == Task::CausalLm);
        let output = if is_language_model { self.hidden_states()? } else { self.logits()? };
        let mut targets = Vec::new();
        let gradient = if is_language_model {
            self.next_token_loss(&output.tensor, is_training, &mut targets)?
        } else if self.plan.options.labels == LabelKind::Multiple {
            is_training.then_some(binary_cross_entropy(&output.tensor, &batch.label_sets, &mut targets)?)
        } else {
            cross_entropy(self.tape.backend, &output.tensor, &batch.labels, is_training, &mut targets)?
        };
        let mut totals = vec![Totals::default(); batch.shards.len()];
        for (sum, shard) in totals.iter_mut().zip(&batch.shards) {
            targets[shard.outputs.clone()].iter().for_each(|&target| *sum += target);
        }
        let Some(gradient) = gradient else { return Ok((totals, Vec::new())) };
        Ok((totals, self.backward(&output, gradient)?))
    }

    /// Like [`cross_entropy`], for the `hidden` states before a language model's output layer.
    fn next_token_loss(
        &self,
        hidden: &Tensor,
        is_training: bool,
        targets: &mut Vec<Totals>,
    ) -> Result<Option<Tensor>> {
        let (backend, head) = (self.tape.backend, self.weights.layer(LM_HEAD)?);
        let cap = self.plan.config.head.soft_cap.map(Operation::SoftCap);
        let mut gradients = Vec::new();
        for (index, labels) in self.batch.labels.chunks(LOGIT_ROWS).enumerate() {
            let rows = hidden.narrow(0, index * LOGIT_ROWS, labels.len())?;
            let logits = backend.forward(&head, &[&rows])?;
            let gradient = if let Some(cap) = &cap {
                let gradient =
                    cross_entropy(backend, &backend.forward(cap, &[&logits])?, labels, is_training, targets)?;
                gradient.map(|gradient| backend.input_gradient(cap, &logits, &gradient)).transpose()?
            } else {
                cross_entropy(backend, &logits, labels, is_training, targets)?
            };
            if let Some(gradient) = gradient {
                gradients.push(backend.input_gradient(&head, &rows, &gradient)?);
            }
        }
        Ok(is_training.then(|| Tensor::cat(&gradients, 0)).transpose()?)
    }
}

/// Appends the metrics of each row to `targets`. If `is_training`, returns the gradient of their summed loss.
fn cross_entropy(
    backend: &Backend,
    logits: &Tensor,
    labels: &[u32],
    is_training: bool,
    targets: &mut Vec<Totals>,
) -> Result<Option<Tensor>> {
    let operation = Operation::CrossEntropy(labels.to_vec());
    for row in backend.forward(&operation, &[logits])?.to_vec2::<f32>()? {
        targets.push(Totals { loss: f64::from(row[0]), correct: row[1] as u64, targets: 1 });
    }
    if !is_training {
        return Ok(None);
    }
    let loss_only = matrix([1.0, 0.0].repeat(labels.len()), &[2], &backend.device)?;
    Ok(Some(backend.input_gradient(&operation, logits, &loss_only)?))
}

/// Appends the multi-label metrics of each row to `targets`, and returns the gradient of their summed loss.
/// There is only one row per example, so this runs on the host.
fn binary_cross_entropy(
    logits: &Tensor,
    label_sets: &[Vec<u32>],
    targets: &mut Vec<Totals>,
) -> Result<Tensor> {
    let classes = logits.dim(1)?;
    let mut gradient = Vec::with_capacity(logits.elem_count());
    for (row, labels) in logits.to_vec2::<f32>()?.into_iter().zip(label_sets) {
        let mut totals = Totals { loss: 0.0, correct: 1, targets: 1 };
        for (class, logit) in (0..).zip(row) {
            let (logit, is_present) = (f64::from(logit), labels.contains(&class));
            let softplus = logit.max(0.0) + libm::log1p(libm::exp(-logit.abs()));
            totals.loss += (softplus - logit * f64::from(is_present)) / classes as f64;
            totals.correct &= u64::from((logit > 0.0) == is_present);
            gradient.push(((libm::exp(logit - softplus) - f64::from(is_present)) / classes as f64) as f32);
        }
        targets.push(totals);
    }
    matrix(gradient, &[classes], logits.device())
}
