//! Turns records into the examples of a model, and holds some out for evaluation.
//!
//! In private mode an unusable record becomes a blank, which keeps its position and has no gradient. Otherwise a
//! record that lacks something is left out and counted, and any other problem is an error.

use crate::{
    checkpoint::{Checkpoint, Preprocessor},
    error::{Failure, Result},
    records::{self, Content, Problem, ReadMode, Record, SourceRecords, Unusable},
    tokenizer::EncodedText,
};
use data::{DataSource, Split, TableOptions};
use page::table::pluralise;
use rayon::prelude::*;
use spec::schema::normalise_value;
use std::{collections::BTreeMap, path::Path, sync::Arc};
use transformer::{Example, InputKind};

/// Without test data, one in this many records is held out.
const HELD_OUT: usize = 10;
/// Labels that mean "missing", unless they are the name of a class.
const MISSING_LABELS: [&str; 5] = ["", "na", "n/a", "nan", "null"];

#[derive(Debug, Clone)]
pub(crate) enum Item {
    Ready(Example),
    /// An image is decoded again for each batch, because that takes far less time than the model's step.
    Image {
        file: Arc<Path>,
        label: u32,
    },
    Blank,
}

impl Item {
    /// Returns the class, or 0 if there is none.
    pub(crate) fn label(&self) -> u32 {
        match self {
            Self::Ready(Example::Text { label, .. } | Example::Image { label, .. })
            | Self::Image { label, .. } => *label,
            Self::Ready(Example::Sequence { .. }) | Self::Blank => 0,
        }
    }

    /// Returns the model's input, or `None` for a blank.
    pub(crate) fn example(&self, checkpoint: &Checkpoint) -> Result<Option<Example>> {
        match (self, &checkpoint.preprocessor) {
            (Self::Ready(example), _) => Ok(Some(example.clone())),
            (Self::Image { file, label }, Preprocessor::Images(images)) => {
                Ok(Some(Example::Image { pixels: images.pixels(file)?, label: *label }))
            }
            _ => Ok(None),
        }
    }
}

/// Returns the model's inputs for a batch, without its blanks.
pub(crate) fn examples<'a>(
    items: impl IntoIterator<Item = &'a Item>,
    checkpoint: &Checkpoint,
) -> Result<Vec<Example>> {
    items.into_iter().filter_map(|item| item.example(checkpoint).transpose()).collect()
}

#[derive(Debug)]
pub(crate) struct Dataset {
    pub(crate) train: Vec<Item>,
    pub(crate) test: Vec<Item>,
    /// Whether the source has its own test records, so that none were held out.
    pub(crate) has_own_test: bool,
    /// The columns that were read, with the label last, if the format has columns.
    pub(crate) columns: Option<Vec<String>>,
    /// Lines for the data owner, which must not leave the site.
    pub(crate) report: Vec<String>,
}

impl Dataset {
    /// Reads and encodes a source on the current thread pool.
    pub(crate) fn load(source: &DataSource, checkpoint: &Checkpoint, mode: ReadMode) -> Result<Self> {
        let keys = records::as_table_source(source).map(|table| table.keys).unwrap_or_default();
        let encoder = RecordEncoder::new(checkpoint, &keys)?;
        let (SourceRecords { mut main, test, notes }, columns) = records::read(source, checkpoint, mode)?;
        let (has_own_test, first_test) = (test.is_some(), main.len());
        main.extend(test.into_iter().flatten());
        let encoded: Vec<_> = main.par_iter().map(|record| encoder.encode(record)).collect();
        let mut data = Self {
            train: Vec::new(),
            test: Vec::new(),
            has_own_test,
            columns: columns.into_used(),
            report: Vec::new(),
        };
        let mut problems: BTreeMap<Problem, (usize, &Record, Unusable)> = BTreeMap::new();
        let mut truncated = 0;
        for (index, (record, encoded)) in main.iter().zip(encoded).enumerate() {
            let is_test = if has_own_test { index >= first_test } else { index % HELD_OUT == HELD_OUT - 1 };
            let items = if is_test { &mut data.test } else { &mut data.train };
            match encoded {
                Ok((item, is_truncated)) => {
                    truncated += usize::from(is_truncated);
                    items.push(item);
                }
                Err(unusable) if mode == ReadMode::Private || unusable.problem.is_skippable() => {
                    items.extend((mode == ReadMode::Private).then_some(Item::Blank));
                    problems.entry(unusable.problem).or_insert((0, record, unusable)).0 += 1;
                }
                Err(unusable) => return Err(record.failure(&unusable)),
            }
        }
        if let (Some((_, record, unusable)), 0) =
            (problems.values().next(), data.train.len() + data.test.len())
        {
            return Err(record.failure(unusable));
        }
        let counts = match mode {
            ReadMode::Unseen if !has_own_test => pluralise(data.train.len() + data.test.len(), "example"),
            _ => format!("{}, {} held out", pluralise(data.train.len(), "training example"), data.test.len()),
        };
        let (warnings, notes): (Vec<_>, Vec<_>) =
            notes.into_iter().partition(|note| note.starts_with("warning: "));
        data.report.push([vec![counts], notes].concat().join("; "));
        data.report.extend(warnings);
        data.report.extend(truncation_warning(truncated, main.len(), checkpoint.max_tokens));
        let outcome =
            if mode == ReadMode::Private { "kept as blanks without a gradient" } else { "left out" };
        for (count, record, unusable) in problems.into_values() {
            let count = pluralise(count, "record");
            data.report.push(format!("warning: {count} {outcome}, such as {}: {unusable}", record.place()));
        }
        Ok(data)
    }

    pub(crate) fn split(&self, split: Split) -> &[Item] {
        if split == Split::Train { &self.train } else { &self.test }
    }
}

pub(crate) fn truncation_warning(truncated: usize, all: usize, max_tokens: usize) -> Option<String> {
    (truncated > 0).then(|| {
        format!(
            "warning: {truncated} of {all} records are truncated to {max_tokens} tokens (`model.max_tokens`)"
        )
    })
}

struct RecordEncoder<'a> {
    checkpoint: &'a Checkpoint,
    /// The index of each class by its [`label_key`], under the run's name and under the site's.
    classes: BTreeMap<String, u32>,
    missing_labels: &'a [String],
}

/// Normalises a label. A column with missing values often has `1.0` for the class `1`.
fn label_key(label: &str) -> String {
    let label = normalise_value(label);
    let whole = label.strip_suffix(".0").filter(|digits| digits.parse::<i64>().is_ok());
    whole.unwrap_or(&label).to_owned()
}

impl<'a> RecordEncoder<'a> {
    fn new(checkpoint: &'a Checkpoint, keys: &'a TableOptions) -> Result<Self> {
        let names = &checkpoint.settings.classes;
        let known: BTreeMap<String, u32> = names.iter().map(|class| label_key(class)).zip(0..).collect();
        let mut classes = known.clone();
        for (class, local) in keys.classes.iter().filter(|_| !names.is_empty()) {
            let unknown = || {
                Failure::usage(format!(
                    "`classes` names `{class}`, but `model.classes` has {}",
                    names.join(", ")
                ))
                .with_public("the data set's `classes` names a class that is not in `model.classes`")
            };
            classes.insert(label_key(local), *known.get(&label_key(class)).ok_or_else(unknown)?);
        }
        Ok(Self { checkpoint, classes, missing_labels: &keys.gaps })
    }

    fn class(&self, label: Option<&String>) -> std::result::Result<u32, Unusable> {
        let label = label.ok_or(Problem::NoLabel)?;
        let key = label_key(label);
        match self.classes.get(&key) {
            Some(class) => Ok(*class),
            None if MISSING_LABELS.contains(&key.as_str()) || self.missing_labels.contains(label) => {
                Err(Problem::NoLabel.into())
            }
            None => Err(Problem::UnknownLabel
                .with_detail(format!("{:?}", label.chars().take(80).collect::<String>()))),
        }
    }

    /// Returns the record's item, and whether it was truncated.
    fn encode(&self, record: &Record) -> std::result::Result<(Item, bool), Unusable> {
        let Checkpoint { preprocessor, max_tokens, settings, plan, .. } = self.checkpoint;
        let EncodedText { tokens, loss_mask, is_truncated } =
            match (record.content.as_ref().map_err(Clone::clone)?, preprocessor) {
                (Content::Image(label), Preprocessor::Images(images)) => {
                    images.pixels(&record.file).map_err(|error| Problem::Image.with_detail(error))?;
                    return Ok((Item::Image { file: Arc::clone(&record.file), label: *label }, false));
                }
                (Content::Text(text), Preprocessor::Text(tokenizer)) => {
                    tokenizer.complete(&tokenizer.encode_bare(text)?, *max_tokens)
                }
                (Content::Tokens(tokens), Preprocessor::Text(tokenizer)) => {
                    tokenizer.complete(tokens, *max_tokens)
                }
                (Content::Chat(chat), Preprocessor::Text(tokenizer)) => {
                    tokenizer.encode_chat(chat, *max_tokens)?
                }
                _ => return Err(Problem::NoText.into()),
            };
        if let InputKind::Tokens { vocabulary, .. } = plan.input()
            && let Some(token) = tokens.iter().find(|token| **token as usize >= vocabulary)
        {
            return Err(
                Problem::Tokenizer.with_detail(format!("token {token} is not in the model's vocabulary"))
            );
        }
        let example = match settings.task.is_classification() {
            true if tokens.is_empty() => return Err(Problem::NoText.into()),
            true => Example::Text { tokens, label: self.class(record.label.as_ref())? },
            false if loss_mask.iter().skip(1).any(|is_target| *is_target) => {
                Example::Sequence { tokens, loss_mask }
            }
            false => return Err(Problem::NoTarget.into()),
        };
        Ok((Item::Ready(example), is_truncated))
    }
}
