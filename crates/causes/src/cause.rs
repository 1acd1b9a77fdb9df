//! The form in which a failure, a decline or a note is sent, stored and printed as JSON.

use crate::Code;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MAX_NAME_CHARS: usize = 64;
const MAX_ARGUMENTS: usize = 8;
const MAX_VALUE_CHARS: usize = 512;

/// A code and its public arguments. The code may be one that only a newer release knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    code: String,
    #[serde(default)]
    arguments: BTreeMap<String, String>,
}

impl Cause {
    /// Validates a cause from another machine. Returns `None` if the code is malformed. Arguments are shortened and
    /// made safe to print.
    pub fn parse(code: &str, arguments: &BTreeMap<String, String>) -> Option<Self> {
        let printable = |value: &String| {
            value.chars().take(MAX_VALUE_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
        };
        let named = arguments.iter().filter(|(name, _)| is_name(name)).take(MAX_ARGUMENTS);
        let arguments = named.map(|(name, value)| (name.clone(), printable(value))).collect();
        is_name(code).then(|| Self { code: code.to_owned(), arguments })
    }

    pub(crate) fn with(mut self, name: &str, value: &str) -> Self {
        self.arguments.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Returns the code, or `None` if this release does not know it.
    pub fn code(&self) -> Option<Code> {
        Code::from_name(&self.code)
    }

    /// Returns whether the cause has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    /// Returns the name of the code.
    pub fn name(&self) -> &str {
        &self.code
    }

    /// Returns the value of an argument.
    pub fn argument(&self, name: &str) -> Option<&str> {
        self.arguments.get(name).map(String::as_str)
    }

    /// Returns all arguments by name.
    pub fn arguments(&self) -> &BTreeMap<String, String> {
        &self.arguments
    }
}

impl From<Code> for Cause {
    fn from(code: Code) -> Self {
        Self { code: code.name().to_owned(), arguments: BTreeMap::new() }
    }
}

/// Returns whether `text` is a valid name of a code or an argument.
pub(crate) fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_CHARS).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_code_is_kept_and_matches_no_known_one() {
        let cause = Cause::parse("from_a_later_release", &BTreeMap::new()).unwrap();
        assert_eq!((cause.name(), cause.code()), ("from_a_later_release", None));
        assert!(Code::ALL.iter().all(|code| !cause.is(*code)));
    }

    #[test]
    fn a_malformed_code_is_dropped() {
        for code in ["", "two words", "\u{1b}[2J", &"a".repeat(65)] {
            assert_eq!(Cause::parse(code, &BTreeMap::new()), None, "{code:?}");
        }
    }

    #[test]
    fn received_arguments_are_few_short_and_printable() {
        let mut arguments: BTreeMap<_, _> = (0..20).map(|n| (format!("a{n}"), "x\n".repeat(999))).collect();
        arguments.insert("A name".to_owned(), String::new());
        let cause = Cause::parse("hidden", &arguments).unwrap();
        assert_eq!(cause.arguments().len(), MAX_ARGUMENTS);
        assert!(cause.arguments().values().all(|value| *value == "x ".repeat(256)));
    }
}
