//! LEAF's data sets (Caldas et al. 2018): files of JSON with the examples of each client.
//!
//! `all_data/*.json`, of which every tenth example of a client is for testing, or `train/*.json` and `test/*.json`, here
//! or in a folder `data`. Examples are lists of numbers, square grey images as flat lists (FEMNIST), texts with the
//! character that follows (Shakespeare), tweets (Sentiment140), or names of images (CelebA).

mod describe;
mod json;
mod pictures;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use rayon::prelude::*;
use spec::DataSpec;
use spec::schema::{
    Agreed, Column, ColumnKind, Content, ImageSchema, Quantity, Schema, Size, TableSchema, TextSchema,
    agree_on, fold,
};

use self::json::{Answers, Client, Inputs};
use self::pictures::Pictures;
use super::alphabet::Numbers;
use super::augment::{Augment, Pixels};
use super::blank::{BLANK, Tolerance};
use super::dataset::{Dataset, DatasetParts, KeyColumn, Normalisation, Store, Tokens};
use super::limit::BoundedStrings;
use super::picture::Decoded;
use super::{DataError, DataInfo, Split, folder, quantity};

/// Least side of an image; shorter squares are numbers like others.
const SIDE: usize = 8;
/// Bytes that are read at a time.
const BUFFER: usize = 1 << 20;
/// Examples of a client for each one that is held out, where no file is.
const HELD_OUT: usize = 10;
/// Name of what is predicted.
const ANSWER: &str = "y";
/// Examples that are read.
const EXPECTED: &str = "expected numbers, tweets or names of images with a class or number each, or texts with the \
                        character that follows";
/// Whole numbers from 0 up to this are classes.
const CLASSES: f64 = 1_000.0;

/// Files of a data set.
#[derive(Debug)]
struct Files {
    train: Vec<PathBuf>,
    /// Held-out files; nothing if the others are divided.
    test: Option<Vec<PathBuf>>,
}

/// Examples of one split.
#[derive(Debug, Default)]
struct Examples {
    inputs: Form,
    /// Numbers that are predicted; texts hold the character that follows.
    answers: Vec<f64>,
    /// Client of each example.
    of: Vec<u32>,
}

/// Inputs in the smallest form that holds them.
#[derive(Debug, Default)]
enum Form {
    #[default]
    None,
    /// Numbers from 0 to 1 that are shades of grey.
    Pixels(Vec<u8>),
    Numbers(Vec<f32>),
    /// Texts, each with the character that follows.
    Texts(String),
    /// Images in files of their own.
    Pictures(Pictures),
}

/// A data set in memory.
#[derive(Debug, Default)]
pub(crate) struct Leaf {
    /// One of its files.
    file: PathBuf,
    clients: Vec<String>,
    index: BTreeMap<String, u32>,
    /// Numbers or characters of an example.
    length: usize,
    train: Examples,
    test: Examples,
    tolerance: Tolerance,
}

/// Files of a folder that may be LEAF's.
fn files(folder: &Path) -> Vec<PathBuf> {
    folder::entries(folder).unwrap_or_default().into_iter().filter(|path| is_json(path)).collect()
}

fn is_json(path: &Path) -> bool {
    path.is_file() && path.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("json"))
}

/// Finds the files below a folder, or takes the one that is given.
fn find(path: &Path) -> Option<Files> {
    if path.is_file() {
        return is_json(path).then(|| Files { train: vec![path.to_owned()], test: None });
    }
    let places = [path.to_owned(), path.join("data")];
    let divided = places.iter().find_map(|place| {
        let test = files(&place.join("test"));
        (!test.is_empty()).then(|| Files { train: files(&place.join("train")), test: Some(test) })
    });
    let whole = || {
        let folders = [path.join("all_data"), path.join("data/all_data"), path.to_owned()];
        let found = folders.iter().map(|folder| files(folder)).find(|files| !files.is_empty());
        found.map(|train| Files { train, test: None })
    };
    divided.or_else(whole)
}

/// Whether a file or folder looks like a data set of LEAF's.
pub(crate) fn is_there(path: &Path) -> bool {
    find(path).is_some()
}

/// Whether a folder has files of LEAF's beside the images that they name, which are no class.
pub(crate) fn names_images(path: &Path) -> bool {
    pictures::are_in(path) && is_there(path)
}

impl Form {
    /// Adds examples; `false` if they are texts among numbers or the other way round.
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

    /// All numbers.
    fn numbers(&self) -> Cow<'_, [f32]> {
        match self {
            Self::Numbers(numbers) => numbers.into(),
            Self::Pixels(pixels) => shades(pixels).into(),
            Self::None | Self::Texts(_) | Self::Pictures(_) => Cow::default(),
        }
    }

    /// Whether there is a shade between black and white: 0 and 1 alone are answers to questions.
    fn has_shades(&self) -> bool {
        matches!(self, Self::Pixels(pixels) if pixels.iter().any(|pixel| (1..255).contains(pixel)))
    }

    /// Numbers as they are, or as shades of grey where they are an image's.
    fn of(numbers: Vec<f32>, length: usize) -> Self {
        match side(length).and_then(|_| pixels(&numbers)) {
            Some(pixels) => Self::Pixels(pixels),
            None => Self::Numbers(numbers),
        }
    }
}

impl Leaf {
    /// Reads all files of a data set, some at a time on all cores.
    pub(crate) fn read(path: &Path) -> Result<Self, DataError> {
        let wanted = "LEAF's files (all_data/*.json, or train/*.json and test/*.json)";
        let Files { train, test } = find(path).ok_or_else(|| DataError::missing(path, wanted))?;
        let divided = test.is_none();
        let train = train.into_iter().map(|file| (file, (!divided).then_some(Split::Train)));
        let test = test.into_iter().flatten().map(|file| (file, Some(Split::Test)));
        let files: Vec<(PathBuf, Option<Split>)> = train.chain(test).collect();
        let file = files.first().map(|(file, _)| file.clone()).unwrap_or_default();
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
        let source = BufReader::with_capacity(BUFFER, BoundedStrings::new(source));
        json::read(source, &mut |client| found.add(client, split))
            .map_err(|error| DataError::malformed(file, error.to_string(), "LEAF's JSON"))?;
        Ok(found)
    }

    fn examples(&mut self, split: Split) -> &mut Examples {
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

    fn add(&mut self, client: Client, split: Option<Split>) -> Result<(), String> {
        let Client { name, examples, inputs, answers } = client;
        let of = |example: usize| {
            let is_held_out = example % HELD_OUT == HELD_OUT - 1;
            split.unwrap_or(if is_held_out { Split::Test } else { Split::Train })
        };
        let mut parts = [(Split::Train, Form::None, Vec::new(), 0), (Split::Test, Form::None, Vec::new(), 0)];
        let length = match (inputs, answers) {
            (Inputs::None, _) => return Ok(()),
            (Inputs::Numbers(0, _) | Inputs::Texts(0, _), _) => return Err("an example is empty".to_owned()),
            (Inputs::Numbers(length, numbers), Answers::Numbers(answers)) => {
                for (split, form, own, count) in &mut parts {
                    let is_own = |example: &usize| of(*example) == *split;
                    let places: Vec<usize> = (0..examples).filter(is_own).collect();
                    let example = |at: &usize| numbers[at * length..][..length].iter().copied();
                    *form = Form::of(places.iter().flat_map(example).collect(), length);
                    *own = places.iter().map(|at| answers[*at]).collect();
                    *count = places.len();
                }
                length
            }
            (Inputs::Texts(length, texts), Answers::Characters(answers)) => {
                let mut characters = texts.chars();
                let mut own = [String::new(), String::new()];
                for (example, answer) in answers.into_iter().enumerate() {
                    let to = usize::from(of(example) == Split::Test);
                    own[to].extend(characters.by_ref().take(length).chain([answer]));
                    parts[to].3 += 1;
                }
                parts.iter_mut().zip(own).for_each(|(part, texts)| part.1 = Form::Texts(texts));
                length + 1
            }
            (Inputs::Texts(length, names), Answers::Numbers(answers)) => {
                let mut characters = names.chars();
                let mut own = [Pictures::default(), Pictures::default()];
                for (example, answer) in answers.into_iter().enumerate() {
                    let to = usize::from(of(example) == Split::Test);
                    let name: String = characters.by_ref().take(length).collect();
                    if !pictures::is_name(&name) {
                        return Err(format!("{name:?} with a number; {EXPECTED}"));
                    }
                    own[to].push(name);
                    parts[to].2.push(answer);
                    parts[to].3 += 1;
                }
                parts.iter_mut().zip(own).for_each(|(part, names)| part.1 = Form::Pictures(names));
                1
            }
            _ => return Err(EXPECTED.to_owned()),
        };
        let number = self.client(name);
        self.fits(length)?;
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

    /// Checks that examples are as long as those before them.
    fn fits(&mut self, length: usize) -> Result<(), String> {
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
        self.fits(other.length)?;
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
    pub(crate) fn with_tolerance(self, tolerance: Tolerance) -> Self {
        Self { tolerance, ..self }
    }

    /// Form of the images.
    fn shape(&self) -> Pixels {
        let side = side(self.length).unwrap_or_default();
        Pixels { channels: 1, height: side, width: side }
    }

    /// Takes the examples of a split as a run has them, by its schema or by that of all training examples.
    pub(crate) fn split(&mut self, run: &DataSpec, split: Split, path: &Path) -> Result<Dataset, DataError> {
        let schema = match &run.schema {
            Some(schema) => schema.clone(),
            None => self.schema(run, path)?,
        };
        let examples = std::mem::take(self.examples(split));
        if examples.of.is_empty() {
            return Err(DataError::malformed(path, format!("no example for {split:?}"), "at least one"));
        }
        let due = examples.of.len();
        let fitter = Fitter { path, run, leaf: self };
        let parts = match schema.content() {
            Content::Images(images) => fitter.images(images, examples),
            Content::Table(table) => fitter.table(table, examples),
            Content::Text(text) => fitter.text(text, examples),
        }?;
        let what = match &parts.info {
            DataInfo::Images { channels, height, width, classes } => {
                let shape = Pixels { channels: *channels, height: *height, width: *width };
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
        let mut line = format!("{read} {what}, of {} clients", self.clients.len());
        if read < due {
            let _ = write!(line, "; warning: {} cannot be read", due - read);
        }
        let blank = parts.labels.iter().filter(|label| **label == BLANK).count();
        if blank > 0 {
            let _ = write!(line, "; warning: {blank} are of no known class and contribute nothing");
        }
        Ok(Dataset::with_blanks(parts).read_as(line).read_by(Some(schema)))
    }

    /// The schema that follows from the training examples.
    pub(crate) fn schema(&self, run: &DataSpec, path: &Path) -> Result<Schema, DataError> {
        let agreed = agree_on(vec![self.describe(run, "")?]);
        let Agreed { schema, .. } = agreed
            .map_err(|faults| DataError::malformed(path, faults.to_string(), "examples to learn from"))?;
        Ok(schema)
    }
}

/// Examples as the inputs and answers of a schema.
struct Fitter<'a> {
    path: &'a Path,
    run: &'a DataSpec,
    leaf: &'a Leaf,
}

impl Fitter<'_> {
    fn unlike<T>(&self, found: impl Into<String>, expected: impl Into<String>) -> Result<T, DataError> {
        Err(DataError::malformed(self.path, found, expected))
    }

    fn keys(&self, of: Vec<u32>) -> KeyColumn {
        KeyColumn { names: self.leaf.clients.clone(), of }
    }

    /// Places of the answers among the classes.
    fn labels(&self, answers: &[f64], classes: &[String]) -> Result<Vec<u32>, DataError> {
        let places: BTreeMap<String, u32> = classes.iter().map(|class| fold(class)).zip(0..).collect();
        let place = |answer: &f64| match places.get(&answer.to_string()) {
            Some(place) => Ok(*place),
            None if self.leaf.tolerance == Tolerance::Tolerant => Ok(BLANK),
            None => self.unlike(format!("class {answer}"), format!("one of {}", classes.join(", "))),
        };
        answers.iter().map(place).collect()
    }

    fn images(&self, schema: &ImageSchema, mut examples: Examples) -> Result<DatasetParts, DataError> {
        let mut shape = self.leaf.shape();
        if let Form::Pictures(pictures) = examples.inputs {
            let (own, Decoded { kept, pixels, .. }) =
                pictures.by_schema(&self.leaf.file, self.run, schema)?;
            shape = own;
            examples = Examples {
                inputs: Form::Pixels(pixels),
                answers: kept.iter().map(|at| examples.answers[*at]).collect(),
                of: kept.iter().map(|at| examples.of[*at]).collect(),
            };
        }
        let due = Pixels { channels: schema.channels, height: schema.height, width: schema.width };
        let is_other = |size: Size| size.rows_and_columns() != (shape.height, shape.width);
        let (Form::Pixels(bytes), false) =
            (examples.inputs, shape != due || self.run.size.is_some_and(is_other))
        else {
            return self
                .unlike(format!("lists of {} numbers", self.leaf.length), format!("grey images of {due}"));
        };
        let narrow = |numbers: &[f64]| numbers.iter().map(|x| *x as f32).collect();
        Ok(DatasetParts {
            info: DataInfo::of(&schema.clone().into()),
            store: Store::Pixels { shape, bytes },
            labels: self.labels(&examples.answers, &schema.classes)?,
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean: narrow(&schema.mean), std: narrow(&schema.std) },
            augment: Augment::for_channels(shape.channels),
        })
    }

    fn table(&self, schema: &TableSchema, examples: Examples) -> Result<DatasetParts, DataError> {
        let length = self.leaf.length;
        if let Form::Texts(_) | Form::Pictures(_) = examples.inputs {
            return self.unlike("texts or images", "lists of numbers, as the schema's");
        }
        let mut places = Vec::new();
        let mut mean = Vec::new();
        let mut std = Vec::new();
        for Column { name, kind } in &schema.columns {
            let place =
                name.strip_prefix('x').and_then(|at| at.parse().ok()).filter(|at: &usize| *at < length);
            let (Some(place), ColumnKind::Number { mean: centre, std: scale, .. }) = (place, kind) else {
                return self
                    .unlike(format!("numbers x0 to x{}", length - 1), format!("the schema's column {name}"));
            };
            places.push(place);
            mean.push(*centre as f32);
            std.push(if *scale > 0.0 { *scale as f32 } else { 1.0 });
        }
        let labels = match schema.quantity() {
            Some(Quantity { mean, std, .. }) => {
                examples.answers.iter().map(|answer| quantity(((answer - mean) / std) as f32)).collect()
            }
            None => self.labels(&examples.answers, &schema.classes())?,
        };
        let mut values = match examples.inputs {
            Form::Numbers(numbers) => numbers,
            other => other.numbers().into_owned(),
        };
        if !places.iter().copied().eq(0..length) {
            let rows = values.chunks_exact(length);
            values = rows.flat_map(|row| places.iter().map(move |place| row[*place])).collect();
        }
        Ok(DatasetParts {
            info: DataInfo::of(&schema.clone().into()),
            store: Store::Features { dimension: places.len(), values },
            labels,
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean, std },
            augment: Augment::NONE,
        })
    }

    fn text(&self, schema: &TextSchema, examples: Examples) -> Result<DatasetParts, DataError> {
        let length = self.leaf.length;
        let sequence = self.run.sequence;
        let Form::Texts(texts) = examples.inputs else {
            return self.unlike("lists of numbers", "texts, as the schema's");
        };
        if sequence + 1 != length {
            let expected = format!("{}, the length of the texts in {}", length - 1, self.path.display());
            return Err(DataError::Config { key: "sequence", value: sequence.to_string(), expected });
        }
        let numbers = Numbers::new(schema);
        let vocabulary = schema.vocabulary();
        let count = examples.of.len();
        let Ok(end) = u32::try_from(count * length) else {
            return self.unlike(format!("{} characters", count * length), format!("at most {}", u32::MAX));
        };
        let tokens = if vocabulary <= Tokens::NARROW {
            Tokens::Narrow(texts.chars().map(|character| numbers.of(character) as u8).collect())
        } else {
            Tokens::Wide(texts.chars().map(|character| numbers.of(character)).collect())
        };
        Ok(DatasetParts {
            info: DataInfo::Text { vocabulary, sequence },
            store: Store::Windows { sequence, tokens, starts: (0..end).step_by(length).collect() },
            labels: Vec::new(),
            keys: Some(self.keys(examples.of)),
            normalisation: Normalisation { mean: Vec::new(), std: Vec::new() },
            augment: Augment::NONE,
        })
    }
}

/// The side of a square image with so many pixels.
fn side(pixels: usize) -> Option<usize> {
    let side = pixels.isqrt();
    (side >= SIDE && side * side == pixels).then_some(side)
}

/// Shades of grey as numbers from 0 to 1.
fn shades(pixels: &[u8]) -> Vec<f32> {
    pixels.iter().map(|&pixel| (f64::from(pixel) / 255.0) as f32).collect()
}

/// Numbers as shades of grey, if all are such.
fn pixels(numbers: &[f32]) -> Option<Vec<u8>> {
    let shade = |&number: &f32| {
        let shade = number * 255.0;
        let is_whole = (0.0..=255.0).contains(&shade) && (shade - shade.round()).abs() < 1e-3;
        is_whole.then_some(shade.round() as u8)
    };
    numbers.iter().map(shade).collect()
}
