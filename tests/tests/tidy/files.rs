//! Reads the files of the repository and classifies their paths.

use std::{fs, path::Path, process::Command};

pub(crate) struct File {
    pub(crate) path: String,
    pub(crate) text: String,
}

/// Returns whether `path` defines checks. Such files are exempt from some, because they hold samples of bad code.
pub(crate) fn holds_samples(path: &str) -> bool {
    path.starts_with("tests/tests/tidy/")
}

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is a folder of the workspace")
}

/// The files that git tracks, or, in an unpacked archive without git, everything but build outputs.
pub(crate) fn tracked_files() -> Vec<File> {
    let root = root();
    let listed = Command::new("git").args(["ls-files", "-z"]).current_dir(root).output();
    let listed = listed.ok().filter(|out| out.status.success() && !out.stdout.is_empty());
    let paths = listed.map_or_else(
        || walk(root, root),
        |out| String::from_utf8_lossy(&out.stdout).split_terminator('\0').map(str::to_owned).collect(),
    );
    // Skip deleted and binary files.
    let read = |path: String| fs::read_to_string(root.join(&path)).ok().map(|text| File { path, text });
    paths.into_iter().filter_map(read).collect()
}

pub(crate) fn walk(root: &Path, folder: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).expect("the sources are readable").flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let skipped = name == "target" || name == ".git";
        if path.is_dir() && !skipped {
            paths.extend(walk(root, &path));
        } else if path.is_file() {
            paths.extend(path.strip_prefix(root).ok().and_then(Path::to_str).map(|p| p.replace('\\', "/")));
        }
    }
    paths
}

/// Applies `complain` to each line of the matching files, and formats the results as `path:line: problem`.
pub(crate) fn lines(
    files: &[File],
    applies: fn(&str) -> bool,
    complain: fn(&str) -> Option<String>,
) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| applies(&file.path)) {
        for (number, line) in file.text.lines().enumerate() {
            complaints.extend(complain(line).map(|what| format!("{}:{}: {what}", file.path, number + 1)));
        }
    }
    complaints
}

/// Returns the path without a leading `crates/`, so that it starts with the name of the crate.
pub(crate) fn without_crates(path: &str) -> &str {
    path.strip_prefix("crates/").unwrap_or(path)
}

pub(crate) fn extension(path: &str) -> Option<&str> {
    path.rsplit_once('.').map(|(_, extension)| extension)
}

pub(crate) fn is_rust(path: &str) -> bool {
    extension(path) == Some("rs")
}
