//! Turns records into the examples of a model, and holds some out for evaluation.
//!
//! In private mode an unusable record becomes a blank, which keeps its position and has no gradient. Otherwise a
//! record that lacks something is left out and counted, and any other problem is an error.

use crate::{
    checkpoint::{Checkpoint, Preprocessor},
    error::{Failure, FailureCode, Result},
    evaluate::BATCH,
    images,
    records::{self, EncodedRecord, Problem, ReadMode, Record, RecordResult, SourceSummary},
};
use causes::{Code, Note};
use data::{DataSource, Split};
use indicatif::{ProgressBar, ProgressFinish};
use page::table::pluralise;
use rayon::prelude::*;
use serde_json::{Value, json};
use spec::pretrained::protocol::{NaturalClients, RecordCounts};
use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, OnceLock},
};
use transformer::{Example, Model, Sample};

/// Without test data, one in this many records is held out.
const HELD_OUT: usize = 10;
/// Number of records whose text is in memory at once.
const CHUNK: usize = 512;
/// Maximum number of kinds of unused parts that are reported separately.
const UNUSED_KINDS: usize = 20;

#[derive(Debug, Clone)]
pub(crate) enum Item {
    Ready(Sample),
    /// An image is decoded again for each batch, because that takes far less time than the model's step.
    Image {
        file: Arc<Path>,
        label: u32,
    },
    /// The input of a frozen base, and its embedding once [`embed`] has computed it.
    Frozen(Box<Item>, OnceLock<Sample>),
    Blank,
}

impl Item {
    /// Returns the class by which a simulation partitions the example: its highest, or 0 if it has none.
    pub(crate) fn label(&self) -> u32 {
        match self {
            Self::Ready(sample) => labels(sample).into_iter().max().unwrap_or(0),
            Self::Image { label, .. } => *label,
            Self::Frozen(input, _) => input.label(),
            Self::Blank => 0,
        }
    }

    /// Returns the model's input, or `None` for a blank.
    pub(crate) fn example(&self, checkpoint: &Checkpoint) -> Result<Option<Sample>> {
        match (self, &checkpoint.preprocessor) {
            (Self::Ready(sample), _) => Ok(Some(sample.clone())),
            (Self::Image { file, label }, Preprocessor::Images(images)) => {
                Ok(Some(Example::Image { pixels: images.pixels(file)?, label: *label }.into()))
            }
            (Self::Frozen(input, embedded), _) => {
                embedded.get().map_or_else(|| input.example(checkpoint), |sample| Ok(Some(sample.clone())))
            }
            _ => Ok(None),
        }
    }
}

/// Computes and keeps the embeddings that these inputs of a frozen base still lack.
pub(crate) fn embed(items: &[&Item], model: &Model, checkpoint: &Checkpoint) -> Result<()> {
    let mut missing = Vec::new();
    for item in items {
        if let Item::Frozen(input, embedded) = item
            && embedded.get().is_none()
        {
            missing.push((&**input, embedded));
        }
    }
    for batch in missing.chunks(BATCH) {
        let samples = examples(batch.iter().map(|(input, _)| *input), checkpoint)?;
        for ((_, embedded), sample) in batch.iter().zip(model.embed(&samples)?) {
            embedded.get_or_init(|| sample);
        }
    }
    Ok(())
}

/// Returns a sample's class, its set of classes, or the class of each scored word.
pub(crate) fn labels(sample: &Sample) -> Vec<u32> {
    match (sample.label_set(), sample.token_labels(), sample.example()) {
        (Some(classes), ..) => classes.to_vec(),
        (_, Some(tags), _) => tags.iter().flatten().copied().collect(),
        (.., Example::Text { label, .. } | Example::Image { label, .. }) => vec![*label],
        (.., Example::Sequence { .. }) => Vec::new(),
    }
}

/// Returns a model's input and target as JSON.
pub(crate) fn inspect(sample: &Sample) -> Value {
    let several = sample.label_set().map(|set| json!(set)).or(sample.token_labels().map(|tags| json!(tags)));
    let mut object = match (sample.example(), several) {
        (Example::Text { tokens, .. }, Some(labels)) => json!({"tokens": tokens, "labels": labels}),
        (Example::Text { tokens, label }, None) => json!({"tokens": tokens, "label": label}),
        (Example::Sequence { tokens, loss_mask }, _) => json!({"tokens": tokens, "mask": loss_mask}),
        (Example::Image { pixels, label }, _) => json!({"pixels": pixels, "label": label}),
    };
    if let Some(embedding) = sample.embedding() {
        object["embedding"] = json!(embedding);
    }
    if !sample.token_types().is_empty() {
        object["token_types"] = json!(sample.token_types());
    }
    object
}

/// Returns the model's inputs for a batch, without its blanks.
pub(crate) fn examples<'a>(
    items: impl IntoIterator<Item = &'a Item>,
    checkpoint: &Checkpoint,
) -> Result<Vec<Sample>> {
    items.into_iter().filter_map(|item| item.example(checkpoint).transpose()).collect()
}

#[derive(Debug, Default)]
pub(crate) struct Dataset {
    pub(crate) train: Vec<Item>,
    pub(crate) test: Vec<Item>,
    /// Whether the source has its own test records, so that none were held out.
    pub(crate) has_own_test: bool,
    /// The columns that were read, with the label last, if the format has columns.
    pub(crate) columns: Option<Vec<String>>,
    /// What became of the training records. Blanks count as dropped, so a private run must not reveal this.
    pub(crate) counts: RecordCounts,
    /// The natural clients, if the source has any.
    clients: Option<NaturalClients>,
    /// How the bit depth of the images differs from the model's, if it does.
    depth_mismatch: Option<String>,
    /// Lines for the data owner, which must not leave the site.
    pub(crate) report: Vec<Note>,
}

impl Dataset {
    /// Loads the data of a run. Images of 10 to 14 bits need `model.bits`, but in a private run they must not cause a failure.
    pub(crate) fn load(source: &DataSource, checkpoint: &Checkpoint, mode: ReadMode) -> Result<Self> {
        let data = Self::load_observed(source, checkpoint, mode, &mut |_, _| {})?;
        match &data.depth_mismatch {
            Some(text) if mode != ReadMode::Private && checkpoint.settings.bits.is_none() => {
                Err(Failure::new(FailureCode::Data, text).into_public())
            }
            _ => Ok(data),
        }
    }

    /// Reads and encodes a source on the current thread pool, and shows each usable training record to `observe`.
    pub(crate) fn load_observed(
        source: &DataSource,
        checkpoint: &Checkpoint,
        mode: ReadMode,
        observe: &mut dyn FnMut(&Record, &EncodedRecord),
    ) -> Result<Self> {
        check_settings(checkpoint, mode)?;
        let mut builder = DatasetBuilder {
            data: Self::default(),
            mode,
            tally: Tally::default(),
            is_frozen: checkpoint.settings.freeze_base,
            clients: BTreeMap::new(),
            keys: Default::default(),
            observe,
        };
        let progress = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        let (mut pending, mut bits) = (Vec::new(), None);
        let mut flush = |pending: &mut Vec<Record>| {
            if builder.tally.records > 0 {
                progress.set_message(format!("read {} records", builder.tally.records));
            }
            bits = bits.max(images::used_bits(pending));
            let encoded: Vec<_> = pending.par_iter().map(|record| record.encode(checkpoint)).collect();
            pending.drain(..).zip(encoded).try_for_each(|(record, encoded)| builder.add(record, encoded))
        };
        let summary = records::read(source, checkpoint, mode, &mut |record| {
            pending.push(record);
            if pending.len() == CHUNK { flush(&mut pending) } else { Ok(()) }
        })?;
        flush(&mut pending)?;
        let mut data = builder.finish(summary, checkpoint.max_tokens)?;
        data.depth_mismatch = images::depth_mismatch(bits, &checkpoint.settings);
        data.report.extend(data.depth_mismatch.iter().map(|text| Note::warning(Code::DoubtfulType, text)));
        Ok(data)
    }

    /// Returns the response to the model socket's `keys`.
    pub(crate) fn keys(&self) -> Value {
        json!({"keys": self.clients.as_ref().map(|clients| &clients.train), "clients": self.clients})
    }

    pub(crate) fn split(&self, split: Split) -> &[Item] {
        if split == Split::Train { &self.train } else { &self.test }
    }
}

fn check_settings(checkpoint: &Checkpoint, mode: ReadMode) -> Result<()> {
    let settings = &checkpoint.settings;
    let text = if settings.end_token && checkpoint.tokenizer()?.end_token.is_none() {
        "the base model has no end-of-text token; set `model.end_token = false`"
    } else if settings.chat_template.is_some() && mode == ReadMode::Private {
        "a private run cannot set `model.chat_template`, because a template could reveal a record by exhausting time or \
         memory; save it as chat_template.jinja in each site's folder of the base model"
    } else {
        return Ok(());
    };
    Err(Failure::usage(text).into_public())
}

/// Counts the records that are not used in full, and keeps the first of each kind.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    records: usize,
    truncated: usize,
    problems: BTreeMap<Problem, (usize, Failure)>,
    unused: BTreeMap<String, (usize, String)>,
}

impl Tally {
    /// Counts a record. Returns `None` if it is skipped, and an error if its problem is not tolerated.
    pub(crate) fn add(
        &mut self,
        record: &Record,
        encoded: RecordResult<EncodedRecord>,
        mode: ReadMode,
    ) -> Result<Option<EncodedRecord>> {
        self.records += 1;
        let mut encoded = match encoded {
            Ok(encoded) => encoded,
            Err(unusable) if mode == ReadMode::Private || unusable.problem.is_skippable() => {
                self.problems.entry(unusable.problem).or_insert_with(|| (0, record.failure(&unusable))).0 +=
                    1;
                return Ok(None);
            }
            Err(unusable) => return Err(record.failure(&unusable)),
        };
        self.truncated += usize::from(encoded.is_truncated);
        for part in &mut encoded.unused {
            if self.unused.len() >= UNUSED_KINDS && !self.unused.contains_key(part) {
                "other fields".clone_into(part);
            }
        }
        encoded.unused.sort();
        encoded.unused.dedup();
        for part in encoded.unused.drain(..) {
            self.unused.entry(part).or_insert_with(|| (0, record.place())).0 += 1;
        }
        Ok(Some(encoded))
    }

    /// Fails with the most common problem if every record was skipped.
    pub(crate) fn require_usable(&self) -> Result<()> {
        let skipped: usize = self.problems.values().map(|(count, _)| count).sum();
        let commonest = self.problems.values().max_by_key(|(count, _)| count);
        let Some((_, failure)) = commonest.filter(|_| skipped == self.records) else { return Ok(()) };
        // The count stays out of the public message.
        let message = format!("{}; no record is usable ({skipped} read)", failure.message);
        Err(Failure { message, ..failure.clone() })
    }

    /// Returns the warnings. `outcome` says what became of skipped records, and `limit` to what others were truncated.
    pub(crate) fn warnings(&self, outcome: &str, limit: &str) -> Vec<Note> {
        let Self { records, truncated, .. } = self;
        let mut notes = Vec::new();
        if *truncated > 0 {
            let text = format!("{truncated} of {records} records are truncated to {limit}");
            notes.push(Note::warning(Code::TextLeftOut, text));
        }
        for (count, failure) in self.problems.values() {
            let text = format!("{} {outcome}, such as {}", pluralise(*count, "record"), failure.message);
            notes.push(Note::warning(Code::UnreadableExamples, text));
        }
        for (part, (count, place)) in &self.unused {
            let text = format!("unused in {}, such as {place}: {part}", pluralise(*count, "record"));
            notes.push(Note::warning(Code::UnusedFields, text));
        }
        notes.into_iter().map(|note| note.map_text(spec::escape_control_characters)).collect()
    }
}

struct DatasetBuilder<'a> {
    data: Dataset,
    mode: ReadMode,
    tally: Tally,
    is_frozen: bool,
    /// The number of each natural client, in the order of its first training example.
    clients: BTreeMap<String, u32>,
    /// The client of each training example, and the name of that of each held-out example.
    keys: (Vec<u32>, Vec<String>),
    observe: &'a mut dyn FnMut(&Record, &EncodedRecord),
}

impl DatasetBuilder<'_> {
    fn add(&mut self, record: Record, encoded: RecordResult<EncodedRecord>) -> Result<()> {
        let encoded = self.tally.add(&record, encoded, self.mode)?;
        let data = &mut self.data;
        data.has_own_test = record.is_held_out.is_some();
        let is_test = record.is_held_out.unwrap_or(self.tally.records.is_multiple_of(HELD_OUT));
        match &encoded {
            _ if is_test => {}
            Some(encoded) => {
                (self.observe)(&record, encoded);
                data.counts.used += 1;
                data.counts.truncated += u64::from(encoded.is_truncated);
            }
            None => data.counts.dropped += 1,
        }
        let blank = (self.mode == ReadMode::Private).then_some(Item::Blank);
        let keep = |item| if self.is_frozen { Item::Frozen(Box::new(item), OnceLock::new()) } else { item };
        let Some(item) = encoded.map(|encoded| keep(encoded.item)).or(blank) else { return Ok(()) };
        if is_test {
            data.test.push(item);
            self.keys.1.extend(record.client);
            return Ok(());
        }
        data.train.push(item);
        if let Some(client) = record.client {
            let next = self.clients.len() as u32;
            self.keys.0.push(*self.clients.entry(client).or_insert(next));
        }
        Ok(())
    }

    fn finish(self, summary: SourceSummary, max_tokens: usize) -> Result<Dataset> {
        let Self { mut data, mode, tally, clients, keys: (train, held_out), .. } = self;
        data.clients = natural_clients(clients, train, held_out);
        if mode != ReadMode::Private {
            tally.require_usable()?;
        }
        let counts = match mode {
            ReadMode::Unseen if !data.has_own_test => {
                pluralise(data.train.len() + data.test.len(), "example")
            }
            _ => format!("{}, {} held out", pluralise(data.train.len(), "training example"), data.test.len()),
        };
        let (warnings, mut remarks): (Vec<_>, Vec<_>) = summary.notes.into_iter().partition(Note::is_warning);
        remarks.insert(0, Note::remark(counts));
        data.report.push(Note::remark(data::notes::summary_line(&remarks)));
        data.report.extend(warnings);
        let outcome =
            if mode == ReadMode::Private { "kept as blanks without a gradient" } else { "left out" };
        let scope =
            if mode == ReadMode::Unseen || data.test.is_empty() { "" } else { ", counting held-out records" };
        data.report
            .extend(tally.warnings(outcome, &format!("{max_tokens} tokens (`model.max_tokens`){scope}")));
        Ok(Dataset { columns: summary.columns, ..data })
    }
}

fn natural_clients(
    mut numbers: BTreeMap<String, u32>,
    train: Vec<u32>,
    held_out: Vec<String>,
) -> Option<NaturalClients> {
    let has_owners = held_out.iter().any(|name| numbers.contains_key(name));
    let number = |name| {
        let next = numbers.len() as u32;
        *numbers.entry(name).or_insert(next)
    };
    let held_out = has_owners.then(|| held_out.into_iter().map(number).collect());
    let mut names = vec![String::new(); numbers.len()];
    for (name, number) in numbers {
        names[number as usize] = name;
    }
    (!train.is_empty()).then_some(NaturalClients { names, train, held_out })
}
