//! Parses and evaluates the environment markers of PEP 508, such as `sys_platform == 'linux'`.

use std::{cmp::Ordering, collections::BTreeMap};

const VARIABLES: [&str; 11] = [
    "implementation_name",
    "implementation_version",
    "os_name",
    "platform_machine",
    "platform_python_implementation",
    "platform_release",
    "platform_system",
    "platform_version",
    "python_full_version",
    "python_version",
    "sys_platform",
];
/// Limits the recursion for untrusted input.
const MAX_DEPTH: usize = 16;

/// Returns `None` if the marker is malformed. A variable that is missing from `values` is empty.
pub(crate) fn evaluate(marker: &str, values: &BTreeMap<String, String>) -> Option<bool> {
    let mut parser = Parser { rest: marker, values };
    parser.disjunction(0).filter(|_| parser.rest.trim().is_empty())
}

struct Parser<'a> {
    rest: &'a str,
    values: &'a BTreeMap<String, String>,
}

impl<'a> Parser<'a> {
    fn take(&mut self, token: &str) -> bool {
        self.rest.trim_start().strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn disjunction(&mut self, depth: usize) -> Option<bool> {
        let mut any = false;
        loop {
            let mut all = self.term(depth)?;
            while self.take("and") {
                all &= self.term(depth)?;
            }
            any |= all;
            if !self.take("or") {
                return Some(any);
            }
        }
    }

    fn term(&mut self, depth: usize) -> Option<bool> {
        if depth < MAX_DEPTH && self.take("(") {
            return self.disjunction(depth + 1).filter(|_| self.take(")"));
        }
        let left = self.value()?;
        let operators = ["==", "!=", "<=", ">=", "~=", "<", ">", "in", "not in"];
        let operator = operators.into_iter().find(|operator| self.take(operator))?;
        Some(compare(left, operator, self.value()?))
    }

    fn value(&mut self) -> Option<&'a str> {
        if let Some(quote) = ["'", "\""].into_iter().find(|quote| self.take(quote)) {
            let (text, rest) = self.rest.split_once(quote)?;
            self.rest = rest;
            let is_plain = |c: char| c.is_ascii_alphanumeric() || " ._-*+".contains(c);
            return (text.chars().all(is_plain) && !text.contains("--")).then_some(text);
        }
        let name = VARIABLES.into_iter().find(|name| self.take(name))?;
        Some(self.values.get(name).map_or("", String::as_str))
    }
}

fn compare(left: &str, operator: &str, right: &str) -> bool {
    let (pattern, is_prefix) = right.strip_suffix(".*").map_or((right, false), |prefix| (prefix, true));
    let (order, is_compatible) = match (release(left), release(pattern)) {
        (Some(mut left), Some(mut right)) => {
            let (given, length) =
                (right.len(), if is_prefix { right.len() } else { left.len().max(right.len()) });
            left.resize(length, 0);
            right.resize(length, 0);
            (left.cmp(&right), left[..given - 1] == right[..given - 1])
        }
        _ => (left.cmp(right), false),
    };
    match operator {
        "==" => order == Ordering::Equal,
        "!=" => order != Ordering::Equal,
        "<=" => order.is_le(),
        ">=" => order.is_ge(),
        "<" => order.is_lt(),
        ">" => order.is_gt(),
        "~=" => order.is_ge() && is_compatible,
        "in" => right.contains(left),
        _ => !right.contains(left),
    }
}

/// Parses a version that consists only of numbers.
pub(crate) fn release(version: &str) -> Option<Vec<u64>> {
    version.split('.').map(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_compare_versions_by_number_and_respect_precedence() {
        let values =
            [("python_full_version", "3.11.7"), ("python_version", "3.11"), ("sys_platform", "linux")];
        let values = values.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        for (marker, expected) in [
            ("python_version > '3.9'", Some(true)),
            ("python_full_version == '3.11.*'", Some(true)),
            ("python_full_version != '3.11.*'", Some(false)),
            ("python_full_version < \"3.11\"", Some(false)),
            ("python_full_version ~= '3.10.2'", Some(false)),
            ("python_version ~= '3.10'", Some(true)),
            ("sys_platform == 'linux' or sys_platform == 'win32' and python_version < '3'", Some(true)),
            ("(sys_platform == 'linux' or sys_platform == 'win32') and python_version < '3'", Some(false)),
            ("'lin' in sys_platform and 'win' not in sys_platform", Some(true)),
            ("sys_platform == 'linux' --index-url x", None),
            ("extra == 'gpu'", None),
            ("(sys_platform == 'linux'", None),
            (&"(".repeat(100_000), None),
        ] {
            assert_eq!(evaluate(marker, &values), expected, "{marker:.80}");
        }
    }
}
