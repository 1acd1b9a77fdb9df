//! Normalisation of column and class names, which different sites spell differently.

use unicode_normalization::UnicodeNormalization;

/// Normalises a value so that differences in case, whitespace, Unicode form and trailing full stops are
/// ignored.
pub fn normalise_value(word: &str) -> String {
    let text: String = word.nfkc().filter(|c| !c.is_control() || c.is_whitespace()).collect();
    text.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_lowercase()
}

/// Normalises a column name so that `Mean radius`, `mean_radius` and `mean.radius` are equal.
pub fn normalise_name(name: &str) -> String {
    let folded = normalise_value(name);
    let parts = folded.split(|c: char| !c.is_alphanumeric()).filter(|part| !part.is_empty());
    parts.collect::<Vec<_>>().join("_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_name_are_one_name() {
        for name in ["Mean radius", "mean_radius", "mean.radius", " MEAN  radius "] {
            assert_eq!(normalise_name(name), "mean_radius");
        }
        assert_eq!(normalise_value("Mu\u{308}nchen "), normalise_value("münchen"));
        assert_ne!(normalise_value("grade 1"), normalise_value("grade 2"));
    }
}
