//! Rules that all image sources share: class count, shape check and normalisation constants.
//!
//! A source only has to read pixels and labels (`Reader`); everything that must come out the same for
//! the training and the test split is decided here, once.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use spec::schema::{Content, ImageSchema, Schema};
use spec::{DataSpec, Fit, Size};

use super::augment::{Augment, Pixels};
use super::blank::{BLANK, Tolerance};
use super::dataset::{Dataset, DatasetParts, KeyColumn, Normalisation, Store};
use super::picture::Frame;
use super::{DataError, DataInfo, Source, Split};

/// More classes than this is taken for a damaged label.
pub(crate) const MAX_CLASSES: usize = 1 << 16;

/// One split as it lies in its files.
#[derive(Debug)]
pub(crate) struct RawImages {
    pub(crate) shape: Pixels,
    /// Images × channels × rows × columns.
    pub(crate) pixels: Vec<u8>,
    pub(crate) labels: Vec<u32>,
    pub(crate) keys: Option<KeyColumn>,
    /// Summary of what was read, for people.
    pub(crate) line: Option<String>,
}

impl RawImages {
    /// Images whose files say nothing of clients and of the names of classes.
    pub(crate) fn new(shape: Pixels, pixels: Vec<u8>, labels: Vec<u32>) -> Self {
        Self { shape, pixels, labels, keys: None, line: None }
    }

    /// Marks the images whose label is not below `classes` as blank, and counts them in the line.
    fn blank_unknown_classes(&mut self, classes: usize) {
        let unknown = self.labels.iter_mut().filter(|label| **label as usize >= classes);
        let count = unknown.fold(0, |count, label| {
            *label = BLANK;
            count + 1
        });
        if count > 0 {
            let line = self.line.take().unwrap_or_else(|| format!("{} images", self.labels.len()));
            let warning = "are blank and contribute nothing (unreadable, or of no known class)";
            self.line = Some(format!("{line}; warning: {count} {warning}"));
        }
    }

    /// Adds the line on what was read.
    pub(crate) fn summed_up(self) -> Self {
        let classes: BTreeSet<&u32> = self.labels.iter().collect();
        let line = format!("{} images of {} in {} classes", self.labels.len(), self.shape, classes.len());
        Self { line: Some(line), ..self }
    }
}

/// Name and source of a recognised data set; `None`: it has another format.
pub(crate) type Detected = Option<Result<(String, Source), DataError>>;

/// A format of images: how a folder of it is recognised.
pub(crate) struct Format {
    /// Files that are looked for, for people.
    pub(crate) files: &'static str,
    /// Recognises a file, or a folder with these entries.
    pub(crate) detect: fn(&Path, &[PathBuf]) -> Detected,
}

/// A source of images.
pub(crate) trait Reader {
    /// Place of the data, for messages.
    fn path(&self) -> &Path;

    fn images(&self, split: Split) -> Result<RawImages, DataError>;

    /// Labels alone; sources override it where that is cheaper.
    fn labels(&self, split: Split) -> Result<Vec<u32>, DataError> {
        Ok(self.images(split)?.labels)
    }

    /// Shape of the training images; sources override it where that is cheaper.
    fn shape(&self) -> Result<Pixels, DataError> {
        Ok(self.images(Split::Train)?.shape)
    }

    /// The number of classes, where the format itself says it.
    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        Ok(None)
    }

    /// Published constants, if the data set is recognised by shape and number of classes.
    fn constants(&self, shape: Pixels, classes: usize) -> Option<Normalisation> {
        cifar_constants(shape, classes)
    }

    /// Whether the constants may have to be measured on the data.
    fn may_measure(&self) -> bool {
        true
    }

    /// Keys of the configuration that replace what would be derived.
    fn overrides(&self) -> Overrides<'_> {
        NONE
    }
}

/// A source of images in files of any form, whose classes have names: sites agree on a schema for it.
pub(crate) trait NamedImages: Reader {
    /// Names of the classes, by their numbers.
    fn classes(&self) -> Result<Vec<String>, DataError>;

    /// Common form of all images: the one that the run gives, or that of the training images.
    fn frame(&self) -> Result<Frame, DataError>;

    /// The schema by which other images are read as these were.
    fn schema_of(&self, normalisation: &Normalisation) -> Result<ImageSchema, DataError> {
        let Frame { shape: Pixels { channels, height, width }, fit, bits } = self.frame()?;
        let wide = |numbers: &[f32]| numbers.iter().map(|x| f64::from(*x)).collect();
        let mean = wide(&normalisation.mean);
        let std = wide(&normalisation.std);
        Ok(ImageSchema { classes: self.classes()?, channels, height, width, fit, bits, mean, std })
    }
}

/// Purpose for which images are read; it matters where none are held out by their owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// One split, as a worker or coordinator has it: all of `train` is trained on.
    Split,
    /// Both splits: without others to judge by, every tenth image of `train` is held out.
    Both,
    /// Images on which nothing was trained: all are for testing.
    Untrained,
}

/// Demands of a run on [`NamedImages`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Form<'a> {
    pub(crate) size: Option<Size>,
    pub(crate) fit: Fit,
    pub(crate) schema: Option<&'a ImageSchema>,
    pub(crate) reading: Reading,
    pub(crate) tolerance: Tolerance,
}

impl<'a> Form<'a> {
    pub(crate) fn of(run: &'a DataSpec, reading: Reading) -> Self {
        let schema = match run.schema.as_ref().map(Schema::content) {
            Some(Content::Images(images)) => Some(images),
            _ => None,
        };
        Self {
            size: run.size,
            fit: run.fit.unwrap_or_default(),
            schema,
            reading,
            tolerance: Tolerance::Strict,
        }
    }

    /// The scale of the run's schema, else published constants.
    pub(crate) fn constants(&self, shape: Pixels, classes: usize) -> Option<Normalisation> {
        self.schema.map(scale_of).or_else(|| cifar_constants(shape, classes))
    }
}

/// Mean and deviation of a schema's channels.
pub(crate) fn scale_of(schema: &ImageSchema) -> Normalisation {
    let narrow = |numbers: &[f64]| numbers.iter().map(|x| *x as f32).collect();
    Normalisation { mean: narrow(&schema.mean), std: narrow(&schema.std) }
}

/// Tells whether an image belongs to a split, where every tenth one is held out.
pub(crate) fn is_of_split(index: usize, split: Split) -> bool {
    (index % 10 == 9) == (split == Split::Test)
}

/// Beginning of the line on what was read: form, and images of each class.
pub(crate) fn counted(frame: Frame, classes: &[String], labels: &[u32]) -> String {
    let mut counts = vec![0; classes.len()];
    // A label beyond the classes is refused later.
    for label in labels.iter().filter(|label| (**label as usize) < classes.len()) {
        counts[*label as usize] += 1;
    }
    let each: Vec<String> =
        classes.iter().zip(counts).map(|(class, count)| format!("{class} {count}")).collect();
    let deep = if frame.bits > 8 { format!("; {} bits a sample", frame.bits) } else { String::new() };
    format!("{} images of {}: {}{deep}", labels.len(), frame.shape, each.join(", "))
}

/// Keys of the configuration that replace what would be derived from the training split.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overrides<'a> {
    pub(crate) classes: Option<usize>,
    pub(crate) mean: Option<&'a [f32]>,
    pub(crate) std: Option<&'a [f32]>,
}

/// Nothing is configured.
pub(crate) const NONE: Overrides<'_> = Overrides { classes: None, mean: None, std: None };

impl Overrides<'_> {
    /// The number of classes: as configured, or one more than the largest training label.
    pub(crate) fn classes(
        &self,
        path: &Path,
        train: impl FnOnce() -> Result<Vec<u32>, DataError>,
    ) -> Result<usize, DataError> {
        if let Some(classes) = self.classes {
            if (1..=MAX_CLASSES).contains(&classes) {
                return Ok(classes);
            }
            let expected = format!("1 to {MAX_CLASSES}");
            return Err(DataError::Config { key: "classes", value: classes.to_string(), expected });
        }
        match train()?.into_iter().filter(|label| *label != BLANK).max() {
            Some(label) if (label as usize) < MAX_CLASSES => Ok(label as usize + 1),
            Some(label) => Err(DataError::malformed(
                path,
                format!("label {label}"),
                format!("labels below {MAX_CLASSES}"),
            )),
            None => Err(DataError::malformed(path, "no training example", "at least one")),
        }
    }

    /// The configured constants, `None` if there are none.
    pub(crate) fn normalisation(&self, numbers: usize) -> Result<Option<Normalisation>, DataError> {
        let (mean, std) = match (self.mean, self.std) {
            (None, None) => return Ok(None),
            (Some(mean), Some(std)) => (mean.to_vec(), std.to_vec()),
            (mean, _) => {
                let key = if mean.is_some() { "std" } else { "mean" };
                let expected = "`mean` and `std` together, or neither".into();
                return Err(DataError::Config { key, value: "absent".into(), expected });
            }
        };
        for (key, values) in [("mean", &mean), ("std", &std)] {
            let valid = values.iter().all(|v| v.is_finite() && (key == "mean" || *v > 0.0));
            if values.len() != numbers || !valid {
                let sign = if key == "mean" { "finite" } else { "positive" };
                let expected = format!("{numbers} {sign} numbers, one per channel or feature");
                return Err(DataError::Config { key, value: format!("{values:?}"), expected });
            }
        }
        Ok(Some(Normalisation { mean, std }))
    }
}

/// Input shape and number of classes, with as little reading as the source allows.
pub(crate) fn info(reader: &dyn Reader, overrides: Overrides<'_>) -> Result<DataInfo, DataError> {
    let Pixels { channels, height, width } = reader.shape()?;
    let classes = match reader.fixed_classes()? {
        Some(classes) => classes,
        None => overrides.classes(reader.path(), || reader.labels(Split::Train))?,
    };
    Ok(DataInfo::Images { channels, height, width, classes })
}

/// Reads a split and decides what it shares with the other one.
pub(crate) fn load(
    reader: &dyn Reader,
    overrides: Overrides<'_>,
    split: Split,
) -> Result<Dataset, DataError> {
    load_with(reader, overrides, split, Tolerance::Strict)
}

/// Like [`load`]. If it is tolerant, an image whose label is not a class is blank.
pub(crate) fn load_with(
    reader: &dyn Reader,
    overrides: Overrides<'_>,
    split: Split,
    tolerance: Tolerance,
) -> Result<Dataset, DataError> {
    let mut raw = reader.images(split)?;
    let path = reader.path();
    if split == Split::Test {
        check_shape(reader, raw.shape)?;
    }
    let classes = match (reader.fixed_classes()?, split) {
        (Some(classes), _) => classes,
        (None, Split::Train) => overrides.classes(path, || Ok(raw.labels.clone()))?,
        (None, Split::Test) => overrides.classes(path, || reader.labels(Split::Train))?,
    };
    match tolerance {
        Tolerance::Strict => check_labels(path, &raw.labels, classes)?,
        Tolerance::Tolerant => raw.blank_unknown_classes(classes),
    }
    let known = match overrides.normalisation(raw.shape.channels)? {
        Some(configured) => Some(configured),
        None => reader.constants(raw.shape, classes),
    };
    let normalisation = match (known, split) {
        (Some(known), _) => known,
        (None, Split::Train) => measure(&raw),
        (None, Split::Test) => measure(&reader.images(Split::Train)?),
    };
    let Pixels { channels, height, width } = raw.shape;
    let line = raw.line;
    let dataset = Dataset::with_blanks(DatasetParts {
        info: DataInfo::Images { channels, height, width, classes },
        store: Store::Pixels { shape: raw.shape, bytes: raw.pixels },
        labels: raw.labels,
        keys: raw.keys,
        normalisation,
        augment: Augment::for_channels(channels),
    });
    Ok(match line {
        Some(line) => dataset.read_as(line),
        None => dataset,
    })
}

/// A folder may hold the test split alone (a coordinator's), as long as nothing must be derived.
fn check_shape(reader: &dyn Reader, test: Pixels) -> Result<(), DataError> {
    match reader.shape() {
        Err(DataError::Missing { .. }) => Ok(()),
        Err(other) => Err(other),
        Ok(train) if train == test => Ok(()),
        Ok(train) => {
            let problem = format!("test images are {test}");
            Err(DataError::malformed(reader.path(), problem, format!("{train}, like the training images")))
        }
    }
}

pub(crate) fn check_labels(path: &Path, labels: &[u32], classes: usize) -> Result<(), DataError> {
    match labels.iter().position(|&label| label as usize >= classes) {
        None => Ok(()),
        Some(at) => {
            let problem = format!("label {} at example {at}", labels[at]);
            Err(DataError::malformed(path, problem, format!("labels below {classes} (`classes`)")))
        }
    }
}

/// Sum and sum of squares of each channel.
pub(crate) fn sums(shape: Pixels, pixels: &[u8]) -> Vec<(u64, u64)> {
    let plane = shape.height * shape.width;
    let mut sums = vec![(0u64, 0u64); shape.channels];
    for image in pixels.chunks_exact(shape.len()) {
        for (sum, plane) in sums.iter_mut().zip(image.chunks_exact(plane)) {
            sum.0 += plane.iter().map(|&v| u64::from(v)).sum::<u64>();
            sum.1 += plane.iter().map(|&v| u64::from(v) * u64::from(v)).sum::<u64>();
        }
    }
    sums
}

/// Mean and standard deviation of each channel, from exact integer sums.
pub(crate) fn measure(raw: &RawImages) -> Normalisation {
    let plane = raw.shape.height * raw.shape.width;
    let sums = sums(raw.shape, &raw.pixels);
    let count = (raw.labels.len() * plane) as f64;
    let moments = sums.into_iter().map(|(sum, squares)| {
        let mean = sum as f64 / count;
        let variance = (squares as f64 / count - mean * mean).max(0.0);
        // A constant channel has no scale of its own.
        let std = if variance > 0.0 { variance.sqrt() } else { 255.0 };
        ((mean / 255.0) as f32, (std / 255.0) as f32)
    });
    let (mean, std) = moments.unzip();
    Normalisation { mean, std }
}

/// CIFAR's published constants for 32×32 colour images with 10 or 100 classes (FL-Simulator).
pub(crate) fn cifar_constants(shape: Pixels, classes: usize) -> Option<Normalisation> {
    let (mean, std) = match (shape.channels, shape.height, shape.width, classes) {
        (3, 32, 32, 10) => ([0.491, 0.482, 0.447], [0.247, 0.243, 0.262]),
        (3, 32, 32, 100) => ([0.5071, 0.4867, 0.4408], [0.2675, 0.2565, 0.2761]),
        _ => return None,
    };
    Some(Normalisation { mean: mean.to_vec(), std: std.to_vec() })
}

/// The first of `names` that exists in `folder`.
pub(crate) fn first_existing(folder: &Path, names: &[String]) -> Result<PathBuf, DataError> {
    let found = names.iter().map(|name| folder.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| DataError::missing(folder, names.join(" or ")))
}
