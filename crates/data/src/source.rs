//! The `[data.NAME]` table of a configuration: where a data set lies and how it is read.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::blank::Tolerance;
use super::dataset::{Dataset, Normalisation};
use super::disclosure::{self, Disclosure};
use super::formats::parquet::Shards;
use super::images::{self, Form, NONE, NamedImages, Overrides, Reader, Reading};
use super::leaf::Leaf;
use super::table::{Described, Predicts, Rows, TableKeys, TableSource, Tables, check_names};
use super::text::{Cut, Text};
use super::{DataError, DataInfo, Split};
use super::{csv, digits, folder, tolerant};
use spec::DataSpec;
use spec::schema::{Agreed, Content, ImageSite, Schema, Site, Size, TextSchema};

/// One entry of a worker's (or the coordinator's) configuration.
///
/// `classes`, `mean` and `std` exist because what is derived from local data may differ between
/// workers: in a federation set them alike everywhere, unless the data set's constants are published
/// ones that Starling knows (MNIST's for IDX; CIFAR's for 32×32 colour images with 10 or 100 classes).
/// Otherwise mean and deviation are measured on the local training split, per channel or feature.
///
/// Augmentation follows the source too: colour images are flipped and cropped, greyscale images (IDX,
/// digits, greyscale Parquet and folders) only cropped, since a mirrored digit or letter is another
/// one; features and text are never augmented.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Source {
    /// See [`crate::formats::cifar_binary`].
    CifarBinary(crate::formats::cifar_binary::CifarBinary),
    /// See [`crate::formats::idx`].
    Idx(crate::formats::idx::Idx),
    /// See [`crate::formats::parquet`].
    Parquet(crate::formats::parquet::Parquet),
    /// A table of numbers with one integer label column.
    Csv {
        /// The training rows.
        path: PathBuf,
        /// The test rows; default: every tenth row of `path`, which training then leaves out.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        test: Option<PathBuf>,
        /// The label column, by name (by number from 0 if there is no header).
        label: String,
        /// A column that names the natural client of each row; it is no feature.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key: Option<String>,
        /// Whether the first line names the columns.
        #[serde(default = "yes")]
        header: bool,
        /// Number of labels; default: the largest training label plus one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        classes: Option<usize>,
        /// Normalisation, one number per feature.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mean: Option<Vec<f32>>,
        /// Normalisation, one number per feature.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        std: Option<Vec<f32>>,
    },
    /// A table as people save it, with words, gaps and dates: columns, classes and scale are the run's schema's.
    Table(TableSource),
    /// A text whose characters are predicted one by one, over the alphabet of the run's schema. Without a schema that
    /// is line feed, printable ASCII, and one number for all else.
    Text {
        /// The file.
        path: PathBuf,
        /// Rule that divides the text among natural clients.
        #[serde(default)]
        key: TextKey,
        /// The text's encoding, e.g. `windows-1251`; default: UTF-8, UTF-16 or Windows-1252, whichever it is.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        encoding: Option<String>,
    },
    /// Image folders: `train/CLASS/*` and `test/CLASS/*` (or `val`), or `CLASS/*`, of which every tenth file (by
    /// name) is for testing. PNG, JPEG, TIFF, BMP, GIF and WebP. The class folder is the natural key.
    Folder {
        /// The folder.
        path: PathBuf,
        /// Meaning of a level of folders more.
        #[serde(default, skip_serializing_if = "FolderKey::is_default")]
        key: FolderKey,
        /// Size to which images are scaled: a side, or rows and columns; default: all have one size.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        size: Option<Size>,
        /// Normalisation, one number per channel.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        mean: Option<Vec<f32>>,
        /// Normalisation, one number per channel.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        std: Option<Vec<f32>>,
    },
    /// A data set in LEAF's form, whose clients are the natural ones: `all_data/*.json`, or `train/*.json` and
    /// `test/*.json`.
    Leaf {
        /// The folder, or one file.
        path: PathBuf,
    },
    /// Digits that are drawn rather than read: 28×28 greyscale, 10 classes, no file needed.
    Digits {
        /// Training images.
        #[serde(default = "default_train")]
        train: usize,
        /// Test images.
        #[serde(default = "default_test")]
        test: usize,
        /// Another seed draws other images of the same distribution.
        #[serde(default)]
        seed: u64,
    },
}

/// Rule that divides a text among natural clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TextKey {
    /// A line `NAME:` after an empty line (or at the start) opens a speech; clients are speakers.
    #[default]
    Speaker,
    /// One stream without keys; lines `NAME:` are text like any other.
    None,
}

/// Meaning of `A/B/*` in a folder of images.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FolderKey {
    /// `A` is a natural client, and `B` a class, if some clients have a class in common.
    #[default]
    Folder,
    /// `A` is a natural client, and `B` a class, in any case.
    Client,
    /// `A` is a class, whose images lie in further folders.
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

impl Default for Source {
    /// The procedural digits: the one source that needs no file.
    fn default() -> Self {
        Self::Digits { train: default_train(), test: default_test(), seed: 0 }
    }
}

/// Training and test split of a data set.
#[derive(Debug, Clone)]
pub struct Both {
    /// Training examples, with the schema by which other files are read like them.
    pub train: Dataset,
    /// Held-out examples.
    pub test: Dataset,
    /// Remarks for the owner on how a schema came about.
    pub notes: Vec<String>,
}

impl Source {
    /// Returns the reader if the source has one of the formats in [`crate::formats`].
    fn format(&self) -> Option<&dyn Reader> {
        match self {
            Self::CifarBinary(format) => Some(format),
            Self::Idx(format) => Some(format),
            Self::Parquet(format) => Some(format),
            _ => None,
        }
    }

    /// Sets the owner's decisions about tables, the encoding of texts, and `key` of folders.
    #[must_use]
    pub fn with_keys(self, keys: &TableKeys) -> Self {
        match self {
            Self::Table(table) => Self::Table(TableSource { keys: keys.clone(), ..table }),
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

    /// Reads one split into memory; `sequence` is the number of characters in a window of text.
    ///
    /// Where a default must be derived from the training split (see the type), loading the test split
    /// reads the training split too.
    pub fn load(&self, split: Split, sequence: usize) -> Result<Dataset, DataError> {
        self.load_as(&DataSpec { sequence, ..DataSpec::default() }, split)
    }

    /// Reads one split as a run has it: by its schema, if there is one, and in its size. [`Self::load_both`] finds the
    /// alphabet that a text wants; this does not.
    pub fn load_as(&self, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        self.check_columns(run)?;
        let content = run.schema.as_ref().map(Schema::content);
        match (self, content) {
            (Self::Table(source), _) => Self::load_table(source, run, split),
            (Self::Leaf { path }, _) => Leaf::read(path)?.split(run, split, path),
            (Self::Csv { .. }, Some(_)) => self.as_table().load_as(run, split),
            (Self::Csv { .. }, None) => csv::load(&self.csv().expect("it is one"), self.overrides(), split),
            (Self::Folder { .. } | Self::Parquet(_), Some(Content::Images(_))) => {
                // The scale of the schema is the run's.
                self.with_reader(run, Tolerance::Strict, |reader| images::load(reader, NONE, split))
            }
            (Self::Text { path, key, encoding }, None) => {
                let cut = Cut { key: *key, split, sequence: run.sequence };
                Text::read(path, encoding.as_deref())?.dataset(&TextSchema::plain(), cut)
            }
            (Self::Text { path, key, encoding }, Some(Content::Text(schema))) => {
                let cut = Cut { key: *key, split, sequence: run.sequence };
                Text::read_for(schema, path, encoding.as_deref())?.dataset(schema, cut)
            }
            (_, Some(_)) => Err(DataError::Config {
                key: "schema",
                value: "that of other data".into(),
                expected: "a schema of tables for tables, of images for folders and Parquet, of text for text, and none for all \
                           else"
                    .into(),
            }),
            (_, None) => self.with_reader(run, Tolerance::Strict, |reader| images::load(reader, self.overrides(), split)),
        }
    }

    fn load_table(source: &TableSource, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        let source = &source.read_for(run);
        let held_out = if split == Split::Test { Tables::open_held_out(source)? } else { None };
        let (tables, schema) = match (held_out, &run.schema) {
            (Some(held_out), Some(schema)) => (held_out, schema.clone()),
            (Some(held_out), None) => (held_out, Tables::open(source)?.agree()?.schema),
            (None, schema) => {
                let tables = Tables::open(source)?;
                let schema = schema.clone().map_or_else(|| Ok(tables.agree()?.schema), Ok::<_, DataError>)?;
                (tables, schema)
            }
        };
        let rows = if source.test.is_some() { Rows::All } else { Rows::Of(split) };
        tables.into_dataset(&schema, rows)
    }

    /// Reads one split for a run with other sites, which must all see the same columns on the same scale.
    ///
    /// # Errors
    /// Also if the run has no schema and a table needs one.
    pub fn load_for(&self, run: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        if let (Self::Table(_), None) = (self, &run.schema) {
            let expected = "`[data.schema]` in the run file: `starling schema` makes it of the sites' tables";
            return Err(DataError::Config {
                key: "schema",
                value: "absent".into(),
                expected: expected.into(),
            });
        }
        self.load_as(run, split)
    }

    /// Checks that a run's schema uses no column that `leave_out`, `use`, `label` or `key` exclude. Opens no file.
    ///
    /// Two cases need the table's header, so they are refused only when it is loaded: a label outside of `use` that is
    /// not the site's default label, and a label that names another column than `label` does.
    ///
    /// # Errors
    /// Names the first excluded column and the key that excludes it.
    pub fn check_columns(&self, spec: &DataSpec) -> Result<(), DataError> {
        match (self.as_table(), spec.schema.as_ref().map(Schema::content)) {
            (Self::Table(source), Some(Content::Table(schema))) => {
                check_names(&source.keys, schema).map_err(DataError::Excluded)
            }
            _ => Ok(()),
        }
    }

    /// Reads one split for a run in which the worker adds the noise.
    ///
    /// In tables, and in images that have a schema, no cell, label or image decides whether loading succeeds, how many
    /// records there are, their order, which are held out, or the values of another record. A record that cannot be used
    /// stays in its position as a blank one ([`Dataset::is_blank`]). [`Dataset::line`] has the details, which must not
    /// leave the site. In the other image formats and in LEAF's files, a record of an unknown class is blank.
    ///
    /// # Errors
    /// If the run has no schema and the data need one, or if the configuration, a header or a file as a whole is wrong.
    pub fn load_tolerant(&self, spec: &DataSpec, split: Split) -> Result<Dataset, DataError> {
        tolerant::load(self, spec, split)
    }

    /// Reads training and test split, once.
    pub fn load_both(&self, run: &DataSpec) -> Result<Both, DataError> {
        if let Self::Leaf { path } = self {
            let mut all = Leaf::read(path)?;
            let schema = run.schema.clone().map_or_else(|| all.schema(run, path), Ok)?;
            let run = DataSpec { schema: Some(schema), ..run.clone() };
            let train = all.split(&run, Split::Train, path)?;
            let test = all.split(&run, Split::Test, path)?;
            return Ok(Both { train, test, notes: Vec::new() });
        }
        let Self::Table(source) = self else {
            let own = match (self, &run.schema) {
                (Self::Text { path, encoding, .. }, None) => Text::read(path, encoding.as_deref())?.schema(),
                _ => None,
            };
            let run = &DataSpec { schema: run.schema.clone().or(own), ..run.clone() };
            let has_form =
                matches!(run.schema.as_ref().map(Schema::content), None | Some(Content::Images(_)));
            if let Some(folder) = self.named_images(run, Reading::Both).filter(|_| has_form) {
                let overrides = if run.schema.is_some() { NONE } else { self.overrides() };
                let train = images::load(&*folder, overrides, Split::Train)?;
                // Held-out images have the scale of the others, which is measured once.
                let Normalisation { mean, std } = train.normalisation().clone();
                let overrides = Overrides { mean: Some(&mean), std: Some(&std), ..overrides };
                let test = images::load(&*folder, overrides, Split::Test)?;
                let own = || Ok(folder.schema_of(train.normalisation())?.into());
                let schema = run.schema.clone().map_or_else(own, Ok::<_, DataError>)?;
                return Ok(Both { train: train.read_by(Some(schema)), test, notes: Vec::new() });
            }
            let train = self.load_as(run, Split::Train)?;
            let test = self.load_as(run, Split::Test)?;
            let schema = run.schema.clone();
            return Ok(Both { train: train.read_by(schema), test, notes: Vec::new() });
        };
        let source = &source.read_for(run);
        let tables = Tables::open(source)?;
        let given = run.schema.clone().map(|schema| Agreed { schema, notes: Vec::new() });
        let Agreed { schema, notes } = given.map_or_else(|| tables.agree(), Ok)?;
        let [train, test] = match Tables::open_held_out(source)? {
            Some(held_out) => {
                [tables.into_dataset(&schema, Rows::All)?, held_out.into_dataset(&schema, Rows::All)?]
            }
            None => tables.into_datasets(&schema, [Split::Train, Split::Test].map(Rows::Of))?,
        };
        Ok(Both { train: train.read_by(Some(schema)), test, notes })
    }

    /// Everything in a file or folder on which nothing was trained, where a schema says how it is read; else the
    /// held-out split.
    pub fn load_new(&self, run: &DataSpec) -> Result<Dataset, DataError> {
        match (self, &run.schema, self.named_images(run, Reading::Untrained)) {
            (Self::Table(source), Some(schema), _) => Tables::open(source)?.into_dataset(schema, Rows::All),
            (_, Some(_), Some(folder)) => images::load(&*folder, NONE, Split::Test),
            _ => self.load_as(run, Split::Test),
        }
    }

    /// Examples that a model with the run's schema was not trained on, as far as the schema tells: of the table that gave
    /// it its scale, and of data with a part of their own for it, what is held out; else everything, as
    /// [`Self::load_new`].
    pub fn load_unseen(&self, run: &DataSpec) -> Result<Dataset, DataError> {
        let (Self::Table(source), Some(schema)) = (self, &run.schema) else { return self.load_new(run) };
        if let Some(held_out) = Tables::open_held_out(source)? {
            return held_out.into_dataset(schema, Rows::All);
        }
        let tables = Tables::open(source)?;
        if !tables.gave_scale_of(schema)? {
            return tables.into_dataset(schema, Rows::All);
        }
        let data = tables.into_dataset(schema, Rows::Of(Split::Test))?;
        let line = data.line().unwrap_or_default();
        let note = "the model was trained on this table: judged by every tenth row, which training left out";
        Ok(data.clone().read_as(format!("{line}; {note}")))
    }

    /// Files and folders that must be there before it can be read.
    pub fn paths(&self) -> Vec<&Path> {
        match self {
            Self::Table(TableSource { path, test, .. }) | Self::Csv { path, test, .. } => {
                std::iter::once(path).chain(test).map(PathBuf::as_path).collect()
            }
            Self::Text { path, .. } | Self::Folder { path, .. } | Self::Leaf { path, .. } => vec![path],
            _ => self.format().map(Reader::path).into_iter().collect(),
        }
    }

    /// Whether a run's schema would change how it is read: its columns, classes, scale or alphabet follow from the file.
    /// Reads a text, which wants one for letters beyond the plain alphabet.
    pub fn wants_schema(&self) -> bool {
        match self {
            Self::Text { path, encoding, .. } => {
                Text::read(path, encoding.as_deref()).is_ok_and(|text| text.schema().is_some())
            }
            _ => self.can_tell(),
        }
    }

    /// Whether it can be described for a run without a schema. An owner who gives `classes`, `mean` or `std` of a `csv`
    /// or of Parquet files has decided.
    pub fn can_tell(&self) -> bool {
        match self {
            Self::Table(_) | Self::Folder { .. } | Self::Text { .. } | Self::Leaf { .. } => true,
            Self::Csv { classes, mean, std, .. } => classes.is_none() && mean.is_none() && std.is_none(),
            Self::Parquet(files) => files.can_tell(),
            _ => false,
        }
    }

    /// Describes the data of the site `site` for other machines; empty for data that need no schema. Rare values and
    /// sums that could reveal a cell are withheld. A worker uses [`DescriptionHistory`](crate::DescriptionHistory), which
    /// also protects the differences between its descriptions.
    pub fn tell(&self, run: &DataSpec, site: &str) -> Result<Vec<Site>, DataError> {
        Ok(disclosure::describe_site(self, run, site)?.0)
    }

    /// Describes each of these tables as [`Self::tell`] does; `None` for other sources.
    pub fn describe(&self) -> Result<Option<Described>, DataError> {
        let Self::Table(source) = self else { return Ok(None) };
        let mut described = Described { sites: Vec::new(), notes: Vec::new() };
        for Disclosure { site, notes, .. } in Tables::open(source)?.disclose()? {
            described.notes.extend(notes);
            if let Site::Table(table) = site {
                described.sites.push(table);
            }
        }
        Ok(Some(described))
    }

    /// Describes a site's folder or Parquet files of images as [`Self::tell`] does; `None` for other sources.
    pub fn describe_images(&self, run: &DataSpec, site: &str) -> Result<Option<ImageSite>, DataError> {
        match disclosure::disclose_images(self, run, site)? {
            Some(Disclosure { site: Site::Images(images), .. }) => Ok(Some(images)),
            _ => Ok(None),
        }
    }

    /// Input shape and number of classes, with as little reading as the format allows.
    pub fn info(&self, sequence: usize) -> Result<DataInfo, DataError> {
        match self {
            Self::Csv { .. } | Self::Table(_) | Self::Text { .. } | Self::Leaf { .. } => {
                Ok(self.load(Split::Train, sequence)?.info().clone())
            }
            _ => self.with_reader(&DataSpec::default(), Tolerance::Strict, |reader| {
                images::info(reader, self.overrides())
            }),
        }
    }

    /// Whether `mean` and `std` are missing where they may have to be measured on the data.
    pub fn measures(&self) -> bool {
        let given = self.overrides();
        let others = matches!(self, Self::Csv { .. } | Self::Table(_) | Self::Folder { .. });
        self.format().map_or(others, Reader::may_measure) && (given.mean.is_none() || given.std.is_none())
    }

    /// Lends the reader of a source of images.
    pub(crate) fn with_reader<T>(
        &self,
        run: &DataSpec,
        tolerance: Tolerance,
        read: impl FnOnce(&dyn Reader) -> T,
    ) -> T {
        match self {
            Self::Digits { train, test, seed } => {
                read(&digits::Digits { train: *train, test: *test, seed: *seed })
            }
            _ => match self.named_images_with(Form { tolerance, ..Form::of(run, Reading::Split) }) {
                Some(images) => read(&*images),
                None => read(self.format().expect("tables and texts hold no images")),
            },
        }
    }

    /// The reader of images for which sites agree on a schema; CIFAR has its published constants unless the run has one.
    pub(crate) fn named_images<'a>(
        &'a self,
        run: &'a DataSpec,
        reading: Reading,
    ) -> Option<Box<dyn NamedImages + 'a>> {
        self.named_images_with(Form::of(run, reading))
    }

    fn named_images_with<'a>(&'a self, form: Form<'a>) -> Option<Box<dyn NamedImages + 'a>> {
        match self {
            Self::Folder { path, key, size, .. } => {
                Some(Box::new(folder::Folder::new(path, *key, Form { size: form.size.or(*size), ..form })))
            }
            Self::Parquet(files) if form.schema.is_some() || files.cifar().is_none() => {
                Some(Box::new(Shards::new(files, form)))
            }
            _ => None,
        }
    }

    fn csv(&self) -> Option<csv::Table<'_>> {
        let Self::Csv { path, test, label, key, header, .. } = self else { return None };
        Some(csv::Table { path, test: test.as_deref(), label, key: key.as_deref(), header: *header })
    }

    /// Converts a CSV source for runs with a schema: columns are found by name, and the scale is the
    /// schema's.
    pub(crate) fn as_table(&self) -> Self {
        let Self::Csv { path, test, label, key, header, .. } = self else { return self.clone() };
        let keys = TableKeys {
            label: Some(label.clone()),
            key: key.clone(),
            header: Some(*header),
            // Whole numbers in the label of this kind of table are classes.
            predicts: Some(Predicts::Classes),
            ..TableKeys::default()
        };
        Self::Table(TableSource { path: path.clone(), test: test.clone(), keys })
    }

    pub(crate) fn overrides(&self) -> Overrides<'_> {
        match self {
            Self::Csv { classes, mean, std, .. } => {
                Overrides { classes: *classes, mean: mean.as_deref(), std: std.as_deref() }
            }
            Self::Folder { mean, std, .. } => {
                Overrides { mean: mean.as_deref(), std: std.as_deref(), ..NONE }
            }
            _ => self.format().map_or(NONE, Reader::overrides),
        }
    }
}
