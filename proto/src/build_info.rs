//! The version text that a process reports to operators and to other machines.
//!
//! The binary sets it at start-up. Compiling the commit into this crate would rebuild the whole workspace
//! after every commit.

use std::sync::OnceLock;

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets the version text of this process, such as `0.2.0 (976e8f9f01)`. Only the first call has an effect.
pub fn set_version(version: &'static str) {
    VERSION.get_or_init(|| version);
}

/// Returns the text given to [`set_version`], or the package version in a program that never calls it.
pub fn version() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}
