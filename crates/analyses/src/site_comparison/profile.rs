//! A coarse profile of one column, and the tests that compare a site's profile with that of all other sites.
//!
//! A profile has rounded counts of people and a rounded geometric mean. It has no exact sum, because the difference from
//! the sums of the analysis, which may use fewer rows, could reveal a row.

use crate::{Column, Columns};

/// The fewest people whose values are compared, unless the run's `min_count` is higher.
pub(super) const MIN_PEOPLE: u64 = 8;
/// The levels of a column with more than this many are not compared.
const MAX_LEVELS: usize = 50;
/// The numbers that are tested for absence. Shifted codes and codes for missing values are usually among them.
pub(super) const NUMBER_CLASSES: [&str; 4] = ["the value 0", "the value 1", "the value 2", "negative values"];

/// The probability below which an absence is not put down to chance.
const SIGNIFICANCE: f64 = 1e-6;
/// A class is common if this share of the people at the other sites have it.
const COMMON_SHARE: f64 = 0.1;
/// Logarithms are in units of 1/16 of a doubling.
const STEPS: i64 = 16;
/// The smallest flagged difference in scale, in doublings. Pounds and kilograms differ by 1.14. If half of the sites use
/// each, a site differs from the rest by half of that.
const MIN_SHIFT: f64 = 0.55;
/// The standard errors by which a flagged scale differs.
const STANDARD_ERRORS: f64 = 5.0;

// The words of a profile. The first four count people. Each class then has its people and its number of sites.
const EVERYONE: usize = 0;
const PRESENT: usize = 1;
const VARIED: usize = 2;
const NONZERO: usize = 3;
const LOG_MEAN: usize = 4;
const LOG_VARIANCE: usize = 5;
const CLASSES: usize = 6;

/// A way in which a column differs between one site and the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Difference {
    Empty,
    Constant,
    Scale,
    /// The site lacks the level, or the entry of [`NUMBER_CLASSES`], with this index.
    Absent(usize),
}

fn classes(column: &Column) -> usize {
    match column.levels().len() {
        0 => NUMBER_CLASSES.len(),
        levels @ 1..=MAX_LEVELS => levels,
        _ => 0,
    }
}

/// Lists what a site may flag in a column, in the order of its answer.
pub(super) fn differences(column: &Column) -> impl Iterator<Item = Difference> + use<> {
    let general = [Difference::Empty, Difference::Constant, Difference::Scale];
    general.into_iter().chain((0..classes(column)).map(Difference::Absent))
}

/// Returns the number of words in a column's profile.
pub(super) fn length(column: &Column) -> usize {
    CLASSES + 2 * classes(column)
}

/// One site's profile of one column.
#[derive(Debug)]
pub(super) struct ColumnProfile {
    /// The site's terms of the pooled profile.
    pub(super) words: Vec<i64>,
    /// Whether each count is exactly zero. Its word is also zero if the count is small.
    is_absent: Vec<bool>,
    is_numeric: bool,
}

impl ColumnProfile {
    /// Profiles column `index`. Counts below `minimum` are withheld.
    pub(super) fn new(column: &Column, rows: &Columns, index: usize, minimum: u64) -> Self {
        let (values, is_numeric, classes) =
            (&rows.values()[index], column.levels().is_empty(), classes(column));
        let present = || (0..rows.rows()).map(|row| values.get(row)).filter(|x| !x.is_nan());
        let usual = majority_candidate(present());
        let mut counts = vec![0_u64; length(column)];
        let mut last_person = vec![usize::MAX; counts.len()];
        let mut add = |person: usize, x: f64| {
            let mut count = |word: usize, applies: bool| {
                if applies {
                    counts[word] += u64::from(std::mem::replace(&mut last_person[word], person) != person);
                }
            };
            count(EVERYONE, true);
            if !x.is_nan() {
                count(PRESENT, true);
                count(VARIED, x != usual);
                count(NONZERO, is_numeric && x != 0.0);
                let class = match x {
                    ..0.0 => 3,
                    _ if !is_numeric || x == 0.0 || x == 1.0 || x == 2.0 => x as usize,
                    _ => classes,
                };
                count(CLASSES + 2 * class, class < classes);
            }
        };
        match &rows.people {
            Some(people) => {
                for (person, own) in people.rows().enumerate() {
                    for row in own {
                        add(person, values.get(*row as usize));
                    }
                }
            }
            None => (0..rows.rows()).for_each(|row| add(row, values.get(row))),
        }
        // Without a majority, `usual` depends on the order of the rows.
        counts[VARIED] = counts[VARIED].min(counts[PRESENT].div_ceil(2));
        let mut words: Vec<i64> = counts.iter().map(|count| coarse_count(*count, minimum)).collect();
        for class in words[CLASSES..].chunks_exact_mut(2) {
            class[1] = i64::from(class[0] > 0);
        }
        // The scale of a nearly constant column would describe its few exceptions.
        if words[NONZERO] > 0
            && present().filter(|x| *x != usual).take(minimum as usize).count() as u64 == minimum
        {
            let (mean, variance) = log_moments(present().filter(|x| *x != 0.0));
            (words[LOG_MEAN], words[LOG_VARIANCE]) = (words[NONZERO] * mean, words[NONZERO] * variance);
        } else {
            words[NONZERO] = 0;
        }
        Self { words, is_absent: counts.iter().map(|count| *count == 0).collect(), is_numeric }
    }

    /// Returns whether this site differs from the others. `pooled` is the sum of all sites' words.
    pub(super) fn shows(&self, difference: Difference, pooled: &[i64]) -> bool {
        match difference {
            Difference::Empty => self.lacks(PRESENT, EVERYONE, pooled),
            Difference::Constant => self.lacks(VARIED, PRESENT, pooled),
            Difference::Scale => self.has_other_scale(pooled),
            Difference::Absent(class) => {
                // No two sites share a level of a column such as the centre or the ward.
                let is_shared =
                    self.is_numeric || pooled[CLASSES..].chunks_exact(2).any(|class| class[1] > 1);
                is_shared && self.lacks(CLASSES + 2 * class, PRESENT, pooled)
            }
        }
    }

    /// Returns a word of this site, and its sum over the other sites.
    fn split(&self, word: usize, pooled: &[i64]) -> (f64, f64) {
        (self.words[word] as f64, pooled[word] as f64 - self.words[word] as f64)
    }

    /// Returns whether none of this site's people in `whole` are in `part`, although that is common elsewhere.
    fn lacks(&self, part: usize, whole: usize, pooled: &[i64]) -> bool {
        let ((here, elsewhere), (_, cases)) = (self.split(whole, pooled), self.split(part, pooled));
        // Each of these bounds the p-value of Fisher's exact test.
        let bound = |drawn: f64, avoided: f64| libm::pow(1.0 - avoided / (here + elsewhere), drawn);
        self.is_absent[part]
            && cases >= COMMON_SHARE * elsewhere
            && bound(here, cases).min(bound(cases, here)) < SIGNIFICANCE
    }

    /// A change of unit shifts the logarithms and leaves their variance unchanged.
    fn has_other_scale(&self, pooled: &[i64]) -> bool {
        let (here, elsewhere) = self.split(NONZERO, pooled);
        if here <= 0.0 || elsewhere <= 0.0 {
            return false;
        }
        let (mean, variance) = (self.split(LOG_MEAN, pooled), self.split(LOG_VARIANCE, pooled));
        let shift = (mean.0 / here - mean.1 / elsewhere).abs();
        let deviation = libm::sqrt((variance.0 / here).max(variance.1 / elsewhere));
        let by_chance = STANDARD_ERRORS * deviation * libm::sqrt(1.0 / here + 1.0 / elsewhere);
        shift > by_chance.max(deviation).max(MIN_SHIFT * STEPS as f64)
    }
}

/// Rounds a count down to 8, 12, 16, 24, 32 and so on, or to zero if it is below `minimum`.
fn coarse_count(count: u64, minimum: u64) -> i64 {
    let dropped = count.max(2).ilog2() - 1;
    if count < minimum { 0 } else { (count >> dropped << dropped) as i64 }
}

/// Returns the value that more than half of the values have, if there is one (Boyer and Moore).
fn majority_candidate(values: impl Iterator<Item = f64>) -> f64 {
    let vote = |(candidate, lead): (f64, u64), x: f64| {
        if lead == 0 || x == candidate { (x, lead + 1) } else { (candidate, lead - 1) }
    };
    values.fold((f64::NAN, 0), vote).0
}

/// Returns the rounded mean and variance of log₂ |x|. Integer sums make them independent of the order of the rows.
fn log_moments(values: impl Iterator<Item = f64>) -> (i64, i64) {
    let (mut count, mut sum, mut squares) = (0_i64, 0, 0);
    for x in values {
        // The exponent and 8 bits of the mantissa interpolate the logarithm linearly. A parabola corrects that.
        let linear = (x.abs().to_bits() >> 44) as i64 - (1023 << 8);
        let fraction = linear & 255;
        let log = (linear + fraction * (256 - fraction) / 746) >> 4;
        (count, sum, squares) = (count + 1, sum + log, squares + log * log);
    }
    let mean = sum as f64 / count as f64;
    (libm::round(mean) as i64, coarse_count((squares as f64 / count as f64 - mean * mean) as u64, 0))
}
