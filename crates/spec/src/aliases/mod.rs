//! Standard names for released keys and values.
//!
//! A file may use either name. Standard names are replaced by released ones as soon as the file is parsed, so that
//! whatever is sent, stored, signed or hashed has one spelling, which every release understands. Messages and the JSON
//! Schemas translate in the other direction.

mod section;
#[cfg(test)]
mod tests;

pub use section::Section;

use crate::{SpecError, nearest};

/// The aliases of a run file.
pub const RUN_FILE: Aliases = Aliases(&[
    Alias::table("", "vetting", "update_validation"),
    Alias::table("", "personal", "personalisation"),
    Alias::key("algorithm", "rule", "class"),
    Alias::kind("algorithm", "own", "custom"),
    Alias::kind("model", "external", "custom"),
    Alias::key("cohort", "deadline_s", "timeout_s"),
    Alias::key("evaluation", "deadline_s", "timeout_s"),
    Alias::key("evaluation", "tuned", "fine_tuning_epochs"),
    Alias::key("local.estimate", "draws", "directions"),
    Alias::key("local.estimate", "law", "distribution"),
    Alias::key("local.estimate", "reach", "perturbation"),
    Alias::key("privacy", "least_shares", "min_shares"),
    Alias::key("topology", "deadline_s", "timeout_s"),
]);

/// The aliases of the configuration of a worker, peer, relay or coordinator.
pub const CONFIGURATION: Aliases = Aliases(&[
    Alias::key("", "describes_data", "send_statistics"),
    Alias::key("", "tells_scores", "report_metrics"),
    Alias::table("", "page", "dashboard"),
    Alias::table("", "rules", "algorithms"),
    Alias::table("", "share", "shard"),
    Alias::key("data.*", "gaps", "missing_values"),
    Alias::key("data.*", "leave_out", "exclude"),
    Alias::key("datasets.*", "gaps", "missing_values"),
    Alias::key("datasets.*", "leave_out", "exclude"),
    Alias::key("rules", "own", "custom"),
    Alias::key("secure", "known", "known_keys"),
    Alias::key("secure", "least", "min_updates"),
]);

/// What an alias names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    /// A key that holds a value. A table with the same name is one that the user named, such as `[rules.custom]`.
    Key,
    Table,
    /// A value of the key `kind`.
    Kind,
}

/// The two names of one key or value.
#[derive(Debug, Clone, Copy)]
pub struct Alias {
    subject: Subject,
    section: &'static str,
    released: &'static str,
    standard: &'static str,
}

impl Alias {
    const fn key(section: &'static str, released: &'static str, standard: &'static str) -> Self {
        Self { subject: Subject::Key, section, released, standard }
    }

    const fn table(section: &'static str, released: &'static str, standard: &'static str) -> Self {
        Self { subject: Subject::Table, section, released, standard }
    }

    const fn kind(section: &'static str, released: &'static str, standard: &'static str) -> Self {
        Self { subject: Subject::Kind, section, released, standard }
    }

    /// Returns the path of the enclosing table, in released names. `*` stands for a name that the user chooses.
    pub fn section(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.section.split_terminator('.')
    }

    /// Returns the name that is sent and stored.
    pub fn released(&self) -> &'static str {
        self.released
    }

    /// Returns the name that messages and the documentation use.
    pub fn standard(&self) -> &'static str {
        self.standard
    }

    /// Returns whether this names a value of `kind` instead of a key.
    pub fn is_kind(&self) -> bool {
        self.subject == Subject::Kind
    }

    fn is_in(&self, path: &[&str]) -> bool {
        self.section().count() == path.len()
            && self.section().zip(path).all(|(pattern, name)| pattern == "*" || pattern == *name)
    }

    /// Returns the error for a key that is given under both names in the table at `section`.
    fn conflict(&self, section: &[&str]) -> SpecError {
        let Self { released, standard, .. } = *self;
        SpecError::new(
            &[section, &[released]].concat().join("."),
            format!("`{standard}` and `{released}` are two names for the same key; remove `{released}`"),
        )
    }
}

/// The aliases of one kind of file.
#[derive(Debug, Clone, Copy)]
pub struct Aliases(&'static [Alias]);

impl Aliases {
    /// Returns every alias.
    pub fn all(self) -> &'static [Alias] {
        self.0
    }

    fn keys(self) -> impl Iterator<Item = &'static Alias> {
        self.0.iter().filter(|alias| !alias.is_kind())
    }

    /// Replaces the standard names in `table` and its nested tables by released ones. `path` is the position of `table`
    /// in the file, and is empty for the whole file.
    ///
    /// # Errors
    /// Fails if a key is given under both names.
    pub fn translate(self, table: &mut dyn Section, path: &[&str]) -> Result<(), SpecError> {
        for alias in self.0.iter().filter(|alias| alias.is_in(path)) {
            let Alias { released, standard, .. } = *alias;
            match alias.subject {
                Subject::Kind => table.replace_text("kind", standard, released),
                _ if !table.contains(standard) => {}
                Subject::Key if table.tables().iter().any(|(name, _)| name == standard) => {}
                _ if table.contains(released) => return Err(alias.conflict(path)),
                _ => table.rename(standard, released),
            }
        }
        if self.0.iter().all(|alias| alias.section().count() <= path.len()) {
            return Ok(());
        }
        let mut tables = table.tables().into_iter();
        tables
            .try_for_each(|(name, mut inner)| self.translate(&mut *inner, &[path, &[name.as_str()]].concat()))
    }

    /// Returns the released name and the standard name of each step of a path, which may be written in either.
    pub fn spellings<'a>(self, path: impl IntoIterator<Item = &'a str>) -> (Vec<&'a str>, Vec<&'a str>) {
        let (mut released, mut standard) = (Vec::new(), Vec::new());
        for name in path {
            let alias = self
                .keys()
                .find(|alias| alias.is_in(&released) && [alias.released, alias.standard].contains(&name));
            released.push(alias.map_or(name, |alias| alias.released));
            standard.push(alias.map_or(name, |alias| alias.standard));
        }
        (released, standard)
    }

    /// Returns a dotted path in released names.
    pub fn released_path(self, path: &str) -> String {
        self.spellings(path.split('.')).0.join(".")
    }

    /// Returns a dotted path in standard names.
    pub fn standard_path(self, path: &str) -> String {
        self.spellings(path.split('.')).1.join(".")
    }

    /// Returns whether two names are equal, or are the two names of a key in any table.
    pub fn is_same_key(self, first: &str, second: &str) -> bool {
        let is_pair = |pair| pair == (first, second) || pair == (second, first);
        first == second || self.keys().any(|alias| is_pair((alias.released, alias.standard)))
    }

    /// Returns the standard name for a key or value that a parser expects.
    pub fn standard_name(self, expected: &str) -> &str {
        self.0.iter().find(|alias| alias.released == expected).map_or(expected, |alias| alias.standard)
    }

    /// Returns the standard name of the `expected` key or value that `given` is a typo of, in either spelling.
    pub fn nearest<'a>(self, given: &str, expected: &[&'a str]) -> Option<&'a str> {
        let both = expected.iter().flat_map(|name| [*name, self.standard_name(name)]);
        nearest::nearest(given, both).map(|name| self.standard_name(name))
    }

    /// Like [`nearest::explain`], but lists and suggests standard names.
    pub fn explain(self, message: &str) -> String {
        nearest::explain_with(message, self)
    }

    pub(crate) const NONE: Self = Self(&[]);
}

/// Rejects a list of dotted paths, such as the axes of a sweep, in which a key of a run file has both of its names.
///
/// # Errors
/// Names both spellings.
pub fn check_distinct<'a>(paths: impl IntoIterator<Item = &'a str>) -> Result<(), SpecError> {
    let mut seen = std::collections::BTreeMap::new();
    for path in paths {
        if let Some(other) = seen.insert(RUN_FILE.released_path(path), path).filter(|other| *other != path) {
            let detail = format!("`{other}` and `{path}` are two names for the same key; remove one of them");
            return Err(SpecError::new(path, detail));
        }
    }
    Ok(())
}
