//! Lists image files and folders in a deterministic order, skipping hidden and system entries.

use crate::DataError;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirEntry, FileType};
use std::path::{Path, PathBuf};

/// Extensions of supported image files. The actual format is detected from the content.
pub(crate) const ENDINGS: [&str; 9] = ["png", "jpg", "jpeg", "jfif", "tif", "tiff", "bmp", "gif", "webp"];
/// Extensions of unsupported image formats. Such files are skipped with a warning.
const UNREAD: [&str; 16] = [
    "heic", "heif", "avif", "jp2", "jxl", "dcm", "dng", "cr2", "cr3", "nef", "arw", "psd", "svg", "ppm",
    "pgm", "tga",
];
/// Folders created by operating systems and archivers, which are ignored.
const SYSTEM_FOLDERS: [&str; 3] = ["__MACOSX", "lost+found", "@eaDir"];

/// Number of unsupported image files, by extension.
pub(crate) type UnsupportedCounts = BTreeMap<&'static str, usize>;

/// Returns the sorted names of the subfolders, without hidden and system folders.
pub(crate) fn folders(root: &Path) -> Result<Vec<String>, DataError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(root).map_err(DataError::read(root))? {
        let entry = entry.map_err(DataError::read(root))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_kind(&entry, Path::is_dir, FileType::is_dir)
            && !name.starts_with('.')
            && !SYSTEM_FOLDERS.contains(&name.as_str())
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// Tests an entry's file type. Uses the type from the directory listing if possible, and follows symbolic
/// links.
fn is_kind(entry: &DirEntry, of_path: fn(&Path) -> bool, of_type: fn(&FileType) -> bool) -> bool {
    match entry.file_type() {
        Ok(kind) if !kind.is_symlink() => of_type(&kind),
        _ => of_path(&entry.path()),
    }
}

/// Returns the file's extension if it is listed in `of`.
fn ending(entry: &DirEntry, of: &[&'static str]) -> Option<&'static str> {
    let name = entry.file_name().to_string_lossy().to_lowercase();
    let (_, ending) = name.rsplit_once('.').filter(|_| !name.starts_with('.'))?;
    let known = of.iter().find(|known| **known == ending)?;
    is_kind(entry, Path::is_file, FileType::is_file).then_some(known)
}

fn is_image(entry: &DirEntry) -> bool {
    ending(entry, &ENDINGS).is_some()
}

/// Returns whether a folder directly contains an image.
pub(super) fn has_image(folder: &Path) -> Result<bool, DataError> {
    let mut listing = std::fs::read_dir(folder).map_err(DataError::read(folder))?;
    Ok(listing.any(|entry| entry.is_ok_and(|entry| is_image(&entry))))
}

/// Lists the image files under a folder recursively, sorted by path. Counts unsupported images in `unread`.
pub(crate) fn images(folder: &Path, unread: &mut UnsupportedCounts) -> Result<Vec<PathBuf>, DataError> {
    let mut found = Vec::new();
    let mut seen = BTreeSet::new();
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        // Symbolic links may form a cycle.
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
