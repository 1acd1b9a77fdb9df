//! Applies the owner's `use`, `leave_out` and `key` to column names, and records the columns that were read.
//!
//! The fields of JSON objects count as columns.

use crate::error::{Failure, Result};
use data::TableOptions;
use spec::schema::normalise_name;
use std::collections::BTreeSet;

pub(super) fn is_same(one: &str, other: &str) -> bool {
    normalise_name(one) == normalise_name(other)
}

/// Returns whether the data owner has excluded a column from the inputs.
pub(super) fn is_left_out(keys: &TableOptions, name: &str) -> bool {
    keys.leave_out.iter().chain(&keys.key).any(|excluded| is_same(excluded, name))
}

/// Returns whether a column may be chosen as the text or the label without the owner naming it as such.
pub(super) fn is_allowed(keys: &TableOptions, name: &str) -> bool {
    !is_left_out(keys, name) && (keys.only.is_empty() || keys.only.iter().any(|used| is_same(used, name)))
}

pub(super) fn no_label_in_use() -> Failure {
    Failure::usage(
        "the data set's `use` includes no label, and other columns are not read; name it with `label = \"NAME\"`, or \
         with `--read label=NAME` on the command line",
    )
    .into_public()
}

/// The columns of a source's files, as the files spell them.
#[derive(Debug, Default)]
pub(crate) struct SourceColumns {
    pub(super) present: BTreeSet<String>,
    pub(super) inputs: BTreeSet<String>,
    pub(super) labels: BTreeSet<String>,
}

impl SourceColumns {
    /// Refuses an excluded name that no file has, because a misspelling leaves the intended column unprotected.
    pub(super) fn check_exclusions(&self, keys: &TableOptions) -> Result<()> {
        let is_absent = |name: &&String| !self.present.iter().any(|present| is_same(present, name));
        for (key, names) in [("leave_out", keys.leave_out.as_slice()), ("key", keys.key.as_slice())] {
            // Without any column, no record is usable, and the records' own problem is the better message.
            if let Some(name) = names.iter().find(is_absent).filter(|_| !self.present.is_empty()) {
                let text = format!("the data set has no column `{name}`; correct its `{key}`");
                return Err(Failure::usage(text).into_public());
            }
        }
        Ok(())
    }

    /// Returns the columns that were read, with the label last, or `None` for a format without columns.
    pub(crate) fn into_used(self) -> Option<Vec<String>> {
        (!self.present.is_empty()).then(|| self.inputs.into_iter().chain(self.labels).collect())
    }
}
