//! A number of rows, together with the number of people behind them, in one word of an answer.
//!
//! The low 33 bits count the rows. The bits above count the *repeats* among them, which are the rows other than the one
//! that represents each person. A site without a person column has no repeats, so its words are plain counts.
//!
//! Sites are assumed to hold different people. Within a site, counts may be added if they use the same representatives.
//! The number of people is then a lower bound.

use std::{
    iter::Sum,
    ops::{Add, AddAssign},
};

use serde::{Deserialize, Serialize};

use crate::{MAX_ROWS, disclosure::is_small, report::Cell};

const ROW_BITS: u32 = 33;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Count(u64);

impl Count {
    /// What a repeat adds to a word, in addition to 1 for its row.
    pub(crate) const REPEAT: i64 = 1 << ROW_BITS;

    pub(crate) fn new(rows: u64, repeats: u64) -> Self {
        Self(rows.min(MAX_ROWS) | repeats.min((1 << (63 - ROW_BITS)) - 1) << ROW_BITS)
    }

    pub(crate) fn one(is_repeat: bool) -> Self {
        Self::new(1, is_repeat.into())
    }

    /// Parses a summed word. Impossible values are clamped, so that adding counts cannot overflow.
    pub(crate) fn from_word(word: i64) -> Self {
        let raw = Self(word.max(0) as u64);
        Self::new(raw.rows(), raw.repeats())
    }

    pub(crate) fn word(self) -> i64 {
        self.0 as i64
    }

    pub(crate) fn rows(self) -> u64 {
        self.0 & ((1 << ROW_BITS) - 1)
    }

    pub(crate) fn repeats(self) -> u64 {
        self.0 >> ROW_BITS
    }

    pub(crate) fn people(self) -> u64 {
        self.rows().saturating_sub(self.repeats()).max(self.rows().min(1))
    }

    pub(crate) fn is_small(self, min_count: u64) -> bool {
        is_small(self.people(), min_count)
    }

    /// Returns the number of rows for a report, unless too few people are behind it.
    pub(crate) fn cell(self, min_count: u64) -> Cell {
        if self.is_small(min_count) { Cell::Hidden } else { Cell::Count(self.rows()) }
    }

    /// Adds counts that each have their own representatives. If they `may_share_people`, only the people of the largest
    /// part are certain.
    pub(crate) fn union(parts: impl IntoIterator<Item = Self>, may_share_people: bool) -> Self {
        let (rows, most) = parts
            .into_iter()
            .fold((0, 0), |(rows, most), part| (rows + part.rows(), part.people().max(most)));
        Self::new(rows, if may_share_people { rows - most } else { 0 })
    }
}

impl From<u64> for Count {
    fn from(rows: u64) -> Self {
        Self::new(rows, 0)
    }
}

impl Add for Count {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self::new(self.rows() + other.rows(), self.repeats() + other.repeats())
    }
}

impl AddAssign for Count {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sum for Count {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), Add::add)
    }
}
