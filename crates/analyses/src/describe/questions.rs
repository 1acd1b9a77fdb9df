//! The questions of exact summary statistics, and a site's answers to them.

use serde::{Deserialize, Serialize};

use super::{
    Plan,
    quantiles::{Interval, PARTS, key},
};
use crate::{
    Cache, Columns,
    count::Count,
    disclosure::{Figure, Spread},
    exact_sum::WideSum,
    nearly_constant,
};

/// The words for one numeric column and group in the answer to [`Request::Squares`].
pub(super) const SPREAD_WORDS: usize = WideSum::WORDS + nearly_constant::WORDS;

/// The values of one numeric column in one group, or in all groups of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Series {
    /// The index in [`Plan::numbers`].
    pub(super) number: usize,
    pub(super) group: Option<usize>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// The counts of [`SiteCounts`], and the sum of each numeric column in each group.
    Counts,
    /// Sums of squared deviations from these centres, by numeric column and group, and then the counts that
    /// detect a nearly constant column.
    Squares(Vec<Vec<f64>>),
    /// The number of values in each part of each interval. `shown` lists the groups of the report.
    Search { shown: Vec<usize>, intervals: Vec<(Series, Interval)> },
    /// Histograms by group, with these inner edges for each numeric column.
    Histograms(Vec<Vec<f64>>),
    /// The number of people who dominate each of these pooled spreads, by numeric column and group, and then the
    /// words that identify 0/1 flags.
    Dominance(Vec<Vec<Spread>>),
}

/// The counts of the first round, at one site or in the sum.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SiteCounts {
    /// Rows without a group.
    pub(super) left_out: Count,
    /// Rows with a value outside the schema. In place of their repeats, it counts the sites at which a person has several
    /// rows.
    pub(super) unlisted: Count,
    pub(super) sizes: Vec<Count>,
    /// By column and group, the count of each level and then of missing values.
    pub(super) cells: Vec<Vec<Vec<Count>>>,
}

impl SiteCounts {
    fn new(plan: &Plan, rows: &Columns) -> Self {
        let groups = plan.groups.names.len();
        let count_cells = |&index: &usize| {
            let cells = Plan::cells(&plan.columns[index]);
            let cell = |row| {
                Some(plan.groups.get(rows, row)? * cells + Plan::cell(&rows.values()[index], row, cells))
            };
            rows.count_classes(groups * cells, cell).chunks(cells).map(<[Count]>::to_vec).collect()
        };
        Self {
            left_out: rows.count(|row| plan.groups.get(rows, row).is_none()),
            unlisted: Count::new(count_unlisted(plan, rows).rows(), rows.has_repeated_people().into()),
            sizes: rows.count_classes(groups, |row| plan.groups.get(rows, row)),
            cells: plan.selected.iter().map(count_cells).collect(),
        }
    }

    pub(super) fn has_repeats(&self) -> bool {
        self.unlisted.repeats() > 0
    }
}

fn count_unlisted(plan: &Plan, rows: &Columns) -> Count {
    let read = || plan.selected.iter().chain(plan.groups.by.iter().map(|(index, _)| index));
    rows.count(|row| read().any(|&index| rows.values()[index].is_unlisted(row)))
}

/// Describes a site's counts and sums.
pub(super) fn figures(plan: &Plan, rows: &Columns) -> Vec<Figure> {
    let counts = SiteCounts::new(plan, rows);
    let mut figures = vec![
        Figure::total("usable rows", rows.count(|row| plan.groups.get(rows, row).is_some()).people()),
        Figure::part("rows with a value outside the schema", count_unlisted(plan, rows).people()),
        Figure::part("rows without a group", counts.left_out.people()),
    ];
    figures.extend(counts.sizes.iter().map(|size| Figure::part("rows in one of the groups", size.people())));
    for (column, cells) in plan.summarised().zip(&counts.cells) {
        let fewest = cells.iter().flatten().map(|count| count.people()).filter(|&people| people > 0).min();
        let name = format!("rows for a value or missing value of `{}`", column.name);
        figures.push(Figure::part(name, fewest.unwrap_or(0)));
    }
    for (number, (_, variable)) in plan.numbers.iter().enumerate() {
        figures.extend(plan.samples(rows, number).iter().map(|sample| sample.figure(&variable.name)));
    }
    figures
}

/// The sorted keys of one numeric column in one group.
#[derive(Default, Clone)]
struct SortedKeys {
    all: Vec<u64>,
    /// The keys of the repeats within the group, and of the repeats within all groups.
    repeats: [Vec<u64>; 2],
}

impl Request {
    /// Returns the length of the answer, or `None` if the settings do not allow this request.
    pub(super) fn answer_length(&self, plan: &Plan) -> Option<usize> {
        let (groups, numbers) = (plan.groups.names.len(), plan.numbers.len());
        let is_finite = |values: &[f64]| values.iter().all(|value| value.is_finite());
        match self {
            Self::Counts => {
                let cells: usize = plan.summarised().map(Plan::cells).sum();
                Some(2 + groups * (1 + cells + numbers * WideSum::WORDS))
            }
            Self::Squares(centres) => {
                let is_centre = |centre: &f64| centre.abs() <= 2.0 * crate::exact_sum::MAX_VALUE;
                let fits = |centres: &Vec<f64>| centres.len() == groups && centres.iter().all(is_centre);
                (centres.len() == numbers && centres.iter().all(fits))
                    .then_some(numbers * groups * SPREAD_WORDS)
            }
            Self::Dominance(spreads) => (spreads.len() == numbers
                && spreads.iter().all(|spreads| spreads.len() == groups))
            .then_some(numbers * groups + 1 + numbers),
            Self::Search { shown, intervals } => {
                let fits = |(series, interval): &(Series, Interval)| {
                    series.number < numbers
                        && series.group.is_none_or(|group| group < groups)
                        && interval.can_be_cut()
                };
                let are_groups =
                    shown.is_sorted_by(|a, b| a < b) && shown.iter().all(|&group| group < groups);
                (are_groups
                    && (1..=plan.max_intervals()).contains(&intervals.len())
                    && intervals.iter().all(fits))
                .then_some(intervals.len() * PARTS)
            }
            Self::Histograms(edges) => {
                let fits = |edges: &Vec<f64>| {
                    edges.len() < plan.settings.bins as usize
                        && is_finite(edges)
                        && edges.is_sorted_by(|a, b| a < b)
                };
                (edges.len() == numbers && edges.iter().all(fits))
                    .then(|| groups * edges.iter().map(|edges| edges.len() + 1).sum::<usize>())
            }
        }
    }

    /// Answers a request that [`Self::answer_length`] has accepted.
    pub(super) fn answer(&self, plan: &Plan, rows: &Columns, cache: &mut Cache) -> Vec<i64> {
        let groups = plan.groups.names.len();
        let mut answer = Vec::new();
        let write_sums = |answer: &mut Vec<i64>, term: &dyn Fn(usize, usize, f64) -> f64| {
            for number in 0..plan.numbers.len() {
                let mut sums = vec![WideSum::ZERO; groups];
                for (group, value) in plan.values(rows, number) {
                    sums[group].add(term(number, group, value));
                }
                for sum in sums {
                    sum.write(answer);
                }
            }
        };
        match self {
            Self::Counts => {
                let SiteCounts { left_out, unlisted, sizes, cells } = SiteCounts::new(plan, rows);
                let counts = [left_out, unlisted]
                    .into_iter()
                    .chain(sizes)
                    .chain(cells.into_iter().flatten().flatten());
                answer.extend(counts.map(Count::word));
                write_sums(&mut answer, &|_, _, value| value);
            }
            Self::Squares(centres) => {
                write_sums(&mut answer, &|number, group, value| {
                    let deviation = value - centres[number][group];
                    deviation * deviation
                });
                for (number, centres) in centres.iter().enumerate() {
                    for (sample, &centre) in plan.samples(rows, number).iter().zip(centres) {
                        answer.extend(nearly_constant::answer(
                            sample.series(),
                            centre,
                            plan.settings.min_count,
                        ));
                    }
                }
            }
            Self::Dominance(spreads) => {
                for (number, spreads) in spreads.iter().enumerate() {
                    for (sample, &spread) in plan.samples(rows, number).iter().zip(spreads) {
                        answer.push(sample.series().dominant_people(spread) as i64);
                    }
                }
                answer.extend(super::flags::answer(plan, rows));
            }
            Self::Search { shown, intervals } => {
                let keys = cache.get_or_insert_with(|| sorted_keys(plan, rows));
                answer.resize(intervals.len() * PARTS, 0);
                for ((series, interval), counts) in intervals.iter().zip(answer.chunks_mut(PARTS)) {
                    for &group in series.group.as_ref().map_or(shown.as_slice(), std::slice::from_ref) {
                        let SortedKeys { all, repeats } = &keys[series.number][group];
                        interval.count_parts(all, 1, counts);
                        interval.count_parts(
                            &repeats[usize::from(series.group.is_none())],
                            Count::REPEAT,
                            counts,
                        );
                    }
                }
            }
            Self::Histograms(edges) => {
                for (number, edges) in edges.iter().enumerate() {
                    let (start, bins) = (answer.len(), edges.len() + 1);
                    answer.resize(start + groups * bins, 0);
                    let group_of = |row| plan.group_with_value(rows, number, row);
                    for (row, is_repeat) in rows.repeats(groups, group_of).into_iter().enumerate() {
                        let Some(group) = group_of(row) else { continue };
                        let value = plan.numbers[number].1.get(rows, row);
                        answer[start + group * bins + edges.partition_point(|&edge| edge <= value)] +=
                            Count::one(is_repeat).word();
                    }
                }
            }
        }
        answer
    }
}

/// Returns the keys by numeric column and group.
fn sorted_keys(plan: &Plan, rows: &Columns) -> Vec<Vec<SortedKeys>> {
    let of_column = |number: usize| {
        let mut groups = vec![SortedKeys::default(); plan.groups.names.len()];
        let group_of = |row| plan.group_with_value(rows, number, row);
        let repeats = [rows.repeats(groups.len(), group_of), rows.repeats(1, |row| group_of(row).map(|_| 0))];
        for row in 0..rows.rows() {
            let Some(group) = group_of(row) else { continue };
            let key = key(plan.numbers[number].1.get(rows, row));
            groups[group].all.push(key);
            for (keys, repeats) in groups[group].repeats.iter_mut().zip(&repeats) {
                keys.extend(repeats[row].then_some(key));
            }
        }
        for keys in groups.iter_mut().flat_map(|group| group.repeats.iter_mut().chain([&mut group.all])) {
            keys.sort_unstable();
        }
        groups
    };
    (0..plan.numbers.len()).map(of_column).collect()
}
