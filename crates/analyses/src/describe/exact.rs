//! Exact summary statistics. The rounds ask for counts and sums, for squared deviations, for dominant values, for the order
//! statistics behind the quantiles, and for histograms.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    Plan, flags,
    quantiles::{MAX_DEPTH, PARTS, QuantileRanks, RankSearch},
    questions::{self, Request, SPREAD_WORDS, Series, SiteCounts},
    summary::{ColumnSummary, Statistics, Summary},
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, Report, State, Step,
    analysis::{check_length, decode, encode},
    count::Count,
    disclosure::{Figure, Spread},
    exact_sum::{MAX_VALUE, SumReader},
    nearly_constant,
    report::Cell,
    rounding::{multiples, round_step, tidy},
};

/// The mean and the sum of squared deviations of some values.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Moments {
    count: u64,
    mean: f64,
    squares: f64,
    /// Whether the mean describes too few rows to be published.
    is_hidden: bool,
}

impl Moments {
    fn pool(parts: &[Self]) -> Self {
        let count: u64 = parts.iter().map(|part| part.count).sum();
        let mean = parts.iter().map(|part| part.count as f64 / count as f64 * part.mean).sum();
        let squares =
            |part: &Self| part.squares + part.count as f64 * (part.mean - mean) * (part.mean - mean);
        // An overall mean would reveal the hidden mean of one of its groups.
        let is_hidden = parts.iter().any(|part| part.is_hidden);
        Self { count, mean, squares: parts.iter().map(squares).sum(), is_hidden }
    }

    fn sd(self) -> f64 {
        let sd = libm::sqrt(self.squares / (self.count as f64 - 1.0));
        // The rounding of the mean would give a constant column a tiny deviation.
        if sd < 8.0 * f64::EPSILON * self.mean.abs() { 0.0 } else { sd }
    }
}

/// What the coordinator retains after the first round.
#[derive(Debug, Serialize, Deserialize)]
struct Progress {
    counts: SiteCounts,
    /// The groups with at least `min_count` rows. The rows of other groups are left out.
    shown: Vec<usize>,
    /// By numeric column and group.
    moments: Vec<Vec<Moments>>,
    searches: BTreeMap<(Series, u64), RankSearch>,
    #[serde(skip)]
    screening: Screening,
    /// The numeric columns that hold only whole numbers. They are stored last, and earlier releases do not store them.
    #[serde(skip)]
    whole: BTreeSet<usize>,
}

/// The state that is stored after [`Progress`]. It is absent from the state of an earlier release.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Screening {
    /// The counts below and above the interval of each search.
    outside: BTreeMap<(Series, u64), [Count; 2]>,
    /// The numeric columns that one person dominates in some group.
    dominated: BTreeSet<usize>,
    /// The numeric columns that hold only 0 and 1.
    flags: BTreeSet<String>,
}

impl Progress {
    fn parse(bytes: &[u8]) -> Result<Self, AnalysisError> {
        decode(bytes)
            .map(|(progress, screening, whole)| Self { screening, whole, ..progress })
            .or_else(|_| decode(bytes).map(|(progress, screening)| Self { screening, ..progress }))
            .or_else(|_| decode(bytes))
    }

    /// Returns whether fewer than `min_count` people may have values on one side of a rank.
    fn is_extreme(&self, series: Series, rank: u64, min_count: u64) -> bool {
        let found = self.searches.get(&(series, rank)).zip(self.screening.outside.get(&(series, rank)));
        self.counts.has_repeats()
            && found.is_some_and(|(search, sides)| {
                sides.iter().any(|&side| (side + search.count).is_small(min_count))
            })
    }

    /// Returns the question about dominant values, unless every mean is already hidden.
    fn dominance_request(&self) -> Option<Request> {
        let spread = |&Moments { count, mean, squares, is_hidden }: &Moments| {
            if is_hidden { Spread::default() } else { Spread { count, mean, squares } }
        };
        let spreads: Vec<Vec<Spread>> =
            self.moments.iter().map(|groups| groups.iter().map(spread).collect()).collect();
        spreads.iter().flatten().any(|spread| spread.squares > 0.0).then_some(Request::Dominance(spreads))
    }

    /// Returns whether a column has the sums of a 0/1 flag in every group.
    fn may_have_flags(&self) -> bool {
        let fits = |group: &Moments| {
            (group.squares - group.count as f64 * group.mean * (1.0 - group.mean)).abs()
                <= 1e-6 * group.squares
        };
        self.moments.iter().any(|groups| groups.iter().all(fits))
    }

    fn moments(&self, series: Series) -> Vec<Moments> {
        let groups = series.group.as_ref().map_or(self.shown.as_slice(), std::slice::from_ref);
        groups.iter().map(|&group| self.moments[series.number][group]).collect()
    }

    /// Returns the largest group and the small ones that are counted in it. Together they have too few rows or values to be left out,
    /// because a summary without `by` would then reveal their rows by subtraction.
    fn merged_groups(&self, min_count: u64) -> Option<(usize, Vec<usize>)> {
        let sizes = &self.counts.sizes;
        let small: Vec<usize> = (0..sizes.len()).filter(|&group| sizes[group].is_small(min_count)).collect();
        let together = Count::union(small.iter().map(|&group| sizes[group]), self.counts.has_repeats());
        let largest = self.shown.iter().copied().max_by_key(|&group| sizes[group].rows())?;
        let has_few_values = |by_group: &Vec<Moments>| {
            (1..min_count).contains(&small.iter().map(|&group| by_group[group].count).sum())
        };
        (together.is_small(min_count) || self.moments.iter().any(has_few_values)).then_some((largest, small))
    }

    /// Returns the moments behind a series' mean and deviation, which include the merged groups.
    fn reported_moments(&self, series: Series, merged: Option<(usize, Vec<usize>)>) -> Moments {
        let own = Moments::pool(&self.moments(series));
        let is_in_series = |(largest, _): &(usize, _)| series.group.is_none_or(|group| group == *largest);
        let Some((_, small)) = merged.filter(is_in_series) else { return own };
        // The squares of a hidden mean were taken around 0.
        let centred = |Moments { count, mean, squares, .. }| Moments {
            count,
            mean,
            squares: (squares - count as f64 * mean * mean).max(0.0),
            is_hidden: false,
        };
        let parts = small.into_iter().map(|group| centred(self.moments[series.number][group]));
        let all = Moments::pool(&parts.chain([own]).collect::<Vec<_>>());
        // The check for dominant values has not seen the merged rows.
        Moments { is_hidden: all.is_hidden || all.squares > 2.0 * own.squares, ..all }
    }

    fn count(&self, series: Series) -> u64 {
        self.moments(series).iter().map(|moments| moments.count).sum()
    }

    fn estimate(&self, series: Series, rank: u64) -> f64 {
        let is_whole = self.whole.contains(&series.number);
        let estimate = if is_whole { RankSearch::whole_estimate } else { RankSearch::estimate };
        self.searches.get(&(series, rank)).map_or(f64::NAN, estimate)
    }
}

#[derive(Debug)]
pub(super) struct ExactDescribe(pub(super) Plan, pub(super) super::SmallGroups);

impl ExactDescribe {
    fn min_count(&self) -> u64 {
        self.0.settings.min_count
    }

    fn parse(&self, question: &Question) -> Result<(Request, usize), AnalysisError> {
        let request: Request = decode(&question.body)?;
        let length = request.answer_length(&self.0).filter(|_| question.blocks.is_empty());
        let invalid = || AnalysisError::Message("the settings do not allow this question".to_owned());
        Ok((request, length.ok_or_else(invalid)?))
    }

    /// Returns the series of a numeric column in the order of the report.
    fn series(&self, progress: &Progress, number: usize) -> Vec<Series> {
        let groups = progress.shown.iter().filter(|_| self.0.groups.by.is_some()).map(|&group| Some(group));
        groups.chain([None]).map(|group| Series { number, group }).collect()
    }

    /// Returns the ranks between which a histogram has its edges. Each tail keeps 0.5% of the values.
    fn histogram_ranks(&self, count: u64) -> Option<[u64; 2]> {
        let tail = (count / 200).max(self.min_count() - 1);
        (self.0.settings.bins > 0 && count > 2 * tail + 1).then(|| [tail, count - 1 - tail])
    }

    fn read_counts(&self, reader: &mut SumReader) -> Result<Progress, AnalysisError> {
        let (plan, groups) = (&self.0, self.0.groups.names.len());
        let (left_out, unlisted, sizes) = (reader.tally(), reader.tally(), reader.tallies(groups));
        let cells: Vec<Vec<Vec<Count>>> = plan
            .summarised()
            .map(|column| (0..groups).map(|_| reader.tallies(Plan::cells(column))).collect())
            .collect();
        let mut read_moments = |cells: &Vec<Count>| {
            let mean = (reader.wide() / cells[0].rows().max(1) as f64).clamp(-MAX_VALUE, MAX_VALUE);
            Moments {
                count: cells[0].rows(),
                mean,
                squares: 0.0,
                is_hidden: cells[0].is_small(self.min_count()),
            }
        };
        let moments = plan
            .numbers
            .iter()
            .map(|(position, _)| cells[*position].iter().map(&mut read_moments).collect())
            .collect();
        let people: Vec<u64> = sizes.iter().map(|size| size.people()).collect();
        let shown = plan.groups.large_enough(&people, self.min_count())?;
        let counts = SiteCounts { left_out, unlisted, sizes, cells };
        let mut progress = Progress {
            counts,
            shown,
            moments,
            searches: BTreeMap::new(),
            screening: Screening::default(),
            whole: BTreeSet::new(),
        };
        for number in 0..plan.numbers.len() {
            for series in self.series(&progress, number) {
                let count = progress.count(series);
                let quantiles = plan.settings.quantiles.iter();
                let quantiles =
                    quantiles.filter_map(|&share| QuantileRanks::new(share, count, self.min_count()));
                let tails = self.histogram_ranks(count).filter(|_| series.group.is_none());
                for rank in quantiles.map(|quantile| quantile.ranks).chain(tails).flatten() {
                    progress.searches.insert((series, rank), RankSearch::new(rank, count));
                }
            }
        }
        Ok(progress)
    }

    /// Returns the means that the sites may learn. A mean of very few rows is replaced by 0.
    fn centres(progress: &Progress) -> Vec<Vec<f64>> {
        let centre = |moments: &Moments| if moments.is_hidden { 0.0 } else { moments.mean };
        progress.moments.iter().map(|groups| groups.iter().map(centre).collect()).collect()
    }

    fn edges(&self, progress: &Progress, number: usize) -> Vec<f64> {
        let series = Series { number, group: None };
        let Some(ranks) = self.histogram_ranks(progress.count(series)) else { return Vec::new() };
        let [low, high] = ranks.map(|rank| progress.estimate(series, rank));
        if !(high - low).is_normal() || high < low {
            return Vec::new();
        }
        let most = self.0.settings.bins as usize - 1;
        let edges = multiples(round_step((high - low) / most as f64), low.next_up(), high, most);
        if edges.is_empty() { vec![tidy(f64::midpoint(low, high))] } else { edges }
    }

    /// Returns the request after the sums of squares or after a round of the search.
    fn next_request(&self, progress: &Progress) -> Option<Request> {
        let active = progress.searches.iter().filter(|(_, search)| search.is_active(self.min_count()));
        let intervals: BTreeSet<_> = active.map(|(&(series, _), search)| (series, search.interval)).collect();
        if !intervals.is_empty() {
            return Some(Request::Search {
                shown: progress.shown.clone(),
                intervals: intervals.into_iter().collect(),
            });
        }
        let edges: Vec<Vec<f64>> =
            (0..self.0.numbers.len()).map(|number| self.edges(progress, number)).collect();
        edges.iter().any(|edges| !edges.is_empty()).then_some(Request::Histograms(edges))
    }

    fn merged_groups(&self, progress: &Progress) -> Option<(usize, Vec<usize>)> {
        progress.merged_groups(self.min_count()).filter(|_| self.1 == super::SmallGroups::Merged)
    }

    fn statistics(&self, progress: &Progress, series: Series) -> Statistics {
        let (moments, count) =
            (progress.reported_moments(series, self.merged_groups(progress)), progress.count(series));
        let cell = |value: f64| if moments.is_hidden { Cell::Hidden } else { value.into() };
        let quantile = |&share: &f64| match QuantileRanks::new(share, count, self.min_count()) {
            None if count == 0 => Cell::Empty,
            None => Cell::Hidden,
            Some(found)
                if found.ranks.iter().any(|&rank| progress.is_extreme(series, rank, self.min_count())) =>
            {
                Cell::Hidden
            }
            Some(QuantileRanks { ranks, fraction }) => {
                let [low, high] = ranks.map(|rank| progress.estimate(series, rank));
                let exact = low + fraction * (high - low);
                Some(tidy(exact)).filter(|rounded| (low..=high).contains(rounded)).unwrap_or(exact).into()
            }
        };
        let quantiles = self.0.settings.quantiles.iter().map(quantile).collect();
        Statistics { mean: cell(moments.mean), sd: cell(moments.sd()), quantiles }
    }

    /// `reader` holds the histograms for `edges`, which is empty if there are none.
    fn report(&self, progress: &Progress, edges: Vec<Vec<f64>>, reader: &mut SumReader) -> Report {
        let (plan, counts) = (&self.0, &progress.counts);
        let merged = self.merged_groups(progress);
        let shown = |by_group: &[Vec<Count>]| -> Vec<Vec<Count>> {
            let mut by_group = by_group.to_vec();
            for (largest, small) in
                merged.iter().flat_map(|(largest, all)| all.iter().map(|small| (*largest, *small)))
            {
                let more = std::mem::take(&mut by_group[small]);
                by_group[largest].iter_mut().zip(more).for_each(|(count, more)| *count += more);
            }
            progress.shown.iter().map(|&group| by_group[group].clone()).collect()
        };
        let mut columns: Vec<ColumnSummary> = counts
            .cells
            .iter()
            .map(|cells| ColumnSummary { counts: shown(cells), ..Default::default() })
            .collect();
        for (number, (position, _)) in plan.numbers.iter().enumerate() {
            let series = self.series(progress, number).into_iter();
            columns[*position].statistics = series.map(|series| self.statistics(progress, series)).collect();
        }
        for ((position, _), edges) in plan.numbers.iter().zip(edges) {
            let bins: Vec<Vec<Count>> =
                counts.sizes.iter().map(|_| reader.tallies(edges.len() + 1)).collect();
            (columns[*position].bins, columns[*position].edges) = (shown(&bins), edges);
        }
        let sizes = shown(&counts.sizes.iter().map(|size| vec![*size]).collect::<Vec<_>>());
        let groups = progress.shown.iter().zip(sizes).map(|(&group, size)| (group, size[0].rows())).collect();
        let (min_count, has_repeats) = (self.min_count(), counts.has_repeats());
        let small_groups =
            counts.sizes.iter().copied().filter(|size| size.is_small(min_count) && merged.is_none());
        let left_out = Count::union(small_groups.chain([counts.left_out]), has_repeats);
        let mut report = Summary { groups, left_out, has_repeats, columns, min_count }.report(plan);
        report.tables.extend(flags::table(&report, &progress.screening.flags));
        if has_repeats {
            report.note_repeated_people();
        }
        for (_, variable) in
            progress.screening.dominated.iter().filter_map(|&number| plan.numbers.get(number))
        {
            let name = &variable.name;
            report.notes.push(format!(
                "One value dominates {name}, so a mean and a deviation that would reveal it are hidden."
            ));
        }
        if !plan.numbers.is_empty() && !plan.settings.quantiles.is_empty() && self.min_count() > 1 {
            let unit = if has_repeats { "people" } else { "ranks" };
            report.notes.push(format!("Quantiles are accurate to within {min_count} {unit}."));
        }
        plan.groups.note_left_out(&mut report, left_out.rows(), self.min_count());
        if let Some((largest, _)) = merged {
            report.warn(format!(
                "groups with fewer than {min_count} rows are counted in `{}`, because a summary without \
                 `by` would otherwise reveal them.",
                plan.groups.names[largest]
            ));
        }
        if counts.unlisted.rows() > 0 {
            report.note_unlisted_values();
        }
        report
    }
}

impl Analysis for ExactDescribe {
    fn limits(&self) -> Limits {
        let plan = &self.0;
        let (groups, numbers, bins) =
            (plan.groups.names.len(), plan.numbers.len(), plan.settings.bins as usize);
        let counts = Request::Counts.answer_length(plan).unwrap_or_default();
        Limits {
            rounds: 4 + MAX_DEPTH,
            answer_words: counts
                .max(plan.max_intervals() * PARTS)
                .max(numbers * groups * bins.max(SPREAD_WORDS)),
            question_bytes: 128 + numbers * (24 * groups + 8 * bins + 4) + 20 * plan.max_intervals(),
        }
    }

    fn start(&self) -> State {
        State { question: Question::new(&Request::Counts), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.parse(question)?.1)
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        self.0.validate(rows)?;
        Ok(questions::figures(&self.0, rows))
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        (0..rows.rows()).map(|row| self.0.groups.get(rows, row).is_some()).collect()
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (request, _) = self.parse(question)?;
        self.0.validate(rows)?;
        Ok(request.answer(&self.0, rows, cache))
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (request, length) = self.parse(&state.question)?;
        check_length(sum, length)?;
        let mut reader = SumReader(sum);
        let mut progress: Progress = match request {
            Request::Counts => self.read_counts(&mut reader)?,
            _ => Progress::parse(&state.retained)?,
        };
        let mut histogram_edges = Vec::new();
        let next = match request {
            Request::Counts => {
                (!self.0.numbers.is_empty()).then(|| Request::Squares(Self::centres(&progress)))
            }
            Request::Squares(_) => {
                for moments in progress.moments.iter_mut().flatten() {
                    moments.squares = reader.wide();
                }
                for Moments { count, mean, is_hidden, .. } in progress.moments.iter_mut().flatten() {
                    *is_hidden |=
                        nearly_constant::read(&mut reader, *mean, *count, self.min_count()).is_some();
                }
                progress
                    .dominance_request()
                    .filter(|_| self.min_count() > 1 || progress.may_have_flags())
                    .or_else(|| self.next_request(&progress))
            }
            Request::Dominance(_) => {
                for (number, groups) in progress.moments.iter_mut().enumerate() {
                    for moments in groups {
                        if reader.count() > 0 && self.min_count() > 1 {
                            moments.is_hidden = true;
                            progress.screening.dominated.insert(number);
                        }
                    }
                }
                (progress.screening.flags, progress.whole) = flags::read(&self.0, &mut reader);
                self.next_request(&progress)
            }
            Request::Search { intervals, .. } => {
                let parts: BTreeMap<_, _> =
                    intervals.into_iter().map(|asked| (asked, reader.tallies(PARTS))).collect();
                for (&(series, rank), search) in &mut progress.searches {
                    if let Some(counts) = parts.get(&(series, search.interval)) {
                        let sides = progress.screening.outside.entry((series, rank)).or_default();
                        let [below, above] = search.narrow(counts);
                        *sides = [sides[0] + below, sides[1] + above];
                    }
                }
                self.next_request(&progress)
            }
            Request::Histograms(edges) => {
                histogram_edges = edges;
                None
            }
        };
        Ok(match next {
            Some(request) => Step::Ask(State {
                question: Question::new(&request),
                retained: encode(&(&progress, &progress.screening, &progress.whole)),
            }),
            None => Step::Done(Box::new(self.report(&progress, histogram_edges, &mut reader))),
        })
    }
}
