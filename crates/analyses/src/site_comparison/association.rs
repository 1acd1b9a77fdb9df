//! How one input is related to the outcome at one site.
//!
//! Everything is computed from ranks and indicators, whose sums are exact, so it does not depend on the order of the rows
//! unless they are sampled.

use super::profile::{MAX_LEVELS, coarse};
use crate::{Column, Columns};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A column with more levels than this has no correlations.
const MAX_TERMS: usize = 12;
/// The name of a numeric column's only term. It is that of the indicator which equals a 0/1 column.
const NUMBER_TERM: &str = "1";
/// Scores are in units of 1/8 of a standard error.
pub(super) const SCORE_STEPS: f64 = 8.0;
/// The fewest people behind a correlation, and behind the finding of a leak.
const MIN_PAIRS: usize = 20;
const MIN_LEAK_PAIRS: usize = 50;
/// An input gives the outcome away if it separates the classes with this AUROC, if its levels explain this share of the
/// variance of the classes, or if it explains this share of the variance of a number's ranks.
const LEAK_AUROC: f64 = 0.995;
const LEAK_CLASS_VARIANCE: f64 = 0.95;
const LEAK_RANK_VARIANCE: f64 = 0.99;

/// The association of one input with the outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Association {
    /// The people with both values, rounded.
    pub(super) people: u32,
    /// Fisher's z of the rank correlation, by the outcome's term and then the input's.
    scores: BTreeMap<String, BTreeMap<String, i16>>,
    /// Whether the input alone determines the outcome, or `None` if there are too few people to tell.
    pub(super) is_leak: Option<bool>,
    /// Whether the scores determine a table of the input by the outcome that has a cell below the minimum.
    #[serde(skip)]
    has_small_cell: bool,
}

/// Returns whether a row is in the sample that bounds the work on a large table.
pub fn is_sampled(row: usize, rows: usize, columns: usize) -> bool {
    let wanted = (2_000_000 / columns.max(1)).clamp(2_000, 50_000);
    rows <= wanted || crate::trees::mix(0, row as u64) % (rows as u64) < wanted as u64
}

/// Returns the terms of a column whose correlations are compared. The second of two levels stands for both.
pub(super) fn terms(column: &Column) -> Vec<&str> {
    match column.levels()[..] {
        [] => vec![NUMBER_TERM],
        [_, second] => vec![second],
        ref levels if levels.len() <= MAX_TERMS => levels.to_vec(),
        _ => Vec::new(),
    }
}

impl Association {
    /// Uses one row of each person.
    pub(super) fn new(
        columns: &[Column],
        rows: &Columns,
        [input, outcome]: [usize; 2],
        minimum: u64,
    ) -> Self {
        let pair = |row: usize| [input, outcome].map(|index| rows.values()[index].get(row));
        let is_complete = |row: usize| pair(row).iter().all(|value| !value.is_nan());
        let repeats = rows.repeats(1, |row| is_complete(row).then_some(0));
        let is_used =
            |row: &usize| !repeats[*row] && is_complete(*row) && is_sampled(*row, rows.rows(), columns.len());
        let (x, y): (Vec<f64>, Vec<f64>) =
            (0..rows.rows()).filter(is_used).map(pair).map(<(f64, f64)>::from).unzip();
        let minimum = minimum as usize;
        let is_gap_leak = leaks_by_absence(columns, rows, [input, outcome], minimum).then_some(true);
        if x.len() < MIN_PAIRS.max(minimum) {
            return Self { is_leak: is_gap_leak, ..Self::default() };
        }
        let (levels, classes) = (columns[input].levels(), columns[outcome].levels());
        let (inputs, outcomes) = (series(&x, &levels, minimum), series(&y, &classes, minimum));
        let score = |a: &[f64], b: &[f64]| {
            let z = libm::atanh(correlation(a, b).clamp(-0.999, 0.999)) * libm::sqrt(a.len() as f64);
            libm::round(SCORE_STEPS * z) as i16
        };
        let scores = |b: &[f64]| inputs.iter().map(|(term, a)| ((*term).to_owned(), score(a, b))).collect();
        let can_leak = x.len() >= MIN_LEAK_PAIRS && !outcomes.is_empty() && levels.len() <= MAX_LEVELS;
        Self {
            people: coarse(x.len() as u64),
            has_small_cell: smallest_cell([(&x, &levels), (&y, &classes)])
                .is_some_and(|people| people < minimum),
            scores: outcomes.iter().map(|(term, b)| ((*term).to_owned(), scores(b))).collect(),
            is_leak: is_gap_leak.or(can_leak.then(|| {
                match (&inputs[..], levels.is_empty(), classes.is_empty()) {
                    ([], true, _) => false,
                    ([(_, ranks), ..], true, true) => {
                        correlation(ranks, &outcomes[0].1).powi(2) >= LEAK_RANK_VARIANCE
                    }
                    (_, true, false) => separates(&x, &y, classes.len()),
                    (_, false, true) => explained(&x, levels.len(), &outcomes) >= LEAK_RANK_VARIANCE,
                    (_, false, false) => explained(&x, levels.len(), &outcomes) >= LEAK_CLASS_VARIANCE,
                }
            })),
        }
    }

    /// Withholds the scores if they would reveal a small cell. One person changes a score by several steps.
    pub(super) fn hide_small_cells(&mut self) {
        if std::mem::take(&mut self.has_small_cell) {
            self.scores.clear();
        }
    }

    /// Returns a score, or 0 if it is withheld.
    pub(super) fn score(&self, outcome: &str, input: &str) -> i64 {
        self.scores.get(outcome).and_then(|scores| scores.get(input)).map_or(0, |score| (*score).into())
    }
}

/// Returns the smallest cell of the table of two columns, given with their levels. Returns `None` if correlations do not
/// determine that table, because a column is a number with more than two values.
fn smallest_cell(columns: [(&[f64], &[&str]); 2]) -> Option<usize> {
    let [rows, across] = columns.map(|(values, levels)| {
        let (mut distinct, most) = (Vec::new(), if levels.is_empty() { 2 } else { MAX_TERMS });
        let code = |value: &f64| {
            let known = distinct.iter().position(|other| other == value);
            distinct.extend(known.is_none().then_some(*value));
            (distinct.len() <= most).then(|| known.unwrap_or(distinct.len() - 1))
        };
        let codes: Vec<usize> = values.iter().map(code).collect::<Option<_>>()?;
        Some((codes, distinct.len()))
    });
    let ((rows, height), (across, width)) = rows.zip(across)?;
    let mut cells = vec![0; height * width];
    rows.iter().zip(across).for_each(|(row, column)| cells[row * width + column] += 1);
    cells.into_iter().min()
}

/// Returns whether the class follows from whether the input is missing, as with a dose that only cases have.
fn leaks_by_absence(
    columns: &[Column],
    rows: &Columns,
    [input, outcome]: [usize; 2],
    minimum: usize,
) -> bool {
    let (classes, values) = (columns[outcome].levels(), rows.values());
    let repeats = rows.repeats(1, |row| (!values[outcome].get(row).is_nan()).then_some(0));
    let is_used = |row: &usize| {
        !repeats[*row] && !values[outcome].get(*row).is_nan() && is_sampled(*row, rows.rows(), columns.len())
    };
    let pair = |row: usize| (f64::from(values[input].get(row).is_nan()), values[outcome].get(row));
    let (is_missing, y): (Vec<f64>, Vec<f64>) = (0..rows.rows()).filter(is_used).map(pair).unzip();
    !classes.is_empty()
        && y.len() >= MIN_LEAK_PAIRS
        && is_missing.contains(&1.0)
        && explained(&is_missing, 2, &series(&y, &classes, minimum)) >= LEAK_CLASS_VARIANCE
}

/// A term's name and its value for each person.
type Series<'a> = (&'a str, Vec<f64>);

/// Returns the ranks of a number, or the indicator of each level. Omits those in which fewer than `minimum` people differ
/// from the others.
fn series<'a>(values: &[f64], levels: &[&'a str], minimum: usize) -> Vec<Series<'a>> {
    if levels.is_empty() {
        let (ranks, most_equal) = ranks(values);
        return Vec::from_iter((values.len() - most_equal >= minimum).then_some((NUMBER_TERM, ranks)));
    }
    let indicator = |(code, level): (usize, &&'a str)| {
        let has_level = || values.iter().map(move |value| *value == code as f64);
        let count = has_level().filter(|has| *has).count();
        (count.min(values.len() - count) >= minimum).then(|| (*level, has_level().map(f64::from).collect()))
    };
    levels.iter().enumerate().filter(|_| levels.len() <= MAX_TERMS).filter_map(indicator).collect()
}

/// Returns the ranks from 0, with the mean rank for equal values, and the size of the largest group of those.
fn ranks(values: &[f64]) -> (Vec<f64>, usize) {
    let mut order: Vec<usize> = (0..values.len()).collect();
    order.sort_unstable_by(|a, b| values[*a].total_cmp(&values[*b]));
    let (mut ranks, mut below, mut most_equal) = (vec![0.0; values.len()], 0, 0);
    for equal in order.chunk_by(|a, b| values[*a] == values[*b]) {
        for row in equal {
            ranks[*row] = below as f64 + (equal.len() - 1) as f64 / 2.0;
        }
        (below, most_equal) = (below + equal.len(), most_equal.max(equal.len()));
    }
    (ranks, most_equal)
}

fn co_moment(a: &[f64], b: &[f64]) -> f64 {
    let products: f64 = a.iter().zip(b).map(|(a, b)| a * b).sum();
    products - a.iter().sum::<f64>() * b.iter().sum::<f64>() / a.len() as f64
}

fn correlation(a: &[f64], b: &[f64]) -> f64 {
    co_moment(a, b) / libm::sqrt(co_moment(a, a) * co_moment(b, b))
}

/// Returns the share of the outcome's variance that the input's levels explain, less what chance would.
fn explained(codes: &[f64], levels: usize, outcomes: &[Series<'_>]) -> f64 {
    let (mut within, mut total) = (0.0, 0.0);
    for (_, values) in outcomes {
        let mut groups = vec![Vec::new(); levels];
        codes.iter().zip(values).for_each(|(code, value)| groups[*code as usize].push(*value));
        groups.retain(|group| !group.is_empty());
        let freedom = (values.len() - groups.len()) as f64;
        within += groups.iter().map(|group| co_moment(group, group)).sum::<f64>() / freedom;
        total += co_moment(values, values) / (values.len() - 1) as f64;
    }
    1.0 - within / total
}

/// Returns whether thresholds on a number separate each class from the next.
fn separates(numbers: &[f64], codes: &[f64], classes: usize) -> bool {
    let mut groups = vec![Vec::new(); classes];
    numbers.iter().zip(codes).for_each(|(number, code)| groups[*code as usize].push(*number));
    groups.retain(|group| !group.is_empty());
    for group in &mut groups {
        group.sort_unstable_by(f64::total_cmp);
    }
    groups.sort_by(|a, b| a[a.len() / 2].total_cmp(&b[b.len() / 2]));
    groups.windows(2).all(|pair| {
        let (low, high) = (pair[0].len() as f64, pair[1].len() as f64);
        let rank_sum: f64 = ranks(&pair.concat()).0[pair[0].len()..].iter().sum();
        rank_sum - high * (high - 1.0) / 2.0 >= LEAK_AUROC * low * high
    })
}
