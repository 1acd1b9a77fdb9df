//! The rules that compare one site's profile with the totals of all other sites.
//!
//! Populations differ by degrees, while a mistake sets a site apart from others that agree. Most rules therefore ask for
//! both. `python/benchmarks/site_comparison.py` measures them.

use super::{
    association::SCORE_STEPS,
    layout::{
        CLASSES, ColumnLayout, Difference, EVERYONE, LOG_MEAN, LOG_VARIANCE, NONZERO, PRESENT, SCALE_BINS,
        VARIED, Word, scale_bin,
    },
    profile::{ColumnProfile, NEGATIVE_CLASS, STEPS},
};
use std::{collections::BTreeSet, ops::Range};

/// The probability below which an absence is not put down to chance. A replaced code has further evidence.
const SIGNIFICANCE: f64 = 1e-6;
const CODE_SIGNIFICANCE: f64 = 1e-4;
/// The same for a withheld count, whose bound assumes the most people that the minimum can hide.
const WITHHELD_SIGNIFICANCE: f64 = 1e-2;
/// A withheld count is negligible only if it cannot exceed this share of the site's people.
const NEGLIGIBLE_SHARE: f64 = 1.0 / 3.0;
/// Something is common if this share of the people have it. An outcome matters even if it is rarer.
const COMMON_SHARE: f64 = 0.1;
const COMMON_OUTCOME_SHARE: f64 = 0.02;
/// An outcome is the usual one if it is this many times as frequent as all others together.
const USUAL_OUTCOME_ODDS: f64 = 3.0;

/// The smallest flagged difference in scale, in doublings. Pounds and kilograms differ by 1.14.
const MIN_SHIFT: f64 = 0.8;
/// A difference in scale, in doublings, that few populations explain.
const GROSS_SHIFT: f64 = 5.0;
/// A column reaches below zero if this share of its values is negative.
const MIN_NEGATIVE_SHARE: f64 = 0.02;
/// The rounded shares of negative values in a column that is centred near zero.
const CENTRED_SHARES: Range<f64> = 0.2..0.66;
/// The standard errors by which a flagged scale differs.
const STANDARD_ERRORS: f64 = 5.0;

/// Associations are reversed if their cosine with those of the other sites is below minus this, by this many standard errors.
const REVERSED_COSINE: f64 = 0.35;
const REVERSED_ERRORS: f64 = 4.0;
/// A site has other outcomes if this share of its people would have to change their class to match the other sites.
const OTHER_OUTCOMES: f64 = 0.2;
/// The weakest correlation whose sign is compared by itself.
const MIN_CORRELATION: f64 = 0.15;

/// A bound on the probability that two independent samples have the same rounded score.
const EQUAL_SCORES: f64 = 0.04;
/// The highest accepted probability that some site's scores all recur by chance.
const CHANCE_DUPLICATE: f64 = 0.002;

/// One column at one site, and at the others.
pub(super) struct Contrast<'a> {
    layout: &'a ColumnLayout,
    own: &'a ColumnProfile,
    words: Vec<i64>,
    /// The totals of the other sites.
    rest: Vec<f64>,
}

/// How the logarithms of a site's values differ from those of the others, in doublings.
struct Shift {
    distance: f64,
    narrower: f64,
    wider: f64,
    standard_error: f64,
}

impl<'a> Contrast<'a> {
    /// `words` are the site's terms of `total`.
    pub(super) fn new(
        layout: &'a ColumnLayout,
        own: &'a ColumnProfile,
        words: Vec<i64>,
        total: &[i64],
    ) -> Self {
        let rest = total.iter().zip(&words).map(|(total, own)| *total as f64 - *own as f64).collect();
        Self { layout, own, words, rest }
    }

    /// Returns whether the site shows a difference. `table` has all columns.
    pub(super) fn shows(&self, difference: Difference, table: &[Self]) -> bool {
        match difference {
            Difference::Empty => {
                self.is_usual(self.others(Word::SitesWithValues))
                    && self.is_negligible(self.own.present, EVERYONE)
                    && self.lacks(self.own.present, PRESENT, EVERYONE, COMMON_SHARE) < SIGNIFICANCE
            }
            Difference::Constant => {
                // A population can make an outcome rare, so only its absence counts.
                let (is_possible, share) = if self.layout.is_outcome {
                    (self.own.varied.is_some(), COMMON_OUTCOME_SHARE)
                } else {
                    (true, COMMON_SHARE)
                };
                let limit = if self.own.varied.is_some() { SIGNIFICANCE } else { WITHHELD_SIGNIFICANCE };
                is_possible
                    && self.is_usual(self.others(Word::VariedSites))
                    && self.lacks(self.own.varied, VARIED, PRESENT, share) < limit
            }
            Difference::Scale => self.has_other_unit(),
            Difference::Absent(class) => self.replaces(class) || self.lacks_usual_outcome(class),
            Difference::Opposite => self.has_opposite_sign(),
            Difference::Leak => self.own.association.is_leak == Some(true),
            Difference::Reversed => is_reversed(table),
            Difference::Duplicate => is_duplicate(table),
        }
    }

    /// Returns whether a few people may differ from the usual value.
    pub(super) fn may_vary(&self) -> bool {
        self.own.varied.is_none()
    }

    /// Returns whether this outcome differs so much from that of the other sites that it can turn an input's association.
    pub(super) fn has_other_outcomes(&self) -> bool {
        let change = |at: usize| {
            self.words[at] as f64 / self.words[PRESENT] as f64 - self.rest[at] / self.rest[PRESENT]
        };
        let moved =
            (0..self.layout.classes.len()).map(|class| change(CLASSES + 2 * class).abs()).sum::<f64>() / 2.0;
        moved > OTHER_OUTCOMES || self.shift().is_some_and(|shift| shift.distance > shift.wider / 2.0)
    }

    fn others(&self, word: Word) -> f64 {
        self.rest[self.layout.at(word)]
    }

    /// Returns whether this many of the other sites are two thirds of them. The basic form does not count them.
    fn is_usual(&self, sites: f64) -> bool {
        3.0 * sites >= 2.0 * self.others(Word::Sites)
    }

    /// Returns whether hardly any of the site's people in `whole` are counted. Rounding can raise the other sites' share
    /// from two thirds to all, and any withheld count is then significant.
    fn is_negligible(&self, count: Option<u32>, whole: usize) -> bool {
        f64::from(count.unwrap_or(self.own.minimum.saturating_sub(1)))
            <= NEGLIGIBLE_SHARE * self.words[whole] as f64
    }

    /// Bounds the probability that the site has at most `count` of its people in `whole` in `part`. Returns 1 unless the
    /// count is small, and `part` has `share` of `whole` elsewhere.
    fn lacks(&self, count: Option<u32>, part: usize, whole: usize, share: f64) -> f64 {
        let (here, elsewhere, cases) = (self.words[whole] as f64, self.rest[whole], self.rest[part]);
        let most = match count {
            Some(0) => 0.0,
            None => f64::from(self.own.minimum) - 1.0,
            Some(_) => return 1.0,
        };
        if cases < share * elsewhere { 1.0 } else { chance_of_few(most, here, cases, elsewhere) }
    }

    /// A site with other codes lacks a class that the others share, and has one of similar size that they lack.
    fn replaces(&self, class: usize) -> bool {
        let ([here, elsewhere], at) = ([self.words[PRESENT] as f64, self.rest[PRESENT]], CLASSES + 2 * class);
        let all = || (0..self.layout.classes.len()).map(|class| CLASSES + 2 * class);
        let unique: f64 = all().filter(|at| self.rest[*at] <= 0.0).map(|at| self.words[at] as f64).sum();
        // No two sites share a level of a column such as the centre or the ward.
        let is_shared =
            self.layout.is_numeric() || all().any(|at| self.rest[at + 1] + self.words[at + 1] as f64 > 1.0);
        let is_similar = unique >= here * COMMON_SHARE.max(self.rest[at] / elsewhere / 3.0);
        if !(is_shared && is_similar && self.is_usual(self.rest[at + 1])) {
            return false;
        }
        let count = self.own.classes.get(&self.layout.classes[class]).copied();
        let lacks = self.lacks(count, at, PRESENT, COMMON_SHARE);
        let hidden = count.map_or(f64::from(self.own.minimum) - 1.0, |_| 0.0);
        lacks < 1.0 && lacks * chance_of_few(hidden, elsewhere, unique, here) < CODE_SIGNIFICANCE
    }

    /// With swapped codes of a rare outcome, a site lacks the usual one. Its exceptions may be too few for correlations.
    fn lacks_usual_outcome(&self, class: usize) -> bool {
        let is_full = self.words[self.layout.at(Word::Sites)] > 0;
        let is_code = !self.layout.is_numeric() || self.layout.classes[class].parse::<u8>().is_ok();
        if !(self.layout.is_outcome && is_full && is_code) {
            return false;
        }
        let at = CLASSES + 2 * class;
        let others =
            || (0..self.layout.classes.len()).map(|class| CLASSES + 2 * class).filter(|other| *other != at);
        let count = self.own.classes.get(&self.layout.classes[class]).copied();
        // A profile without counts of classes does not show an absence.
        2.0 * others().map(|other| self.words[other] as f64).sum::<f64>() >= self.words[PRESENT] as f64
            && self.rest[at] >= USUAL_OUTCOME_ODDS * others().map(|other| self.rest[other]).sum::<f64>()
            && self.is_usual(self.rest[at + 1])
            && self.is_negligible(count, PRESENT)
            && self.lacks(count, at, PRESENT, 0.5) < SIGNIFICANCE
    }

    fn shift(&self) -> Option<Shift> {
        let (here, elsewhere) = (self.words[NONZERO] as f64, self.rest[NONZERO]);
        if here <= 0.0 || elsewhere <= 0.0 {
            return None;
        }
        let means = |word: usize| [self.words[word] as f64 / here, self.rest[word] / elsewhere];
        // The variances are rounded down.
        let [one, other] = means(LOG_VARIANCE).map(|variance| libm::sqrt(variance + 0.5) / STEPS);
        Some(Shift {
            distance: (means(LOG_MEAN)[0] - means(LOG_MEAN)[1]).abs() / STEPS,
            narrower: one.min(other),
            wider: one.max(other),
            standard_error: one.max(other) * libm::sqrt(1.0 / here + 1.0 / elsewhere),
        })
    }

    /// A change of unit shifts the logarithms and leaves their spread unchanged. One with an offset moves them far apart.
    fn has_other_unit(&self) -> bool {
        let Some(Shift { distance, narrower, wider, standard_error }) = self.shift() else { return false };
        let Some(distance) = self.distance_between_groups(distance) else { return false };
        let spreads = if wider < 1.5 * narrower {
            if self.is_sensitive_to_mean() { 1.0 } else { 0.6 }
        } else if distance > GROSS_SHIFT {
            2.0
        } else {
            3.0
        };
        distance > MIN_SHIFT.max(STANDARD_ERRORS * standard_error).max(spreads * wider)
    }

    /// Next to zero, a mean that moves by one standard deviation doubles the magnitudes. This does not happen while the
    /// values are centred near zero both here and elsewhere.
    fn is_sensitive_to_mean(&self) -> bool {
        let at = CLASSES + 2 * NEGATIVE_CLASS;
        let shares = [self.words[at] as f64 / self.words[PRESENT] as f64, self.rest[at] / self.rest[PRESENT]];
        shares.iter().any(|share| *share >= MIN_NEGATIVE_SHARE)
            && !shares.iter().all(|share| CENTRED_SHARES.contains(share))
    }

    /// Two units divide the sites into two tight groups. Returns their distance, unless this site is in the larger one.
    /// `mean_distance` stands for it if the sites' scales are unknown, or too far apart for their histogram.
    fn distance_between_groups(&self, mean_distance: f64) -> Option<f64> {
        let (own, half) = (scale_bin(self.own.scale?.log_mean), SCALE_BINS / 2);
        let distance = |bin: i64| ((bin - own + half).rem_euclid(SCALE_BINS) - half) as f64 * 2.0 / STEPS;
        let bins = self.rest[self.layout.scale_bins()].iter().zip(0..).filter(|(sites, _)| **sites > 0.0);
        let others: Vec<(f64, f64)> = bins.map(|(sites, bin)| (distance(bin), *sites)).collect();
        if others.is_empty() || mean_distance > (half - 8) as f64 * 2.0 / STEPS {
            return Some(mean_distance);
        }
        let near =
            |centre: f64, radius: f64| others.iter().filter(move |(at, _)| (at - centre).abs() <= radius);
        let sites = |centre: f64, radius: f64| near(centre, radius).map(|(_, sites)| sites).sum::<f64>();
        let radius = |at: f64| at.abs() * if at.abs() > GROSS_SHIFT { 0.25 } else { 0.125 } + 1.0 / STEPS;
        others.iter().filter(|(at, _)| at.abs() > MIN_SHIFT).find_map(|&(member, _)| {
            let reach = 2.0 * radius(member);
            let centre =
                near(member, reach).map(|(at, sites)| at * sites).sum::<f64>() / sites(member, reach);
            let (there, here) = (sites(centre, radius(centre)), sites(0.0, radius(centre)));
            (there > here && there + here >= 0.8 * sites(0.0, f64::INFINITY)).then_some(centre.abs())
        })
    }

    /// Returns the site's score and that of the other sites together, in standard errors.
    fn scores(&self, at: usize) -> [f64; 2] {
        let sites = self.others(Word::ScoredSites).max(1.0);
        [self.words[at] as f64, self.rest[at] / libm::sqrt(sites)].map(|score| score / SCORE_STEPS)
    }

    /// Swapped codes of an input change the sign of its correlation, but not its size.
    fn has_opposite_sign(&self) -> bool {
        // Sites in different ranges of the input can see the two sides of a curve.
        let is_shifted = self.shift().is_some_and(|shift| shift.distance > shift.wider / 2.0);
        if self.layout.scores().len() != 1 || is_shifted {
            return false;
        }
        let [own, others] = self.scores(self.layout.scores().start);
        let here = own.abs() / libm::sqrt(self.own.association.people.into());
        let elsewhere = others.abs() / libm::sqrt(self.others(Word::ScoredPeople));
        let do_others_agree = (others * SCORE_STEPS).powi(2) > 0.75 * self.others(Word::SquaredScores);
        own * others < 0.0
            && own.abs().min(others.abs()) > STANDARD_ERRORS
            && do_others_agree
            && here > MIN_CORRELATION
            && (0.5..2.0).contains(&(here / elsewhere))
    }
}

/// Bounds the probability that at most `most` of `here` people are cases, if there are `cases` among `elsewhere` others.
/// Each of the two Chernoff bounds holds for Fisher's exact test.
fn chance_of_few(most: f64, here: f64, cases: f64, elsewhere: f64) -> f64 {
    let bound = |drawn: f64, marked: f64| {
        let (observed, expected) = (most / drawn, marked / (here + elsewhere));
        let term = |p: f64, q: f64| if p > 0.0 { p * libm::log(p / q) } else { 0.0 };
        let divergence = term(observed, expected) + term(1.0 - observed, 1.0 - expected);
        if observed < expected { libm::exp(-drawn * divergence) } else { 1.0 }
    };
    bound(here, cases).min(bound(cases, here))
}

/// Returns whether the outcome's associations point away from those at the other sites. Among several classes, swapped
/// codes affect two.
fn is_reversed(table: &[Contrast<'_>]) -> bool {
    let terms = table.iter().map(|column| column.layout.outcome_terms.len()).max().unwrap_or(0);
    let is_opposed = |term: &usize| {
        let (mut product, mut own_squares, mut other_squares) = (0.0, 0.0, 0.0);
        for column in table {
            let inputs = column.layout.terms.len();
            let scores = column.layout.scores().skip(term * inputs).take(inputs).map(|at| column.scores(at));
            for [own, others] in scores.filter(|[own, others]| own * others != 0.0) {
                product += own * others;
                own_squares += own * own;
                other_squares += others * others;
            }
        }
        let (own, others) = (libm::sqrt(own_squares), libm::sqrt(other_squares));
        -product > (REVERSED_COSINE * own * others).max(REVERSED_ERRORS * own.max(others))
    };
    (0..terms).filter(is_opposed).count() >= terms.clamp(1, 2)
}

/// Returns whether each of the site's first scores recurs at another site, and chance does not explain that.
fn is_duplicate(table: &[Contrast<'_>]) -> bool {
    let (mut chance, mut sites, mut seen) = (1.0, 0.0_f64, BTreeSet::new());
    for column in table {
        let Some((score, bin)) = column.layout.first_score(&column.words) else { continue };
        if column.rest[bin] < 1.0 {
            return false;
        }
        sites = sites.max(column.others(Word::ScoredSites) + 1.0);
        // Copies of one input are no further evidence.
        if seen.insert(score.abs()) {
            chance *= (EQUAL_SCORES * column.others(Word::ScoredSites)).min(1.0);
        }
    }
    !seen.is_empty() && sites * chance < CHANCE_DUPLICATE
}
