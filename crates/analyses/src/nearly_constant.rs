//! Detects a numeric column, such as a 0/1 flag, in which only a few of the pooled rows differ from one usual value.
//!
//! The mean or coefficient of such a column describes those few rows. No site can detect this alone, and sums do not
//! give the most frequent value. The sites therefore count the people who differ from each of a few candidates, which
//! follow from the pooled mean. A site stops counting at `min_count`. The total is then exact if it is small, so the
//! decision does not depend on how the rows are split.

use crate::{
    disclosure::{Series, is_small},
    exact_sum::SumReader,
};

/// The words that one column adds to an answer.
pub(crate) const WORDS: usize = 6;

/// The few people who differ from a column's usual value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exceptions {
    pub(crate) usual: f64,
    pub(crate) people: u64,
}

fn candidates(mean: f64) -> [f64; WORDS] {
    let rounded = |decimals: usize| format!("{mean:.decimals$e}").parse().unwrap_or(mean);
    [0.0, 1.0, libm::round(mean), rounded(0), rounded(1), rounded(2)]
}

/// Returns a site's words for a column's values.
pub(crate) fn answer(series: Series, mean: f64, min_count: u64) -> [i64; WORDS] {
    candidates(mean).map(|usual| series.count_people(|value| value != usual, min_count) as i64)
}

/// Reads the sum of the sites' words for a column with `count` values.
pub(crate) fn read(reader: &mut SumReader, mean: f64, count: u64, min_count: u64) -> Option<Exceptions> {
    let all = candidates(mean).map(|usual| Exceptions { usual, people: reader.count() });
    all.into_iter().find(|found| is_small(found.people, min_count) && 2 * found.people <= count)
}
