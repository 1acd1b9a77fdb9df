//! Converts a record to the input of a model.

use super::{Content, Problem, Record, RecordResult, Target};
use crate::{
    checkpoint::{Checkpoint, Preprocessor},
    dataset::Item,
    tokenizer::{EncodedText, TextTokenizer},
};
use page::table::pluralise;
use std::sync::Arc;
use transformer::{Example, InputKind, Sample};

#[derive(Debug)]
pub(crate) struct EncodedRecord {
    pub(crate) item: Item,
    pub(crate) is_truncated: bool,
    /// Descriptions of the record's parts that do not reach the model.
    pub(crate) unused: Vec<String>,
    /// For token classification, the position of each word's first token.
    pub(crate) word_starts: Vec<Option<usize>>,
}

impl Record {
    pub(crate) fn encode(&self, checkpoint: &Checkpoint) -> RecordResult<EncodedRecord> {
        let content = self.content.as_ref().map_err(Clone::clone)?;
        let target = self.target.as_ref().map_err(Clone::clone)?;
        let label = if let Target::Class(class) = target { *class } else { 0 };
        let tokenizer = match &checkpoint.preprocessor {
            Preprocessor::Text(tokenizer) => tokenizer,
            Preprocessor::Images(images) => {
                images.pixels(&self.file).map_err(|error| Problem::Image.with_detail(error))?;
                let item = Item::Image { file: Arc::clone(&self.file), label };
                return Ok(EncodedRecord {
                    item,
                    is_truncated: false,
                    unused: Vec::new(),
                    word_starts: Vec::new(),
                });
            }
        };
        let EncodedText { tokens, loss_mask, token_types, word_starts, unused, is_truncated } =
            tokenise(content, tokenizer, checkpoint)?;
        if let InputKind::Tokens { vocabulary, .. } = checkpoint.plan.input()
            && let Some(token) = tokens.iter().find(|token| **token as usize >= vocabulary)
        {
            return Err(
                Problem::Tokenizer.with_detail(format!("token {token} is not in the model's vocabulary"))
            );
        }
        let length = tokens.len();
        let mut sample = Sample::from(match checkpoint.settings.task.is_classification() {
            true if tokens.is_empty() => return Err(Problem::NoText.into()),
            true => Example::Text { tokens, label },
            false if loss_mask.iter().skip(1).any(|is_target| *is_target) => {
                Example::Sequence { tokens, loss_mask }
            }
            false if is_truncated => {
                return Err(
                    Problem::TargetTruncated.with_detail(format!("the limit is {}", checkpoint.max_tokens))
                );
            }
            false => return Err(Problem::NoTarget.into()),
        });
        if !token_types.is_empty() && checkpoint.plan.token_types() > 1 {
            sample = sample.with_token_types(token_types);
        }
        let sample = match target {
            Target::Set(classes) => sample.with_label_set(classes.clone()),
            Target::Tags(tags) => sample.with_token_labels(align(tags, &word_starts, length)?),
            Target::None | Target::Class(_) => sample,
        };
        Ok(EncodedRecord { item: Item::Ready(sample), is_truncated, unused, word_starts })
    }
}

fn tokenise(
    content: &Content,
    tokenizer: &TextTokenizer,
    checkpoint: &Checkpoint,
) -> RecordResult<EncodedText> {
    let limit = checkpoint.max_tokens;
    let (mut bare, untrained) = match content {
        Content::Text(text) => (tokenizer.encode_bare(text)?, 0),
        Content::Completion { prompt, completion } => tokenizer.encode_completion(prompt, completion)?,
        Content::Tokens(tokens) => return Ok(tokenizer.complete(tokens, 0, limit)),
        Content::Pair(texts) => return tokenizer.encode_pair(texts, limit),
        Content::Words(words) if !words.is_empty() => return tokenizer.encode_words(words, limit),
        Content::Chat(chat) => return tokenizer.encode_chat(chat, limit),
        Content::Words(_) | Content::Image => return Err(Problem::NoText.into()),
    };
    if checkpoint.settings.end_token {
        tokenizer.terminate(&mut bare);
    }
    Ok(tokenizer.complete(&bare, untrained, limit))
}

/// Gives each word's tag to its first token.
fn align(
    tags: &[Option<u32>],
    word_starts: &[Option<usize>],
    tokens: usize,
) -> RecordResult<Vec<Option<u32>>> {
    if !tags.is_empty() && tags.len() != word_starts.len() {
        return Err(Problem::Tags.with_detail(format!(
            "{} and {}",
            pluralise(word_starts.len(), "word"),
            pluralise(tags.len(), "tag")
        )));
    }
    let mut labels = vec![None; tokens];
    for (tag, start) in tags.iter().zip(word_starts) {
        if let Some(start) = start {
            labels[*start] = *tag;
        }
    }
    if labels.iter().any(Option::is_some) { Ok(labels) } else { Err(Problem::NoLabel.into()) }
}
