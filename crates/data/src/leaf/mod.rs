//! Reads the LEAF benchmark data sets (Caldas et al. 2018), which are JSON files with the examples of each
//! client.
//!
//! The files are either `all_data/*.json`, in which case every tenth example of a client is held out, or
//! `train/*.json` and `test/*.json`. These folders may be inside `data/`. An example is a list of numbers, a
//! flattened square greyscale image (FEMNIST), a text with its next character (Shakespeare), a tweet
//! (Sentiment140), or an image file name (CelebA).

mod describe;
mod image_files;
mod json;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use causes::{Code, Note};
use rayon::prelude::*;
use spec::DataSpec;
use spec::schema::{
    Column, ColumnKind, ImageSchema, ImageSize, NegotiatedSchema, Schema, SchemaContent, TableSchema,
    TargetScale, TextSchema, negotiate_schema, normalise_value,
};

use self::image_files::ReferencedImages;
use self::json::{ClientInputs, ClientTargets, LeafClient};
use super::alphabet::TokenIds;
use super::augment::{Augmentation, ImageShape};
use super::blank::{BLANK, ReadTolerance};
use super::dataset::{Dataset, DatasetParts, InputStore, KeyColumn, Normalisation, Tokens};
use super::image_decoding::DecodedImages;
use super::size_limits::StringLimitReader;
use super::{DataError, DataInfo, Split, encode_target, folder};

/// Minimum side length of an image. Shorter lists are treated as plain features even if their length is a
/// square.
const SIDE: usize = 8;
/// Size of the read buffer, in bytes.
const BUFFER: usize = 1 << 20;
/// Without test files, one in this many of a client's examples is held out.
const HELD_OUT: usize = 10;
/// Name of the target column in the schema.
const ANSWER: &str = "y";
/// The supported kinds of example, for error messages.
const EXPECTED: &str = "expected numbers, tweets or names of images with a class or number each, or texts with the \
                        character that follows";
/// Integer targets from 0 up to this limit (exclusive) are treated as classes.
const CLASSES: f64 = 1_000.0;

/// Files of a data set.
#[derive(Debug)]
struct LeafFiles {
    train: Vec<PathBuf>,
    /// The test files, or `None` if test examples are held out from the training files.
    test: Option<Vec<PathBuf>>,
}

/// Examples of one split.
#[derive(Debug, Default)]
struct SplitExamples {
    inputs: StoredInputs,
    /// The numeric targets. Empty for texts, which include their next character.
    answers: Vec<f64>,
    /// The client index of each example.
    of: Vec<u32>,
}

/// Inputs in their most compact representation.
#[derive(Debug, Default)]
enum StoredInputs {
    #[default]
    None,
    /// Values between 0 and 1 that are exact 8-bit grey levels.
    Pixels(Vec<u8>),
    Numbers(Vec<f32>),
    /// Concatenated texts, each followed by its next character.
    Texts(String),
    /// Images stored in separate files.
    Pictures(ReferencedImages),
}

/// A LEAF data set loaded into memory.
#[derive(Debug, Default)]
pub(crate) struct LeafDataset {
    /// The first JSON file, used in messages and to locate image files.
    file: PathBuf,
    clients: Vec<String>,
    index: BTreeMap<String, u32>,
    /// Number of values or characters per example.
    length: usize,
    train: SplitExamples,
    test: SplitExamples,
    tolerance: ReadTolerance,
}

/// Lists the JSON files in a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    folder::entries(folder).unwrap_or_default().into_iter().filter(|path| is_json(path)).collect()
}

fn is_json(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("json"))
}

/// Finds the data set's files under a folder, or uses `path` itself if it is a JSON file.
fn find(path: &Path) -> Option<LeafFiles> {
    if path.is_file() {
        return is_json(path).then(|| LeafFiles { train: vec![path.to_owned()], test: None });
    }
    let places = [path.to_owned(), path.join("data")];
    let divided = places.iter().find_map(|place| {
        let test = files(&place.join("test"));
        (!test.is_empty()).then(|| LeafFiles { train: files(&place.join("train")), test: Some(test) })
    });
    let whole = || {
        let folders = [path.join("all_data"), path.join("data/all_data"), path.to_owned()];
        let found = folders.iter().map(|folder| files(folder)).find(|files| !files.is_empty());
        found.map(|train| LeafFiles { train, test: None })
    };
    divided.or_else(whole)
}

/// Returns whether a file or folder looks like a LEAF data set.
pub(crate) fn is_leaf_dataset(path: &Path) -> bool {
    find(path).is_some()
}

/// Returns whether a folder has LEAF's layout, and its first file is not a table of JSON records instead.
pub(crate) fn has_leaf_content(path: &Path) -> bool {
    let first =
        find(path).and_then(|files| files.train.into_iter().chain(files.test.unwrap_or_default()).next());
    first.is_some_and(|first| crate::table::FileHead::read(&first).is_ok_and(|head| !head.is_json_table()))
}

/// Returns whether a folder holds LEAF files and the image folder that they refer to. That folder must not be
/// mistaken for a class.
pub(crate) fn has_image_files(path: &Path) -> bool {
    image_files::has_image_folder(path) && is_leaf_dataset(path)
}

impl StoredInputs {
    /// Appends examples. Returns `false` if the two kinds are incompatible, such as texts and numbers.
    fn append(&mut self, more: Self) -> bool {
        match (&mut *self, more) {
            (_, Self::None) => {}
            (Self::None, more) => *self = more,
            (Self::Pixels(all), Self::Pixels(more)) => all.extend(more),
            (Self::Texts(all), Self::Texts(more)) => all.push_str(&more),
            (Self::Numbers(all), Self::Numbers(more)) => all.extend(more),
            (Self::Pictures(all), Self::Pictures(more)) => all.append(more),
            (Self::Numbers(all), Self::Pixels(more)) => all.extend(shades(&more)),
            (Self::Pixels(all), Self::Numbers(more)) => {
                let mut all = shades(all);
                all.extend(more);
                *self = Self::Numbers(all);
            }
            _ => return false,
        }
        true
    }

    /// Returns the inputs as floats. The result is empty for texts and image files.
    fn numbers(&self) -> Cow<'_, [f32]> {
        match self {
            Self::Numbers(numbers) => numbers.into(),
            Self::Pixels(pixels) => shades(pixels).into(),
            Self::None | Self::Texts(_) | Self::Pictures(_) => Cow::default(),
        }
    }

    /// Returns whether any value lies strictly between black and white. Data with only 0 and 1 is treated as
    /// binary features.
    fn has_shades(&self) -> bool {
        matches!(self, Self::Pixels(pixels) if pixels.iter().any(|pixel| (1..255).contains(pixel)))
    }

    /// Stores the values as grey levels if they form square images, and as floats otherwise.
    fn from_numbers(numbers: Vec<f32>, length: usize) -> Self {
        match side(length).and_then(|_| pixels(&numbers)) {
            Some(pixels) => Self::Pixels(pixels),
            None => Self::Numbers(numbers),
        }
    }
}

impl LeafDataset {
    /// Reads all files of a data set, in parallel batches of one file per thread.
    pub(crate) fn read(path: &Path) -> Result<Self, DataError> {
        let wanted = "LEAF's files (all_data/*.json, or train/*.json and test/*.json)";
        let LeafFiles { train, test } = find(path).ok_or_else(|| DataError::missing(path, wanted))?;
        let divided = test.is_none();
        let train = train.into_iter().map(|file| (file, (!divided).then_some(Split::Train)));
        let test = test.into_iter().flatten().map(|file| (file, Some(Split::Test)));
        let files: Vec<(PathBuf, Option<Split>)> = train.chain(test).collect();
        let file = files.first().map_or_default(|(file, _)| file.clone());
        let mut whole = Self { file, ..Self::default() };
        for some in files.chunks(rayon::current_num_threads()) {
            let read: Vec<Result<Self, DataError>> =
                some.par_iter().map(|(file, split)| Self::read_file(file, *split)).collect();
            for (part, (file, _)) in read.into_iter().zip(some) {
                let unlike = |problem: String| {
                    DataError::malformed(file, problem, "examples like those of other files")
                };
                whole.merge(part?).map_err(unlike)?;
            }
        }
        if whole.clients.is_empty() {
            return Err(DataError::malformed(path, "no example", "at least one"));
        }
        Ok(whole)
    }

    /// Reads one file; without a split, every tenth example of a client is for testing.
    fn read_file(file: &Path, split: Option<Split>) -> Result<Self, DataError> {
        let source = File::open(file).map_err(DataError::read(file))?;
        let mut found = Self::default();
        let source = BufReader::with_capacity(BUFFER, StringLimitReader::new(source));
        json::read(source, &mut |client| found.add(client, split))
            .map_err(|error| DataError::malformed(file, error.to_string(), "LEAF's JSON"))?;
        Ok(found)
    }

    fn examples(&mut self, split: Split) -> &mut SplitExamples {
        match split {
            Split::Train => &mut self.train,
            Split::Test => &mut self.test,
        }
    }

    fn client(&mut self, name: String) -> u32 {
        let next = self.clients.len() as u32;
        *self.index.entry(name).or_insert_with_key(|name| {
            self.clients.push(name.clone());
            next
        })
    }

    fn add(&mut self, client: LeafClient, split: Option<Split>) -> Result<(), String> {
        let LeafClient { name, examples, inputs, answers } = client;
        let of = |example: usize| {
            let is_held_out = example % HELD_OUT == HELD_OUT - 1;
            split.unwrap_or(if is_held_out { Split::Test } else { Split::Train })
        };
        let mut parts = [
            (Split::Train, StoredInputs::None, Vec::new(), 0),
            (Split::Test, StoredInputs::None, Vec::new(), 0),
        ];
        let length = match (inputs, answers) {
            (ClientInputs::None, _) => return Ok(()),
            (ClientInputs::Numbers(0, _) | ClientInputs::Texts(0, _), _) => {
                return Err("an example is empty".to_owned());
            }
            (ClientInputs::Numbers(length, numbers), ClientTargets::Numbers(answers)) => {
                for (split, form, own, count) in &mut parts {
                    let is_own = |example: &usize| of(*example) == *split;
                    let places: Vec<usize> = (0..examples).filter(is_own).collect();
                    let example = |at: &usize| numbers[at * length..][..length].iter().copied();
                    *form = StoredInputs::from_numbers(places.iter().flat_map(example).collect(), length);
                    *own = places.iter().map(|at| answers[*at]).collect();
                    *count = places.len();
                }
                length
            }
            (ClientInputs::Texts(length, texts), ClientTargets::Characters(answers)) => {
                let mut characters = texts.chars();
                let mut own = [String::new(), String::new()];
                for (example, answer) in answers.into_iter().enumerate() {
                    let to = usize::from(of(example) == Split::Test);
                    own[to].extend(characters.by_ref().take(length).chain([answer]));
                    parts[to].3 += 1;
                }
                parts.iter_mut().zip(own).for_each(|(part, texts)| part.1 = StoredInputs::Texts(texts));
                length + 1
            }
            (ClientInputs::Texts(length, names), ClientTargets::Numbers(answers)) => {
                let mut characters = names.chars();
                let mut own = [ReferencedImages::default(), ReferencedImages::default()];
                for (example, answer) in answers.into_iter().enumerate() {
                    let to = usize::from(of(example) == Split::Test);
                    let name: String = characters.by_ref().take(length).collect();
                    if !image_files::is_image_name(&name) {
                        return Err(format!(
                            "an example with a numeric label must name an image file, but it is {name:?}; {EXPECTED}"
                        ));
                    }
                    own[to].push(name);
                    parts[to].2.push(answer);
                    parts[to].3 += 1;
                }
                parts.iter_mut().zip(own).for_each(|(part, names)| part.1 = StoredInputs::Pictures(names));
                1
            }
            _ => return Err(EXPECTED.to_owned()),
        };
        let number = self.client(name);
        self.check_length(length)?;
        for (split, form, answers, count) in parts.into_iter().filter(|part| part.3 > 0) {
            let to = self.examples(split);
            to.answers.extend(answers);
            to.of.extend(std::iter::repeat_n(number, count));
            if !to.inputs.append(form) {
                return Err("texts among numbers".to_owned());
            }
        }
        Ok(())
    }

    /// Checks that `length` equals the length of the earlier examples.
    fn check_length(&mut self, length: usize) -> Result<(), String> {
        if self.length == 0 {
            self.length = length;
        }
        if self.length == length {
            return Ok(());
        }
        Err(format!("examples have length {length}, those before them {}", self.length))
    }

    /// Adds the examples of another file.
    fn merge(&mut self, other: Self) -> Result<(), String> {
        if other.clients.is_empty() {
            return Ok(());
        }
        self.check_length(other.length)?;
        let numbers: Vec<u32> = other.clients.into_iter().map(|name| self.client(name)).collect();
        for (split, more) in [(Split::Train, other.train), (Split::Test, other.test)] {
            let to = self.examples(split);
            to.answers.extend(more.answers);
            to.of.extend(more.of.into_iter().map(|client| numbers[client as usize]));
            if !to.inputs.append(more.inputs) {
                return Err("texts among numbers".to_owned());
            }
        }
        Ok(())
    }

    /// Sets how an example of an unknown class is treated.
    pub(crate) fn with_tolerance(self, tolerance: ReadTolerance) -> Self {
        Self { tolerance, ..self }
    }

    /// Returns the shape of the inline images.
    fn shape(&self) -> ImageShape {
        let side = side(self.length).unwrap_or_default();
        ImageShape { channels: 1, height: side, width: side }
    }

    /// Moves the examples of a split into a `Dataset`. Uses the run's schema, or else derives one from the
    /// training examples.
    pub(crate) fn split(&mut self, run: &DataSpec, split: Split, path: &Path) -> Result<Dataset, DataError> {
        let schema = match &run.schema {
            Some(schema) => schema.clone(),
            None => self.schema(run, path)?,
        };
        let examples = std::mem::take(self.examples(split));
        if examples.of.is_empty() {
            return Err(DataError::malformed(path, format!("no example for {split:?}"), "at least one"));
        }
        let expected = examples.of.len();
        let fitter = SchemaEncoder { path, run, leaf: self };
        let parts = match schema.content() {
            SchemaContent::Images(images) => fitter.images(images, examples),
            SchemaContent::Table(table) => fitter.table(table, examples),
            SchemaContent::Text(text) => fitter.text(text, examples),
        }?;
        let what = match &parts.info {
            DataInfo::Images { channels, height, width, classes } => {
                let shape = ImageShape { channels: *channels, height: *height, width: *width };
                format!("images of {shape}, {classes} classes")
            }
            DataInfo::Features { dimension, classes } => {
                format!("examples of {dimension} numbers, {classes} classes")
            }
            DataInfo::Quantity { dimension } => {
                format!("examples of {dimension} numbers that predict a number")
            }
            DataInfo::Text { sequence, .. } => format!("texts of {sequence} characters"),
        };
        let read = parts.keys.as_ref().map_or(0, |keys| keys.of.len());
        let clients = crate::error::plural(self.clients.len(), "client");
        let mut notes = vec![Note::remark(format!("{read} {what}, of {clients}"))];
        if read < expected {
            notes
                .push(Note::warning(Code::UnreadableExamples, format!("{} cannot be read", expected - read)));
        }
        let blank = parts.labels.iter().filter(|label| **label == BLANK).count();
        if blank > 0 {
            let text = format!("{blank} are of no known class and contribute nothing");
            notes.push(Note::warning(Code::BlankRecords, text));
        }
        Ok(Dataset::with_blanks(parts).with_summary(notes).with_schema(Some(schema)))
    }

    /// Derives a schema from the training examples.
    pub(crate) fn schema(&self, run: &DataSpec, path: &Path) -> Result<Schema, DataError> {
        let agreed = negotiate_schema(vec![self.describe(run, "", spec::schema::MIN_REPORTED_ROWS)?]);
        let NegotiatedSchema { schema, .. } = agreed
            .map_err(|faults| DataError::malformed(path, faults.to_string(), "examples to learn from"))?;
        Ok(schema)
    }
}

/// Converts examples to the inputs and labels that a schema specifies.
struct SchemaEncoder<'a> {
    path: &'a Path,
    run: &'a DataSpec,
    leaf: &'a LeafDataset,
}

impl SchemaEncoder<'_> {
    fn mismatch<T>(&self, found: impl Into<String>, expected: impl Into<String>) -> Result<T, DataError> {
        Err(DataError::malformed(self.path, found, expected))
    }

    fn keys(&self, of: Vec<u32>) -> KeyColumn {
        KeyColumn { names: self.leaf.clients.clone(), of }
    }

    /// Maps each target to its index in `classes`.
    fn labels(&self, answers: &[f64], classes: &[String]) -> Result<Vec<u32>, DataError> {
        let places: BTreeMap<String, u32> =
            classes.iter().map(|class| normalise_value(class)).zip(0..).collect();
        let place = |answer: &f64| match places.get(&answer.to_string()) {
            Some(place) => Ok(*place),
            None if self.leaf.tolerance == ReadTolerance::Tolerant => Ok(BLANK),
            None => self.mismatch(format!("class {answer}"), format!("one of {}", classes.join(", "))),
        };
        answers.iter().map(place).collect()
    }

    fn images(&self, schema: &ImageSchema, mut examples: SplitExamples) -> Result<DatasetParts, DataError> {
        let mut shape = self.leaf.shape();
        if let StoredInputs::Pictures(pictures) = examples.inputs {
            let (own, DecodedImages { kept, pixels, .. }) =
                pictures.decode_for_schema(&self.leaf.file, self.run, schema)?;
            shape = own;
            examples = SplitExamples {
                inputs: StoredInputs::Pixels(pixels),
                answers: kept.iter().map(|at| examples.answers[*at]).collect(),
                of: kept.iter().map(|at| examples.of[*at]).collect(),
            };
        }
        let expected = ImageShape { channels: schema.channels, height: schema.height, width: schema.width };
        let is_other = |size: ImageSize| size.rows_and_columns() != (shape.height, shape.width);
        let (StoredInputs::Pixels(bytes), false) =
            (examples.inputs, shape != expected || self.run.size.is_some_and(is_other))
        else {
            return self.mismatch(
                format!("lists of {} numbers", self.leaf.length),
                format!("grey images of {expected}"),
            );
        };
        let narrow = |numbers: &[f64]| numbers.iter().map(|x| *x as f32).collect();
        Ok(DatasetParts {
            info: DataInfo::from_schema(&schema.clone().into()),
            store: InputStore::Pixels { shape, bytes },
            labels: self.labels(&examples.answers, &schema.classes)?,
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean: narrow(&schema.mean), std: narrow(&schema.std) },
            augment: Augmentation::for_channels(shape.channels),
        })
    }

    fn table(&self, schema: &TableSchema, examples: SplitExamples) -> Result<DatasetParts, DataError> {
        let length = self.leaf.length;
        if let StoredInputs::Texts(_) | StoredInputs::Pictures(_) = examples.inputs {
            return self.mismatch("texts or images", "lists of numbers, as the schema specifies");
        }
        let mut places = Vec::new();
        let mut mean = Vec::new();
        let mut std = Vec::new();
        for Column { name, kind } in &schema.columns {
            let place =
                name.strip_prefix('x').and_then(|at| at.parse().ok()).filter(|at: &usize| *at < length);
            let (Some(place), ColumnKind::Number { mean: centre, std: scale, .. }) = (place, kind) else {
                return self.mismatch(
                    format!("numbers x0 to x{}", length - 1),
                    format!("the schema's column {name}"),
                );
            };
            places.push(place);
            mean.push(*centre as f32);
            std.push(if *scale > 0.0 { *scale as f32 } else { 1.0 });
        }
        let labels = match schema.quantity() {
            Some(TargetScale { mean, std, .. }) => {
                examples.answers.iter().map(|answer| encode_target(((answer - mean) / std) as f32)).collect()
            }
            None => self.labels(&examples.answers, &schema.classes())?,
        };
        let mut values = match examples.inputs {
            StoredInputs::Numbers(numbers) => numbers,
            other => other.numbers().into_owned(),
        };
        if !places.iter().copied().eq(0..length) {
            let rows = values.chunks_exact(length);
            values = rows.flat_map(|row| places.iter().map(move |place| row[*place])).collect();
        }
        Ok(DatasetParts {
            info: DataInfo::from_schema(&schema.clone().into()),
            store: InputStore::Features { dimension: places.len(), values },
            labels,
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean, std },
            augment: Augmentation::NONE,
        })
    }

    fn text(&self, schema: &TextSchema, examples: SplitExamples) -> Result<DatasetParts, DataError> {
        let length = self.leaf.length;
        let sequence = self.run.sequence;
        let StoredInputs::Texts(texts) = examples.inputs else {
            return self.mismatch("lists of numbers", "texts, as the schema specifies");
        };
        if sequence + 1 != length {
            let expected = format!("{}, the length of the texts in {}", length - 1, self.path.display());
            return Err(DataError::Config { key: "sequence", value: sequence.to_string(), expected });
        }
        let numbers = TokenIds::new(schema);
        let vocabulary = schema.vocabulary();
        let count = examples.of.len();
        let Ok(end) = u32::try_from(count * length) else {
            return self.mismatch(format!("{} characters", count * length), format!("at most {}", u32::MAX));
        };
        let tokens = if vocabulary <= Tokens::NARROW {
            Tokens::Narrow(texts.chars().map(|character| numbers.token_id(character) as u8).collect())
        } else {
            Tokens::Wide(texts.chars().map(|character| numbers.token_id(character)).collect())
        };
        Ok(DatasetParts {
            info: DataInfo::Text { vocabulary, sequence },
            store: InputStore::Windows { sequence, tokens, starts: (0..end).step_by(length).collect() },
            labels: Vec::new(),
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean: Vec::new(), std: Vec::new() },
            augment: Augmentation::NONE,
        })
    }
}

/// Returns the side length of a square image with this many pixels, if it is at least `SIDE`.
fn side(pixels: usize) -> Option<usize> {
    let side = pixels.isqrt();
    (side >= SIDE && side * side == pixels).then_some(side)
}

/// Converts grey levels to floats between 0 and 1.
fn shades(pixels: &[u8]) -> Vec<f32> {
    pixels.iter().map(|&pixel| (f64::from(pixel) / 255.0) as f32).collect()
}

/// Converts floats to grey levels, if all of them are multiples of 1/255 between 0 and 1.
fn pixels(numbers: &[f32]) -> Option<Vec<u8>> {
    let shade = |&number: &f32| {
        let shade = number * 255.0;
        let is_whole = (0.0..=255.0).contains(&shade) && (shade - shade.round()).abs() < 1e-3;
        is_whole.then_some(shade.round() as u8)
    };
    numbers.iter().map(shade).collect()
}
