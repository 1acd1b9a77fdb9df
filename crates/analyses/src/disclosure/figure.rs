//! The description of one figure that leaves a site, and the rule that decides whether it may.
//!
//! Updates, metrics, schema descriptions and analyses all use [`SiteRules::check`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{SiteRules, is_small};
use crate::AnalysisError;

/// One person dominates a column if all others account for less than this share of its variance.
const MIN_RESIDUAL_VARIANCE: f64 = 0.01;

/// A number, or a vector of numbers, that was computed from a site's records.
///
/// Without a person column, each record counts as one person.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Figure {
    name: String,
    people: u64,
    kind: FigureKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FigureKind {
    Total,
    Part,
    Sums { exceptions: u64, is_dominated: bool },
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
}

impl Figure {
    /// Describes a site's whole contribution, such as an update. It must reach the minimum even if it is masked.
    /// `name` completes "this site has few ...".
    pub fn total(name: impl Into<String>, people: u64) -> Self {
        Self { name: name.into(), people, kind: FigureKind::Total }
    }

    /// Describes a count or a metric of a subgroup, which may be empty. `name` completes "this site has few ...".
    pub fn part(name: impl Into<String>, people: u64) -> Self {
        Self { name: name.into(), people, kind: FigureKind::Part }
    }

    /// Describes the sum and the sum of squares of a column. NaN is a missing value. `people` identifies the person
    /// behind each value.
    pub fn sums(column: impl Into<String>, values: &[f64], people: Option<&[u64]>) -> Self {
        let series = Series { values, people };
        let kind = FigureKind::Sums {
            exceptions: series.fewest_exceptions(),
            is_dominated: series.dominant_people(series.spread()) > 0,
        };
        Self { name: column.into(), people: series.count_people(|_| true, u64::MAX), kind }
    }

    /// Returns the number of people behind the figure.
    pub fn people(&self) -> u64 {
        self.people
    }

    /// Returns what the figure is, for the site's owner.
    pub fn label(&self) -> String {
        match self.kind {
            FigureKind::Sums { .. } => format!("values in the sums of `{}`", self.name),
            _ => self.name.clone(),
        }
    }
}

impl SiteRules {
    /// Decides whether a figure may leave the site.
    ///
    /// If small counts are allowed, the site checks only totals, and the other rules apply to the pooled figures.
    pub fn check(&self, figure: &Figure) -> Result<(), Violation> {
        match figure.kind {
            FigureKind::Total if figure.people < self.min_count => Err(Violation::TooFewPeople),
            _ if self.allows_small_counts || self.min_count <= 1 => Ok(()),
            _ if is_small(figure.people, self.min_count) => Err(Violation::TooFewPeople),
            FigureKind::Sums { exceptions, .. } if is_small(exceptions, self.min_count) => {
                Err(Violation::NearlyConstant)
            }
            FigureKind::Sums { is_dominated: true, .. } => Err(Violation::DominantValue),
            _ => Ok(()),
        }
    }

    /// Applies [`Self::check`] to the figures of an analysis, and explains the first violation.
    pub(crate) fn check_all(&self, figures: &[Figure], has_people: bool) -> Result<(), AnalysisError> {
        let found = figures.iter().find_map(|figure| Some((figure, self.check(figure).err()?)));
        let Some((figure, violation)) = found else { return Ok(()) };
        let few = format!(
            "this site has fewer than {}{}",
            self.min_count,
            if has_people { " people with" } else { "" }
        );
        let (name, visible) =
            (&figure.name, "and the coordinator would see that count: add [secure] to the run file");
        Err(AnalysisError::Disclosure(match violation {
            Violation::TooFewPeople if figure.kind == FigureKind::Total => {
                format!("{few} {name}: run the analysis without this site")
            }
            Violation::TooFewPeople => format!("{few} {}, {visible}", figure.label()),
            Violation::NearlyConstant => {
                format!("{few} rows in which `{name}` differs from its usual value, {visible}")
            }
            Violation::DominantValue => format!(
                "one value dominates column `{name}` at this site, and the coordinator could read it from the sums: \
                 leave the column out, or add [secure] to the run file"
            ),
        }))
    }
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

    /// Counts the people who have a value other than the one that most people have throughout.
    fn fewest_exceptions(&self) -> u64 {
        // NaN stands for a person whose values vary. It equals nothing.
        let mut constants = self.by_person(|value| value, |a, b| if *a == b { b } else { f64::NAN });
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
