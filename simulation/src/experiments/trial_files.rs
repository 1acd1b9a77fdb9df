//! File names and summary keys in the folder of a trial. Sweeps write them and comparisons read them.

use std::path::Path;

/// File that identifies the simulation that a folder belongs to.
pub(crate) const POINT: &str = "point.json";

/// File that is written last and marks the trial as finished.
pub(crate) const SUMMARY: &str = "summary.json";

/// Returns true if a simulation has started in this folder but has not written all its results.
pub(crate) fn is_unfinished(folder: &Path) -> bool {
    folder.join(POINT).is_file() && !folder.join(SUMMARY).is_file()
}

/// Summary keys for the mean accuracy of fine-tuned clients, unseen clients, and fine-tuned unseen clients.
pub(crate) const TUNED: &str = "tuned_accuracy";
pub(crate) const UNSEEN: &str = "unseen_accuracy";
pub(crate) const UNSEEN_TUNED: &str = "unseen_tuned_accuracy";
