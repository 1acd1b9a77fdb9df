//! An example with its optional annotations: token types, a set of labels, or a label for each token.

use crate::{Error, Example, LabelKind, ModelPlan, Result};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq)]
enum Labels {
    /// The example's own label or loss mask.
    FromExample,
    Set(Vec<u32>),
    PerToken(Vec<Option<u32>>),
}

/// An [`Example`] with annotations. Create it with `Sample::from`.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    example: Example,
    token_types: Vec<u32>,
    labels: Labels,
    embedding: Option<Arc<[f32]>>,
}

impl From<Example> for Sample {
    fn from(example: Example) -> Self {
        Self { example, token_types: Vec::new(), labels: Labels::FromExample, embedding: None }
    }
}

impl Sample {
    /// Sets the token type ids of a sentence pair, one for each token. A model with fewer than two token
    /// types does not read them, and recognises the second sentence by the separator token.
    #[must_use]
    pub fn with_token_types(self, token_types: Vec<u32>) -> Self {
        Self { token_types, ..self }
    }

    /// Replaces the example's label with the indices of all its classes, for [`LabelKind::Multiple`].
    #[must_use]
    pub fn with_label_set(self, classes: Vec<u32>) -> Self {
        Self { labels: Labels::Set(classes), ..self }
    }

    /// Replaces the example's label with one for each token, for [`LabelKind::PerToken`]. A token without a
    /// label is not part of the loss.
    #[must_use]
    pub fn with_token_labels(self, labels: Vec<Option<u32>>) -> Self {
        Self { labels: Labels::PerToken(labels), ..self }
    }

    /// Returns a sample that has only the label of this one, and an embedding instead of its input.
    pub(crate) fn with_embedding(&self, embedding: Vec<f32>) -> Self {
        let label = self.targets().first().map_or(0, |(_, label)| *label);
        Self { embedding: Some(embedding.into()), ..Example::Text { tokens: Vec::new(), label }.into() }
    }

    /// Returns the embedding of a sample from [`Model::embed`](crate::Model::embed).
    pub fn embedding(&self) -> Option<&[f32]> {
        self.embedding.as_deref()
    }

    /// Returns the example without its annotations.
    pub fn example(&self) -> &Example {
        &self.example
    }

    /// Returns the token type ids. An empty slice means that all are 0.
    pub fn token_types(&self) -> &[u32] {
        &self.token_types
    }

    /// Returns the classes of a multi-label example.
    pub fn label_set(&self) -> Option<&[u32]> {
        if let Labels::Set(classes) = &self.labels { Some(classes) } else { None }
    }

    /// Returns the label of each token, in token classification.
    pub fn token_labels(&self) -> Option<&[Option<u32>]> {
        if let Labels::PerToken(labels) = &self.labels { Some(labels) } else { None }
    }

    /// Returns a copy that has a target wherever a classifier of this `kind` makes a prediction.
    pub(crate) fn for_prediction(&self, kind: LabelKind) -> Self {
        let labels = match kind {
            LabelKind::PerToken => Labels::PerToken(vec![Some(0); self.example.context().len()]),
            _ => Labels::FromExample,
        };
        Self { labels, ..self.clone() }
    }

    /// Checks everything except the labels.
    pub(crate) fn check_input(&self, plan: &ModelPlan) -> Result<()> {
        if let Some(embedding) = self.embedding() {
            let fits = plan.options.freeze_base && embedding.len() == plan.config.pooled_width();
            return if fits {
                Ok(())
            } else {
                Err(Error::Example("an embedding comes from another model".into()))
            };
        }
        self.example.check_input(plan.task, plan.input())?;
        if !self.token_types.is_empty() {
            self.check_one_per_token("token type ids", self.token_types.len())?;
        }
        match plan.token_types() {
            0 | 1 => Ok(()),
            count => check_below("token type id", &self.token_types, count),
        }
    }

    pub(crate) fn check_labels(&self, plan: &ModelPlan) -> Result<()> {
        let classes = plan.task.classes().unwrap_or_default();
        match (&self.labels, plan.options.labels) {
            (Labels::FromExample, LabelKind::Single) => match &self.example {
                Example::Text { label, .. } | Example::Image { label, .. } => {
                    check_below("label", [label], classes)
                }
                Example::Sequence { .. } => Ok(()),
            },
            (Labels::Set(labels), LabelKind::Multiple) => check_below("label", labels, classes),
            (Labels::PerToken(labels), LabelKind::PerToken) => {
                self.check_one_per_token("token labels", labels.len())?;
                check_below("label", labels.iter().flatten(), classes)
            }
            (_, kind) => Err(Error::Example(format!(
                "an example has the wrong kind of labels; expected {}",
                kind.description()
            ))),
        }
    }

    fn check_one_per_token(&self, what: &str, count: usize) -> Result<()> {
        let tokens = self.example.token_count();
        if count == tokens {
            return Ok(());
        }
        Err(Error::Example(format!(
            "an example has {count} {what}; expected one for each of {tokens} tokens"
        )))
    }

    /// Returns each target, with the position whose output predicts it.
    pub(crate) fn targets(&self) -> Vec<(usize, u32)> {
        match self.token_labels() {
            Some(labels) => labels.iter().enumerate().filter_map(|(at, &label)| Some((at, label?))).collect(),
            None => self.example.targets(),
        }
    }
}

fn check_below<'a>(what: &str, values: impl IntoIterator<Item = &'a u32>, limit: usize) -> Result<()> {
    match values.into_iter().find(|&&value| value as usize >= limit) {
        Some(value) => {
            Err(Error::Example(format!("an example has the {what} {value}; expected less than {limit}")))
        }
        None => Ok(()),
    }
}
