//! The demo's output folder. Later demos reuse it, but a non-empty folder that no demo created is rejected.

use causes::{CommandError, FailureCode};
use std::{
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// Marker file that identifies a folder created by a demo.
const MARKER_FILE: &str = ".starling-demo";
/// The files that a demo writes, in addition to `worker-*`. Other files in the folder are left alone.
const DEMO_FILES: [&str; 8] = [
    "coordinator",
    "coordinator.toml",
    "coordinator.address",
    "logs",
    "run.toml",
    "model.safetensors",
    "metrics.jsonl",
    "plot.svg",
];

/// An output folder that is locked against concurrent demos.
#[derive(Debug)]
pub(super) struct DemoFolder {
    root: PathBuf,
    /// The marker file, which stays locked until this value is dropped.
    _mark: File,
}

impl DemoFolder {
    /// Creates the folder, or removes the output of an earlier demo from it.
    pub(super) fn open(root: &Path) -> Result<Self, CommandError> {
        let cannot = |error: std::io::Error| {
            CommandError::new(FailureCode::Create, format!("--out {}: {error}", root.display()))
        };
        let refuse =
            |why: &str| CommandError::new(FailureCode::Create, format!("--out {}: {why}", root.display()));
        std::fs::create_dir_all(root).map_err(cannot)?;
        let mark = root.join(MARKER_FILE);
        let entries = names(root).map_err(cannot)?;
        if !entries.is_empty() && !mark.exists() {
            return Err(refuse("not empty, and not made by a demo; choose another folder"));
        }
        let file = File::create(&mark).map_err(cannot)?;
        file.try_lock().map_err(|_| refuse("another demo is using it; choose another folder"))?;
        for name in entries.iter().filter(|name| DEMO_FILES.contains(&name.as_str()) || is_worker(name)) {
            remove(&root.join(name)).map_err(cannot)?;
        }
        // Keep the path as the user typed it, because it appears in logs and messages. Child processes may
        // receive it too.
        Ok(Self { root: root.to_owned(), _mark: file })
    }

    /// Returns the folder's path.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the path of an entry in the folder.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }
}

fn is_worker(name: &str) -> bool {
    let number = name.strip_prefix("worker-").map(|rest| rest.strip_suffix(".toml").unwrap_or(rest));
    number.is_some_and(|number| !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()))
}

fn names(root: &Path) -> std::io::Result<Vec<String>> {
    std::fs::read_dir(root)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn remove(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if matches!(error.kind(), ErrorKind::IsADirectory | ErrorKind::PermissionDenied) => {
            std::fs::remove_dir_all(path)
        }
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_written_by_the_demo_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("out");
        drop(DemoFolder::open(&root).unwrap());
        for folder in ["logs", "worker-12", "worker-x"] {
            std::fs::create_dir(root.join(folder)).unwrap();
        }
        for file in ["logs/a.log", "worker-12.toml", "model.safetensors", "my-notes.txt"] {
            std::fs::write(root.join(file), "x").unwrap();
        }
        let folder = DemoFolder::open(&root).unwrap();
        let mut left = names(folder.root()).unwrap();
        left.sort();
        assert_eq!(left, [MARKER_FILE, "my-notes.txt", "worker-x"]);
        assert!(DemoFolder::open(&root).unwrap_err().message.contains("another demo"));
    }

    #[test]
    fn a_folder_that_the_demo_did_not_create_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("thesis.tex"), "x").unwrap();
        let failure = DemoFolder::open(folder.path()).unwrap_err();
        assert_eq!(failure.code, FailureCode::Create);
        assert!(failure.message.contains("not empty"), "{failure}");
    }
}
