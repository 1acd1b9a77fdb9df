//! Tables in a folder: those of a data set's splits, as Hugging Face and competitions publish them, or one for each client.

use crate::{DataError, Split, folder};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Endings of files that are tables, in a folder of them.
pub(crate) const ENDINGS: [&str; 9] = ["csv", "tsv", "gz", "xlsx", "xls", "xlsb", "ods", "tab", "parquet"];

/// Files of a folder that are tables by their ending. Parquet files beside others are copies of them.
pub(crate) fn files(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    let is_table = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let ending = name.rsplit_once('.').map_or("", |(_, ending)| ending);
        path.is_file() && !name.starts_with(['.', '~']) && ENDINGS.contains(&ending)
    };
    let tables = folder::entries(folder)?.into_iter().filter(is_table);
    let (parquet, others): (Vec<_>, Vec<_>) = tables.partition(|path| is_parquet(path));
    Ok(if others.is_empty() { parquet } else { others })
}

/// Tells whether a file is called like one in Parquet.
pub(crate) fn is_parquet(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("parquet"))
}

/// Name of a file without its ending.
pub(crate) fn stem(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// Name of a file as that of a split: `Train.csv.gz` and `train-00000-of-00002.parquet` are called `train`.
fn split_name(path: &Path) -> String {
    let name = stem(Path::new(&stem(path))).to_lowercase();
    shard_of(path).and(name.split('-').next()).unwrap_or(&name).to_owned()
}

/// Number of a file that is called like a shard, and that of all shards of its split.
fn shard_of(path: &Path) -> Option<(usize, usize)> {
    match stem(Path::new(&stem(path))).split('-').collect::<Vec<_>>()[..] {
        [_, number, "of", all, ..] => number.parse().ok().zip(all.parse().ok()),
        _ => None,
    }
}

/// Counts the shards of a split that are not among its files.
///
/// # Errors
/// Fails if the files are not of one division, so that rows would be read twice.
pub(super) fn missing_shards(files: &[PathBuf]) -> Result<usize, DataError> {
    let all = files.first().and_then(|first| shard_of(first)).map_or(1, |(_, all)| all);
    let mut numbers = BTreeSet::new();
    for file in files {
        let (number, of) = shard_of(file).unwrap_or((0, 1));
        if of != all || !numbers.insert(number) {
            let problem = format!("repeats rows of {}", files[0].display());
            return Err(DataError::malformed(file, problem, "the shards of one version of a split"));
        }
    }
    Ok(all.saturating_sub(files.len()))
}

/// Tables or folders of which each is called like a split.
pub(crate) struct SplitTables(BTreeMap<String, Vec<PathBuf>>);

impl SplitTables {
    /// Groups them by their split; `None` unless they are such, and only Parquet files share a split.
    pub(crate) fn of(parts: &[PathBuf]) -> Option<Self> {
        let mut splits = BTreeMap::<String, Vec<PathBuf>>::new();
        for part in parts {
            splits.entry(split_name(part)).or_default().push(part.clone());
        }
        let is_split = |name: &str| name == "train" || folder::HELD_OUT.contains(&name);
        let is_one = |parts: &[PathBuf]| parts.len() == 1 || parts.iter().all(|part| is_parquet(part));
        splits.iter().all(|(name, parts)| is_split(name) && is_one(parts)).then_some(Self(splits))
    }

    /// Name and parts of a split; of several that are held out the first in [`folder::HELD_OUT`].
    pub(crate) fn find(&self, split: Split) -> Option<(&'static str, &[PathBuf])> {
        let names: &[&'static str] = if split == Split::Train { &["train"] } else { &folder::HELD_OUT };
        names.iter().find_map(|name| Some((*name, self.0.get(*name)?.as_slice())))
    }

    /// Names of the splits that [`Self::find`] never gives.
    pub(super) fn unused(&self) -> Vec<&'static str> {
        folder::HELD_OUT.into_iter().filter(|name| self.0.contains_key(*name)).skip(1).collect()
    }
}

/// Tables of a folder with the name of their client: one for each, or a folder of them for each.
pub(super) fn clients(folder: &Path) -> Result<Vec<(String, PathBuf)>, DataError> {
    let here = files(folder)?;
    refuse_divided(folder, &here)?;
    if !here.is_empty() {
        return Ok(here.into_iter().map(|path| (stem(&path), path)).collect());
    }
    let names = folder::folders(folder)?;
    let mut all = Vec::new();
    refuse_divided(folder, &names.iter().map(|name| folder.join(name)).collect::<Vec<_>>())?;
    for name in names {
        let own = files(&folder.join(&name))?;
        refuse_divided(&folder.join(&name), &own)?;
        all.extend(own.into_iter().map(|path| (name.clone(), path)));
    }
    Ok(all)
}

/// Refuses `train` beside a held-out table or folder where each is a client's: both would be trained on.
fn refuse_divided(folder: &Path, parts: &[PathBuf]) -> Result<(), DataError> {
    let names: Vec<String> = parts.iter().map(|part| split_name(part)).collect();
    let held_out = names.iter().find(|name| folder::HELD_OUT.contains(&name.as_str()));
    let (Some(held_out), true) = (held_out, names.iter().any(|name| name == "train")) else {
        return Ok(());
    };
    let problem = format!("`train` and `{held_out}` where the tables of clients are");
    let expected = "no other table beside those of the splits (a worker's file names their folder as `path` and as \
                    `test`), or of several clients only `train/CLIENT.csv` and `test/CLIENT.csv`";
    Err(DataError::malformed(folder, problem, expected))
}
