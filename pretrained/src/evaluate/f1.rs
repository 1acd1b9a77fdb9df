//! Precision, recall and F1 for sets of labels, and for entities that span several words.

use crate::sampling::most_likely;
use page::table::{self, or_dash, percent};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Matches {
    pub(super) correct: usize,
    pub(super) predicted: usize,
    pub(super) actual: usize,
}

impl Matches {
    fn add(&mut self, is_predicted: bool, is_actual: bool) {
        self.correct += usize::from(is_predicted && is_actual);
        self.predicted += usize::from(is_predicted);
        self.actual += usize::from(is_actual);
    }

    /// Returns the precision, the recall and F1, where they are defined.
    fn rates(self) -> [Option<f64>; 3] {
        let Self { correct, predicted, actual } = self;
        [(correct, predicted), (correct, actual), (2 * correct, predicted + actual)]
            .map(|(part, whole)| (whole > 0).then(|| part as f64 / whole as f64))
    }
}

/// The metrics of a multi-label or token classifier.
#[derive(Debug, Default)]
pub(super) struct SetMetrics<'a> {
    /// The number of texts, or of scored words.
    pub(super) targets: usize,
    pub(super) correct: usize,
    pub(super) loss: f64,
    pub(super) total: Matches,
    by_class: BTreeMap<&'a str, Matches>,
}

impl<'a> SetMetrics<'a> {
    fn count(&mut self, class: &'a str, is_predicted: bool, is_actual: bool) {
        self.total.add(is_predicted, is_actual);
        self.by_class.entry(class).or_default().add(is_predicted, is_actual);
    }

    /// Adds a text with a set of labels. A class is predicted if its logit is positive.
    pub(super) fn add_set(&mut self, classes: &'a [String], logits: &[f32], labels: &[u32]) {
        let mut is_exact = true;
        for ((name, logit), class) in classes.iter().zip(logits).zip(0..) {
            let is_actual = labels.contains(&class);
            let error = if is_actual { -logit } else { *logit };
            self.loss += super::log_sum_exp(&[0.0, error]) / classes.len() as f64;
            is_exact &= (*logit > 0.0) == is_actual;
            self.count(name, *logit > 0.0, is_actual);
        }
        self.targets += 1;
        self.correct += usize::from(is_exact);
    }

    /// Adds a text with logits for each token, and a label for the first token of each word.
    pub(super) fn add_tags(&mut self, classes: &'a [String], logits: &[f32], labels: &[Option<u32>]) {
        let (mut predicted, mut actual) = (Vec::new(), Vec::new());
        for (row, label) in logits.chunks(classes.len()).zip(labels) {
            let Some(label) = label.map(|label| label as usize) else { continue };
            self.targets += 1;
            self.correct += usize::from(most_likely(row) == label);
            self.loss += super::log_sum_exp(row) - f64::from(row[label]);
            predicted.push(classes[most_likely(row)].as_str());
            actual.push(classes[label].as_str());
        }
        let (predicted, actual) = (entities(&predicted), entities(&actual));
        for entity in predicted.union(&actual) {
            self.count(entity.0, predicted.contains(entity), actual.contains(entity));
        }
    }

    fn macro_f1(&self) -> Option<f64> {
        let scores: Vec<f64> = self.by_class.values().filter_map(|matches| matches.rates()[2]).collect();
        (!scores.is_empty()).then(|| scores.iter().sum::<f64>() / scores.len() as f64)
    }

    pub(super) fn to_json(&self, examples: usize) -> Value {
        let describe = |(name, matches): (&&str, &Matches)| {
            let [precision, recall, f1] = matches.rates();
            json!({"name": name, "support": matches.actual, "precision": precision, "recall": recall, "f1": f1})
        };
        let ([precision, recall, f1], targets) = (self.total.rates(), self.targets as f64);
        json!({
            "examples": examples, "predictions": self.targets, "accuracy": self.correct as f64 / targets,
            "loss": self.loss / targets, "precision": precision, "recall": recall, "f1": f1, "macro_f1": self.macro_f1(),
            "by_class": self.by_class.iter().map(describe).collect::<Vec<_>>(),
        })
    }

    pub(super) fn to_text(&self) -> String {
        let rates = |matches: &Matches| matches.rates().map(|rate| or_dash(rate, percent));
        let ([precision, recall, f1], targets) = (rates(&self.total), self.targets as f64);
        let overview = table::pairs(&[
            ("predictions", self.targets.to_string()),
            ("accuracy", percent(self.correct as f64 / targets)),
            ("loss", format!("{:.4}", self.loss / targets)),
            ("precision", precision),
            ("recall", recall),
            ("micro F1", f1),
            ("macro F1", or_dash(self.macro_f1(), percent)),
        ]);
        let row = |(name, matches): (&&str, &Matches)| {
            [(*name).to_owned(), matches.actual.to_string()].into_iter().chain(rates(matches)).collect()
        };
        let rows: Vec<Vec<String>> = self.by_class.iter().map(row).collect();
        format!("{overview}\n\n{}", table::table(&["class", "support", "precision", "recall", "F1"], &rows))
    }
}

/// Returns the type, first word and last word of each entity in IOB, BIOES or BILOU tags. As in the CoNLL evaluation,
/// `I-` may start an entity. A tag without such a prefix is an entity of one word, except `O`.
fn entities<'a>(tags: &[&'a str]) -> BTreeSet<(&'a str, usize, usize)> {
    let mut found: Vec<(&str, usize, usize)> = Vec::new();
    let mut is_open = false;
    for (at, tag) in tags.iter().enumerate() {
        let parts =
            tag.split_once(['-', '_']).filter(|(prefix, _)| ["B", "I", "E", "L", "S", "U"].contains(prefix));
        let (prefix, kind) = parts.unwrap_or(("S", tag));
        match found.last_mut() {
            _ if tag.eq_ignore_ascii_case("O") => {}
            Some(last) if is_open && last.0 == kind && matches!(prefix, "I" | "E" | "L") => last.2 = at,
            _ => found.push((kind, at, at)),
        }
        is_open = matches!(prefix, "B" | "I");
    }
    found.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entities_end_at_a_new_start_a_new_type_or_an_end_tag() {
        let tags = ["B-X", "I-X", "B-X", "I-Y", "O", "I-Y", "E-Y", "I-Y", "NOUN"];
        let expected = [("X", 0, 1), ("X", 2, 2), ("Y", 3, 3), ("Y", 5, 6), ("Y", 7, 7), ("NOUN", 8, 8)];
        assert_eq!(entities(&tags), expected.into());
    }

    #[test]
    fn a_set_is_correct_only_if_every_class_is() {
        let classes = ["a", "b"].map(str::to_owned);
        let mut metrics = SetMetrics::default();
        metrics.add_set(&classes, &[1.0, 1.0], &[0]);
        metrics.add_set(&classes, &[-1.0, -1.0], &[]);
        assert_eq!((metrics.correct, metrics.total.rates()), (1, [Some(0.5), Some(1.0), Some(2.0 / 3.0)]));
        assert_eq!(metrics.macro_f1(), Some(0.5));
    }
}
