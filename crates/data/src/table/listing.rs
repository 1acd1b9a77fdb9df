//! Finds the tables in a folder. They are either the splits of one data set, as published on Hugging Face or
//! by competitions, or one table per client.

use super::TableSource;
use crate::{DataError, Split, folder};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Extensions of the files in a folder that are treated as tables.
pub(crate) const ENDINGS: [&str; 9] = ["csv", "tsv", "gz", "xlsx", "xls", "xlsb", "ods", "tab", "parquet"];

/// The files of one table.
#[derive(Debug)]
pub(super) struct TableFiles {
    /// The file, or a pattern for its shards, for messages.
    pub(super) path: PathBuf,
    /// The name of the table's client or split.
    pub(super) name: String,
    /// One file, or the shards of a Parquet table.
    pub(super) files: Vec<PathBuf>,
    /// Notes for the data owner.
    pub(super) notes: Vec<String>,
}

/// Finds the tables at `path`, which is the source's `test` if `held_out` is set, and otherwise its `path`.
pub(super) fn locate(
    source: &TableSource,
    path: &Path,
    held_out: bool,
) -> Result<Vec<TableFiles>, DataError> {
    if let Some(table) = locate_split(source, path, held_out)? {
        return Ok(vec![table]);
    }
    let files = if path.is_dir() { clients(path)? } else { vec![(stem(path), path.to_owned())] };
    if files.is_empty() {
        return Err(DataError::missing(path, format!("a table (.{})", ENDINGS.join(", ."))));
    }
    let table = |(name, path): (String, PathBuf)| TableFiles {
        files: vec![path.clone()],
        path,
        name,
        notes: Vec::new(),
    };
    Ok(files.into_iter().map(table).collect())
}

/// Finds one split in a folder whose tables are all named after splits. Returns `None` for any other path.
fn locate_split(
    source: &TableSource,
    folder: &Path,
    held_out: bool,
) -> Result<Option<TableFiles>, DataError> {
    let tables = if folder.is_dir() { files(folder)? } else { Vec::new() };
    // If `test` is not configured, a held-out table in the folder would be silently ignored.
    let splits = SplitTables::from_paths(&tables)
        .filter(|splits| source.test.is_some() || splits.find(Split::Test).is_none());
    let split = if held_out { Split::Test } else { Split::Train };
    let Some(splits) = &splits else { return Ok(None) };
    let Some((name, files)) = splits.find(split) else {
        let is_both = !tables.is_empty() && source.test.as_ref() == Some(&source.path);
        let wanted = if held_out { "a table `test` or `validation`" } else { "a table `train`" };
        return if is_both { Err(DataError::missing(folder, wanted)) } else { Ok(None) };
    };
    let missing = missing_shards(files)?;
    let path = if let [only] = files { only.clone() } else { folder.join(format!("{name}-*.parquet")) };
    let mut notes = Vec::new();
    if missing > 0 {
        notes.push(format!("warning: {missing} of {} shards are not there", missing + files.len()));
    }
    notes.extend(splits.unused().iter().map(|name| format!("the split {name} is not read")));
    Ok(Some(TableFiles { path, name: name.to_owned(), files: files.to_vec(), notes }))
}

/// Lists the table files in a folder. Parquet files are ignored if there are other tables, because they are
/// assumed to be copies.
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

/// Returns whether a path has the extension `.parquet`.
pub(crate) fn is_parquet(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending.eq_ignore_ascii_case("parquet"))
}

/// Returns a file's name without its extension.
pub(crate) fn stem(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the split that a file name refers to. Both `Train.csv.gz` and `train-00000-of-00002.parquet` give
/// `train`.
fn split_name(path: &Path) -> String {
    let name = stem(Path::new(&stem(path))).to_lowercase();
    shard_of(path).and(name.split('-').next()).unwrap_or(&name).to_owned()
}

/// Parses the shard index and shard count from a name like `train-00000-of-00002`.
fn shard_of(path: &Path) -> Option<(usize, usize)> {
    match stem(Path::new(&stem(path))).split('-').collect::<Vec<_>>()[..] {
        [_, number, "of", all, ..] => number.parse().ok().zip(all.parse().ok()),
        _ => None,
    }
}

/// Counts the shards of a split that are missing from `files`.
///
/// # Errors
/// Fails if the files come from different shardings, because rows would then be read twice.
fn missing_shards(files: &[PathBuf]) -> Result<usize, DataError> {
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

/// Tables or folders grouped by the split that they are named after.
pub(crate) struct SplitTables(BTreeMap<String, Vec<PathBuf>>);

impl SplitTables {
    /// Groups paths by split. Returns `None` if a path is not named after a split, or if a split has several
    /// files that are not all Parquet.
    pub(crate) fn from_paths(parts: &[PathBuf]) -> Option<Self> {
        let mut splits = BTreeMap::<String, Vec<PathBuf>>::new();
        for part in parts {
            splits.entry(split_name(part)).or_default().push(part.clone());
        }
        let is_split = |name: &str| name == "train" || folder::HELD_OUT.contains(&name);
        let is_one = |parts: &[PathBuf]| parts.len() == 1 || parts.iter().all(|part| is_parquet(part));
        splits.iter().all(|(name, parts)| is_split(name) && is_one(parts)).then_some(Self(splits))
    }

    /// Returns the name and files of a split. Of several held-out splits, the first in [`folder::HELD_OUT`]
    /// is used.
    pub(crate) fn find(&self, split: Split) -> Option<(&'static str, &[PathBuf])> {
        let names: &[&'static str] = if split == Split::Train { &["train"] } else { &folder::HELD_OUT };
        names.iter().find_map(|name| Some((*name, self.0.get(*name)?.as_slice())))
    }

    /// Returns the names of the held-out splits that [`Self::find`] ignores.
    fn unused(&self) -> Vec<&'static str> {
        folder::HELD_OUT.into_iter().filter(|name| self.0.contains_key(*name)).skip(1).collect()
    }
}

/// Lists a folder's tables with their client names. Each client has either one table or a subfolder of
/// tables.
fn clients(folder: &Path) -> Result<Vec<(String, PathBuf)>, DataError> {
    let here = files(folder)?;
    reject_split_names(folder, &here)?;
    if !here.is_empty() {
        return Ok(here.into_iter().map(|path| (stem(&path), path)).collect());
    }
    let names = folder::folders(folder)?;
    let mut all = Vec::new();
    reject_split_names(folder, &names.iter().map(|name| folder.join(name)).collect::<Vec<_>>())?;
    for name in names {
        let own = files(&folder.join(&name))?;
        reject_split_names(&folder.join(&name), &own)?;
        all.extend(own.into_iter().map(|path| (name.clone(), path)));
    }
    Ok(all)
}

/// Rejects `train` next to a held-out table or folder where clients are expected, because both would be used
/// for training.
fn reject_split_names(folder: &Path, parts: &[PathBuf]) -> Result<(), DataError> {
    let names: Vec<String> = parts.iter().map(|part| split_name(part)).collect();
    let held_out = names.iter().find(|name| folder::HELD_OUT.contains(&name.as_str()));
    let (Some(held_out), true) = (held_out, names.iter().any(|name| name == "train")) else {
        return Ok(());
    };
    let problem = format!("found `train` and `{held_out}` among the clients' tables");
    let expected = "only the tables of the splits (set `path` and `test` to their folder in a worker's \
                    configuration), or, for several clients, only `train/CLIENT.csv` and `test/CLIENT.csv`";
    Err(DataError::malformed(folder, problem, expected))
}
