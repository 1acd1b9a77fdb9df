//! Checks that a data set can be read, for `doctor` and for a coordinator's readiness.

use data::{DataInfo, DataSource, Split};
use platform::sync::lock;
use spec::{DataSpec, PredictionTarget};
use std::{
    collections::BTreeMap,
    fs,
    sync::Mutex,
    time::{Duration, Instant, SystemTime},
};

/// Text sequence length. Any value works for checking the shape.
const SEQUENCE: usize = 80;
/// The time after which an unreadable data set is read again, although its files have not changed.
const RETRY: Duration = Duration::from_secs(30);

/// The outcome of reading a data set.
#[derive(Debug, Clone)]
pub(crate) enum DataCheck {
    /// Holds a description of the data.
    Readable(String),
    /// The table is readable once a run file sets `data.predicts`. Holds the error without that key.
    NeedsPredictionType(String),
    Unreadable(String),
}

impl DataCheck {
    pub(crate) fn run(source: &DataSource) -> Self {
        let summary = |data: &data::Dataset| data.summary().unwrap_or_default().to_owned();
        let found = match source {
            DataSource::Table(_) => source.load(Split::Train, SEQUENCE).map(|data| summary(&data)),
            DataSource::Text { .. } => {
                source.load_both(&DataSpec::default()).map(|both| summary(&both.train))
            }
            _ => source.info(SEQUENCE).map(|info| describe_shape(&info)),
        };
        let with_number = DataSpec { predicts: Some(PredictionTarget::Number), ..DataSpec::default() };
        match found {
            // Reading the training split does not open a separate held-out file.
            Ok(found) => unopenable(source).map_or(Self::Readable(found), Self::Unreadable),
            Err(error)
                if matches!(source, DataSource::Table(_)) && source.load_both(&with_number).is_ok() =>
            {
                Self::NeedsPredictionType(error.to_string())
            }
            Err(error) => Self::Unreadable(error.to_string()),
        }
    }
}

/// Describes a table's held-out file if it is missing or cannot be opened.
fn unopenable(source: &DataSource) -> Option<String> {
    let DataSource::Table(data::TableSource { test: Some(test), .. }) = source else { return None };
    let error = source.paths().contains(&test.as_path()).then(|| fs::File::open(test).err())??;
    (!test.is_dir()).then(|| format!("{}: {error}", test.display()))
}

fn describe_shape(info: &DataInfo) -> String {
    match info {
        DataInfo::Images { channels, height, width, classes } => {
            format!("images of {channels} × {height} × {width}, {classes} classes")
        }
        DataInfo::Features { dimension, classes } => format!("{dimension} features, {classes} classes"),
        DataInfo::Quantity { dimension } => format!("{dimension} features, a number to predict"),
        DataInfo::Text { vocabulary, .. } => format!("text of {vocabulary} characters"),
    }
}

/// The size, modification time and permissions of each of a data set's paths that exists.
type FileStates = Vec<Option<(u64, Option<SystemTime>, fs::Permissions)>>;

/// Repeats a check only when its outcome may have changed, because it reads the whole data set.
#[derive(Debug, Default)]
pub(crate) struct DataCheckCache(Mutex<BTreeMap<String, (FileStates, Instant, DataCheck)>>);

impl DataCheckCache {
    pub(crate) fn check(&self, name: &str, source: &DataSource) -> DataCheck {
        let state =
            |path| fs::metadata(path).ok().map(|file| (file.len(), file.modified().ok(), file.permissions()));
        let files: FileStates = source.paths().into_iter().map(state).collect();
        let mut known = lock(&self.0);
        if let Some((earlier, at, found)) = known.get(name)
            && *earlier == files
            && (!matches!(found, DataCheck::Unreadable(_)) || at.elapsed() < RETRY)
        {
            return found.clone();
        }
        let found = DataCheck::run(source);
        known.insert(name.to_owned(), (files, Instant::now(), found.clone()));
        found
    }
}
