//! The differences between two bundles, for the owner who approves the newer one.
//!
//! Nothing is truncated. All text has passed through [`escape`], but a web page must still escape it as HTML.

use crate::{Bundle, Requirement, escape};
use serde::{Deserialize, Serialize};
use similar::{ChangeTag, TextDiff};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{Duration, Instant},
};

const CONTEXT_LINES: usize = 3;
/// After this time, the remaining differences are still complete but may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Every difference between a bundle and the previous one. It displays as text for a terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Review {
    /// The digest of the reviewed bundle.
    pub digest: String,
    /// The digest of the previous bundle.
    pub previous: Option<String>,
    /// The entry point.
    pub entry: String,
    /// The previous entry point, if it differs.
    pub previous_entry: Option<String>,
    /// The packages whose version, marker or hashes differ.
    pub dependencies: Vec<DependencyChange>,
    /// The files that differ, including the lock file.
    pub files: Vec<FileChange>,
    /// The number of files that are equal in both bundles.
    pub unchanged_files: usize,
}

/// How a file or a dependency differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Only the new bundle has it.
    Added,
    /// Only the previous bundle has it.
    Removed,
    /// Both bundles have it.
    Changed,
}

/// A package that differs. If `before` equals `after`, only its hashes changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DependencyChange {
    /// The normalised name.
    pub name: String,
    /// The kind of difference.
    pub change: Change,
    /// The previous versions, with their markers.
    pub before: Option<String>,
    /// The new versions, with their markers.
    pub after: Option<String>,
}

/// A file that differs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileChange {
    /// The path in the bundle.
    pub path: String,
    /// The kind of difference.
    pub change: Change,
    /// Explains a difference that the lines do not show.
    pub note: Option<String>,
    /// The unified diff.
    pub hunks: Vec<Hunk>,
}

/// Neighbouring changed lines and their context.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Hunk {
    /// The line ranges, such as `@@ -1,4 +1,4 @@`.
    pub header: String,
    /// The lines.
    pub lines: Vec<Line>,
}

/// One line of a diff.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Line {
    /// Which versions have the line.
    pub kind: LineKind,
    /// The line number in the previous file, from 1.
    pub old: Option<usize>,
    /// The line number in the new file, from 1.
    pub new: Option<usize>,
    /// The text without its line ending.
    pub text: String,
}

/// Which versions of a file have a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LineKind {
    /// Both.
    Context,
    /// Only the new one.
    Added,
    /// Only the previous one.
    Removed,
}

impl LineKind {
    /// Returns the prefix of such a line in a unified diff.
    pub fn sign(self) -> char {
        match self {
            Self::Context => ' ',
            Self::Added => '+',
            Self::Removed => '-',
        }
    }
}

impl Review {
    pub(crate) fn new(bundle: &Bundle, previous: Option<&Bundle>) -> Self {
        let (no_files, deadline) = (BTreeMap::new(), Instant::now() + DIFF_TIMEOUT);
        let files: Vec<_> = differences(previous.map_or(&no_files, Bundle::files), bundle.files())
            .map(|(path, change, old, new)| {
                let (old, new) = (old.map_or("", String::as_str), new.map_or("", String::as_str));
                let (hunks, note) = (hunks(old, new, deadline), note(change, old, new));
                FileChange { path: escape(path), change, note: note.map(str::to_owned), hunks }
            })
            .collect();
        let (old, new) =
            (by_name(previous.map_or(&[], Bundle::requirements)), by_name(bundle.requirements()));
        let dependencies = differences(&old, &new).map(|(name, change, old, new)| DependencyChange {
            name: name.clone(),
            change,
            before: old.map(|pins| versions(pins)),
            after: new.map(|pins| versions(pins)),
        });
        let describe_entry = |bundle: &Bundle| escape(&bundle.entry().to_string());
        let entry = describe_entry(bundle);
        Self {
            digest: bundle.digest().to_owned(),
            previous: previous.map(|previous| previous.digest().to_owned()),
            previous_entry: previous.map(describe_entry).filter(|previous| *previous != entry),
            entry,
            dependencies: dependencies.collect(),
            unchanged_files: bundle.files().len()
                - files.iter().filter(|file| file.change != Change::Removed).count(),
            files,
        }
    }

    /// Returns one line, such as `1 file changed (+1 -1), 0 dependencies changed`.
    pub fn summary(&self) -> String {
        let lines = || self.files.iter().flat_map(|file| &file.hunks).flat_map(|hunk| &hunk.lines);
        let [added, removed] =
            [LineKind::Added, LineKind::Removed].map(|kind| lines().filter(|line| line.kind == kind).count());
        let count = |number, one, many| format!("{number} {}", if number == 1 { one } else { many });
        let files = count(self.files.len(), "file", "files");
        let dependencies = count(self.dependencies.len(), "dependency", "dependencies");
        let verb = if self.previous.is_some() { "changed" } else { "added" };
        format!("{files} {verb} (+{added} -{removed}), {dependencies} {verb}")
    }
}

impl fmt::Display for Review {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "code {}", self.digest)?;
        match &self.previous {
            Some(previous) => writeln!(out, "compared with {previous}: {}", self.summary())?,
            None => writeln!(out, "no earlier code to compare with: {}", self.summary())?,
        }
        match &self.previous_entry {
            Some(previous) => writeln!(out, "entry point: {} (was {previous})", self.entry)?,
            None => writeln!(out, "entry point: {}", self.entry)?,
        }
        for dependency in &self.dependencies {
            writeln!(out, "dependency {dependency}")?;
        }
        for file in &self.files {
            let note = file.note.as_ref().map_or_default(|note| format!(" ({note})"));
            writeln!(out, "\n{} {}{note}", file.change, file.path)?;
            for hunk in &file.hunks {
                writeln!(out, "{}", hunk.header)?;
                hunk.lines.iter().try_for_each(|line| writeln!(out, "{}{}", line.kind.sign(), line.text))?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Added => "added",
            Self::Removed => "removed",
            Self::Changed => "changed",
        })
    }
}

impl fmt::Display for DependencyChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {} ", self.change, self.name)?;
        match (&self.before, &self.after) {
            (Some(before), Some(after)) if before == after => write!(out, "{after}, with other hashes"),
            (Some(before), Some(after)) => write!(out, "from {before} to {after}"),
            (before, after) => out.write_str(before.as_ref().or(after.as_ref()).map_or("", String::as_str)),
        }
    }
}

/// Yields each key whose values differ, with its old and new value.
fn differences<'a, T: PartialEq>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, Change, Option<&'a T>, Option<&'a T>)> {
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    keys.into_iter().filter_map(|key| {
        let (old, new) = (old.get(key), new.get(key));
        let change = match (old, new) {
            (None, _) => Change::Added,
            (_, None) => Change::Removed,
            _ => Change::Changed,
        };
        (old != new).then_some((key, change, old, new))
    })
}

fn by_name(requirements: &[Requirement]) -> BTreeMap<String, Vec<&Requirement>> {
    let mut pins = BTreeMap::<_, Vec<_>>::new();
    for requirement in requirements {
        pins.entry(requirement.name().to_owned()).or_default().push(requirement);
    }
    pins
}

fn versions(pins: &[&Requirement]) -> String {
    let versions: Vec<_> = pins.iter().map(|pin| pin.to_string().split_off(pin.name().len() + 2)).collect();
    escape(&versions.join(", "))
}

fn note(change: Change, old: &str, new: &str) -> Option<&'static str> {
    if old == new {
        Some("empty file")
    } else {
        (change == Change::Changed && old.lines().eq(new.lines())).then_some("only line endings differ")
    }
}

/// Ignores line endings, so that converting them cannot bury a change among unchanged lines.
fn hunks(old: &str, new: &str, deadline: Instant) -> Vec<Hunk> {
    let (old, new): (Vec<_>, Vec<_>) = (old.lines().collect(), new.lines().collect());
    let diff = TextDiff::configure().deadline(deadline).diff_slices(&old, &new);
    let line = |change: similar::Change<&str>| Line {
        kind: match change.tag() {
            ChangeTag::Equal => LineKind::Context,
            ChangeTag::Insert => LineKind::Added,
            ChangeTag::Delete => LineKind::Removed,
        },
        old: change.old_index().map(|index| index + 1),
        new: change.new_index().map(|index| index + 1),
        text: escape(change.value()),
    };
    let mut unified = diff.unified_diff();
    let hunks = unified.context_radius(CONTEXT_LINES).iter_hunks();
    hunks
        .map(|hunk| Hunk {
            header: hunk.header().to_string(),
            lines: hunk.iter_changes().map(line).collect(),
        })
        .collect()
}
