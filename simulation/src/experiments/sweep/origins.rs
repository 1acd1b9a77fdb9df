//! Tracks where the values of a trial come from, so that an error names the line or the flag to correct.

use crate::experiments::run_file::{KeyError, find};

/// The source of a value that overrides the run file's own.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Origin {
    /// A command-line flag, such as `--set local.lr`.
    Flag(String),
    /// A value of the run file, by its path.
    Value(Vec<String>),
}

/// The overrides of one trial in the order of application, each with the path that it replaces. An entry of
/// `settings` has the empty path, because it replaces only the keys that it lists.
#[derive(Debug, Clone, Default)]
pub(super) struct Origins(Vec<(Vec<String>, Origin)>);

impl Origins {
    pub(super) fn push(&mut self, target: &[String], origin: Origin) {
        self.0.push((target.to_vec(), origin));
    }

    /// Returns an error's message, preceded by the flag or the line of `text` that gave the invalid value.
    pub(super) fn locate(&self, text: &str, error: KeyError) -> String {
        let is_in_file = find(text, &error.path).is_some_and(|found| found.is_exact);
        let place = self.0.iter().rev().find_map(|(target, origin)| {
            // An error about a table that only an override has created belongs to that override.
            let is_created = !is_in_file && !error.path.is_empty() && target.starts_with(&error.path);
            let below = error.path.strip_prefix(target.as_slice()).or(is_created.then_some(&[][..]))?;
            match origin {
                Origin::Flag(flag) => Some(flag.clone()),
                Origin::Value(path) => {
                    let found = find(text, &[path, below].concat())?;
                    (found.is_exact || !target.is_empty()).then(|| format!("line {}", found.line))
                }
            }
        });
        match place {
            Some(place) => format!("{place}: {}", error.message),
            None => error.located(text),
        }
    }
}
