//! One split of a data set in memory, stored compactly and converted to floats one batch at a time.
//!
//! Pixels and characters keep their stored size, and subsets are index lists over one `Arc`. Hundreds of
//! simulated clients therefore share one copy of the data.

use causes::{Note, RowTally};
use std::ops::Range;
use std::sync::Arc;

use spec::schema::Schema;

use super::augment::{Augmentation, ImageShape, ImageTransform};
use super::blank::BLANK;
use super::random::Rng;
use super::{Batch, BatchInputs, DataInfo, FeatureNoise, encode_target};

/// Number of values converted to bytes at a time while hashing.
const CHUNK: usize = 1 << 14;

/// Constants that standardise the inputs: `(x − mean) / std`.
///
/// There is one entry per colour channel (for pixels scaled to `0..=1`) or per feature column. All workers of
/// a federation must use the same constants, or their models are incompatible.
#[derive(Debug, Clone, PartialEq)]
pub struct Normalisation {
    /// The mean to subtract.
    pub mean: Vec<f32>,
    /// The standard deviation to divide by. Always positive.
    pub std: Vec<f32>,
}

/// The in-memory representation of the examples' inputs.
#[derive(Debug)]
pub enum InputStore {
    /// Images, stored as examples × `shape`.
    Pixels {
        /// Size of an image.
        shape: ImageShape,
        /// Pixels, one byte for each value.
        bytes: Vec<u8>,
    },
    /// Feature vectors, stored as examples × `dimension`.
    Features {
        /// Number of features per example.
        dimension: usize,
        /// The feature vectors, concatenated.
        values: Vec<f32>,
    },
    /// Windows into a text. Each window spans `sequence + 1` tokens: the inputs and the last target.
    Windows {
        /// Number of input tokens in a window.
        sequence: usize,
        /// The whole text.
        tokens: Tokens,
        /// The offset in `tokens` at which each window starts.
        starts: Vec<u32>,
    },
}

/// The token ids of a text, in the smallest integer type that fits the alphabet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tokens {
    /// Token ids below 256.
    Narrow(Vec<u8>),
    /// Token ids below 65,536.
    Wide(Vec<u16>),
}

impl Tokens {
    /// The largest vocabulary whose token ids fit in one byte.
    pub(crate) const NARROW: usize = 256;

    /// Returns the number of tokens.
    pub fn len(&self) -> usize {
        match self {
            Self::Narrow(tokens) => tokens.len(),
            Self::Wide(tokens) => tokens.len(),
        }
    }

    /// Returns whether there are no tokens.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends the token ids in the range `part` to `numbers`.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn append_to(&self, numbers: &mut Vec<u32>, part: Range<usize>) {
        match self {
            Self::Narrow(tokens) => numbers.extend(tokens[part].iter().map(|&token| u32::from(token))),
            Self::Wide(tokens) => numbers.extend(tokens[part].iter().map(|&token| u32::from(token))),
        }
    }
}

/// The natural client (such as a writer or hospital) that each example belongs to.
#[derive(Debug)]
pub struct KeyColumn {
    /// The distinct client names.
    pub names: Vec<String>,
    /// For each example, the index of its client in `names`.
    pub of: Vec<u32>,
}

/// The stored contents of a loaded split.
#[derive(Debug)]
pub struct DatasetParts {
    /// Shape of an input and number of classes.
    pub info: DataInfo,
    /// Inputs of the examples.
    pub store: InputStore,
    /// Labels, one per example; empty for text.
    pub labels: Vec<u32>,
    /// The natural client of each example, if the data identifies clients.
    pub keys: Option<KeyColumn>,
    /// Input normalisation. Empty for text.
    pub normalisation: Normalisation,
    /// The augmentations applied to training images.
    pub augment: Augmentation,
}

/// The natural clients of a data set's examples, as returned by `Dataset::keys`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientKeys<'a> {
    /// All client names of the full data set, including those with no example in this subset.
    pub names: &'a [String],
    /// For each example, the index of its client in `names`.
    pub of: Vec<u32>,
}

/// One split of a data set, or a part of one. Cloning and `subset` copy no pixels.
#[derive(Debug, Clone)]
pub struct Dataset {
    parts: Arc<DatasetParts>,
    view: Option<Arc<[u32]>>,
    /// Whether each stored record is blank; `None` if none is.
    blanks: Option<Arc<[bool]>>,
    /// A hash of each stored record's person, if the table has a `person` column.
    people: Option<Arc<[u64]>>,
    flipped: bool,
    /// Noise on the inputs.
    noise: Option<FeatureNoise>,
    /// A human-readable, one-line summary of what was read.
    line: Option<Arc<str>>,
    /// The notes in the summary, followed by those on the schema.
    notes: Arc<[Note]>,
    /// The number of notes in the summary.
    summarised: usize,
    /// The schema needed to read other files in the same way.
    schema: Option<Arc<Schema>>,
    /// What became of the rows of the whole table, if this is its training split.
    tally: Option<Arc<RowTally>>,
}

impl Dataset {
    pub(crate) fn new(parts: DatasetParts) -> Self {
        Self {
            parts: Arc::new(parts),
            view: None,
            blanks: None,
            people: None,
            flipped: false,
            noise: None,
            line: None,
            notes: Arc::default(),
            summarised: 0,
            schema: None,
            tally: None,
        }
    }

    /// Like [`Self::new`], for parts in which records with the label [`BLANK`] are blank.
    pub(crate) fn with_blanks(mut parts: DatasetParts) -> Self {
        if !parts.labels.contains(&BLANK) {
            return Self::new(parts);
        }
        let blanks = parts.labels.iter().map(|label| *label == BLANK).collect();
        parts.labels.iter_mut().filter(|label| **label == BLANK).for_each(|label| *label = 0);
        Self { blanks: Some(blanks), ..Self::new(parts) }
    }

    /// Whether an example is a placeholder for a record that [`DataSource::load_tolerant`](crate::DataSource::load_tolerant)
    /// could not read. Its inputs and label mean nothing, and it must not contribute to a gradient.
    ///
    /// # Panics
    /// If the index is not below `len`.
    pub fn is_blank(&self, index: usize) -> bool {
        let row = self.row(index);
        self.blanks.as_ref().is_some_and(|blanks| blanks[row])
    }

    /// The examples that are not blank, in order. Their number depends on the cells, and may be 0.
    #[must_use]
    pub fn without_blanks(&self) -> Self {
        if self.blanks.is_none() {
            return self.clone();
        }
        self.subset(&(0..self.len()).filter(|index| !self.is_blank(*index)).collect::<Vec<_>>())
    }

    pub(crate) fn with_people(self, people: Vec<u64>) -> Self {
        Self { people: (!people.is_empty()).then(|| people.into()), ..self }
    }

    /// Returns a hash of each example's person, if the table has a `person` column. The hashes must stay at the site.
    pub fn people(&self) -> Option<Vec<u64>> {
        let people = self.people.as_ref()?;
        Some((0..self.len()).map(|index| people[self.row(index)]).collect())
    }

    /// Replaces all notes, and renders them as the summary.
    pub(crate) fn with_summary(self, notes: Vec<Note>) -> Self {
        let line = (!notes.is_empty()).then(|| crate::notes::summary_line(&notes).into());
        Self { line, summarised: notes.len(), notes: notes.into(), ..self }
    }

    pub(crate) fn with_row_tally(self, tally: Option<RowTally>) -> Self {
        Self { tally: tally.map(Arc::new), ..self }
    }

    /// Returns what became of the rows of the table from which this training split was read.
    pub fn row_tally(&self) -> Option<&RowTally> {
        self.tally.as_deref()
    }

    /// Replaces the notes on the schema and the split, which the summary omits.
    #[must_use]
    pub fn with_schema_notes(self, notes: Vec<Note>) -> Self {
        Self { notes: self.summary_notes().iter().cloned().chain(notes).collect(), ..self }
    }

    /// Returns all notes for the data owner: [`Self::summary_notes`], followed by [`Self::schema_notes`].
    pub fn notes(&self) -> &[Note] {
        &self.notes
    }

    /// Returns the notes from which [`Self::summary`] is rendered.
    pub fn summary_notes(&self) -> &[Note] {
        &self.notes[..self.summarised]
    }

    /// Returns the notes from which [`TrainTestSplit::notes`](crate::TrainTestSplit::notes) is rendered.
    pub fn schema_notes(&self) -> &[Note] {
        &self.notes[self.summarised..]
    }

    pub(crate) fn with_schema(self, schema: Option<Schema>) -> Self {
        Self { schema: schema.map(Arc::new), ..self }
    }

    /// Returns the schema needed to read other files in the same way, if the source has one.
    pub fn schema(&self) -> Option<&Schema> {
        self.schema.as_deref()
    }

    /// Returns a one-line summary of what was read. It is meant for the data owner, because it may name
    /// columns and classes.
    pub fn summary(&self) -> Option<&str> {
        self.line.as_deref()
    }

    /// Creates a data set of random examples, for testing and benchmarking engines.
    pub fn random(info: &DataInfo, examples: usize) -> Self {
        let draw = |n: usize, key: u64| (0..n as u64).map(move |i| algorithms::seed::mix(i ^ (key << 40)));
        let byte = |x: u64| (x >> 56) as u8;
        let labels = |classes: usize| draw(examples, 1).map(|x| (x % classes as u64) as u32).collect();
        let of = |n: usize| Normalisation { mean: vec![0.4; n], std: vec![0.3; n] };
        let (store, labels, normalisation) = match *info {
            DataInfo::Images { channels, height, width, classes } => {
                let shape = ImageShape { channels, height, width };
                let bytes = draw(examples * shape.len(), 2).map(byte).collect();
                (InputStore::Pixels { shape, bytes }, labels(classes), of(channels))
            }
            DataInfo::Features { dimension, classes } => {
                let values = draw(examples * dimension, 2).map(|x| byte(x).into()).map(|x: f32| x / 255.0);
                (InputStore::Features { dimension, values: values.collect() }, labels(classes), of(dimension))
            }
            DataInfo::Quantity { dimension } => {
                let value = |x: u64| f32::from(byte(x)) / 255.0;
                let values = draw(examples * dimension, 2).map(value).collect();
                let labels = draw(examples, 1).map(|x| encode_target(2.0 * value(x) - 1.0)).collect();
                (InputStore::Features { dimension, values }, labels, of(dimension))
            }
            DataInfo::Text { vocabulary, sequence } => {
                let tokens = draw(examples * 3 + sequence + 1, 2).map(|x| x % vocabulary as u64);
                let tokens = if vocabulary <= Tokens::NARROW {
                    Tokens::Narrow(tokens.map(|token| token as u8).collect())
                } else {
                    Tokens::Wide(tokens.map(|token| token as u16).collect())
                };
                let starts = (0..examples as u32).map(|i| 3 * i).collect();
                (InputStore::Windows { sequence, tokens, starts }, Vec::new(), of(0))
            }
        };
        let augment = Augmentation { flip: true, crop: true };
        Self::new(DatasetParts { info: info.clone(), store, labels, keys: None, normalisation, augment })
    }

    /// Creates a data set from concatenated feature vectors, without normalisation. Each example has a label
    /// and an owner, whose number becomes its natural client key.
    ///
    /// # Panics
    /// If the numbers of vectors, owners and labels differ.
    pub fn from_features(
        dimension: usize,
        classes: usize,
        values: Vec<f32>,
        labels: Vec<u32>,
        owners: Vec<u32>,
    ) -> Self {
        assert!(
            values.len() == dimension * labels.len() && owners.len() == labels.len(),
            "example counts differ"
        );
        let most = owners.iter().max().map_or(0, |most| most + 1);
        Self::new(DatasetParts {
            info: DataInfo::Features { dimension, classes },
            store: InputStore::Features { dimension, values },
            labels,
            keys: Some(KeyColumn { names: (0..most).map(|owner| owner.to_string()).collect(), of: owners }),
            normalisation: Normalisation { mean: vec![0.0; dimension], std: vec![1.0; dimension] },
            augment: Augmentation::NONE,
        })
    }

    /// Creates a data set with labels but no inputs, so that externally stored examples can be partitioned.
    pub fn from_labels(labels: Vec<u32>) -> Self {
        let classes = labels.iter().max().map_or(1, |most| *most as usize + 1);
        Self::new(DatasetParts {
            info: DataInfo::Features { dimension: 0, classes },
            store: InputStore::Features { dimension: 0, values: Vec::new() },
            labels,
            keys: None,
            normalisation: Normalisation { mean: Vec::new(), std: Vec::new() },
            augment: Augmentation::NONE,
        })
    }

    /// Like [`Self::from_labels`], for examples that each belong to one of the named clients.
    pub fn from_clients(names: Vec<String>, of: Vec<u32>) -> Self {
        Self::new(DatasetParts {
            info: DataInfo::Features { dimension: 0, classes: 1 },
            store: InputStore::Features { dimension: 0, values: Vec::new() },
            labels: vec![0; of.len()],
            keys: Some(KeyColumn { names, of }),
            normalisation: Normalisation { mean: Vec::new(), std: Vec::new() },
            augment: Augmentation::NONE,
        })
    }

    /// Returns each example's index in the full data set.
    pub fn rows(&self) -> Vec<usize> {
        (0..self.len()).map(|i| self.row(i)).collect()
    }

    /// Input shape and number of classes.
    pub fn info(&self) -> &DataInfo {
        &self.parts.info
    }

    /// Returns the normalisation that `batch` applies. It is empty for text.
    pub fn normalisation(&self) -> &Normalisation {
        &self.parts.normalisation
    }

    /// Returns a BLAKE3 hash of the stored inputs and labels.
    pub fn digest(&self) -> String {
        let mut hash = blake3::Hasher::new();
        for part in self.parts.labels.chunks(CHUNK) {
            hash.update(&part.iter().flat_map(|label| label.to_le_bytes()).collect::<Vec<u8>>());
        }
        match &self.parts.store {
            InputStore::Features { values, .. } => {
                for part in values.chunks(CHUNK) {
                    hash.update(&part.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<u8>>());
                }
            }
            InputStore::Pixels { bytes, .. } | InputStore::Windows { tokens: Tokens::Narrow(bytes), .. } => {
                hash.update_rayon(bytes);
            }
            InputStore::Windows { tokens: Tokens::Wide(tokens), .. } => {
                for part in tokens.chunks(CHUNK) {
                    hash.update(&part.iter().flat_map(|token| token.to_le_bytes()).collect::<Vec<u8>>());
                }
            }
        }
        hash.finalize().to_hex()[..16].to_owned()
    }

    /// Returns a BLAKE3 hash of what [`Self::digest`] omits: the schema, which determines the input scale,
    /// and the client and person of each example.
    pub fn context_digest(&self) -> String {
        let mut hash = blake3::Hasher::new();
        let schema = self.schema().map(|schema| schema.clone().without_spellings().to_json());
        hash.update(schema.unwrap_or_default().as_bytes());
        for person in self.people.as_deref().unwrap_or_default() {
            hash.update(&person.to_le_bytes());
        }
        if let Some(KeyColumn { names, of }) = &self.parts.keys {
            for name in names {
                hash.update(&(name.len() as u64).to_le_bytes()).update(name.as_bytes());
            }
            for part in of.chunks(CHUNK) {
                hash.update(&part.iter().flat_map(|client| client.to_le_bytes()).collect::<Vec<u8>>());
            }
        }
        hash.finalize().to_hex()[..16].to_owned()
    }

    /// Number of examples (windows, for text).
    pub fn len(&self) -> usize {
        match &self.view {
            Some(view) => view.len(),
            None => match &self.parts.store {
                InputStore::Windows { starts, .. } => starts.len(),
                _ => self.parts.labels.len(),
            },
        }
    }

    /// Returns whether there are no examples.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the class of each example, or `None` for text and regression data.
    pub fn labels(&self) -> Option<Vec<u32>> {
        if let DataInfo::Text { .. } | DataInfo::Quantity { .. } = self.parts.info {
            return None;
        }
        Some((0..self.len()).map(|i| self.label(self.row(i))).collect())
    }

    /// Counts the examples of each class of `info`. The result is empty for text and regression data.
    pub fn class_histogram(&self) -> Vec<usize> {
        let (DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. }) = self.parts.info else {
            return Vec::new();
        };
        let mut histogram = vec![0; classes];
        for i in 0..self.len() {
            histogram[self.label(self.row(i)) as usize] += 1;
        }
        histogram
    }

    /// Returns the natural client of each example, if the data identifies clients.
    pub fn keys(&self) -> Option<ClientKeys<'_>> {
        let column = self.parts.keys.as_ref()?;
        let of = (0..self.len()).map(|i| column.of[self.row(i)]).collect();
        Some(ClientKeys { names: &column.names, of })
    }

    /// Returns a view of the examples at `indices`, in that order. Indices may repeat.
    ///
    /// # Panics
    /// If an index is not below `len`.
    #[must_use]
    pub fn subset(&self, indices: &[usize]) -> Self {
        let view = indices.iter().map(|&i| self.row(i) as u32).collect();
        Self { parts: Arc::clone(&self.parts), view: Some(view), ..self.clone() }
    }

    /// Flips the labels: with C classes, y becomes C − 1 − y. Simulated Byzantine clients train on the
    /// result. Text is unchanged.
    #[must_use]
    pub fn flipped(self) -> Self {
        Self { flipped: !self.flipped, ..self }
    }

    /// Adds noise to the inputs of the examples. It has no effect on text, or on a GPU that builds batches
    /// from its own copy of the data.
    #[must_use]
    pub fn with_noise(self, noise: FeatureNoise) -> Self {
        Self { noise: Some(noise), ..self }
    }

    fn label(&self, row: usize) -> u32 {
        let label = self.parts.labels[row];
        match self.parts.info {
            DataInfo::Images { classes, .. } | DataInfo::Features { classes, .. } if self.flipped => {
                classes as u32 - 1 - label
            }
            _ => label,
        }
    }

    /// Returns the examples at `indices` as one normalised mini-batch, augmented if a generator is given.
    ///
    /// Augmentation applies only to images and depends on the `DataSource`.
    ///
    /// # Panics
    /// If an index is not below `len`.
    pub fn batch(&self, indices: &[usize], augment: Option<&mut Rng>) -> Batch {
        let rows: Vec<usize> = indices.iter().map(|&i| self.row(i)).collect();
        let parts = &*self.parts;
        match &parts.store {
            InputStore::Windows { sequence, tokens, starts } => text_batch(tokens, starts, *sequence, &rows),
            InputStore::Features { dimension, values } => {
                let mut dense = Vec::with_capacity(rows.len() * dimension);
                for &row in &rows {
                    let features = &values[row * dimension..][..*dimension];
                    let Normalisation { mean, std } = &parts.normalisation;
                    dense.extend(features.iter().zip(mean).zip(std).map(|((x, m), s)| (x - m) / s));
                }
                self.labelled(&rows, dense)
            }
            InputStore::Pixels { shape, bytes } => {
                let augment = augment.map(|rng| (rng, parts.augment));
                self.labelled(&rows, shape.batch(bytes, &rows, &parts.normalisation, augment))
            }
        }
    }

    /// Returns the stored data behind [`Self::batch`], so that a GPU can keep its own copy.
    pub fn parts(&self) -> &Arc<DatasetParts> {
        &self.parts
    }

    /// Returns the storage index, label (0 for text) and augmentation of each example of a batch. Consumes
    /// the same random numbers as [`Self::batch`].
    pub fn records(&self, indices: &[usize], augment: Option<&mut Rng>) -> Vec<(usize, u32, ImageTransform)> {
        let poses = match &self.parts.store {
            InputStore::Pixels { shape, .. } => {
                shape.sample_transforms(indices.len(), augment.map(|rng| (rng, self.parts.augment)))
            }
            _ => vec![ImageTransform::default(); indices.len()],
        };
        let has_labels = !self.parts.labels.is_empty();
        let record = |(&index, pose): (&usize, ImageTransform)| {
            let row = self.row(index);
            (row, if has_labels { self.label(row) } else { 0 }, pose)
        };
        indices.iter().zip(poses).map(record).collect()
    }

    fn labelled(&self, rows: &[usize], mut dense: Vec<f32>) -> Batch {
        if let Some(noise) = &self.noise {
            // Table columns are already standardised, so their noise needs no rescaling.
            let pixels = matches!(self.parts.store, InputStore::Pixels { .. });
            let scales = if pixels { self.parts.normalisation.std.as_slice() } else { &[1.0] };
            let each = dense.len() / rows.len().max(1);
            for (row, inputs) in rows.iter().zip(dense.chunks_mut(each.max(1))) {
                noise.add(*row, inputs, scales);
            }
        }
        let labels = rows.iter().map(|&row| self.label(row)).collect();
        Batch { size: rows.len(), inputs: BatchInputs::Dense(dense), labels }
    }

    /// Maps an index in this subset to an index in the store.
    fn row(&self, index: usize) -> usize {
        if let Some(view) = &self.view {
            return view[index] as usize;
        }
        assert!(index < self.len(), "example {index} of {}", self.len());
        index
    }
}

fn text_batch(tokens: &Tokens, starts: &[u32], sequence: usize, rows: &[usize]) -> Batch {
    let windows = |shift: usize| {
        let mut numbers = Vec::with_capacity(rows.len() * sequence);
        for &row in rows {
            let first = starts[row] as usize + shift;
            tokens.append_to(&mut numbers, first..first + sequence);
        }
        numbers
    };
    Batch { size: rows.len(), inputs: BatchInputs::Tokens(windows(0)), labels: windows(1) }
}
