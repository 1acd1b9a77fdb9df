//! File names and summary keys in the folder of a trial. Sweeps write them and comparisons read them.

use std::path::Path;

/// Says which simulation a folder belongs to.
pub(crate) const POINT: &str = "point.json";

/// Written last: the point is finished.
pub(crate) const SUMMARY: &str = "summary.json";

/// Tells whether a simulation has begun in this folder, and has not written all its results.
pub(crate) fn is_unfinished(folder: &Path) -> bool {
    folder.join(POINT).is_file() && !folder.join(SUMMARY).is_file()
}

/// Mean over clients after fine-tuning, and over those that never took part, under these keys of the summary.
pub(crate) const TUNED: &str = "tuned_accuracy";
pub(crate) const UNSEEN: &str = "unseen_accuracy";
pub(crate) const UNSEEN_TUNED: &str = "unseen_tuned_accuracy";
