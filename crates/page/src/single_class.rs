//! Detects and reports a classifier that gives every example the same class. Its accuracy can look good, because it
//! equals the share of that class.

use spec::escape_control_characters;

/// Returns the class that is predicted for all examples, provided that some of them have another label. `counts` is a
/// confusion matrix in row-major order, with one row per label.
pub fn only_predicted_class(classes: usize, counts: &[u64]) -> Option<usize> {
    let cells = || counts.iter().enumerate().filter(|(_, count)| **count > 0).map(|(index, _)| index);
    let class = cells().next()?.checked_rem(classes)?;
    let is_only = cells().all(|index| index % classes == class);
    (is_only && cells().any(|index| index / classes != class)).then_some(class)
}

/// Returns the name of a class, or its number if it has no name.
pub fn class_name(names: &[String], class: usize) -> String {
    names.get(class).cloned().unwrap_or_else(|| class.to_string())
}

/// Formats the warning for a model that predicts only `class`.
pub fn single_class_warning(class: &str) -> String {
    format!(
        "warning: the model predicts only one class, `{}`, for all evaluated examples: train for more rounds, use a \
         more even partition, or set `data.class_weights` if the other classes are rare",
        escape_control_characters(class)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_constant_prediction_that_misses_examples_is_reported() {
        assert_eq!(only_predicted_class(2, &[90, 0, 10, 0]), Some(0));
        assert_eq!(only_predicted_class(2, &[0, 7, 0, 0]), Some(1));
        for counts in [[90, 0, 9, 1], [0, 0, 0, 7], [0; 4]] {
            assert_eq!(only_predicted_class(2, &counts), None, "{counts:?}");
        }
    }
}
