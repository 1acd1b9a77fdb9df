//! "Did you mean" suggestions for unknown keys and names.

use crate::aliases::Aliases;
use causes::EscapeName;

/// Returns the candidate closest to `given` by edit distance, if it is close enough to suggest a typo.
pub fn nearest<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known
        .into_iter()
        .map(|candidate| (strsim::damerau_levenshtein(given, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= 1 + candidate.len().max(given.len()) / 3)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Returns ` (did you mean `NAME`?)` for the nearest candidate, or an empty text.
pub fn suggestion<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    // A request may be long, and the distance takes quadratic time.
    let given: String = given.to_lowercase().chars().take(256).collect();
    let known: std::collections::BTreeMap<String, &str> =
        known.into_iter().map(|name| (name.to_lowercase(), name)).collect();
    let names = || known.keys().map(String::as_str);
    // A site behind a relay has the relay's name as a prefix.
    let relayed = names().find(|name| name.rsplit_once('.').is_some_and(|(_, own)| own == given));
    let near = relayed
        .or_else(|| nearest(&given, names()))
        .or_else(|| names().find(|name| given.len() > 2 && name.contains(&given)));
    near.map_or_default(|near| format!(" (did you mean `{}`?)", known[near].escape_name()))
}

/// Replaces the Rust number types that a serde error expects with the values that they allow.
fn describe_number_types(message: &str) -> String {
    // Allowed text match: serde's error.
    let describe = |expected: &str| {
        let (least, rest) = expected.strip_prefix("a nonzero ").map_or((0, expected), |rest| (1, rest));
        let after = rest.trim_start_matches(char::is_alphanumeric);
        let up_to = |most: u32| format!("a whole number from {least} to {most}{after}");
        match &rest[..rest.len() - after.len()] {
            "u8" => up_to(u8::MAX.into()),
            "u16" => up_to(u16::MAX.into()),
            "u32" => up_to(u32::MAX),
            "u64" | "usize" => format!("a whole number of at least {least}{after}"),
            "i32" | "i64" => format!("a whole number{after}"),
            "f32" | "f64" => format!("a number{after}"),
            _ => expected.to_owned(),
        }
    };
    match message.rsplit_once(", expected ") {
        Some((found, expected)) => format!("{found}, expected {}", describe(expected)),
        None => message.to_owned(),
    }
}

/// Rewords a serde error for users. It describes number types, and suggests a name for an unknown field or variant.
pub fn explain(message: &str) -> String {
    explain_with(message, Aliases::NONE)
}

/// Like [`explain`], for a file whose keys have these aliases.
pub(crate) fn explain_with(message: &str, aliases: Aliases) -> String {
    let message = describe_number_types(message);
    // Allowed text match: serde's error.
    let start = ["unknown field", "unknown variant"].iter().find_map(|start| message.find(start));
    let (before, problem) = message.split_at(start.unwrap_or(message.len()));
    // Every second part is a quoted name: first the given one, and then the expected ones.
    let mut parts: Vec<&str> = problem.split('`').collect();
    let quoted: Vec<&str> = parts.iter().copied().skip(1).step_by(2).collect();
    let near = quoted.split_first().and_then(|(given, expected)| aliases.nearest(given, expected));
    for name in parts.iter_mut().skip(3).step_by(2) {
        *name = aliases.standard_name(name);
    }
    let hint = near.map_or_default(|near| format!(" (did you mean `{near}`?)"));
    format!("{before}{}{hint}", parts.join("`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_gets_a_suggestion_and_an_unrelated_word_does_not() {
        assert_eq!(nearest("rouds", ["name", "rounds", "seed"]), Some("rounds"));
        assert_eq!(nearest("quantum", ["name", "rounds", "seed"]), None);
    }

    #[test]
    fn serde_messages_gain_the_nearest_key() {
        let text = explain("unknown field `lrr`, expected one of `epochs`, `batch`, `lr`");
        assert!(text.ends_with("(did you mean `lr`?)"), "{text}");
        assert_eq!(explain("missing field `x`"), "missing field `x`");
        let text = explain("algorithm `own`: unknown field `betta`, expected one of `beta`, `server_lr`");
        assert!(text.ends_with("(did you mean `beta`?)"), "{text}");
    }
}
