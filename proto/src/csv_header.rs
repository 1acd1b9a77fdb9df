//! Compares the headers of `kind = "csv"` data sets, whose columns a run without a schema reads by position.
//!
//! A worker announces the digest of each header in its first message.

use spec::RunSpec;

/// Returns whether a run with a model reads the columns of such a data set by position.
pub fn reads_by_position(spec: &RunSpec) -> bool {
    spec.data.schema.is_none() && spec.model.is_built_in()
}

/// Explains why two sites cannot train together.
pub fn mismatch(dataset: &str, one: &str, other: &str) -> String {
    format!(
        "the columns of `{dataset}` differ in name or order between `{one}` and `{other}`, and `kind = \"csv\"` would \
         match them by position: add `[data.schema]` to the run file, or give the files the same header"
    )
}
