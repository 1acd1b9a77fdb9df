//! One site's coarse profile of one column.
//!
//! A profile has rounded counts of people, a rounded geometric mean and rounded correlations. It has no exact sum, because
//! the difference from the sums of an analysis, which may use fewer rows, could reveal a row.

use super::association::Association;
use crate::{Column, Columns};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The fewest people whose values are compared, unless the site's minimum is higher.
pub(super) const MIN_PEOPLE: u64 = 8;
/// The levels of a column with more than this many are not compared.
pub(super) const MAX_LEVELS: usize = 50;
/// The classes of numbers. The first three have the names of the levels that stand for the same codes at another site.
pub(super) const NUMBER_CLASSES: [&str; 5] = ["0", "1", "2", "negative numbers", "whole numbers above 2"];
pub(super) const NEGATIVE_CLASS: usize = 3;
/// Logarithms are in units of 1/16 of a doubling.
pub(super) const STEPS: f64 = 16.0;
/// The coefficient of variation of a column that is centred on zero.
const MAX_VARIATION: f64 = 10.0;

/// The magnitude of a column's nonzero values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Scale {
    pub(super) people: u32,
    pub(super) log_mean: i16,
    pub(super) log_variance: u32,
}

/// One site's profile of one column. A count that is `None`, or a class without an entry, is below `minimum`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ColumnProfile {
    pub(super) minimum: u32,
    pub(super) people: u32,
    /// The people with a value.
    pub(super) present: Option<u32>,
    /// The people whose value is not the usual one.
    pub(super) varied: Option<u32>,
    pub(super) scale: Option<Scale>,
    /// The people with each level, or with each of [`NUMBER_CLASSES`].
    pub(super) classes: BTreeMap<String, u32>,
    pub(super) association: Association,
}

/// Returns the names of the classes that are counted in a column.
pub(super) fn classes(column: &Column) -> Vec<&str> {
    match column.levels() {
        levels if levels.is_empty() => NUMBER_CLASSES.into(),
        levels if levels.len() <= MAX_LEVELS => levels,
        _ => Vec::new(),
    }
}

fn number_class(x: f64) -> Option<usize> {
    if x < 0.0 {
        Some(NEGATIVE_CLASS)
    } else {
        (x.fract() == 0.0).then_some(if x > 2.0 { 4 } else { x as usize })
    }
}

impl ColumnProfile {
    /// Profiles column `index`, and its association with the column `outcome`. Counts below `minimum` are withheld.
    pub fn new(
        columns: &[Column],
        rows: &Columns,
        index: usize,
        outcome: Option<usize>,
        minimum: u64,
    ) -> Self {
        const EVERYONE: usize = 0;
        const PRESENT: usize = 1;
        const VARIED: usize = 2;
        const NONZERO: usize = 3;
        const CLASSES: usize = 4;
        let (column, values, minimum) = (&columns[index], &rows.values()[index], minimum.max(MIN_PEOPLE));
        let (is_numeric, classes) = (column.levels().is_empty(), classes(column));
        let present = || (0..rows.rows()).map(|row| values.get(row)).filter(|x| !x.is_nan());
        let usual = majority_candidate(present());
        let mut counts = vec![0_u64; CLASSES + classes.len()];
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
                if let Some(class) = if is_numeric { number_class(x) } else { Some(x as usize) } {
                    count(CLASSES + class, class < classes.len());
                }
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
        let rounded = |word: usize| (!(1..minimum).contains(&counts[word])).then(|| coarse(counts[word]));
        // The scale of a nearly constant column would describe its few exceptions.
        let has_scale = counts[NONZERO] >= minimum
            && present().filter(|x| *x != usual).take(minimum as usize).count() as u64 == minimum;
        let class = |(name, word): (&&str, usize)| Some(((*name).to_owned(), rounded(word)?));
        let association = outcome.filter(|outcome| *outcome != index);
        Self {
            minimum: saturate(minimum),
            people: rounded(EVERYONE).unwrap_or(0),
            present: rounded(PRESENT),
            varied: rounded(VARIED),
            scale: has_scale.then(|| log_scale(coarse(counts[NONZERO]), present().filter(|x| *x != 0.0))),
            classes: classes.iter().zip(CLASSES..).filter_map(class).collect(),
            association: association
                .map_or_default(|outcome| Association::new(columns, rows, [index, outcome], minimum)),
        }
    }

    /// Returns the profile as it may leave the site unmasked. It does not tell a small count from zero, except that it
    /// shows whether an outcome has only one value.
    #[must_use]
    pub fn without_zeros(mut self, is_outcome: bool) -> Self {
        self.present = self.present.filter(|count| *count > 0);
        self.varied = self.varied.filter(|count| *count > 0 || is_outcome && self.present.is_some());
        self.classes.retain(|_, count| *count > 0);
        self.association.hide_small_cells();
        self
    }

    /// Returns the minimum that the profile's counts obey.
    pub fn minimum(&self) -> u64 {
        self.minimum.into()
    }

    /// Approximates the profile of a column of `people` from the count, the mean and the standard deviation of its
    /// values. A site withholds those if the column is nearly constant.
    pub fn from_moments(people: u64, moments: Option<(u64, f64, f64)>) -> Self {
        let (minimum, people) = (saturate(MIN_PEOPLE), saturate(people));
        let Some((count, mean, deviation)) = moments.filter(|(.., deviation)| *deviation > 0.0) else {
            return Self { minimum, people, present: Some(people), ..Self::default() };
        };
        // The logarithms of a log-normal column have this variance.
        let variation = (deviation / mean.abs()).min(MAX_VARIATION);
        let variance = libm::log1p(variation * variation) * (STEPS / std::f64::consts::LN_2).powi(2);
        let log_mean = libm::round(STEPS * libm::log2(libm::hypot(mean, deviation))) as i16;
        let scale = Some(Scale { people: saturate(count), log_mean, log_variance: variance as u32 });
        // At least this share of the values is not zero, which is the usual value of a sparse column.
        let share = (1.0 / (1.0 + variation * variation)).min(0.5);
        let (present, varied) = (Some(saturate(count)), Some(((share * count as f64) as u32).max(1)));
        Self { minimum, people, present, varied, scale, ..Self::default() }.with_exact_codes(moments)
    }

    /// Returns the profile of a column without any value.
    pub fn empty(people: u64) -> Self {
        Self::from_moments(people, None).without_values()
    }

    /// Replaces the withheld count of a column that is known to have no value.
    #[must_use]
    pub fn without_values(self) -> Self {
        Self { present: Some(0), ..self }
    }

    /// Counts the classes exactly, if the variance shows that a column has only two consecutive whole numbers.
    #[must_use]
    pub fn with_exact_codes(mut self, moments: Option<(u64, f64, f64)>) -> Self {
        let Some((count, mean, deviation)) = moments else { return self };
        let (low, share) = (mean.floor(), mean - mean.floor());
        let variance = share * (1.0 - share);
        if (deviation * deviation - variance).abs() < 1e-6 * variance {
            let people =
                |share: f64| libm::round(share * self.present.map_or(count as f64, f64::from)) as u32;
            let mut counts = [0_u32; NUMBER_CLASSES.len()];
            for (code, share) in [(low, 1.0 - share), (low + 1.0, share)] {
                if let Some(class) = number_class(code) {
                    counts[class] = counts[class].saturating_add(people(share));
                }
            }
            self.varied = Some(people(share.min(1.0 - share)).max(1));
            self.classes = NUMBER_CLASSES.iter().map(|name| (*name).to_owned()).zip(counts).collect();
        }
        self
    }

    /// Takes the association with the outcome from another profile of the same column.
    #[must_use]
    pub fn with_association_of(self, other: Option<&Self>) -> Self {
        Self { association: other.map_or_default(|other| other.association.clone()), ..self }
    }
}

fn saturate(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Rounds a count down to 8, 12, 16, 24, 32 and so on.
pub(super) fn coarse(count: u64) -> u32 {
    let dropped = count.max(2).ilog2() - 1;
    saturate(count >> dropped << dropped)
}

/// Returns the value that more than half of the values have, if there is one (Boyer and Moore).
fn majority_candidate(values: impl Iterator<Item = f64>) -> f64 {
    let vote = |(candidate, lead): (f64, u64), x: f64| {
        if lead == 0 || x == candidate { (x, lead + 1) } else { (candidate, lead - 1) }
    };
    values.fold((f64::NAN, 0), vote).0
}

/// Rounds the mean and the variance of log₂ |x|. Integer sums make them independent of the order of the rows.
fn log_scale(people: u32, values: impl Iterator<Item = f64>) -> Scale {
    let (mut count, mut sum, mut squares) = (0_i64, 0, 0);
    for x in values {
        // The exponent and 8 bits of the mantissa interpolate the logarithm linearly. A parabola corrects that.
        let linear = (x.abs().to_bits() >> 44) as i64 - (1023 << 8);
        let fraction = linear & 255;
        let log = (linear + fraction * (256 - fraction) / 746) >> 4;
        (count, sum, squares) = (count + 1, sum + log, squares + log * log);
    }
    let mean = sum as f64 / count as f64;
    let log_variance = coarse((squares as f64 / count as f64 - mean * mean) as u64);
    Scale { people, log_mean: libm::round(mean) as i16, log_variance }
}
