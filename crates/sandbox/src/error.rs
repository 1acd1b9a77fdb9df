//! Errors that separate what a coordinator may learn from what only the site's owner sees.

use std::{fmt, io, path::Path};

/// A failure to lock, install or confine code. It displays with all details, and is safe to print.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct SandboxError {
    reason: String,
    details: String,
}

impl SandboxError {
    pub(crate) fn new(reason: impl AsRef<str>, details: impl AsRef<str>) -> Self {
        let escape = |text: &str| text.trim().lines().map(bundle::escape).collect::<Vec<_>>().join("\n");
        Self { reason: escape(reason.as_ref()), details: escape(details.as_ref()) }
    }

    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self {
        move |error| {
            Self::new("cannot prepare the files of delivered code", format!("{}: {error}", path.display()))
        }
    }

    /// Returns the reason without the site's paths, addresses or program output.
    pub fn public_reason(&self) -> &str {
        &self.reason
    }
}

impl fmt::Display for SandboxError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.reason)?;
        if self.details.is_empty() { Ok(()) } else { write!(out, ": {}", self.details) }
    }
}

impl From<bundle::BundleError> for SandboxError {
    fn from(error: bundle::BundleError) -> Self {
        Self::new("invalid code", error.to_string())
    }
}
