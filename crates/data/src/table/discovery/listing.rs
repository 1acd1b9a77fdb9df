//! Finds the tables in a folder. They are either the splits of one data set, as published on Hugging Face or
//! by competitions, or one table per client.

use super::partitioned;
use crate::{
    DataError, Split, folder,
    inventory::has_extension,
    notes::FILES,
    table::{FileHead, TableFormat, TableSource, formats::archive},
};
use causes::{Code, Message, Note, Severity};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Extensions of the files in a folder that are treated as tables.
pub(crate) const ENDINGS: [&str; 9] = ["csv", "tsv", "gz", "xlsx", "xls", "xlsb", "ods", "tab", "parquet"];

/// Further extensions of tables, in order of preference. Logs, metadata and downloaded archives have them too, so
/// such files count only where there is no other table.
pub(in crate::table) const FALLBACK_ENDINGS: [&[&str]; 3] =
    [&["jsonl", "ndjson", "npz", "xlsm", "data", "dat"], &["json"], &["zip"]];

/// The names that Hugging Face, Kaggle and Frictionless Data give to the JSON file that describes a data set.
const DESCRIPTIONS: [&str; 4] = ["dataset_info", "dataset_infos", "dataset-metadata", "datapackage"];

/// The files of one table.
#[derive(Debug)]
pub(in crate::table) struct TableFiles {
    /// The file, or a pattern for its shards, for messages.
    pub(in crate::table) path: PathBuf,
    /// The name of the table's client or split.
    pub(in crate::table) name: String,
    /// One file, or the shards of a Parquet table.
    pub(in crate::table) files: Vec<PathBuf>,
    /// Notes for the data owner.
    pub(in crate::table) notes: Vec<Note>,
    /// Whether `path` is the folder of a table that was written in parts.
    pub(in crate::table) is_partitioned: bool,
}

impl TableFiles {
    /// Describes a table in one file.
    pub(in crate::table) fn from_file(name: String, path: PathBuf) -> Self {
        Self { files: vec![path.clone()], path, name, notes: Vec::new(), is_partitioned: false }
    }

    /// Returns the file of a table that can be read without regard to other files or folder names.
    pub(in crate::table) fn single_file(&self) -> Option<&Path> {
        if let ([only], false) = (&self.files[..], self.is_partitioned) { Some(only) } else { None }
    }
}

/// Finds the tables at `path`, which is the source's `test` if `held_out` is set, and otherwise its `path`.
pub(in crate::table) fn locate(
    source: &TableSource,
    path: &Path,
    held_out: bool,
) -> Result<Vec<TableFiles>, DataError> {
    if let Some(table) = locate_split(source, path, held_out)? {
        return Ok(vec![table]);
    }
    let tables =
        if path.is_dir() { clients(path)? } else { vec![TableFiles::from_file(stem(path), path.to_owned())] };
    if tables.is_empty() {
        let endings = [&ENDINGS[..], &FALLBACK_ENDINGS.concat()].concat();
        return Err(DataError::missing(path, format!("a table (.{})", endings.join(", ."))));
    }
    if !held_out {
        crate::table::computed::check_site_names(&source.keys, &tables).map_err(DataError::table(path))?;
    }
    Ok(tables)
}

/// Finds one split in a folder whose tables are all named after splits. Returns `None` for any other path.
fn locate_split(
    source: &TableSource,
    folder: &Path,
    held_out: bool,
) -> Result<Option<TableFiles>, DataError> {
    let tables = if folder.is_dir() { any_files(folder)? } else { Vec::new() };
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
        let text = format!("{missing} of {} shards are not there", missing + files.len());
        notes.push(Note::warning(Code::InconsistentParts, text));
    }
    notes.extend(splits.unused().iter().map(|name| Note::remark(format!("the split {name} is not read"))));
    if may_skip_tables(folder) {
        notes.extend(skipped_files_note(folder, folder, &tables)?);
    }
    Ok(Some(TableFiles { path, name: name.to_owned(), files: files.to_vec(), notes, is_partitioned: false }))
}

/// Lists the table files in a folder. A Parquet file counts as a copy if another table has its name, or if the other
/// tables are the splits of one data set.
pub(crate) fn files(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    let mut tables = files_with_endings(folder, &ENDINGS)?;
    let others: Vec<PathBuf> = tables.iter().filter(|path| !is_parquet(path)).cloned().collect();
    let are_splits = !others.is_empty() && SplitTables::from_paths(&others).is_some();
    let names: BTreeSet<String> = others.iter().map(|path| table_name(path)).collect();
    tables.retain(|path| !(is_parquet(path) && (are_splits || names.contains(&table_name(path)))));
    Ok(tables)
}

/// Returns the name that copies of a table in several formats share, such as `ward` for `Ward.csv.gz`.
fn table_name(path: &Path) -> String {
    let name = stem(path).to_lowercase();
    if has_extension(Path::new(&name), &["csv", "tsv", "tab", "snappy"]) {
        stem(Path::new(&name))
    } else {
        name
    }
}

/// Lists the files next to `tables` that may be further tables in another format, and are not copies.
fn other_formats(folder: &Path, tables: &[PathBuf]) -> Result<Vec<PathBuf>, DataError> {
    let name = |path: &PathBuf| if shard_of(path).is_some() { split_name(path) } else { table_name(path) };
    let names: BTreeSet<String> = tables.iter().map(name).collect();
    let mut others = files_with_endings(folder, &FALLBACK_ENDINGS.concat())?;
    others.extend(text_tables(folder)?);
    others.extend(files_with_endings(folder, &["parquet"])?);
    others.retain(|path| !names.contains(&name(path)));
    Ok(others)
}

/// Returns a note on the files in `folder` that may be further `tables`, with their paths below `root`.
fn skipped_files_note(root: &Path, folder: &Path, tables: &[PathBuf]) -> Result<Option<Note>, DataError> {
    let advice = "convert a client's table to the format of the others";
    Ok(paths_note(root, &other_formats(folder, tables)?, advice))
}

/// Returns a note on the subfolders of `folder` that hold tables, with their paths below `root`.
fn skipped_folders_note(root: &Path, folder: &Path) -> Result<Option<Note>, DataError> {
    let mut skipped: Vec<_> = folder::folders(folder)?.iter().map(|name| folder.join(name)).collect();
    skipped.retain(|inner| files(inner).is_ok_and(|own| !own.is_empty()));
    Ok(paths_note(root, &skipped, "folders next to the clients' tables"))
}

fn paths_note(root: &Path, skipped: &[PathBuf], reason: &str) -> Option<Note> {
    let names: Vec<_> =
        skipped.iter().map(|path| path.strip_prefix(root).unwrap_or(path).to_string_lossy()).collect();
    (!names.is_empty()).then(|| not_read(&names, reason).with(FILES, &names))
}

/// Returns whether a file has any extension that tables have.
pub(crate) fn has_table_extension(path: &Path) -> bool {
    has_extension(path, &ENDINGS) || FALLBACK_ENDINGS.iter().any(|endings| has_extension(path, endings))
}

fn files_with_endings(folder: &Path, endings: &[&str]) -> Result<Vec<PathBuf>, DataError> {
    let is_table = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        has_extension(path, endings) && !name.starts_with(['.', '~']) && (path.is_file() || !path.exists())
    };
    Ok(folder::entries(folder)?.into_iter().filter(is_table).collect())
}

/// Lists the files with the first group of [`FALLBACK_ENDINGS`] that a folder has. The list is empty if the folder
/// or one of its subfolders has other tables.
pub(crate) fn fallback_files(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    for endings in FALLBACK_ENDINGS {
        let found = files_with_endings(folder, endings)?;
        if !found.is_empty() {
            let has_tables = |folder: &Path| files(folder).is_ok_and(|tables| !tables.is_empty());
            let has_others = has_tables(folder)
                || folder::folders(folder)?.iter().any(|name| has_tables(&folder.join(name)))
                || is_partitioned_table(folder);
            return Ok(if has_others { Vec::new() } else { found });
        }
    }
    Ok(Vec::new())
}

/// Returns whether the folder of one data set may have tables in a format that is not read. The
/// [`DESCRIPTIONS`], flat JSON objects and site summaries are metadata, and an archive that holds all the splits is
/// their download.
pub(crate) fn may_skip_tables(folder: &Path) -> bool {
    let Ok(tables) = any_files(folder) else { return false };
    let may_be_table = |file: &PathBuf| {
        if has_extension(file, &["json"]) {
            !DESCRIPTIONS.contains(&stem(file).as_str())
                && !FileHead::read(file).is_ok_and(|head| head.is_flat_json_object())
                && !super::recognition::is_site_summary(file)
        } else {
            !(tables.len() > 1 && has_extension(file, &["zip"]) && archive::holds_files(file, &tables))
        }
    };
    other_formats(folder, &tables).is_ok_and(|others| others.iter().any(may_be_table))
}

/// Lists the `.txt` files of a folder that hold tables.
fn text_tables(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    Ok(files_with_endings(folder, &["txt"])?.into_iter().filter(|path| is_text_table(path)).collect())
}

/// Returns whether a `.txt` file holds a table instead of prose.
pub(crate) fn is_text_table(path: &Path) -> bool {
    FileHead::read(path).is_ok_and(|head| match head.format() {
        TableFormat::Json => head.has_json_records(),
        TableFormat::Text | TableFormat::Foreign(_) => head.has_numeric_columns(),
        _ => true,
    })
}

/// Lists the tables directly in a folder, with any known extension.
fn any_files(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    let tables = files(folder)?;
    if tables.is_empty() { fallback_files(folder) } else { Ok(tables) }
}

/// Returns whether a folder holds the parts of one Parquet table.
pub(crate) fn is_partitioned_table(folder: &Path) -> bool {
    partitioned::find(folder).is_ok_and(|table| table.is_some())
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
fn clients(folder: &Path) -> Result<Vec<TableFiles>, DataError> {
    if let Some(table) = partitioned::find(folder)? {
        return Ok(vec![table]);
    }
    let here = any_files(folder)?;
    reject_split_names(folder, &here)?;
    if !here.is_empty() {
        let note = skipped_files_note(folder, folder, &here)?;
        let mut tables: Vec<_> =
            here.into_iter().map(|path| TableFiles::from_file(stem(&path), path)).collect();
        tables[0].notes.extend(note);
        tables[0].notes.extend(skipped_folders_note(folder, folder)?);
        return Ok(tables);
    }
    let names = folder::folders(folder)?;
    reject_split_names(folder, &names.iter().map(|name| folder.join(name)).collect::<Vec<_>>())?;
    let mut usual = Vec::new();
    let mut fallback = Vec::new();
    let mut without_tables = Vec::new();
    for name in names {
        let inner = folder.join(&name);
        if let Some(table) = partitioned::find(&inner)? {
            usual.push(TableFiles { name, ..table });
            continue;
        }
        let own = files(&inner)?;
        reject_split_names(&inner, &own)?;
        let (group, own) =
            if own.is_empty() { (&mut fallback, fallback_files(&inner)?) } else { (&mut usual, own) };
        if own.is_empty() {
            without_tables.push(name);
            continue;
        }
        let note = if may_skip_tables(&inner) { skipped_files_note(folder, &inner, &own)? } else { None };
        let mut notes = Vec::from_iter(note);
        notes.extend(skipped_folders_note(folder, &inner)?);
        group.extend(own.into_iter().map(|path| TableFiles {
            notes: std::mem::take(&mut notes),
            ..TableFiles::from_file(name.clone(), path)
        }));
    }
    let Some(first) = usual.first_mut() else {
        for client in fallback.chunk_by(|a, b| a.name == b.name) {
            let paths: Vec<PathBuf> = client.iter().map(|table| table.path.clone()).collect();
            reject_split_names(&folder.join(&client[0].name), &paths)?;
        }
        return Ok(fallback);
    };
    if let Some((column, _)) = partitioned::partition_of(Path::new(&first.name)) {
        let reason = "folder names are columns only if all files are Parquet";
        first.notes.push(not_read(&[&column], reason).in_columns([&column]));
    }
    let skipped: BTreeSet<&str> =
        fallback.iter().map(|table| &table.name).chain(&without_tables).map(String::as_str).collect();
    if !skipped.is_empty() {
        let skipped = Vec::from_iter(skipped);
        first
            .notes
            .push(not_read(&skipped, "folders without CSV, Parquet or workbook files").with(FILES, &skipped));
    }
    Ok(usual)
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

/// Returns the note on files or folders that are skipped.
fn not_read(names: &[impl AsRef<str>], reason: &str) -> Note {
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    let message = Message::new(Code::NotRead).local("names", names.join(", ")).local("reason", reason);
    Note::new(Code::NotRead, Severity::Note, message.local_text())
}

/// Returns the notes on the files and folders that a source of tables skips. It opens no table.
pub fn skipped_files(source: &crate::DataSource) -> Vec<Note> {
    let crate::DataSource::Table(table) = source.as_table() else { return Vec::new() };
    let notes = locate(&table, &table.path, false).into_iter().flatten().flat_map(|table| table.notes);
    notes.filter(|note| note.is(Code::NotRead)).collect()
}

/// Returns whether a source has several sites: one for each file or client folder, or for each value of `key`. Reads no
/// record.
pub fn has_several_sites(source: &crate::DataSource) -> bool {
    match source {
        crate::DataSource::Table(table) => {
            table.keys.key.is_some() || locate(table, &table.path, false).is_ok_and(|tables| tables.len() > 1)
        }
        crate::DataSource::Folder { path, key, .. } => folder::has_clients(path, *key),
        crate::DataSource::Text { path, .. } => crate::detect::site_texts(path).len() > 1,
        _ => false,
    }
}
