//! "Did you mean" suggestions for unknown keys and names.

/// Returns the candidate closest to `given` by edit distance, if it is close enough to suggest a typo.
pub fn nearest<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    known
        .into_iter()
        .map(|candidate| (strsim::damerau_levenshtein(given, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= 1 + candidate.len().max(given.len()) / 3)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Replaces the Rust number types that a serde error expects with the values that they allow.
fn describe_number_types(message: &str) -> String {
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
    let message = &describe_number_types(message);
    let mut starts = ["unknown field", "unknown variant"].iter().filter_map(|start| message.find(start));
    let quoted = |start: usize| message[start..].split('`').skip(1).step_by(2).collect::<Vec<&str>>();
    let quoted = starts.next().map(quoted).unwrap_or_default();
    let Some((given, known)) = quoted.split_first() else { return message.to_owned() };
    nearest(given, known.iter().copied())
        .map_or_else(|| message.to_owned(), |near| format!("{message} (did you mean `{near}`?)"))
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
