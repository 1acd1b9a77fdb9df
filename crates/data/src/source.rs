//! The `[data.NAME]` section of a configuration file, which specifies where a data set is and how to read it.

use std::path::{Path, PathBuf};

use causes::Note;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::blank::ReadTolerance;
use super::dataset::{Dataset, Normalisation};
use super::disclosure::{self, Disclosure};
use super::formats::parquet::ParquetImageReader;
use super::images::{
    self, ImageReadOptions, ImageSourceReader, NO_OVERRIDES, NamedClassReader, ReadPurpose, SourceOverrides,
};
use super::leaf::LeafDataset;
use super::table::{
    NumericCsv, PredictionTarget, RowSelection, SourceTables, TableDescriptions, TableOptions, TableSource,
    check_names, load_splits,
};
use super::text::{TextCorpus, WindowSelection};
use super::{DataError, DataInfo, Split};
use super::{digits, folder, tolerant};
use spec::DataSpec;
use spec::held_out::HeldOutRule;
use spec::schema::{
    ImageDescription, ImageSize, MIN_REPORTED_ROWS, Schema, SchemaContent, SiteDescription, TextSchema,
};

/// A data set in the configuration of a worker or coordinator.
///
/// Values derived from local data can differ between workers. In a federation, set `classes`, `mean` and
/// `std` to the same values everywhere, unless Starling knows the data set's published constants (MNIST's for
/// IDX files, CIFAR's for 32×32 colour images with 10 or 100 classes). Without either, the mean and standard
/// deviation of each channel or feature are measured on the local training split.
///
/// Augmentation also depends on the source. Colour images are flipped and cropped. Greyscale images (IDX,
/// digits, greyscale Parquet and folders) are only cropped, because mirroring changes a digit or letter.
/// Features and text are never augmented.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[schemars(transform = crate::database::add_sql_kind)]
#[expect(clippy::large_enum_variant, reason = "a site has few data sets")]
pub enum DataSource {
    /// CIFAR-10 or CIFAR-100 in the binary version: a folder with `data_batch_1.bin` … `test_batch.bin`
    /// (10 classes), or with `train.bin` and `test.bin` (100 classes, fine labels).
    CifarBinary(crate::formats::cifar_binary::CifarBinary),
    /// IDX files, such as MNIST, Fashion-MNIST and EMNIST, each plain or `.gz`. MNIST names them
    /// `{train,t10k}-{images-idx3,labels-idx1}-ubyte`. EMNIST adds a prefix and uses `test` for `t10k`.
    Idx(crate::formats::idx::IdxSource),
    /// Images in the Hugging Face layout: `train-*.parquet` and `test-*.parquet` (or `validation`), each
    /// with a struct column that has a `bytes` field, and an integer label column. The files may be in a
    /// subfolder such as `data`.
    Parquet(crate::formats::parquet::ParquetSource),
    /// A comma-separated file of numbers with one integer label column.
    Csv {
        /// The CSV file with the training rows.
        #[schemars(extend("format" = "path"))]
        path: PathBuf,
        /// The CSV file with the test rows. Default: a tenth of the rows of `path` is held out from training.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[schemars(extend("format" = "path"))]
        test: Option<PathBuf>,
        /// Name of the label column. Without a header, give its zero-based index as a string.
        label: String,
        /// A column that identifies each row's natural client. It is not used as a feature.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key: Option<String>,
        /// Whether the first line names the columns. Default: `true`.
        #[serde(default = "yes")]
        header: bool,
        /// Number of classes. Default: the largest training label plus one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        classes: Option<usize>,
        /// Mean of each feature, for normalisation. Set it together with `std`. Default: measured on the
        /// training rows.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mean: Option<Vec<f32>>,
        /// Standard deviation of each feature, for normalisation. Set it together with `mean`. Default:
        /// measured on the training rows.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        std: Option<Vec<f32>>,
    },
    /// A CSV, spreadsheet or Parquet table that may contain categories, missing values and dates. The run's
    /// schema determines the columns, classes and scaling.
    #[serde(alias = "sql")]
    Table(TableSource),
    /// A text file for next-character prediction, using the alphabet of the run's schema. Without a schema,
    /// the alphabet is line feed, printable ASCII and one token for all other characters.
    Text {
        /// The text file, or a folder with one text for each natural client.
        #[schemars(extend("format" = "path"))]
        path: PathBuf,
        /// How the text is split into natural clients: `speaker` (the default) or `none`.
        #[serde(default)]
        key: TextKey,
        /// The text encoding, such as `windows-1251`. Default: detected among UTF-8, UTF-16 and Windows-1252.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encoding: Option<String>,
    },
    /// A folder of PNG, JPEG, TIFF, BMP, GIF or WebP images with one subfolder per class.
    ///
    /// The layout is `train/CLASS/*` with `test/CLASS/*` (or `val`), or just `CLASS/*`, in which case every
    /// tenth file by name is held out. Without client folders, each class is a natural client.
    Folder {
        /// The root folder of the data set.
        #[schemars(extend("format" = "path"))]
        path: PathBuf,
        /// How to interpret two levels of subfolders: `folder` (the default), `client` or `none`.
        #[serde(default, skip_serializing_if = "FolderKey::is_default")]
        #[schemars(!skip_serializing_if)]
        key: FolderKey,
        /// Size in pixels to scale the images to, as one side length or as height and width. Default: no
        /// scaling, and all images must have the same size.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<ImageSize>,
        /// Mean of each colour channel, for normalisation. Set it together with `std`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mean: Option<Vec<f32>>,
        /// Standard deviation of each colour channel, for normalisation. Set it together with `mean`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        std: Option<Vec<f32>>,
    },
    /// A data set in LEAF's format, whose users are the natural clients. The files are `all_data/*.json`, or
    /// `train/*.json` and `test/*.json`.
    Leaf {
        /// The data set's folder, or a single JSON file.
        #[schemars(extend("format" = "path"))]
        path: PathBuf,
    },
    /// Synthetic handwritten digits: 28×28 greyscale images in 10 classes. No files are needed.
    Digits {
        /// Number of training images, from 1 to 1,000,000. Default: 10,000.
        #[serde(default = "default_train")]
        train: usize,
        /// Number of test images, from 1 to 1,000,000. Default: 2,000.
        #[serde(default = "default_test")]
        test: usize,
        /// The random seed. A different seed gives different images from the same distribution. Default: 0.
        #[serde(default)]
        seed: u64,
    },
}

/// How a text is split into natural clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TextKey {
    /// Each speaker is a client. A speech starts with a line `NAME:` after an empty line or at the start of
    /// the file.
    #[default]
    Speaker,
    /// The text has no clients, and `NAME:` lines are ordinary text.
    None,
}

/// How the two folder levels of `A/B/*` are interpreted in an image folder.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum FolderKey {
    /// `A` is a natural client and `B` is a class, provided that at least two clients share a class.
    #[default]
    Folder,
    /// `A` is always a natural client and `B` is a class.
    Client,
    /// `A` is a class, and its images may be in any subfolder.
    None,
}

impl FolderKey {
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn yes() -> bool {
    true
}
fn default_train() -> usize {
    10_000
}
fn default_test() -> usize {
    2_000
}

impl Default for DataSource {
    /// Returns the synthetic digits, the only source that needs no files.
    fn default() -> Self {
        Self::Digits { train: default_train(), test: default_test(), seed: 0 }
    }
}

/// Training and test split of a data set.
#[derive(Debug, Clone)]
pub struct TrainTestSplit {
    /// The training examples, with the schema needed to read other files in the same way.
    pub train: Dataset,
    /// Held-out examples.
    pub test: Dataset,
    /// Notes for the data owner on how the schema was derived.
    pub notes: Vec<String>,
}

impl DataSource {
    /// Returns the reader if the source has one of the formats in [`crate::formats`].
    fn format(&self) -> Option<&dyn ImageSourceReader> {
        match self {
            Self::CifarBinary(format) => Some(format),
            Self::Idx(format) => Some(format),
            Self::Parquet(format) => Some(format),
            _ => None,
        }
    }

    /// Applies the data owner's read options: all of them to a table, `encoding` to a text, and `key` to an
    /// image folder.
    #[must_use]
    pub fn with_keys(self, keys: &TableOptions) -> Self {
        match self {
            Self::Table(TableSource { path, test, .. }) => {
                let test = test.or_else(|| keys.database.test_query.is_some().then(|| path.clone()));
                Self::Table(TableSource { path, test, keys: keys.clone() })
            }
            Self::Text { path, key, encoding } => {
                Self::Text { path, key, encoding: keys.encoding.clone().or(encoding) }
            }
            Self::Folder { path, key, size, mean, std } => {
                let key = match keys.key.as_deref() {
                    Some("none") => FolderKey::None,
                    Some("client") => FolderKey::Client,
                    _ => key,
                };
                Self::Folder { path, key, size, mean, std }
            }
            other => other,
        }
    }

    /// Loads one split into memory. `sequence` is the number of characters in a text window.
    ///
    /// If the class count or normalisation must be derived from the training split, loading the test split
    /// reads the training split too.
    pub fn load(&self, split: Split, sequence: usize) -> Result<Dataset, DataError> {
        self.load_as(&DataSpec { sequence, ..DataSpec::default() }, split)
    }

    /// Loads one split with a run's schema and image size. Unlike [`Self::load_both`], it does not derive an
    /// alphabet from a text.
    pub fn load_as(&self, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        self.check_columns(run)?;
        let content = run.schema.as_ref().map(Schema::content);
        match (self, content) {
            (Self::Table(source), _) => Self::load_table(source, run, split),
            (Self::Leaf { path }, _) => LeafDataset::read(path)?.split(run, split, path),
            (Self::Csv { .. }, Some(_)) => self.as_table().load_as(run, split),
            (Self::Csv { path, test, label, key, header, .. }, None) => {
                // Without a schema, the columns have no names or types by which to hash the cells.
                let is_by_position = matches!(run.held_out, Some(HeldOutRule::Content | HeldOutRule::Position));
                let (test, key) = (test.as_deref(), key.as_deref());
                NumericCsv { path, test, label, key, header: *header, is_by_position }.load(self.overrides(), split)
            }
            (Self::Folder { .. } | Self::Parquet(_), Some(SchemaContent::Images(_))) => {
                // The schema's normalisation takes precedence over the configured one.
                self.with_reader(run, ReadTolerance::Strict, |reader| images::load(reader, NO_OVERRIDES, split))
            }
            (Self::Idx(_) | Self::CifarBinary(_), Some(SchemaContent::Images(schema))) => {
                let tolerance = ReadTolerance::Strict;
                self.with_reader(run, tolerance, |reader| images::load_numbered(reader, schema, split, tolerance))
            }
            (Self::Text { path, key, encoding }, None) => {
                let cut = WindowSelection { key: *key, split, sequence: run.sequence };
                TextCorpus::read(path, encoding.as_deref())?.dataset(&TextSchema::plain(), cut)
            }
            (Self::Text { path, key, encoding }, Some(SchemaContent::Text(schema))) => {
                let cut = WindowSelection { key: *key, split, sequence: run.sequence };
                TextCorpus::read_for(schema, path, encoding.as_deref())?.dataset(schema, cut)
            }
            (_, Some(_)) => Err(DataError::Config {
                key: "schema",
                value: "for a different kind of data".into(),
                expected: "a schema of tables for tables, of images for image files, of text for text, and none for generated \
                           digits; correct `[data.schema]` in the run file, or remove it"
                    .into(),
            }),
            (_, None) => self.with_reader(run, ReadTolerance::Strict, |reader| images::load(reader, self.overrides(), split)),
        }
    }

    fn load_table(source: &TableSource, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        let source = &source.for_run(run);
        let held_out = if split == Split::Test {
            SourceTables::open_held_out(source, run.schema.as_ref())?
        } else {
            None
        };
        let (tables, schema) = match (held_out, &run.schema) {
            (Some(held_out), Some(schema)) => (held_out, schema.clone()),
            (Some(held_out), None) => (held_out, SourceTables::open(source, None)?.derive_schema()?.schema),
            (None, schema) => {
                let mut tables = SourceTables::open(source, run.schema.as_ref())?;
                let schema =
                    schema.clone().map_or_else(|| Ok(tables.derive_schema()?.schema), Ok::<_, DataError>)?;
                (tables, schema)
            }
        };
        let rows = if source.test.is_some() { RowSelection::All } else { RowSelection::Of(split) };
        tables.into_dataset(&schema, rows)
    }

    /// Loads one split for a federated run, in which all sites must have the same columns and scaling.
    ///
    /// # Errors
    /// If loading fails, or if the source is a table and the run has no schema.
    pub fn load_for(&self, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        if let (Self::Table(_), None) = (self, &run.schema) {
            let expected =
                "`[data.schema]` in the run file: `starling schema` generates it from the sites' tables";
            return Err(DataError::Config {
                key: "schema",
                value: "absent".into(),
                expected: expected.into(),
            });
        }
        self.load_as(run, split)
    }

    /// Checks that a run's schema uses no column that `exclude`, `use`, `label`, `key` or `person` excludes.
    /// Opens no file.
    ///
    /// A label that names a different column than `label` does is only rejected during loading, which has the header.
    ///
    /// # Errors
    /// Names the first excluded column and the key that excludes it.
    pub fn check_columns(&self, spec: &DataSpec) -> Result<(), DataError> {
        match (self.as_table(), spec.schema.as_ref().map(Schema::content)) {
            (Self::Table(source), Some(SchemaContent::Table(schema))) => {
                check_names(&source.keys, schema).map_err(DataError::Excluded)
            }
            _ => Ok(()),
        }
    }

    /// Loads one split for a run in which the worker adds differential privacy noise.
    ///
    /// For tables, and for images with a schema, no single cell, label or image affects whether loading
    /// succeeds. Nor does it affect the number or order of records, the held-out split, or the values of
    /// another record. An unusable record keeps its position and is marked blank ([`Dataset::is_blank`]).
    /// [`Dataset::summary`] has the details, which must not leave the site. In the other image formats and in
    /// LEAF files, a record with an unknown class is blank.
    ///
    /// # Errors
    /// If the data needs a schema and the run has none, or if the configuration, a header or a whole file is
    /// invalid.
    pub fn load_tolerant(&self, spec: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        tolerant::load(self, spec, split)
    }

    /// Loads the training and test splits together, so that the files are read only once where possible.
    pub fn load_both(&self, run: &DataSpec) -> Result<TrainTestSplit, DataError> {
        if let Self::Leaf { path } = self {
            let mut all = LeafDataset::read(path)?;
            let schema = run.schema.clone().map_or_else(|| all.schema(run, path), Ok)?;
            let run = DataSpec { schema: Some(schema), ..run.clone() };
            let train = all.split(&run, Split::Train, path)?;
            let test = all.split(&run, Split::Test, path)?;
            return Ok(TrainTestSplit { train, test, notes: Vec::new() });
        }
        let Self::Table(source) = self else {
            let own = match (self, &run.schema) {
                (Self::Text { path, encoding, .. }, None) => {
                    TextCorpus::read(path, encoding.as_deref())?.schema()
                }
                _ => None,
            };
            let run = &DataSpec { schema: run.schema.clone().or(own), ..run.clone() };
            let has_form =
                matches!(run.schema.as_ref().map(Schema::content), None | Some(SchemaContent::Images(_)));
            if let Some(folder) = self.named_images(run, ReadPurpose::Both).filter(|_| has_form) {
                let overrides = if run.schema.is_some() { NO_OVERRIDES } else { self.overrides() };
                let train = images::load(&*folder, overrides, Split::Train)?;
                // Reuse the training normalisation instead of measuring it again.
                let Normalisation { mean, std } = train.normalisation().clone();
                let overrides = SourceOverrides { mean: Some(&mean), std: Some(&std), ..overrides };
                let test = images::load(&*folder, overrides, Split::Test)?;
                let own = || Ok(folder.image_schema(train.normalisation())?.into());
                let schema = run.schema.clone().map_or_else(own, Ok::<_, DataError>)?;
                return Ok(TrainTestSplit {
                    train: train.with_schema(Some(schema)),
                    test,
                    notes: Vec::new(),
                });
            }
            let train = self.load_as(run, Split::Train)?;
            let test = self.load_as(run, Split::Test)?;
            let schema = run.schema.clone();
            return Ok(TrainTestSplit { train: train.with_schema(schema), test, notes: Vec::new() });
        };
        load_splits(&source.for_run(run), run, SourceTables::derive_schema)
    }

    /// Loads data that the model was not trained on. With a schema, all rows or images are used. Without one,
    /// only the test split is.
    pub fn load_new(&self, run: &DataSpec) -> Result<Dataset, DataError> {
        match (self, &run.schema, self.named_images(run, ReadPurpose::Untrained)) {
            (Self::Table(source), Some(schema), _) => {
                SourceTables::open(source, run.schema.as_ref())?.into_dataset(schema, RowSelection::All)
            }
            (_, Some(_), Some(folder)) => images::load(&*folder, NO_OVERRIDES, Split::Test),
            _ => self.load_as(run, Split::Test),
        }
    }

    /// Loads the examples that a model with the run's schema was probably not trained on.
    ///
    /// If the source has a test table, that table is used. If the schema's scaling was measured on this
    /// table, its held-out rows are used. Otherwise all examples are used, as in [`Self::load_new`].
    pub fn load_unseen(&self, run: &DataSpec) -> Result<Dataset, DataError> {
        let (Self::Table(source), Some(schema)) = (self, &run.schema) else { return self.load_new(run) };
        crate::table::load_unseen(source, schema)
    }

    /// Returns the files and folders that must exist for the source to load.
    pub fn paths(&self) -> Vec<&Path> {
        match self {
            _ if crate::DatabaseSource::from_source(self).is_some_and(|database| database.is_server()) => {
                Vec::new()
            }
            Self::Table(TableSource { path, test, .. }) | Self::Csv { path, test, .. } => {
                std::iter::once(path).chain(test).map(PathBuf::as_path).collect()
            }
            Self::Text { path, .. } | Self::Folder { path, .. } | Self::Leaf { path, .. } => vec![path],
            _ => self.format().map(ImageSourceReader::path).into_iter().collect(),
        }
    }

    /// Returns whether the source should be read with a schema, because its columns, classes, scaling or
    /// alphabet would otherwise come from local files. A text needs one only if it goes beyond the default
    /// alphabet, so it is read to find out.
    pub fn needs_schema(&self) -> bool {
        match self {
            Self::Text { path, encoding, .. } => {
                TextCorpus::read(path, encoding.as_deref()).is_ok_and(|text| text.schema().is_some())
            }
            _ => self.negotiates_schema(),
        }
    }

    /// Returns whether the source can take part in schema negotiation. A `csv` or Parquet source opts out by
    /// setting `classes`, `mean` or `std`.
    pub fn negotiates_schema(&self) -> bool {
        match self {
            Self::Table(_) | Self::Folder { .. } | Self::Text { .. } | Self::Leaf { .. } => true,
            Self::Csv { classes, mean, std, .. } => classes.is_none() && mean.is_none() && std.is_none(),
            Self::Parquet(files) => files.negotiates_schema(),
            _ => false,
        }
    }

    /// Describes the data of the site `site` for schema negotiation. The result is empty for data that needs
    /// no schema.
    ///
    /// Rare values and sums that could reveal a cell are withheld. A worker uses
    /// [`DescriptionHistory`](crate::DescriptionHistory), which also protects the differences between its
    /// descriptions.
    pub fn describe_for_schema(&self, run: &DataSpec, site: &str) -> Result<Vec<SiteDescription>, DataError> {
        Ok(disclosure::describe_site(self, run, site)?.0)
    }

    /// Describes each of these tables as [`Self::describe_for_schema`] does; `None` for other sources.
    pub fn describe(&self) -> Result<Option<TableDescriptions>, DataError> {
        let Self::Table(source) = self else { return Ok(None) };
        let mut described = TableDescriptions { sites: Vec::new(), notes: Vec::new() };
        let tables = SourceTables::open(source, None)?;
        for Disclosure { site, notes, .. } in tables.disclose(MIN_REPORTED_ROWS, false)? {
            described.notes.extend(Note::render_all(&notes));
            if let SiteDescription::Table(table) = site {
                described.sites.push(table);
            }
        }
        described.notes.extend(Note::render_all(&tables.load_warnings()));
        Ok(Some(described))
    }

    /// Describes a site's folder or Parquet files of images as [`Self::describe_for_schema`] does; `None` for other sources.
    pub fn describe_images(&self, run: &DataSpec, site: &str) -> Result<Option<ImageDescription>, DataError> {
        match disclosure::disclose_images(self, run, site, MIN_REPORTED_ROWS)? {
            Some(Disclosure { site: SiteDescription::Images(images), .. }) => Ok(Some(images)),
            _ => Ok(None),
        }
    }

    /// Input shape and number of classes, with as little reading as the format allows.
    pub fn info(&self, sequence: usize) -> Result<DataInfo, DataError> {
        match self {
            Self::Csv { .. } | Self::Table(_) | Self::Text { .. } | Self::Leaf { .. } => {
                Ok(self.load(Split::Train, sequence)?.info().clone())
            }
            _ => self.with_reader(&DataSpec::default(), ReadTolerance::Strict, |reader| {
                images::info(reader, self.overrides())
            }),
        }
    }

    /// Returns whether the normalisation may have to be measured on the data, because `mean` or `std` is not
    /// configured.
    pub fn measures_normalisation(&self) -> bool {
        let given = self.overrides();
        let others = matches!(self, Self::Csv { .. } | Self::Table(_) | Self::Folder { .. });
        self.format().map_or(others, ImageSourceReader::may_measure)
            && (given.mean.is_none() || given.std.is_none())
    }

    /// Calls `read` with the reader of an image source.
    pub(crate) fn with_reader<T>(
        &self,
        run: &DataSpec,
        tolerance: ReadTolerance,
        read: impl FnOnce(&dyn ImageSourceReader) -> T,
    ) -> T {
        match self {
            Self::Digits { train, test, seed } => {
                read(&digits::SyntheticDigits { train: *train, test: *test, seed: *seed })
            }
            _ => match self.named_images_with(ImageReadOptions {
                tolerance,
                ..ImageReadOptions::new(run, ReadPurpose::Split)
            }) {
                Some(images) => read(&*images),
                None => read(self.format().expect("tables and texts hold no images")),
            },
        }
    }

    /// Returns the reader for an image source that negotiates a schema. CIFAR in Parquet files uses its
    /// published constants instead, unless the run has a schema.
    pub(crate) fn named_images<'a>(
        &'a self,
        run: &'a DataSpec,
        reading: ReadPurpose,
    ) -> Option<Box<dyn NamedClassReader + 'a>> {
        self.named_images_with(ImageReadOptions::new(run, reading))
    }

    fn named_images_with<'a>(&'a self, form: ImageReadOptions<'a>) -> Option<Box<dyn NamedClassReader + 'a>> {
        match self {
            Self::Folder { path, key, size, .. } => Some(Box::new(folder::FolderReader::new(
                path,
                *key,
                ImageReadOptions { size: form.size.or(*size), ..form },
            ))),
            Self::Parquet(files) if form.schema.is_some() || files.cifar().is_none() => {
                Some(Box::new(ParquetImageReader::new(files, form)))
            }
            _ => None,
        }
    }

    /// Converts a `csv` source to a `table` source, for runs with a schema. Columns are then matched by name
    /// and scaled as the schema specifies. Other sources are returned unchanged.
    pub(crate) fn as_table(&self) -> Self {
        let Self::Csv { path, test, label, key, header, .. } = self else { return self.clone() };
        let keys = TableOptions {
            label: Some(label.clone()),
            key: key.clone(),
            header: Some(*header),
            // A `csv` source always has class labels, never regression targets.
            predicts: Some(PredictionTarget::Classes),
            ..TableOptions::default()
        };
        Self::Table(TableSource { path: path.clone(), test: test.clone(), keys })
    }

    pub(crate) fn overrides(&self) -> SourceOverrides<'_> {
        match self {
            Self::Csv { classes, mean, std, .. } => {
                SourceOverrides { classes: *classes, mean: mean.as_deref(), std: std.as_deref() }
            }
            Self::Folder { mean, std, .. } => {
                SourceOverrides { mean: mean.as_deref(), std: std.as_deref(), ..NO_OVERRIDES }
            }
            _ => self.format().map_or(NO_OVERRIDES, ImageSourceReader::overrides),
        }
    }
}
