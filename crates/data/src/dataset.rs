//! One split of a data set in memory: compact, shared by all subsets, turned into numbers per batch.
//!
//! Pixels and characters stay as small as they are and subsets are index lists over one `Arc`, so that hundreds of
//! simulated clients cost one copy of the data.

use std::ops::Range;
use std::sync::Arc;

use spec::schema::Schema;

use super::augment::{Augment, Pixels, Pose};
use super::blank::BLANK;
use super::random::Rng;
use super::{Batch, DataInfo, FeatureNoise, Inputs, quantity};

/// Numbers that are turned into bytes at a time.
const CHUNK: usize = 1 << 14;

/// Constants by which inputs are shifted and scaled: `(x − mean) / std`.
///
/// One number per colour channel (of pixels scaled to `0..=1`) or per feature column. Every worker of
/// a federation must use the same constants, or their models mean different things.
#[derive(Debug, Clone, PartialEq)]
pub struct Normalisation {
    /// Mean, which is subtracted.
    pub mean: Vec<f32>,
    /// Standard deviation, by which is divided; positive.
    pub std: Vec<f32>,
}

/// Inputs of the examples, as they lie in memory.
#[derive(Debug)]
pub enum Store {
    /// Examples × `shape`.
    Pixels {
        /// Size of an image.
        shape: Pixels,
        /// Pixels, one byte for each value.
        bytes: Vec<u8>,
    },
    /// Examples × `dimension`.
    Features {
        /// Length of a vector.
        dimension: usize,
        /// One vector after the other.
        values: Vec<f32>,
    },
    /// Characters and the first character of each window, behind which `sequence + 1` follow.
    Windows {
        /// Characters in a window.
        sequence: usize,
        /// The whole text.
        tokens: Tokens,
        /// Places in the text where windows begin.
        starts: Vec<u32>,
    },
}

/// Numbers of characters, as small as the alphabet allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tokens {
    /// Numbers below 256.
    Narrow(Vec<u8>),
    /// Numbers below 65,536.
    Wide(Vec<u16>),
}

impl Tokens {
    /// Largest number of different characters that fit into bytes.
    pub(crate) const NARROW: usize = 256;

    /// Number of characters.
    pub fn len(&self) -> usize {
        match self {
            Self::Narrow(tokens) => tokens.len(),
            Self::Wide(tokens) => tokens.len(),
        }
    }

    /// Whether there is no character.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends the numbers of a part of the text.
    ///
    /// # Panics
    /// If the part does not lie in the text.
    pub fn append_to(&self, numbers: &mut Vec<u32>, part: Range<usize>) {
        match self {
            Self::Narrow(tokens) => numbers.extend(tokens[part].iter().map(|&token| u32::from(token))),
            Self::Wide(tokens) => numbers.extend(tokens[part].iter().map(|&token| u32::from(token))),
        }
    }
}

/// Natural keys: names, and the name of each example.
#[derive(Debug)]
pub struct KeyColumn {
    /// Every name once.
    pub names: Vec<String>,
    /// Index of each example's name.
    pub of: Vec<u32>,
}

/// All parts of a loaded split.
#[derive(Debug)]
pub struct DatasetParts {
    /// Shape of an input and number of classes.
    pub info: DataInfo,
    /// Inputs of the examples.
    pub store: Store,
    /// Labels, one per example; empty for text.
    pub labels: Vec<u32>,
    /// Natural keys, if the data has them.
    pub keys: Option<KeyColumn>,
    /// Shift and scale of inputs; empty for text.
    pub normalisation: Normalisation,
    /// Random changes of training images.
    pub augment: Augment,
}

/// Natural keys of a data set, as `Dataset::keys` returns them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys<'a> {
    /// Every key of the data set, also those that a subset no longer contains.
    pub names: &'a [String],
    /// Index in `names` of each example's key.
    pub of: Vec<u32>,
}

/// One split of a data set, or a part of one. Cloning and `subset` copy no pixels.
#[derive(Debug, Clone)]
pub struct Dataset {
    parts: Arc<DatasetParts>,
    view: Option<Arc<[u32]>>,
    /// Whether each stored record is blank; `None` if none is.
    blanks: Option<Arc<[bool]>>,
    flipped: bool,
    /// Noise on the inputs.
    noise: Option<FeatureNoise>,
    /// Summary of what was read, in a line for people.
    line: Option<Arc<str>>,
    /// Schema by which other files are read like this one.
    schema: Option<Arc<Schema>>,
}

impl Dataset {
    pub(crate) fn new(parts: DatasetParts) -> Self {
        Self {
            parts: Arc::new(parts),
            view: None,
            blanks: None,
            flipped: false,
            noise: None,
            line: None,
            schema: None,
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

    /// Whether an example is a placeholder for a record that [`Source::load_tolerant`](crate::Source::load_tolerant)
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

    pub(crate) fn read_as(self, line: String) -> Self {
        Self { line: Some(line.into()), ..self }
    }

    pub(crate) fn read_by(self, schema: Option<Schema>) -> Self {
        Self { schema: schema.map(Arc::new), ..self }
    }

    /// The schema by which other files are read like this one, if its source has one.
    pub fn schema(&self) -> Option<&Schema> {
        self.schema.as_deref()
    }

    /// One line on what was read, for the owner of the data: it may name columns and classes.
    pub fn line(&self) -> Option<&str> {
        self.line.as_deref()
    }

    /// Examples of noise, for checks and measurements of engines.
    pub fn of_noise(info: &DataInfo, examples: usize) -> Self {
        let draw = |n: usize, key: u64| (0..n as u64).map(move |i| algorithms::seed::mix(i ^ (key << 40)));
        let byte = |x: u64| (x >> 56) as u8;
        let labels = |classes: usize| draw(examples, 1).map(|x| (x % classes as u64) as u32).collect();
        let of = |n: usize| Normalisation { mean: vec![0.4; n], std: vec![0.3; n] };
        let (store, labels, normalisation) = match *info {
            DataInfo::Images { channels, height, width, classes } => {
                let shape = Pixels { channels, height, width };
                let bytes = draw(examples * shape.len(), 2).map(byte).collect();
                (Store::Pixels { shape, bytes }, labels(classes), of(channels))
            }
            DataInfo::Features { dimension, classes } => {
                let values = draw(examples * dimension, 2).map(|x| byte(x).into()).map(|x: f32| x / 255.0);
                (Store::Features { dimension, values: values.collect() }, labels(classes), of(dimension))
            }
            DataInfo::Quantity { dimension } => {
                let value = |x: u64| f32::from(byte(x)) / 255.0;
                let values = draw(examples * dimension, 2).map(value).collect();
                let labels = draw(examples, 1).map(|x| quantity(2.0 * value(x) - 1.0)).collect();
                (Store::Features { dimension, values }, labels, of(dimension))
            }
            DataInfo::Text { vocabulary, sequence } => {
                let tokens = draw(examples * 3 + sequence + 1, 2).map(|x| x % vocabulary as u64);
                let tokens = if vocabulary <= Tokens::NARROW {
                    Tokens::Narrow(tokens.map(|token| token as u8).collect())
                } else {
                    Tokens::Wide(tokens.map(|token| token as u16).collect())
                };
                let starts = (0..examples as u32).map(|i| 3 * i).collect();
                (Store::Windows { sequence, tokens, starts }, Vec::new(), of(0))
            }
        };
        let augment = Augment { flip: true, crop: true };
        Self::new(DatasetParts { info: info.clone(), store, labels, keys: None, normalisation, augment })
    }

    /// Feature vectors end to end, used as they are: for each its label, and the number of whoever it belongs
    /// to, which is its natural key.
    ///
    /// # Panics
    /// If there are not as many vectors and owners as labels.
    pub fn of_features(
        dimension: usize,
        classes: usize,
        values: Vec<f32>,
        labels: Vec<u32>,
        owners: Vec<u32>,
    ) -> Self {
        assert!(values.len() == dimension * labels.len() && owners.len() == labels.len(), "one of each");
        let most = owners.iter().max().map_or(0, |most| most + 1);
        Self::new(DatasetParts {
            info: DataInfo::Features { dimension, classes },
            store: Store::Features { dimension, values },
            labels,
            keys: Some(KeyColumn { names: (0..most).map(|owner| owner.to_string()).collect(), of: owners }),
            normalisation: Normalisation { mean: vec![0.0; dimension], std: vec![1.0; dimension] },
            augment: Augment::NONE,
        })
    }

    /// Examples of which this program knows the classes alone, so that they can be divided.
    pub fn of_labels(labels: Vec<u32>) -> Self {
        let classes = labels.iter().max().map_or(1, |most| *most as usize + 1);
        Self::new(DatasetParts {
            info: DataInfo::Features { dimension: 0, classes },
            store: Store::Features { dimension: 0, values: Vec::new() },
            labels,
            keys: None,
            normalisation: Normalisation { mean: Vec::new(), std: Vec::new() },
            augment: Augment::NONE,
        })
    }

    /// Numbers of the examples in the data set that they were taken from.
    pub fn rows(&self) -> Vec<usize> {
        (0..self.len()).map(|i| self.row(i)).collect()
    }

    /// Input shape and number of classes.
    pub fn info(&self) -> &DataInfo {
        &self.parts.info
    }

    /// The constants that `batch` applies; empty for text.
    pub fn normalisation(&self) -> &Normalisation {
        &self.parts.normalisation
    }

    /// BLAKE3 of inputs and labels: equal for equal data.
    pub fn digest(&self) -> String {
        let mut hash = blake3::Hasher::new();
        for part in self.parts.labels.chunks(CHUNK) {
            hash.update(&part.iter().flat_map(|label| label.to_le_bytes()).collect::<Vec<u8>>());
        }
        match &self.parts.store {
            Store::Features { values, .. } => {
                for part in values.chunks(CHUNK) {
                    hash.update(&part.iter().flat_map(|x| x.to_le_bytes()).collect::<Vec<u8>>());
                }
            }
            Store::Pixels { bytes, .. } | Store::Windows { tokens: Tokens::Narrow(bytes), .. } => {
                hash.update_rayon(bytes);
            }
            Store::Windows { tokens: Tokens::Wide(tokens), .. } => {
                for part in tokens.chunks(CHUNK) {
                    hash.update(&part.iter().flat_map(|token| token.to_le_bytes()).collect::<Vec<u8>>());
                }
            }
        }
        hash.finalize().to_hex()[..16].to_owned()
    }

    /// BLAKE3 of what [`Self::digest`] leaves out: the schema, whose scale inputs have, and the client of each example.
    pub fn context_digest(&self) -> String {
        let mut hash = blake3::Hasher::new();
        hash.update(self.schema().map(Schema::to_json).unwrap_or_default().as_bytes());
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
                Store::Windows { starts, .. } => starts.len(),
                _ => self.parts.labels.len(),
            },
        }
    }

    /// Whether there is no example.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The class of each example; `None` for text, whose every position has its own target, and for numbers.
    pub fn labels(&self) -> Option<Vec<u32>> {
        if let DataInfo::Text { .. } | DataInfo::Quantity { .. } = self.parts.info {
            return None;
        }
        Some((0..self.len()).map(|i| self.label(self.row(i))).collect())
    }

    /// Examples of each class, one entry per class of `info`; empty for text and numbers.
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

    /// The natural key of each example, if the data carries one.
    pub fn keys(&self) -> Option<Keys<'_>> {
        let column = self.parts.keys.as_ref()?;
        let of = (0..self.len()).map(|i| column.of[self.row(i)]).collect();
        Some(Keys { names: &column.names, of })
    }

    /// The examples at `indices`, in that order; repetitions are allowed.
    ///
    /// # Panics
    /// If an index is not below `len`.
    #[must_use]
    pub fn subset(&self, indices: &[usize]) -> Self {
        let view = indices.iter().map(|&i| self.row(i) as u32).collect();
        Self { parts: Arc::clone(&self.parts), view: Some(view), ..self.clone() }
    }

    /// Reverses the labels: of C classes, y becomes C − 1 − y. Byzantine clients of a simulation train on it.
    /// Text stays as it is.
    #[must_use]
    pub fn flipped(self) -> Self {
        Self { flipped: !self.flipped, ..self }
    }

    /// Adds noise to the inputs of the examples. Text has none, and a device that holds stored examples itself does
    /// not know of it.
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

    /// The examples at `indices` as one mini-batch: normalised, and augmented if a generator is given.
    ///
    /// Augmentation applies to images only; what it does depends on the source (`Source`).
    ///
    /// # Panics
    /// If an index is not below `len`.
    pub fn batch(&self, indices: &[usize], augment: Option<&mut Rng>) -> Batch {
        let rows: Vec<usize> = indices.iter().map(|&i| self.row(i)).collect();
        let parts = &*self.parts;
        match &parts.store {
            Store::Windows { sequence, tokens, starts } => text_batch(tokens, starts, *sequence, &rows),
            Store::Features { dimension, values } => {
                let mut dense = Vec::with_capacity(rows.len() * dimension);
                for &row in &rows {
                    let features = &values[row * dimension..][..*dimension];
                    let Normalisation { mean, std } = &parts.normalisation;
                    dense.extend(features.iter().zip(mean).zip(std).map(|((x, m), s)| (x - m) / s));
                }
                self.labelled(&rows, dense)
            }
            Store::Pixels { shape, bytes } => {
                let augment = augment.map(|rng| (rng, parts.augment));
                self.labelled(&rows, shape.batch(bytes, &rows, &parts.normalisation, augment))
            }
        }
    }

    /// Stored examples from which [`Self::batch`] is made, for a device that holds them itself.
    pub fn parts(&self) -> &Arc<DatasetParts> {
        &self.parts
    }

    /// Index in the store, label (0 for text) and pose of each example of a batch; draws what [`Self::batch`]
    /// draws.
    pub fn records(&self, indices: &[usize], augment: Option<&mut Rng>) -> Vec<(usize, u32, Pose)> {
        let poses = match &self.parts.store {
            Store::Pixels { shape, .. } => {
                shape.poses(indices.len(), augment.map(|rng| (rng, self.parts.augment)))
            }
            _ => vec![Pose::default(); indices.len()],
        };
        let has_labels = !self.parts.labels.is_empty();
        let record = |(&index, pose): (&usize, Pose)| {
            let row = self.row(index);
            (row, if has_labels { self.label(row) } else { 0 }, pose)
        };
        indices.iter().zip(poses).map(record).collect()
    }

    fn labelled(&self, rows: &[usize], mut dense: Vec<f32>) -> Batch {
        if let Some(noise) = &self.noise {
            // The columns of tables have a deviation of 1, whatever their units.
            let pixels = matches!(self.parts.store, Store::Pixels { .. });
            let scales = if pixels { self.parts.normalisation.std.as_slice() } else { &[1.0] };
            let each = dense.len() / rows.len().max(1);
            for (row, inputs) in rows.iter().zip(dense.chunks_mut(each.max(1))) {
                noise.add(*row, inputs, scales);
            }
        }
        let labels = rows.iter().map(|&row| self.label(row)).collect();
        Batch { size: rows.len(), inputs: Inputs::Dense(dense), labels }
    }

    /// Position in the store of the view's example `index`.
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
    Batch { size: rows.len(), inputs: Inputs::Tokens(windows(0)), labels: windows(1) }
}
