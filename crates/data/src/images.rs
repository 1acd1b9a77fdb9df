//! Logic shared by all image sources: class count, shape check and normalisation constants.
//!
//! A source only reads pixels and labels, by implementing `ImageSourceReader`. This module determines everything that
//! must be the same for the training and test splits.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use causes::{Code, Note};
use spec::schema::{ImageSchema, Schema, SchemaContent};
use spec::{DataSpec, ImageFit, ImageSize};

use super::augment::{Augmentation, ImageShape};
use super::blank::{BLANK, ReadTolerance};
use super::dataset::{Dataset, DatasetParts, InputStore, KeyColumn, Normalisation};
use super::image_decoding::DecodeFormat;
use super::{DataError, DataInfo, DataSource, Split};

/// Maximum number of classes. A larger label is assumed to be corrupt.
pub(crate) const MAX_CLASSES: usize = 1 << 16;

/// The pixels and labels of one split, before validation and normalisation.
#[derive(Debug)]
pub(crate) struct RawImages {
    pub(crate) shape: ImageShape,
    /// Images × channels × rows × columns.
    pub(crate) pixels: Vec<u8>,
    pub(crate) labels: Vec<u32>,
    pub(crate) keys: Option<KeyColumn>,
    /// The summary of what was read.
    pub(crate) notes: Vec<Note>,
}

impl RawImages {
    /// Creates a split without client keys or a summary.
    pub(crate) fn new(shape: ImageShape, pixels: Vec<u8>, labels: Vec<u32>) -> Self {
        Self { shape, pixels, labels, keys: None, notes: Vec::new() }
    }

    /// Marks the images whose label is not below `classes` as blank, and adds their count to the summary.
    fn blank_unknown_classes(&mut self, classes: usize) {
        let unknown = self.labels.iter_mut().filter(|label| **label as usize >= classes);
        let count = unknown.fold(0, |count, label| {
            *label = BLANK;
            count + 1
        });
        if count > 0 {
            if self.notes.is_empty() {
                self.notes.push(Note::remark(format!("{} images", self.labels.len())));
            }
            let text = format!("{count} are blank and contribute nothing (unreadable, or of no known class)");
            self.notes.push(Note::warning(Code::BlankRecords, text));
        }
    }

    /// Adds a summary with the image count, shape and number of classes.
    pub(crate) fn with_summary(self) -> Self {
        let classes: BTreeSet<&u32> = self.labels.iter().collect();
        let line = format!("{} images of {} in {} classes", self.labels.len(), self.shape, classes.len());
        Self { notes: vec![Note::remark(line)], ..self }
    }
}

/// The name and source of a detected data set, or `None` if the data is in another format.
pub(crate) type DetectionResult = Option<Result<(String, DataSource), DataError>>;

/// An image data set format and its detection function.
pub(crate) struct ImageDatasetFormat {
    /// The file names that identify the format, for error messages.
    pub(crate) files: &'static str,
    /// Detects the format from a path and, for a folder, its entries.
    pub(crate) detect: fn(&Path, &[PathBuf]) -> DetectionResult,
}

/// A source of images.
pub(crate) trait ImageSourceReader {
    /// Returns the location of the data, for messages.
    fn path(&self) -> &Path;

    fn images(&self, split: Split) -> Result<RawImages, DataError>;

    /// Reads only the labels. Override it if that is cheaper than reading the images.
    fn labels(&self, split: Split) -> Result<Vec<u32>, DataError> {
        Ok(self.images(split)?.labels)
    }

    /// Returns the shape of the training images. Override it if that is cheaper than reading them.
    fn shape(&self) -> Result<ImageShape, DataError> {
        Ok(self.images(Split::Train)?.shape)
    }

    /// Returns the number of classes, if the format determines it.
    fn fixed_classes(&self) -> Result<Option<usize>, DataError> {
        Ok(None)
    }

    /// Returns published normalisation constants, if the shape and class count identify a known data set.
    fn constants(&self, shape: ImageShape, classes: usize) -> Option<Normalisation> {
        cifar_constants(shape, classes)
    }

    /// Returns whether the normalisation constants may have to be measured on the data.
    fn may_measure(&self) -> bool {
        true
    }

    /// Returns the configured values that override those derived from the data.
    fn overrides(&self) -> SourceOverrides<'_> {
        NO_OVERRIDES
    }
}

/// A source of encoded images of any size, with named classes. Sites negotiate a schema for such sources.
pub(crate) trait NamedClassReader: ImageSourceReader {
    /// Returns the class names, in index order.
    fn classes(&self) -> Result<Vec<String>, DataError>;

    /// Returns the format that all images are converted to. It comes from the run, or else from the training
    /// images.
    fn frame(&self) -> Result<DecodeFormat, DataError>;

    /// Returns the schema needed to read other images in the same way.
    fn image_schema(&self, normalisation: &Normalisation) -> Result<ImageSchema, DataError> {
        let DecodeFormat { shape: ImageShape { channels, height, width }, fit, bits } = self.frame()?;
        let wide = |numbers: &[f32]| numbers.iter().map(|x| f64::from(*x)).collect();
        let mean = wide(&normalisation.mean);
        let std = wide(&normalisation.std);
        Ok(ImageSchema { classes: self.classes()?, channels, height, width, fit, bits, mean, std })
    }
}

/// The purpose for which images are read. It decides the split when the data has no held-out folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// One split, for a worker or coordinator. All of `train` is used for training.
    Split,
    /// Both splits. If there are no test images, every tenth image of `train` is held out.
    Both,
    /// Images that the model was not trained on. All of them are test images.
    Untrained,
}

/// A run's requirements for reading [`NamedClassReader`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImageReadOptions<'a> {
    pub(crate) size: Option<ImageSize>,
    pub(crate) fit: ImageFit,
    pub(crate) schema: Option<&'a ImageSchema>,
    pub(crate) reading: ReadPurpose,
    pub(crate) tolerance: ReadTolerance,
}

impl<'a> ImageReadOptions<'a> {
    pub(crate) fn new(run: &'a DataSpec, reading: ReadPurpose) -> Self {
        let schema = match run.schema.as_ref().map(Schema::content) {
            Some(SchemaContent::Images(images)) => Some(images),
            _ => None,
        };
        Self {
            size: run.size,
            fit: run.fit.unwrap_or_default(),
            schema,
            reading,
            tolerance: ReadTolerance::Strict,
        }
    }

    /// Returns the normalisation from the run's schema, or else published constants.
    pub(crate) fn constants(&self, shape: ImageShape, classes: usize) -> Option<Normalisation> {
        self.schema.map(schema_normalisation).or_else(|| cifar_constants(shape, classes))
    }
}

/// Mean and deviation of a schema's channels.
pub(crate) fn schema_normalisation(schema: &ImageSchema) -> Normalisation {
    let narrow = |numbers: &[f64]| numbers.iter().map(|x| *x as f32).collect();
    Normalisation { mean: narrow(&schema.mean), std: narrow(&schema.std) }
}

/// Returns whether the image at `index` belongs to `split` when every tenth image is held out.
pub(crate) fn belongs_to_split(index: usize, split: Split) -> bool {
    (index % 10 == 9) == (split == Split::Test)
}

/// Formats the start of a data set's summary: the image shape and the number of images per class.
pub(crate) fn class_count_summary(frame: DecodeFormat, classes: &[String], labels: &[u32]) -> Vec<Note> {
    let mut counts = vec![0; classes.len()];
    // Out-of-range labels are rejected later.
    for label in labels.iter().filter(|label| (**label as usize) < classes.len()) {
        counts[*label as usize] += 1;
    }
    let each: Vec<String> =
        classes.iter().zip(counts).map(|(class, count)| format!("{class} {count}")).collect();
    let headline = format!("{} images of {}: {}", labels.len(), frame.shape, each.join(", "));
    let depth = (frame.bits > 8).then(|| format!("{} bits a sample", frame.bits));
    std::iter::once(headline).chain(depth).map(Note::remark).collect()
}

/// Configured values that override those derived from the training split.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceOverrides<'a> {
    pub(crate) classes: Option<usize>,
    pub(crate) mean: Option<&'a [f32]>,
    pub(crate) std: Option<&'a [f32]>,
}

/// No overrides.
pub(crate) const NO_OVERRIDES: SourceOverrides<'_> = SourceOverrides { classes: None, mean: None, std: None };

impl SourceOverrides<'_> {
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

    /// Validates and returns the configured normalisation, or `None` if there is none.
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

/// Returns the input shape and number of classes, reading as little as the source allows.
pub(crate) fn info(
    reader: &dyn ImageSourceReader,
    overrides: SourceOverrides<'_>,
) -> Result<DataInfo, DataError> {
    let ImageShape { channels, height, width } = reader.shape()?;
    let classes = match reader.fixed_classes()? {
        Some(classes) => classes,
        None => overrides.classes(reader.path(), || reader.labels(Split::Train))?,
    };
    Ok(DataInfo::Images { channels, height, width, classes })
}

/// Loads a split, with the class count and normalisation of the training split.
pub(crate) fn load(
    reader: &dyn ImageSourceReader,
    overrides: SourceOverrides<'_>,
    split: Split,
) -> Result<Dataset, DataError> {
    load_with(reader, overrides, split, ReadTolerance::Strict)
}

/// Like [`load`], but in tolerant mode an image with an invalid label becomes a blank record.
pub(crate) fn load_with(
    reader: &dyn ImageSourceReader,
    overrides: SourceOverrides<'_>,
    split: Split,
    tolerance: ReadTolerance,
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
        ReadTolerance::Strict => check_labels(path, &raw.labels, classes)?,
        ReadTolerance::Tolerant => raw.blank_unknown_classes(classes),
    }
    let known = match overrides.normalisation(raw.shape.channels)? {
        Some(configured) => Some(configured),
        None => reader.constants(raw.shape, classes),
    };
    let normalisation = match (known, split) {
        (Some(known), _) => known,
        (None, Split::Train) => measure_normalisation(&raw),
        (None, Split::Test) => measure_normalisation(&reader.images(Split::Train)?),
    };
    let ImageShape { channels, height, width } = raw.shape;
    let dataset = Dataset::with_blanks(DatasetParts {
        info: DataInfo::Images { channels, height, width, classes },
        store: InputStore::Pixels { shape: raw.shape, bytes: raw.pixels },
        labels: raw.labels,
        keys: raw.keys,
        normalisation,
        augment: Augmentation::for_channels(channels),
    });
    Ok(dataset.with_summary(raw.notes))
}

/// Returns whether the classes are named by their indices.
pub(crate) fn are_numbered(classes: &[String]) -> bool {
    classes.iter().enumerate().all(|(index, class)| *class == index.to_string())
}

/// Loads a format that has a fixed shape and no class names, with the normalisation of a run's schema.
pub(crate) fn load_numbered(
    reader: &dyn ImageSourceReader,
    schema: &ImageSchema,
    split: Split,
    tolerance: ReadTolerance,
) -> Result<Dataset, DataError> {
    let (shape, classes) = (
        ImageShape { channels: schema.channels, height: schema.height, width: schema.width },
        schema.classes.len(),
    );
    if !are_numbered(&schema.classes) {
        let expected =
            r#""0", "1" and so on in this order, because IDX and CIFAR binary files have no class names"#;
        return Err(DataError::Config {
            key: "schema.classes",
            value: schema.classes.join(", "),
            expected: expected.into(),
        });
    }
    let mismatch = |found: String| {
        let expected =
            format!("{shape} in {classes} classes; correct `[data.schema]` in the run file, or remove it");
        DataError::malformed(reader.path(), format!("has {found}"), expected)
    };
    // A coordinator may have only the test split, whose shape is checked below.
    if let Some(found) = reader.shape().ok().filter(|found| *found != shape) {
        return Err(mismatch(format!("images of {found}")));
    }
    if let Some(found) = reader.fixed_classes()?.filter(|found| *found != classes) {
        return Err(mismatch(format!("{found} classes")));
    }
    let Normalisation { mean, std } = schema_normalisation(schema);
    let overrides = SourceOverrides { classes: Some(classes), mean: Some(&mean), std: Some(&std) };
    let dataset = load_with(reader, overrides, split, tolerance)?;
    let ImageShape { channels, height, width } = shape;
    if *dataset.info() == (DataInfo::Images { channels, height, width, classes }) {
        Ok(dataset)
    } else {
        Err(mismatch("images of another size".to_owned()))
    }
}

/// Checks that the test images have the shape of the training images. Passes if there is no training split,
/// as is usual on a coordinator.
fn check_shape(reader: &dyn ImageSourceReader, test: ImageShape) -> Result<(), DataError> {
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
pub(crate) fn channel_sums(shape: ImageShape, pixels: &[u8]) -> Vec<(u64, u64)> {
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
pub(crate) fn measure_normalisation(raw: &RawImages) -> Normalisation {
    let plane = raw.shape.height * raw.shape.width;
    let sums = channel_sums(raw.shape, &raw.pixels);
    let count = (raw.labels.len() * plane) as f64;
    let moments = sums.into_iter().map(|(sum, squares)| {
        let mean = sum as f64 / count;
        let variance = (squares as f64 / count - mean * mean).max(0.0);
        // A constant channel has zero variance, so it is left unscaled.
        let std = if variance > 0.0 { variance.sqrt() } else { 255.0 };
        ((mean / 255.0) as f32, (std / 255.0) as f32)
    });
    let (mean, std) = moments.unzip();
    Normalisation { mean, std }
}

/// CIFAR's published constants for 32×32 colour images with 10 or 100 classes (FL-Simulator).
pub(crate) fn cifar_constants(shape: ImageShape, classes: usize) -> Option<Normalisation> {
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
