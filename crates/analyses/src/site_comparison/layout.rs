//! The words that sites add up for one column, and the flags with which they answer.
//!
//! The basic form serves sites that send no profiles. Its words and its flags are a prefix of those of the full form.

use super::{
    Expectation,
    association::terms,
    profile::{ColumnProfile, NUMBER_CLASSES, classes},
};
use crate::Column;
use std::ops::Range;

// The basic words. The first four count people. Each class then has its people and its number of sites.
pub(super) const EVERYONE: usize = 0;
pub(super) const PRESENT: usize = 1;
pub(super) const VARIED: usize = 2;
pub(super) const NONZERO: usize = 3;
pub(super) const LOG_MEAN: usize = 4;
pub(super) const LOG_VARIANCE: usize = 5;
pub(super) const CLASSES: usize = 6;

/// The histogram of the sites' scales has this many bins of 1/8 of a doubling, and wraps around.
pub(super) const SCALE_BINS: i64 = 256;
/// The histogram of the sites' first scores has this many bins, and wraps around.
const SCORE_BINS: i64 = 64;
/// A site counts as varied if this share of its people differ from the usual value. An outcome may be rarer.
const VARIED_SHARE: f64 = 0.2;

/// The words of the full form that follow the classes. The scores and the two histograms come next.
#[derive(Debug, Clone, Copy)]
pub(super) enum Word {
    Sites,
    SitesWithValues,
    VariedSites,
    SitesTestedForLeak,
    ScoredSites,
    ScoredPeople,
    SquaredScores,
}

/// What a comparison can find in a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// The site has no values.
    Empty,
    /// The site has one value.
    Constant,
    /// The site seems to use another unit.
    Scale,
    /// The site lacks the class with this index. It has one of its own instead, or the class is the usual outcome.
    Absent(usize),
    /// The input's association with the outcome has the opposite sign.
    Opposite,
    /// The input determines the outcome.
    Leak,
    /// The outcome's associations with the inputs have the opposite sign.
    Reversed,
    /// Another site has the same associations.
    Duplicate,
}

/// A column of a comparison.
#[derive(Debug, Clone)]
pub(super) struct ColumnLayout {
    pub(super) column: Column,
    pub(super) expectation: Expectation,
    pub(super) is_outcome: bool,
    pub(super) classes: Vec<String>,
    /// The terms of the outcome and of this input, which are none if the column is no input.
    pub(super) outcome_terms: Vec<String>,
    pub(super) terms: Vec<String>,
}

impl ColumnLayout {
    /// `outcome` is `None` for the outcome itself.
    pub(super) fn new(
        column: Column,
        expectation: Expectation,
        is_outcome: bool,
        outcome: Option<&Column>,
    ) -> Self {
        let owned = |names: Vec<&str>| names.into_iter().map(str::to_owned).collect();
        let outcome = outcome.filter(|_| expectation != Expectation::Strata);
        Self {
            classes: owned(classes(&column)),
            outcome_terms: owned(outcome.map_or_default(terms)),
            terms: owned(outcome.map_or_default(|_| terms(&column))),
            column,
            expectation,
            is_outcome,
        }
    }

    pub(super) fn is_numeric(&self) -> bool {
        matches!(self.column.kind, crate::ColumnKind::Number { .. })
    }

    fn basic_classes(&self) -> usize {
        if self.is_numeric() { NUMBER_CLASSES.len() - 1 } else { self.classes.len() }
    }

    pub(super) fn at(&self, word: Word) -> usize {
        CLASSES + 2 * self.classes.len() + word as usize
    }

    /// Returns the position of the scores, by the outcome's term and then the input's.
    pub(super) fn scores(&self) -> Range<usize> {
        let start = self.at(Word::SquaredScores) + 1;
        start..start + self.outcome_terms.len() * self.terms.len()
    }

    pub(super) fn scale_bins(&self) -> Range<usize> {
        let start = self.scores().end;
        start..start + if self.is_numeric() { SCALE_BINS as usize } else { 0 }
    }

    pub(super) fn score_bins(&self) -> Range<usize> {
        let start = self.scale_bins().end;
        start..start + if self.scores().is_empty() { 0 } else { SCORE_BINS as usize }
    }

    pub(super) fn words(&self, is_full: bool) -> usize {
        if is_full { self.score_bins().end } else { CLASSES + 2 * self.basic_classes() }
    }

    /// Returns the number of differences that a site can flag.
    pub(super) fn flags(&self, is_full: bool) -> usize {
        if is_full { self.differences().count() } else { 3 + self.basic_classes() }
    }

    /// Lists what a site may flag, in the order of its answer.
    pub(super) fn differences(&self) -> impl Iterator<Item = Difference> + use<> {
        use Difference::{Absent, Constant, Duplicate, Empty, Leak, Opposite, Reversed, Scale};
        let last = if self.is_outcome { [Reversed, Duplicate] } else { [Opposite, Leak] };
        [Empty, Constant, Scale].into_iter().chain((0..self.classes.len()).map(Absent)).chain(last)
    }

    /// Returns a site's first score, and its position in the histogram.
    pub(super) fn first_score(&self, words: &[i64]) -> Option<(i64, usize)> {
        let score = *words[self.scores()].iter().find(|score| **score != 0)?;
        Some((score, self.score_bins().start + score.rem_euclid(SCORE_BINS) as usize))
    }

    /// Returns a site's terms of the full totals. Those beyond the basic form are zero unless `is_full`.
    pub(super) fn encode(&self, profile: &ColumnProfile, is_full: bool) -> Vec<i64> {
        let ColumnProfile { people, present, varied, scale, classes, association, .. } = profile;
        let [present, varied] = [present, varied].map(|count| i64::from(count.unwrap_or(0)));
        let mut words = vec![0; self.words(true)];
        (words[EVERYONE], words[PRESENT], words[VARIED]) = ((*people).into(), present, varied);
        if let Some(scale) = scale.filter(|_| self.is_numeric()) {
            let people = i64::from(scale.people);
            (words[NONZERO], words[LOG_MEAN]) = (people, people * i64::from(scale.log_mean));
            words[LOG_VARIANCE] = people.saturating_mul(scale.log_variance.into());
            words[self.scale_bins().start + scale_bin(scale.log_mean) as usize] = 1;
        }
        for (name, class) in self.classes.iter().zip(words[CLASSES..].as_chunks_mut::<2>().0) {
            let people = classes.get(name).copied().unwrap_or(0);
            (class[0], class[1]) = (people.into(), (people > 0).into());
        }
        let pairs = self.outcome_terms.iter().flat_map(|y| self.terms.iter().map(move |x| (y, x)));
        for (word, (y, x)) in words[self.scores()].iter_mut().zip(pairs) {
            *word = association.score(y, x);
        }
        if let Some((score, bin)) = self.first_score(&words) {
            (words[bin], words[self.at(Word::ScoredSites)]) = (1, 1);
            words[self.at(Word::ScoredPeople)] = association.people.into();
            words[self.at(Word::SquaredScores)] = score * score;
        }
        let is_varied = varied > 0 && (self.is_outcome || varied as f64 >= VARIED_SHARE * present as f64);
        for (word, applies) in [
            (Word::Sites, *people > 0),
            (Word::SitesWithValues, present > 0),
            (Word::VariedSites, is_varied),
            (Word::SitesTestedForLeak, association.is_leak.is_some()),
        ] {
            words[self.at(word)] = applies.into();
        }
        words[self.words(is_full)..].fill(0);
        words
    }
}

pub(super) fn scale_bin(log_mean: i16) -> i64 {
    i64::from(log_mean).div_euclid(2).rem_euclid(SCALE_BINS)
}
