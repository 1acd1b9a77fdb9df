//! Reads a data set as a run would, to find out what the files for it must say.

use super::{
    SharedArgs,
    texts::{TextSurvey, TextTask},
};
use crate::inputs::column_list::ColumnList;
use causes::{Code, CommandError, FailureCode, Note};
use data::{ColumnType, DataError, DataInfo, DataSource, Dataset, TrainTestSplit};
use spec::{
    DataSpec, PredictionTarget,
    aliases::CONFIGURATION,
    schema::{ImageSize, Schema, SchemaContent, is_same_name},
};

/// The side in pixels to which large or unequal images are scaled. The first dense layer grows with its square.
const IMAGE_SIDE: u16 = 64;

/// The most whole numbers in a target that could just as well be class codes.
const MOST_CLASSES: usize = 50;

/// A table with fewer rows may have no class or input with enough people to describe it.
const SMALL_CENTRE: usize = 20;

/// What reading a data set has shown.
pub(super) struct Inspection {
    /// The name by which runs refer to the data set.
    pub(super) name: String,
    /// The source, with an absolute path.
    pub(super) source: DataSource,
    pub(super) info: DataInfo,
    /// The column that is predicted, for a table.
    pub(super) target: Option<String>,
    /// The input columns of a table.
    pub(super) inputs: Vec<String>,
    /// The columns of a table that seem to identify records.
    pub(super) identifiers: Vec<String>,
    /// The side in pixels to which images must be scaled.
    pub(super) size: Option<u16>,
    /// The number of training examples.
    pub(super) examples: usize,
    /// The number of named sites in the data, or 1.
    pub(super) sites: usize,
    /// Whether each run chooses the column to predict.
    pub(super) is_target_open: bool,
    /// The columns of a table of texts.
    pub(super) texts: Option<TextTask>,
    /// The classes of images or texts, each with its number of records.
    pub(super) classes: Vec<(String, usize)>,
    /// The significant bits of an image's samples.
    pub(super) bits: u8,
    pub(super) summary: Vec<Note>,
    pub(super) notes: Vec<Note>,
}

impl Inspection {
    /// Loads the data. `size` is the side of images, if the user chose one.
    pub(super) fn new(args: &SharedArgs, size: Option<u16>) -> Result<Self, CommandError> {
        Self::load(args, size, None)
    }

    /// Reads a table as one of texts if `is_requested`, or if it has texts and nothing else to learn from. Otherwise returns
    /// the result of `ordinary`.
    pub(super) fn with_texts(
        args: &SharedArgs,
        is_requested: bool,
        ordinary: impl FnOnce() -> Result<Self, CommandError>,
    ) -> Result<Self, CommandError> {
        let (name, DataSource::Table(mut table)) = detect(args)? else { return ordinary() };
        let survey = if is_requested {
            TextSurvey::read(&table)?
        } else {
            let found = ordinary();
            // A column of texts may have been taken for the label.
            let is_usable = |data: &Self| !matches!(data.info, DataInfo::Features { classes, .. } if 2 * classes > data.examples);
            let guessed = found.as_ref().is_ok_and(|data| data.is_target_open).then(|| Self::new(args, None));
            if guessed.as_ref().unwrap_or(&found).as_ref().is_ok_and(is_usable) {
                return found;
            }
            let lacks_inputs = || {
                let loaded = DataSource::Table(table.clone()).load_both(&DataSpec::default());
                matches!(loaded, Err(DataError::Table { refusal, .. }) if refusal.key == "use")
            };
            match TextSurvey::read(&table) {
                Ok(survey) if survey.has_prose() && (survey.is_mostly_prose() || lacks_inputs()) => survey,
                _ => return found,
            }
        };
        let (examples, sites) = (survey.rows, survey.sites);
        let mut texts = survey.into_task()?;
        let keys = &mut table.keys;
        (keys.only, keys.label) = (vec![texts.text.clone()], Some(texts.label.clone()));
        // Built-in models must not read recurring texts as categories.
        keys.types.insert(texts.text.clone(), ColumnType::Text);
        keys.header = keys.header.or(texts.has_header.then_some(true));
        let classes = std::mem::take(&mut texts.classes);
        let summary = format!(
            "{examples} records, with the text in `{}` and {} classes in `{}`",
            texts.text,
            classes.len(),
            texts.label
        );
        Ok(Self {
            inputs: Vec::new(),
            name: args.dataset.as_ref().map_or_else(|| dataset_name(&name), ToString::to_string),
            source: DataSource::Table(table),
            info: DataInfo::Features { dimension: 1, classes: classes.len() },
            target: Some(texts.label.clone()),
            identifiers: Vec::new(),
            size: None,
            examples,
            sites,
            is_target_open: false,
            classes,
            bits: 8,
            summary: vec![Note::remark(summary)],
            notes: std::mem::take(&mut texts.notes),
            texts: Some(texts),
        })
    }

    /// Like [`Self::new`], but reads a target of many whole numbers as a quantity instead of asking.
    pub(super) fn for_run(args: &SharedArgs, size: Option<u16>) -> Result<Self, CommandError> {
        Self::new(args, size).or_else(|error| {
            let has_many = |data: &Self| matches!(data.info, DataInfo::Features { classes, .. } if classes > MOST_CLASSES);
            let as_classes = Self::load(args, size, Some(PredictionTarget::Classes)).ok();
            if as_classes.as_ref().is_some_and(|data| !has_many(data)) {
                return Err(error);
            }
            let mut data = Self::load(args, size, Some(PredictionTarget::Number)).map_err(|_| error)?;
            // One site's target may have only whole numbers where the others have fractions.
            if as_classes.is_none() {
                return Ok(data);
            }
            let text = format!(
                "the target has more than {MOST_CLASSES} whole numbers, and is read as a quantity; if they are class codes, add \
                 `--read predicts=classes`"
            );
            data.notes.push(Note::warning(Code::DoubtfulType, text).in_columns(&data.target));
            Ok(data)
        })
    }

    /// Like [`Self::new`], for a table of which each run chooses the column to predict.
    pub(super) fn without_target(args: &SharedArgs) -> Result<Self, CommandError> {
        let (name, source) = detect(args)?;
        let DataSource::Table(table) = &source else { return Self::new(args, None) };
        if table.keys.label.is_some() {
            return Self::new(args, None);
        }
        Self::from_survey(&name, source.clone(), table)
    }

    /// Like [`Self::new`] for a site. A small centre cannot train, but can take part in analyses with pooled counts.
    pub(super) fn for_site(args: &SharedArgs) -> Result<Self, CommandError> {
        Self::new(args, None).or_else(|error| {
            let (name, source) = detect(args)?;
            let DataSource::Table(table) = &source else { return Err(error) };
            let has_label = |list: ColumnList| {
                let is_listed = |label: &String| list.columns.iter().any(|it| is_same_name(&it.facts.name, label));
                table.keys.label.as_ref().is_none_or(is_listed)
            };
            let small = Self::from_survey(&name, source.clone(), table).ok();
            let small = small.filter(|data| data.examples < SMALL_CENTRE && ColumnList::new(&source).is_ok_and(has_label));
            let mut data = small.ok_or(error)?;
            let text = "the table is too small for training, but can take part in masked analyses with pooled counts";
            data.notes.push(Note::remark(text));
            let name = args.dataset.as_ref().map_or(data.name, ToString::to_string);
            Ok(Self { name, target: table.keys.label.clone(), is_target_open: table.keys.label.is_none(), ..data })
        })
    }

    fn from_survey(name: &str, source: DataSource, table: &data::TableSource) -> Result<Self, CommandError> {
        let data::table::diagnostics::survey::TableSurvey { rows, columns, identifiers, notes, .. } =
            data::table::diagnostics::survey::survey(table).map_err(|error| unreadable(&error))?;
        Ok(Self {
            name: dataset_name(name),
            info: DataInfo::Quantity { dimension: columns },
            target: None,
            inputs: Vec::new(),
            identifiers,
            size: None,
            examples: rows,
            sites: 1,
            is_target_open: true,
            texts: None,
            classes: Vec::new(),
            bits: 8,
            summary: vec![Note::remark(format!("{rows} rows, {columns} columns"))],
            notes,
            source,
        })
    }

    fn load(
        args: &SharedArgs,
        size: Option<u16>,
        predicts: Option<PredictionTarget>,
    ) -> Result<Self, CommandError> {
        let (name, mut source) = detect(args)?;
        if let DataSource::Table(table) = &mut source {
            table.keys.predicts = table.keys.predicts.or(predicts);
        }
        let is_scalable = matches!(source, DataSource::Folder { .. } | DataSource::Parquet(_));
        if size.is_some() && !is_scalable {
            return Err(CommandError::usage(
                "--size is only for images in folders or Parquet files; leave it out",
            ));
        }
        let load = |size: Option<u16>| {
            let run = DataSpec { size: size.map(ImageSize::Square), ..DataSpec::default() };
            source.load_both(&run).map(|split| (split, size))
        };
        let loaded = if is_scalable && size.is_none() {
            let is_small = matches!(source.info(0), Ok(DataInfo::Images { height, width, .. })
                if height.max(width) <= usize::from(IMAGE_SIDE));
            // Images of different sizes load only with a common size. Any other problem fails both attempts.
            is_small.then(|| load(None).ok()).flatten().map_or_else(|| load(Some(IMAGE_SIDE)), Ok)
        } else {
            load(size)
        };
        let (TrainTestSplit { train, .. }, size) = loaded.map_err(|error| unreadable(&error))?;
        let table = if let DataSource::Table(table) = &source { Some(table) } else { None };
        let identifiers = table.map(data::TableSource::identifier_columns).transpose();
        let (classes, bits) = match train.schema().map(Schema::content) {
            Some(SchemaContent::Images(images)) => {
                (images.classes.iter().cloned().zip(train.class_histogram()).collect(), images.bits)
            }
            _ => (Vec::new(), 8),
        };
        let has_sites = table.is_some() || data::table::has_several_sites(&source);
        Ok(Self {
            name: args.dataset.as_ref().map_or_else(|| dataset_name(&name), ToString::to_string),
            texts: None,
            classes,
            bits,
            info: train.info().clone(),
            target: table.and(train.schema()).map(Schema::predicts).map(str::to_owned),
            inputs: match train.schema().map(Schema::content) {
                Some(SchemaContent::Table(table)) => table.columns.iter().map(|it| it.name.clone()).collect(),
                _ => Vec::new(),
            },
            identifiers: identifiers.map_err(|error| unreadable(&error))?.unwrap_or_default(),
            size,
            examples: train.len(),
            sites: train.keys().filter(|_| has_sites).map_or(1, |keys| keys.names.len()),
            is_target_open: false,
            summary: summary(&train),
            notes: train.schema_notes().to_vec(),
            source,
        })
    }

    /// Names the data set as the sites do, if the user has signed in with an invitation and has given no name.
    pub(super) fn adopt_invited_name(&mut self, args: &SharedArgs) {
        let invited = args.dataset.is_none().then(crate::client::sign_in::invited_dataset).flatten();
        if let Some(name) = invited.filter(|name| name.as_str() != self.name) {
            let text = format!(
                "the data set is called `{name}`, as in your invitation; --dataset gives another name"
            );
            self.notes.push(Note::remark(text));
            self.name = name.to_string();
        }
    }

    /// Describes the data again, after columns were excluded.
    pub(super) fn update(&mut self, source: &DataSource) {
        if let Ok(TrainTestSplit { train, .. }) = source.load_both(&DataSpec::default()) {
            self.summary = summary(&train);
            self.notes = train.schema_notes().to_vec();
        }
    }

    /// Returns a target that is only a guess, and that a preset would not list.
    pub(super) fn doubtful_target(&self) -> Result<Option<String>, DataError> {
        let mut source = self.source.clone();
        if let DataSource::Table(table) = &mut source
            && self.texts.as_ref().is_some_and(|texts| texts.is_label_guessed)
        {
            (table.keys.label, table.keys.only) = (None, Vec::new());
        }
        let is_guess = matches!(&source, DataSource::Table(table) if table.keys.label.is_none());
        let Some(guess) = self.target.clone().filter(|_| is_guess) else { return Ok(None) };
        let list = ColumnList::new(&source)?;
        let is_left_out =
            list.columns.iter().any(|column| column.facts.name == guess && column.left_out.is_some());
        Ok(is_left_out.then_some(guess))
    }

    pub(super) fn task(&self) -> &'static str {
        match self.info {
            _ if self.is_target_open => "chosen by each run",
            DataInfo::Images { .. } | DataInfo::Features { .. } => "classification",
            DataInfo::Quantity { .. } => "regression",
            DataInfo::Text { .. } => "next-character prediction",
        }
    }
}

fn summary(train: &Dataset) -> Vec<Note> {
    match train.summary_notes() {
        [] => vec![Note::remark(format!("{} examples", train.len()))],
        notes => notes.to_vec(),
    }
}

/// Detects the format and applies the reading options. An option that the format ignores is an error.
fn detect(args: &SharedArgs) -> Result<(String, DataSource), CommandError> {
    let given = args.data.display();
    // A worker may start in another folder. Links are kept, because a site may point one at each new export.
    let path = std::fs::metadata(&args.data)
        .and_then(|_| std::path::absolute(&args.data))
        .map_err(|error| CommandError::new(FailureCode::NotFound, format!("{given}: {error}")))?;
    let (name, source) = data::detect(&path).map_err(|error| unreadable(&error))?;
    let mut keys = args.reading.keys()?;
    if let DataSource::Table(_) = source {
        if args.target.is_some() && keys.label.is_some() {
            return Err(CommandError::usage(
                "--target and `--read label` both name the target; give only one",
            ));
        }
        keys.label = keys.label.or_else(|| args.target.clone());
        return Ok((name, source.with_keys(&keys).with_exact_codes()));
    }
    let is_used = |key: &str| match source {
        DataSource::Text { .. } => key == "encoding",
        DataSource::Folder { .. } => key == "key" && matches!(keys.key.as_deref(), Some("none" | "client")),
        _ => false,
    };
    let options = args.reading.table()?;
    let unused = options.keys().find(|key| !is_used(key));
    let unused = unused.map(|key| format!("--read {}", CONFIGURATION.standard_name(key)));
    match args.target.as_ref().map(|_| "--target".to_owned()).or(unused) {
        Some(flag) => Err(CommandError::usage(format!("{flag}: {given} is not a table; leave this out"))),
        None => Ok((name, source.with_keys(&keys))),
    }
}

/// Describes a failure to read. The readers name configuration keys, so this adds how to set them here.
pub(super) fn unreadable(error: &DataError) -> CommandError {
    let advice = match error {
        DataError::Table { refusal, .. } => match refusal.key {
            "label" => "\nName the column to predict with --target COLUMN.",
            "predicts" => "\nAdd `--read predicts=classes` or `--read predicts=number`.",
            "use" => {
                "\nIf the inputs are free text, use a pretrained model: give `init run` --model pretrained, and `init site` --base NAME."
            }
            // These are categories of error, for which no option helps.
            "damaged" | "path" | "size" => "",
            _ => "\nSet a reading option with --read KEY=VALUE.",
        },
        _ => "",
    };
    CommandError::new(FailureCode::Data, format!("{error}{advice}"))
}

/// Reduces a file's name to one that a run and a data set may have.
fn dataset_name(file: &str) -> String {
    let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    let name: String = words.collect::<Vec<_>>().join("-").chars().take(32).collect();
    if name.is_empty() { "data".to_owned() } else { name }
}
