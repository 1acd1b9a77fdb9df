//! Examples, their validation, and the metrics of a batch.

use crate::{Error, Result, Task};
use std::ops::AddAssign;

/// The input that a model accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputKind {
    /// Token ids.
    Tokens {
        /// The number of distinct ids.
        vocabulary: usize,
        /// The length of the longest sequence.
        max_tokens: usize,
    },
    /// An image of a fixed size.
    Pixels {
        /// The number of colour channels.
        channels: usize,
        /// The height in pixels.
        height: usize,
        /// The width in pixels.
        width: usize,
    },
}

impl InputKind {
    /// Checks `tokens` that follow `position` earlier ones.
    pub(crate) fn check_tokens(self, tokens: &[u32], position: usize) -> Result<()> {
        let Self::Tokens { vocabulary, max_tokens } = self else {
            return Err(Error::Example("this model takes images, not tokens".into()));
        };
        let length = position + tokens.len();
        let problem = if tokens.is_empty() {
            "a sequence has no tokens; expected at least one".to_owned()
        } else if length > max_tokens {
            format!("a sequence has {length} tokens, but the model accepts at most {max_tokens}; shorten it")
        } else if let Some(token) = tokens.iter().find(|&&token| token as usize >= vocabulary) {
            format!(
                "the token id {token} is outside the model's vocabulary of {vocabulary}; use its own tokenizer"
            )
        } else {
            return Ok(());
        };
        Err(Error::Example(problem))
    }
}

/// One example, without padding.
#[derive(Debug, Clone, PartialEq)]
pub enum Example {
    /// A text to classify. [`Sample`](crate::Sample) adds token type ids and other kinds of labels.
    Text {
        /// The token ids, including special tokens.
        tokens: Vec<u32>,
        /// The index of the class.
        label: u32,
    },
    /// A sequence for a causal language model.
    Sequence {
        /// The token ids.
        tokens: Vec<u32>,
        /// For each token, whether the loss includes its prediction from the earlier tokens. The first entry
        /// is ignored.
        loss_mask: Vec<bool>,
    },
    /// An image to classify.
    Image {
        /// The normalised values, ordered by channel, row and column.
        pixels: Vec<f32>,
        /// The index of the class.
        label: u32,
    },
}

impl Example {
    /// Checks everything except the label.
    pub(crate) fn check_input(&self, task: Task, input: InputKind) -> Result<()> {
        let problem = match (self, task, input) {
            (Self::Sequence { tokens, loss_mask }, Task::CausalLm, _) if tokens.len() != loss_mask.len() => {
                format!(
                    "a loss mask has {} entries; expected one for each of {} tokens",
                    loss_mask.len(),
                    tokens.len()
                )
            }
            // A sequence without targets is allowed, even if it is empty.
            (Self::Sequence { tokens, .. }, Task::CausalLm, _) if tokens.is_empty() => return Ok(()),
            (Self::Sequence { tokens, .. }, Task::CausalLm, _)
            | (Self::Text { tokens, .. }, Task::SequenceClassification { .. }, _) => {
                return input.check_tokens(tokens, 0);
            }
            (Self::Image { pixels, .. }, _, InputKind::Pixels { channels, height, width }) => {
                if pixels.len() == channels * height * width {
                    return Ok(());
                }
                format!("an image has {} values; resize it to {channels} x {height} x {width}", pixels.len())
            }
            _ => format!("an example is of the wrong kind for {}", task.description()),
        };
        Err(Error::Example(problem))
    }

    pub(crate) fn token_count(&self) -> usize {
        match self {
            Self::Text { tokens, .. } | Self::Sequence { tokens, .. } => tokens.len(),
            Self::Image { .. } => 0,
        }
    }

    /// Returns the tokens that the model has to read. A sequence is read up to the token before its last
    /// target.
    pub(crate) fn context(&self) -> &[u32] {
        match self {
            Self::Text { tokens, .. } => tokens,
            Self::Sequence { tokens, loss_mask } => {
                &tokens[..loss_mask.iter().rposition(|&is_target| is_target).unwrap_or(0)]
            }
            Self::Image { .. } => &[],
        }
    }

    /// Returns each target, with the position whose output predicts it.
    pub(crate) fn targets(&self) -> Vec<(usize, u32)> {
        match self {
            Self::Text { label, .. } | Self::Image { label, .. } => vec![(0, *label)],
            Self::Sequence { tokens, loss_mask } => {
                (1..tokens.len()).filter(|&at| loss_mask[at]).map(|at| (at - 1, tokens[at])).collect()
            }
        }
    }
}

/// Sums over the targets of a batch. A target is an example in classification, and a token in language
/// modelling and token classification.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Totals {
    /// The sum of the cross-entropy losses, in nats.
    pub loss: f64,
    /// The number of targets that have the largest logit.
    pub correct: u64,
    /// The number of targets.
    pub targets: u64,
}

impl Totals {
    /// Returns the loss per target, or 0 without targets.
    pub fn mean_loss(&self) -> f64 {
        self.loss / self.targets.max(1) as f64
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.loss += other.loss;
        self.correct += other.correct;
        self.targets += other.targets;
    }
}
