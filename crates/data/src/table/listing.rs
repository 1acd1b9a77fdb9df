//! Tables in a folder: those of a data set's splits, as Hugging Face and competitions publish them, or one for each client.

use super::TableSource;
use crate::{DataError, Split, folder};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Endings of files that are tables, in a folder of them.
pub(crate) const ENDINGS: [&str; 9] = ["csv", "tsv", "gz", "xlsx", "xls", "xlsb", "ods", "tab", "parquet"];

/// The files of one table.
#[derive(Debug)]
pub(super) struct TableFiles {
    /// The file, or a pattern for its shards, for messages.
    pub(super) path: PathBuf,
    /// Name of the table among others.
    pub(super) name: String,
    /// One file, or the shards of a Parquet table.
    pub(super) files: Vec<PathBuf>,
    /// Remarks for the owner.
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

/// Finds a split in a folder whose tables are all called like splits; `None` for any other path.
fn locate_split(
    source: &TableSource,
    folder: &Path,
    held_out: bool,
) -> Result<Option<TableFiles>, DataError> {
    let tables = if folder.is_dir() { files(folder)? } else { Vec::new() };
    // Without `test`, a table that is meant to be held out would be passed over.
    let splits =
        SplitTables::of(&tables).filter(|splits| source.test.is_some() || splits.find(Split::Test).is_none());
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
    fn unused(&self) -> Vec<&'static str> {
        folder::HELD_OUT.into_iter().filter(|name| self.0.contains_key(*name)).skip(1).collect()
    }
}

/// Tables of a folder with the name of their client: one for each, or a folder of them for each.
fn clients(folder: &Path) -> Result<Vec<(String, PathBuf)>, DataError> {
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
