//! Chooses the predicted class from the probabilities, with the threshold of `starling predict` if there is one.

use crate::output_table::likeliest;
use causes::CommandError;
use spec::schema::{normalise_value, parse_bool};

/// The argument of `--threshold`.
#[derive(Debug, Clone)]
pub struct Threshold {
    class: Option<String>,
    probability: f64,
}

impl std::str::FromStr for Threshold {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (class, number) =
            text.rsplit_once('=').map_or((None, text), |(class, number)| (Some(class), number));
        let probability = number.trim().parse().ok().filter(|probability| (0.0..=1.0).contains(probability));
        let probability =
            probability.ok_or("expected a probability from 0 to 1, as in 0.2 or relapse=0.2")?;
        Ok(Self { class: class.map(str::to_owned), probability })
    }
}

/// The rule that turns a row's probabilities into a class.
#[derive(Debug, Clone, Copy)]
pub struct ClassChoice {
    /// A class, and the probability from which it is predicted.
    threshold: Option<(usize, f64)>,
}

impl ClassChoice {
    /// Fails if the threshold does not name one of `classes`, which is empty unless the model is a classifier.
    pub fn new(threshold: Option<&Threshold>, classes: &[String]) -> Result<Self, CommandError> {
        let Some(Threshold { class, probability }) = threshold else { return Ok(Self { threshold: None }) };
        if classes.is_empty() {
            return Err(CommandError::usage(
                "--threshold needs a built-in model or an analysis that predicts classes; leave the flag out",
            ));
        }
        let find = |is_it: &dyn Fn(&String) -> bool| classes.iter().position(is_it);
        let found = match class {
            Some(name) => find(&|class| class == name)
                .or_else(|| find(&|class| normalise_value(class) == normalise_value(name))),
            // The order of other classes does not show which is the positive one.
            None => find(&|class| class == "1" || parse_bool(class) == Some(true)).filter(|positive| {
                classes.len() == 2
                    && (classes[1 - positive] == "0" || parse_bool(&classes[1 - positive]) == Some(false))
            }),
        };
        let index = found.ok_or_else(|| {
            CommandError::usage(format!(
                "--threshold must name a class of the model, as in --threshold CLASS={probability}; the classes are {}",
                spec::escape_control_characters(&classes.join(", "))
            ))
        })?;
        Ok(Self { threshold: Some((index, *probability)) })
    }

    /// Returns the threshold's class if it is probable enough, and otherwise the likeliest of the others.
    pub fn choose(self, probabilities: &[f64]) -> usize {
        match self.threshold {
            None => likeliest(probabilities),
            Some((class, least)) if probabilities[class] >= least => class,
            Some((class, _)) => {
                let mut others = probabilities.to_vec();
                others[class] = f64::NEG_INFINITY;
                likeliest(&others)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(threshold: &str, classes: &str, probabilities: &[f64]) -> Option<usize> {
        let classes: Vec<String> = classes.split_whitespace().map(str::to_owned).collect();
        Some(ClassChoice::new(Some(&threshold.parse().ok()?), &classes).ok()?.choose(probabilities))
    }

    #[test]
    fn a_threshold_moves_the_decision_in_both_directions() {
        assert_eq!(choose("0.2", "No Yes", &[0.8, 0.2]), Some(1));
        assert_eq!(choose("0.9", "0 1", &[0.2, 0.8]), Some(0));
        assert_eq!(choose("Ill=0.1", "ill well", &[0.1, 0.9]), Some(0));
        assert_eq!(choose(">=50=0.7", "low >=50 other", &[0.1, 0.6, 0.3]), Some(2));
    }

    #[test]
    fn a_threshold_whose_meaning_is_unclear_is_refused() {
        for (threshold, classes) in [
            ("0.2", "ill well"),
            ("0.2", "1 2"),
            ("0.2", "0 1 2"),
            ("x=0.2", "no yes"),
            ("20", "no yes"),
            ("0.2", ""),
        ] {
            assert_eq!(choose(threshold, classes, &[0.5, 0.5]), None, "{threshold} for {classes}");
        }
    }
}
