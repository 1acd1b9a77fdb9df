//! Files and folders that count, without what programs leave behind, in an order that no file system changes.

use crate::DataError;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, FileType};
use std::path::{Path, PathBuf};

/// File-name endings that count as images; what they are is read from their content.
pub(crate) const ENDINGS: [&str; 9] = ["png", "jpg", "jpeg", "jfif", "tif", "tiff", "bmp", "gif", "webp"];
/// File-name endings of images that are not read, and named for that.
const UNREAD: [&str; 16] = [
    "heic", "heif", "avif", "jp2", "jxl", "dcm", "dng", "cr2", "cr3", "nef", "arw", "psd", "svg", "ppm",
    "pgm", "tga",
];
/// Folders that programs leave behind.
const LITTER: [&str; 3] = ["__MACOSX", "lost+found", "@eaDir"];

/// Number of images that are not read, by ending.
pub(crate) type Unread = BTreeMap<&'static str, usize>;

/// Names of the sub-folders, sorted; hidden ones and those that programs leave behind do not count.
pub(crate) fn folders(root: &Path) -> Result<Vec<String>, DataError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(root).map_err(DataError::read(root))? {
        let entry = entry.map_err(DataError::read(root))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_kind(&entry, Path::is_dir, FileType::is_dir)
            && !name.starts_with('.')
            && !LITTER.contains(&name.as_str())
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// Tells whether an entry is of a kind. The listing says it of most, and of links the file behind them.
fn is_kind(entry: &DirEntry, of_path: fn(&Path) -> bool, of_type: fn(&FileType) -> bool) -> bool {
    match entry.file_type() {
        Ok(kind) if !kind.is_symlink() => of_type(&kind),
        _ => of_path(&entry.path()),
    }
}

/// The ending of a file, if it is one of these.
fn ending(entry: &DirEntry, of: &[&'static str]) -> Option<&'static str> {
    let name = entry.file_name().to_string_lossy().to_lowercase();
    let (_, ending) = name.rsplit_once('.').filter(|_| !name.starts_with('.'))?;
    let known = of.iter().find(|known| **known == ending)?;
    is_kind(entry, Path::is_file, FileType::is_file).then_some(known)
}

fn is_image(entry: &DirEntry) -> bool {
    ending(entry, &ENDINGS).is_some()
}

/// Tells whether there is an image in a folder itself.
pub(super) fn has_image(folder: &Path) -> Result<bool, DataError> {
    let mut listing = std::fs::read_dir(folder).map_err(DataError::read(folder))?;
    Ok(listing.any(|entry| entry.is_ok_and(|entry| is_image(&entry))))
}

/// Image files of a folder and of the folders in it, sorted; counts those that are not read.
pub(crate) fn images(folder: &Path, unread: &mut Unread) -> Result<Vec<PathBuf>, DataError> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        // Links may lead in a circle.
        if !seen.insert(folder.canonicalize().map_err(DataError::read(&folder))?) {
            continue;
        }
        for entry in std::fs::read_dir(&folder).map_err(DataError::read(&folder))? {
            let entry = entry.map_err(DataError::read(&folder))?;
            if is_image(&entry) {
                found.push(entry.path());
            } else if let Some(ending) = ending(&entry, &UNREAD) {
                *unread.entry(ending).or_default() += 1;
            }
        }
        left.extend(folders(&folder)?.iter().map(|name| folder.join(name)));
    }
    found.sort();
    Ok(found)
}

/// Everything in a folder, sorted by name.
pub(crate) fn entries(folder: &Path) -> Result<Vec<PathBuf>, DataError> {
    let listing = std::fs::read_dir(folder).map_err(DataError::read(folder))?;
    let paths = listing.map(|entry| entry.map(|e| e.path()));
    let mut paths = paths.collect::<Result<Vec<_>, _>>().map_err(DataError::read(folder))?;
    paths.sort();
    Ok(paths)
}
