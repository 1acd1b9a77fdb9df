//! Items for Starling's own crates. They are outside the compatibility promise, and can change in any release.

pub use crate::html::summary::result_summary;

pub use crate::html::analysis::report_section;
