//! The paths that a bundle may contain.

use crate::{BundleError, MAX_PATH_BYTES, text::is_invisible};
use std::collections::BTreeMap;

/// Extensions of files that Python or the dynamic loader can run, but an owner cannot read.
const COMPILED: [&str; 9] = ["pyc", "pyo", "pyd", "so", "dll", "dylib", "whl", "egg", "pyz"];

/// Returns the lower-case text after the last dot of the file name, or an empty string.
pub(crate) fn extension(path: &str) -> String {
    file_name(path).rsplit_once('.').map_or_default(|(_, extension)| extension.to_lowercase())
}

pub(crate) fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Returns the problem as a predicate of the path.
pub(crate) fn validate(path: &str) -> Result<(), String> {
    if path.len() > MAX_PATH_BYTES {
        return Err(format!(
            "has a path of {} bytes, expected at most {MAX_PATH_BYTES}; rename it",
            path.len()
        ));
    }
    let is_allowed =
        |c: char| !is_invisible(c) && (c.is_alphanumeric() || (c.is_ascii() && !r#"\:*?"<>|"#.contains(c)));
    if let Some(character) = path.chars().find(|c| !is_allowed(*c)) {
        return Err(format!("has the character {} in its path; rename it", character.escape_unicode()));
    }
    for part in path.split('/') {
        if matches!(part, "" | "." | "..") {
            return Err("is not a plain relative path inside the bundle".to_owned());
        }
        if part.starts_with(['.', ' ']) || part.ends_with(['.', ' ']) {
            return Err("has a name that starts or ends with a dot or a space; rename it".to_owned());
        }
    }
    if COMPILED.contains(&extension(path).as_str()) || path.split('/').any(|part| part == "__pycache__") {
        return Err("is compiled code, which an owner cannot review; make it a locked dependency".to_owned());
    }
    if path == "starling.py" || path.starts_with("starling/") {
        return Err("has the name of the `starling` package, which the worker supplies; rename it".to_owned());
    }
    Ok(())
}

/// Refuses names that differ only by case, and a name that is both a file and a folder.
pub(crate) fn refuse_collisions<'a>(paths: impl Iterator<Item = &'a String>) -> Result<(), BundleError> {
    let mut seen = BTreeMap::new();
    for path in paths {
        let folders = path.match_indices('/').map(|(end, _)| &path[..=end]);
        for name in folders.chain([path.as_str()]) {
            let key = name.trim_end_matches('/').to_uppercase().to_lowercase();
            if let Some(other) = seen.insert(key, name).filter(|other| *other != name) {
                return Err(BundleError::new(format!(
                    "the names `{other}` and `{name}` collide; rename one"
                )));
            }
        }
    }
    Ok(())
}
