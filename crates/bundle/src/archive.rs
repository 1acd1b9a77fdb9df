//! The archive format: a header line, then `LENGTH PATH`, the text and a line feed for each file.
//!
//! Approvals refer to the hash of these bytes. The output of a ZIP or compression library may change between
//! its versions, and has fields that a review would not show.

use crate::{BundleError, MAX_BYTES, MAX_FILES};
use std::collections::BTreeMap;

const HEADER: &str = "starling-bundle 1\n";

pub(crate) fn encode(files: &BTreeMap<String, String>) -> Result<Vec<u8>, BundleError> {
    if files.len() > MAX_FILES {
        return Err(too_many_files());
    }
    let mut bytes = HEADER.as_bytes().to_vec();
    for (path, text) in files {
        bytes.extend(format!("{} {path}\n{text}\n", text.len()).bytes());
    }
    if bytes.len() > MAX_BYTES {
        return Err(too_large(files.iter().map(|(path, text)| (path.as_str(), text.len() as u64))));
    }
    Ok(bytes)
}

pub(crate) fn decode(bytes: &[u8]) -> Result<BTreeMap<String, String>, BundleError> {
    if bytes.len() > MAX_BYTES {
        let size = bytes.len();
        return Err(BundleError::new(format!("the archive has {size} bytes, expected at most {MAX_BYTES}")));
    }
    let Some(mut rest) = str::from_utf8(bytes).ok().and_then(|text| text.strip_prefix(HEADER)) else {
        return Err(BundleError::new(
            "the archive is not a code bundle of format 1; pack it with this version of Starling",
        ));
    };
    let mut files = BTreeMap::new();
    while !rest.is_empty() {
        let Some((path, text, after)) = next_file(rest) else {
            let offset = bytes.len() - rest.len();
            return Err(BundleError::new(format!("the archive is damaged at byte {offset}; pack it again")));
        };
        files.insert(path.to_owned(), text.to_owned());
        rest = after;
    }
    Ok(files)
}

/// Returns the path and text of the first file, and the remaining input.
fn next_file(input: &str) -> Option<(&str, &str, &str)> {
    let (line, rest) = input.split_once('\n')?;
    let (length, path) = line.split_once(' ')?;
    let (text, rest) = rest.split_at_checked(length.parse().ok()?)?;
    Some((path, text, rest.strip_prefix('\n')?))
}

pub(crate) fn too_many_files() -> BundleError {
    BundleError::new(format!(
        "the bundle has more than {MAX_FILES} files; list folders that the model does not need under \
         `exclude` in `[tool.starling]` of pyproject.toml"
    ))
}

pub(crate) fn too_large<'a>(sizes: impl Iterator<Item = (&'a str, u64)>) -> BundleError {
    let mut sizes: Vec<_> = sizes.collect();
    sizes.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
    let largest: Vec<_> =
        sizes.iter().take(3).map(|(path, size)| format!("`{path}` ({size} bytes)")).collect();
    BundleError::new(format!(
        "the bundle is larger than {MAX_BYTES} bytes, and its largest files are {}; list what the model does \
         not need under `exclude` in `[tool.starling]` of pyproject.toml",
        largest.join(", ")
    ))
}
