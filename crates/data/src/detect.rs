//! Recognises the data set in a folder that a person points at with `--data`.

use std::path::{Path, PathBuf};

use super::formats::FORMATS;
use super::table::{self, SplitTables, TableKeys, TableSource, stem};
use super::{DataError, FolderKey, Source, Split, TextKey, csv, folder, leaf, text};

/// Layouts that are looked for beside those of [`FORMATS`].
const OTHERS: &str = "exactly one .txt file, tables (.csv, .tsv, .xlsx, .parquet and others), folders of .png or .jpg images \
    (train/CLASS/* or CLASS/*), LEAF's files (all_data/*.json)";

/// Names that label columns of such tables have.
const LABELS: [&str; 5] = ["label", "class", "target", "y", "labels"];

/// Names of texts and tables that people put beside folders of images, and that are no data themselves.
const ABOUT_IMAGES: [&str; 7] =
    ["readme", "license", "licence", "labels", "classes", "metadata", "annotations"];

/// Recognises a data set by its files; returns the name that runs will know it by, and its source.
///
/// MNIST's files give `mnist`, CIFAR's `cifar10` or `cifar100` (Parquet files too, if their classes or
/// their folder are called so); a text or table is named by its file, anything else by its folder. Several
/// tables in a folder are one data set with a client for each.
pub fn detect(path: &Path) -> Result<(String, Source), DataError> {
    let unknown = || {
        let files: Vec<&str> = FORMATS.iter().map(|format| format.files).chain([OTHERS]).collect();
        DataError::Unknown { path: path.to_owned(), looked_for: files.join(", ") }
    };
    // An unreadable or absent folder is its own error.
    let entries = if path.is_file() { Vec::new() } else { folder::entries(path)? };
    if let Some(found) = FORMATS.iter().find_map(|format| (format.detect)(path, &entries)) {
        return found;
    }
    if path.is_file() {
        return file_source(path).unwrap_or_else(|| Err(unknown()));
    }
    let mut texts: Vec<_> = entries.iter().filter(|entry| entry.is_file() && ends(entry, "txt")).collect();
    let mut tables = table::files(path)?;
    let is_about =
        |path: &Path| ABOUT_IMAGES.contains(&stem(path).to_lowercase().as_str()) || table::is_parquet(path);
    let may_tell = texts.iter().any(|text| is_about(text)) || tables.iter().any(|table| is_about(table));
    // Folders beside other data are not looked into: they may belong to somebody else.
    if may_tell && folder::is_set(path)? {
        texts.retain(|text| !is_about(text));
        tables.retain(|table| !is_about(table));
    }
    match (&texts[..], &tables[..]) {
        ([only], _) => return text_source(only),
        (_, [only]) => return Ok(table_source(only)),
        (_, [_, _, ..]) => return Ok((folder_name(path), tables_source(path, &tables))),
        _ => {}
    }
    if !leaf::names_images(path) && folder::is_set(path)? {
        let source = Source::Folder {
            path: path.to_owned(),
            key: FolderKey::default(),
            size: None,
            mean: None,
            std: None,
        };
        return Ok((folder_name(path), source));
    }
    let with_tables = |name: &String| !table::files(&path.join(name)).unwrap_or_default().is_empty();
    let folders: Vec<PathBuf> =
        folder::folders(path)?.into_iter().filter(with_tables).map(|name| path.join(name)).collect();
    if let [only] = &folders[..]
        && only.ends_with("data")
    {
        // Hugging Face keeps the files of a data set there.
        return Ok((folder_name(path), tables_source(only, &table::files(only)?)));
    }
    if !folders.is_empty() {
        return Ok((folder_name(path), tables_source(path, &folders)));
    }
    if leaf::is_there(path) {
        return Ok((folder_name(path), Source::Leaf { path: path.to_owned() }));
    }
    Err(unknown())
}

fn ends(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|e| e.eq_ignore_ascii_case(extension))
}

/// One file that is a whole data set.
fn file_source(path: &Path) -> Option<Result<(String, Source), DataError>> {
    if ends(path, "txt") {
        return Some(text_source(path));
    }
    if leaf::is_there(path) {
        return Some(Ok((stem(path), Source::Leaf { path: path.to_owned() })));
    }
    let is_table = table::ENDINGS.iter().any(|ending| ends(path, ending));
    is_table.then(|| Ok(table_source(path)))
}

fn table_source(path: &Path) -> (String, Source) {
    let source = TableSource { path: path.to_owned(), test: None, keys: TableKeys::default() };
    // `ward.csv.gz` is called `ward`.
    (stem(Path::new(&stem(path))), Source::Table(source))
}

/// Several tables, or folders of them: those of splits, or one for each client.
fn tables_source(path: &Path, parts: &[PathBuf]) -> Source {
    let splits = SplitTables::of(parts);
    let find = |split| splits.as_ref()?.find(split).map(|(_, parts)| parts);
    let (train, test) = match (find(Split::Train), find(Split::Test)) {
        (Some([train]), Some([test])) if parts.len() == 2 => (train.as_path(), test.as_path()),
        (Some(_), Some(_)) => (path, path),
        _ => return table_source(path).1,
    };
    Source::Table(TableSource {
        path: train.to_owned(),
        test: Some(test.to_owned()),
        keys: TableKeys::default(),
    })
}

/// A table of numbers as models without a schema were trained on: columns in their order, the label by its name.
pub fn detect_plain(path: &Path) -> Result<Source, DataError> {
    let columns = csv::columns(path)?;
    let named = LABELS.iter().find_map(|label| columns.iter().find(|name| name.eq_ignore_ascii_case(label)));
    let label = named.or(columns.last()).cloned().unwrap_or_default();
    let path = path.to_owned();
    Ok(Source::Csv { path, test: None, label, key: None, header: true, classes: None, mean: None, std: None })
}

/// A text, or a table that a spreadsheet has saved as one.
fn text_source(path: &Path) -> Result<(String, Source), DataError> {
    if table::is_table(path).map_err(DataError::read(path))? {
        return Ok(table_source(path));
    }
    let key = if text::has_speakers(path)? { TextKey::Speaker } else { TextKey::None };
    Ok((stem(path), Source::Text { path: path.to_owned(), key, encoding: None }))
}

/// Name of a data set that has no other: its folder's.
pub(crate) fn folder_name(path: &Path) -> String {
    let full = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    full.file_name().map_or_else(|| "images".into(), |name| name.to_string_lossy().into_owned())
}
