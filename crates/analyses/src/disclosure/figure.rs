//! The description of one figure that leaves a site. [`super::SiteLimits`] decides whether it may.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::Columns;

/// Above this many people, only a value that most of them have counts as a column's usual value.
const MAX_SORTED_PEOPLE: usize = 10_000;
/// One person dominates a column if all others account for less than this share of its variance.
const MIN_RESIDUAL_VARIANCE: f64 = 0.01;

/// A number, or a vector of numbers, that was computed from a site's records.
///
/// Without a person column, each record counts as one person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Figure {
    pub(super) name: String,
    pub(super) people: u64,
    pub(super) kind: FigureKind,
    /// Whether the result shows the figure for this site alone, even under masks.
    pub(super) is_exposed: bool,
    /// The people at all sites together, as the coordinator reports them.
    pub(super) pooled: Option<u64>,
    /// The name of the analysis, for a subset that follows from one of its questions.
    pub(super) asked_by: Option<String>,
    /// The positions in the table of the rows of a small difference.
    pub(super) few_rows: Vec<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FigureKind {
    Total,
    Part,
    Sums {
        exceptions: u64,
        is_dominated: bool,
    },
    Parameters(usize),
    /// Rows that an expression selects. A term of a model gives the number of all rows, and the indices of its own.
    Subset(Option<(usize, Arc<[u32]>)>),
    /// The rows by which two results differ.
    Difference {
        by_missing_values: bool,
    },
    Weights {
        effective: u64,
    },
}

/// The rule that a figure breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Violation {
    /// Fewer people than the minimum are behind the figure.
    TooFewPeople,
    /// Fewer people than the minimum differ from the column's usual value.
    NearlyConstant,
    /// One person's value can be read from the sum of squares.
    DominantValue,
    /// A model has too many parameters for the people behind it.
    TooManyParameters,
    /// A few people carry most of the weight.
    ConcentratedWeights,
}

impl Figure {
    pub(super) fn new(name: impl Into<String>, people: u64, kind: FigureKind) -> Self {
        Self {
            name: name.into(),
            people,
            kind,
            is_exposed: false,
            pooled: None,
            asked_by: None,
            few_rows: Vec::new(),
        }
    }

    /// Describes a site's whole contribution, such as an update. It must reach the minimum even if it is masked.
    /// `name` completes "this site has few ...".
    pub fn total(name: impl Into<String>, people: u64) -> Self {
        Self::new(name, people, FigureKind::Total)
    }

    /// Describes a count or a metric of a subgroup, which may be empty. `name` completes "this site has few ...".
    pub fn part(name: impl Into<String>, people: u64) -> Self {
        Self::new(name, people, FigureKind::Part)
    }

    /// Describes the sum and the sum of squares of a column. NaN is a missing value. `people` identifies the person
    /// behind each value.
    pub fn sums(column: impl Into<String>, values: &[f64], people: Option<&[u64]>) -> Self {
        let series = Series { values, people };
        let kind = FigureKind::Sums {
            exceptions: series.fewest_exceptions(),
            is_dominated: series.dominant_people(series.spread()) > 0,
        };
        Self::new(column, series.count_people(|_| true, u64::MAX), kind)
    }

    /// Describes a model with `parameters` that rests on the rows or events that `unit` names.
    pub fn parameters(unit: impl Into<String>, people: u64, parameters: usize) -> Self {
        Self::new(unit, people, FigureKind::Parameters(parameters))
    }

    /// Describes rows that an expression selects, such as an interaction cell. Like a cohort, they must be absent or reach
    /// the minimum, even under masks. `name` completes "this site has few ...".
    pub fn subset(name: impl Into<String>, rows: &Columns, members: impl Iterator<Item = usize>) -> Self {
        let members: Arc<[u32]> = members.map(|row| row as u32).collect();
        let people = rows.people().map_or(members.len(), |ids| {
            members.iter().map(|&row| ids[row as usize]).collect::<BTreeSet<_>>().len()
        });
        Self::new(name, people as u64, FigureKind::Subset(Some((rows.rows(), members))))
    }

    /// Describes weights by Kish's effective sample size. `people` identifies the person behind each weight.
    pub fn weights(column: impl Into<String>, weights: &[f64], people: Option<&[u64]>) -> Self {
        let totals = Series { values: weights, people }.by_person(f64::abs, |a, b| a + b);
        let sum: f64 = totals.iter().sum();
        let concentration: f64 = totals.iter().map(|weight| (weight / sum) * (weight / sum)).sum();
        // Without any weight, this is NaN, which converts to 0.
        let effective = (libm::round(1.0 / concentration) as u64).min(totals.len() as u64);
        Self::new(column, totals.len() as u64, FigureKind::Weights { effective })
    }

    /// Marks a figure that the result shows for this site alone. Neither masks nor other sites' rows protect it.
    #[must_use]
    pub fn exposed(self) -> Self {
        Self { is_exposed: true, ..self }
    }

    /// Marks a subset that a question of this analysis selects. The site compares it with the subsets of the run file.
    pub(crate) fn selected_by_question(self, analysis: &str) -> Self {
        Self { asked_by: Some(analysis.to_owned()), ..self }
    }

    /// Converts a figure of the `kept` rows to one of the table with `total` rows from which they were selected.
    pub(crate) fn before_selection(mut self, kept: &[usize], total: usize) -> Self {
        if matches!(self.kind, FigureKind::Total | FigureKind::Parameters(_)) {
            self.name += " that its `where` keeps";
        }
        self.in_whole_table(kept, total)
    }

    /// Refers a figure of the `kept` rows to all `total` rows.
    pub(crate) fn in_whole_table(mut self, kept: &[usize], total: usize) -> Self {
        if let FigureKind::Subset(Some((rows, members))) = &mut self.kind
            && *rows == kept.len()
        {
            (*rows, *members) = (total, members.iter().map(|row| kept[*row as usize] as u32).collect());
        }
        self
    }

    /// Returns the number of people behind the figure.
    pub fn people(&self) -> u64 {
        self.people
    }

    /// Returns what the figure is, for the site's owner.
    pub fn label(&self) -> String {
        match self.kind {
            FigureKind::Sums { .. } => format!("values in the sums of `{}`", self.name),
            FigureKind::Weights { .. } => format!("weights in `{}`", self.name),
            _ => self.name.clone(),
        }
    }
}

/// Returns the value that more than half of `values` have, if there is one, and otherwise any of them (Boyer-Moore vote).
pub(super) fn majority_candidate(values: impl Iterator<Item = f64>) -> f64 {
    let vote = |(leader, lead): (f64, usize), value: f64| match lead {
        0 => (value, 1),
        _ if value == leader => (leader, lead + 1),
        _ => (leader, lead - 1),
    };
    values.fold((f64::NAN, 0), vote).0
}

/// The count, mean and sum of squared deviations of a column, at one site or over all sites.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spread {
    pub(crate) count: u64,
    pub(crate) mean: f64,
    pub(crate) squares: f64,
}

/// Values of one column with the people that they belong to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Series<'a> {
    pub(crate) values: &'a [f64],
    pub(crate) people: Option<&'a [u64]>,
}

impl Series<'_> {
    fn present(&self) -> impl Iterator<Item = f64> + Clone {
        self.values.iter().copied().filter(|value| !value.is_nan())
    }

    /// Reduces the values of each person to one item.
    fn by_person<T>(&self, item: impl Fn(f64) -> T, merge: impl Fn(&T, T) -> T) -> Vec<T> {
        let Some(people) = self.people else { return self.present().map(item).collect() };
        let mut items: BTreeMap<u64, T> = BTreeMap::new();
        for (&person, &value) in people.iter().zip(self.values).filter(|(_, value)| !value.is_nan()) {
            items
                .entry(person)
                .and_modify(|old| *old = merge(old, item(value)))
                .or_insert_with(|| item(value));
        }
        items.into_values().collect()
    }

    /// Counts the people who have a value that matches, up to `limit`.
    pub(crate) fn count_people(&self, matches: impl Fn(f64) -> bool, limit: u64) -> u64 {
        let mut seen = BTreeSet::new();
        let rows =
            (0..self.values.len()).filter(|&row| !self.values[row].is_nan() && matches(self.values[row]));
        rows.filter(|&row| self.people.is_none_or(|ids| seen.insert(ids[row]))).take(limit as usize).count()
            as u64
    }

    /// Counts the people who have a value other than the one that most people have throughout. In a long column
    /// without a majority, the result is a lower bound.
    fn fewest_exceptions(&self) -> u64 {
        // NaN stands for a person whose values vary. It equals nothing.
        let mut constants = self.by_person(|value| value, |a, b| if *a == b { b } else { f64::NAN });
        if constants.len() > MAX_SORTED_PEOPLE {
            let usual = majority_candidate(constants.iter().copied());
            return constants.iter().filter(|&&value| value != usual).count().min(constants.len() / 2) as u64;
        }
        constants.sort_unstable_by(f64::total_cmp);
        let runs = constants.chunk_by(|a, b| a == b).filter(|run| !run[0].is_nan());
        (constants.len() - runs.map(<[f64]>::len).max().unwrap_or(0)) as u64
    }

    fn spread(&self) -> Spread {
        let count = self.present().count() as u64;
        let mean = self.present().sum::<f64>() / count.max(1) as f64;
        Spread { count, mean, squares: self.present().map(|value| (value - mean) * (value - mean)).sum() }
    }

    /// Counts the people who account for nearly all the variance of a column that contains these values.
    pub(crate) fn dominant_people(&self, Spread { count, mean, squares }: Spread) -> u64 {
        // The rounding of the mean gives a constant column a tiny variance.
        if squares <= 1e-20 * mean * mean * count as f64 {
            return 0;
        }
        let powers = |value: f64| [1.0, value - mean, (value - mean) * (value - mean)];
        let is_dominant = |[rows, sum, own_squares]: [f64; 3]| {
            let others = count as f64 - rows;
            // Removing the person lowers the sum of squared deviations by this much.
            let removed = own_squares + sum * sum / others;
            u64::from(others >= 2.0 && removed > (1.0 - MIN_RESIDUAL_VARIANCE) * squares)
        };
        if self.people.is_none() {
            return self.present().map(powers).map(is_dominant).sum();
        }
        self.by_person(powers, |a, b| [a[0] + b[0], a[1] + b[1], a[2] + b[2]])
            .into_iter()
            .map(is_dominant)
            .sum()
    }
}
