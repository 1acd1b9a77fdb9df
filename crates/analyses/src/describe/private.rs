//! Summary statistics under record-level differential privacy, from a single noised sum.
//!
//! Nothing in the question or the layout depends on the data. Numbers are clamped to their declared range, and
//! quantiles are interpolated from a histogram of equal bins on that range.

use super::{
    Plan,
    summary::{ColumnSummary, Statistics, Summary},
};
use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Limits, Question, Report, SiteRules, State, Step,
    analysis::check_length,
    distributions::student_975,
    noised::{self, DOMINANT_SHARE, MAX_VARIANCE_NOISE, to_count},
    report::{Cell, Table},
    rounding::{significant, tidy},
    variables::{Groups, check_layout},
};
use std::collections::BTreeMap;

/// What one row adds to a count. The fine unit makes the rounding of integer noise negligible.
const UNIT: i64 = 1 << 16;
/// The number of bins behind the quantiles if the settings ask for no histograms.
const DEFAULT_BINS: usize = 20;

/// An answer starts with the number of rows without a group. Each group then has its size and one block for
/// each column. A block has the cells of [`Plan::cells`]. For a numeric column, the first cell is unused, and
/// the sums of z and 2z² − 1 and the bins follow. The value z is scaled to [−1, 1].
#[derive(Debug)]
pub(super) struct PrivateDescribe {
    pub(super) plan: Plan,
    pub(super) noise_multiplier: f64,
}

impl PrivateDescribe {
    fn bins(&self) -> usize {
        match self.plan.settings.bins {
            0 if self.plan.settings.quantiles.is_empty() => 0,
            0 => DEFAULT_BINS,
            bins => bins as usize,
        }
    }

    fn block_length(&self, column: &Column) -> usize {
        Plan::cells(column) + if column.declared_range().is_some() { 2 + self.bins() } else { 0 }
    }

    fn group_length(&self) -> usize {
        1 + self.plan.summarised().map(|column| self.block_length(column)).sum::<usize>()
    }

    fn length(&self) -> usize {
        1 + self.plan.groups.names.len() * self.group_length()
    }

    /// Returns the L2 sensitivity in rows. A row adds 1 to its group's size and to one cell of each categorical
    /// column. For a number it adds 1 to a bin, and z² + (2z² − 1)² is at most 2.
    fn row_norm(&self) -> f64 {
        let (columns, numbers) = (self.plan.selected.len(), self.plan.numbers.len());
        libm::sqrt((1 + columns + numbers * (1 + usize::from(self.bins() > 0))) as f64)
    }

    fn edges(&self, range: [f64; 2]) -> Vec<f64> {
        let [low, high] = range;
        (1..self.bins()).map(|edge| tidy(low + (high - low) * edge as f64 / self.bins() as f64)).collect()
    }

    /// Estimates the statistics from a numeric column's block. `noise` is the standard deviation of a count.
    fn statistics(
        &self,
        range: [f64; 2],
        size: f64,
        block: &[f64],
        noise: f64,
    ) -> (Statistics, Option<Precision>) {
        let shares = &self.plan.settings.quantiles;
        let count = size - block[1];
        if count < (5.0 * noise).max(self.plan.settings.min_count as f64) {
            let quantiles = vec![Cell::Empty; shares.len()];
            return (Statistics { mean: Cell::Empty, sd: Cell::Empty, quantiles }, None);
        }
        let [low, high] = range;
        let mean = (block[2] / count).clamp(-1.0, 1.0);
        let variance = f64::midpoint((block[3] / count).min(1.0), 1.0) - mean * mean;
        let bins = &block[4..];
        let total: f64 = bins.iter().sum();
        // Negative counts are kept, because clamping them would move every quantile towards the empty bins.
        let quantile = |&share: &f64| {
            let mut remaining = share * total;
            for (index, &bin) in bins.iter().enumerate() {
                if remaining > 0.0 && bin >= remaining {
                    return (low + (high - low) * (index as f64 + remaining / bin) / bins.len() as f64)
                        .into();
                }
                remaining -= bin;
            }
            Cell::Empty
        };
        let statistics = Statistics {
            mean: (low + (high - low) * f64::midpoint(mean, 1.0)).into(),
            sd: if variance > 0.0 { ((high - low) / 2.0 * libm::sqrt(variance)).into() } else { Cell::Empty },
            quantiles: shares.iter().map(quantile).collect(),
        };
        (statistics, Some(Precision::new(range, count, [block[2] / count, block[3] / count], noise)))
    }

    /// `blocks` has the column's block in each group, and `sizes` the size of each group.
    fn summarise(
        &self,
        column: &Column,
        sizes: &[f64],
        blocks: &[&[f64]],
        noise: f64,
        precisions: &mut Vec<Option<Precision>>,
    ) -> ColumnSummary {
        let counts = |values: &[f64]| values.iter().map(|&value| to_count(value).into()).collect();
        let Some(range) = column.declared_range() else {
            return ColumnSummary {
                counts: blocks.iter().map(|block| counts(block)).collect(),
                ..Default::default()
            };
        };
        let mut summary = ColumnSummary::default();
        let mut record = |(statistics, precision)| {
            summary.statistics.push(statistics);
            precisions.push(precision);
        };
        for (&size, block) in sizes.iter().zip(blocks) {
            summary.counts.push(counts(&[size - block[1].max(0.0), block[1]]));
            record(self.statistics(range, size, block, noise));
        }
        if self.plan.groups.by.is_some() {
            let total = |index: usize| blocks.iter().map(|block| block[index]).sum();
            let overall: Vec<f64> = (0..self.block_length(column)).map(total).collect();
            let noise = noise * libm::sqrt(sizes.len() as f64);
            record(self.statistics(range, sizes.iter().sum(), &overall, noise));
        }
        if self.plan.settings.bins > 0 {
            summary.edges = self.edges(range);
            summary.bins = blocks.iter().map(|block| counts(&block[4..])).collect();
        }
        summary
    }
}

/// How precisely the mean and the standard deviation of one column are known in one group.
#[derive(Debug)]
struct Precision {
    /// The 95% interval of the mean.
    interval: [f64; 2],
    noise_dominates_mean: bool,
    has_noisy_deviation: bool,
}

impl Precision {
    /// Applies the delta method. `means` has the unclamped means of z and 2z² − 1 over `count` rows.
    fn new([low, high]: [f64; 2], count: f64, means: [f64; 2], noise: f64) -> Self {
        let [mean, second] = means.map(|mean| mean.clamp(-1.0, 1.0));
        let variance = f64::midpoint(second, 1.0) - mean * mean;
        // The count is a difference of two noised words, so it has twice their variance.
        let mean_noise = noise / count * libm::sqrt(1.0 + 2.0 * mean * mean);
        let by_count = 2.0 * mean * mean - second / 2.0;
        let variance_noise = noise / count * libm::sqrt(0.25 + 4.0 * mean * mean + 2.0 * by_count * by_count);
        let degrees = (count - 1.0).max(1.0);
        let total = variance.max(variance_noise) / degrees + mean_noise * mean_noise;
        let margin = student_975(degrees) * libm::sqrt(total);
        let unscale = |z: f64| low + (high - low) * f64::midpoint(z.clamp(-1.0, 1.0), 1.0);
        Self {
            interval: [mean - margin, mean + margin].map(unscale),
            noise_dominates_mean: mean_noise * mean_noise > DOMINANT_SHARE * total,
            has_noisy_deviation: variance_noise > MAX_VARIANCE_NOISE * variance,
        }
    }
}

/// Adds intervals and warnings. `precisions` has an entry for each row of the summary that describes numbers.
fn add_intervals(report: &mut Report, precisions: &[Option<Precision>]) {
    let table = &mut report.tables[0];
    let (mut missing, mut means, mut deviations) = (Vec::new(), Vec::new(), Vec::new());
    let numeric: Vec<usize> =
        (0..table.rows.len()).filter(|&row| *table.cell(row, "level") == Cell::Empty).collect();
    for (row, precision) in numeric.into_iter().zip(precisions) {
        let name = table.cell(row, "column").text().unwrap_or_default().to_owned();
        let Some(precision) = precision else {
            missing.push(name);
            continue;
        };
        table.rows[row].extend(precision.interval.map(Cell::from));
        means.extend(precision.noise_dominates_mean.then(|| name.clone()));
        deviations.extend(precision.has_noisy_deviation.then_some(name));
    }
    table.columns.extend(["mean_lower", "mean_upper"].map(str::to_owned));
    for row in &mut table.rows {
        row.resize(table.columns.len(), Cell::Empty);
    }
    let advice = "List fewer columns, declare narrower ranges, or raise ε.";
    for (problem, mut names, advice) in [
        ("a group has too few values to estimate the mean of", missing, "Use fewer groups, or raise ε."),
        ("noise more than doubles the interval of a mean of", means, advice),
        ("noise may change the SD, and any SMD, by over 20% for", deviations, advice),
    ] {
        names.dedup();
        noised::warn_about(report, problem, &names, advice);
    }
    if !precisions.is_empty() {
        noised::note_noised_intervals(report);
    }
}

/// Makes the percentages of each categorical column add up, and adds their intervals. `noise` is the standard deviation of
/// a count in one of the `groups`.
fn add_percent_intervals(table: &mut Table, groups: usize, noise: f64) {
    let text = |row: usize, name: &str| table.cell(row, name).text().unwrap_or_default().to_owned();
    let number = |row: usize, name: &str| table.cell(row, name).number().unwrap_or(0.0);
    let levels: Vec<usize> =
        (0..table.rows.len()).filter(|&row| *table.cell(row, "level") != Cell::Empty).collect();
    // The total and the number of levels, by column and group.
    let mut totals = BTreeMap::new();
    for &row in &levels {
        let total =
            totals.entry((text(row, "column"), text(row, "group"))).or_insert((number(row, "missing"), 0.0));
        *total = (total.0 + number(row, "count"), total.1 + 1.0);
    }
    let estimate = |row: usize| {
        let (total, others) = totals[&(text(row, "column"), text(row, "group"))];
        let variance =
            noise * noise * if text(row, "group") == Groups::OVERALL { groups as f64 } else { 1.0 };
        let share = number(row, "count") / total;
        let by_noise = variance * ((1.0 - share) * (1.0 - share) + others * share * share) / (total * total);
        let margin = student_975(total.max(1.0)) * libm::sqrt(share * (1.0 - share) / total + by_noise);
        (row, [share, share - margin, share + margin].map(|share| Cell::from(100.0 * share.clamp(0.0, 1.0))))
    };
    let estimates: Vec<_> = levels.iter().copied().map(estimate).collect();
    let (percent, width) = (table.columns.iter().position(|name| name == "percent"), table.columns.len());
    table.columns.extend(["percent_lower", "percent_upper"].map(str::to_owned));
    table.rows.iter_mut().for_each(|row| row.resize(width + 2, Cell::Empty));
    for (row, cells) in estimates {
        for (at, cell) in percent.into_iter().chain([width, width + 1]).zip(cells) {
            table.rows[row][at] = cell;
        }
    }
}

impl Analysis for PrivateDescribe {
    fn limits(&self) -> Limits {
        Limits { rounds: 1, answer_words: self.length(), question_bytes: 8 }
    }

    fn start(&self) -> State {
        State { question: Question::new(&0_u8), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        if *question == self.start().question {
            return Ok(self.length());
        }
        Err(AnalysisError::Message("a private summary has only one question".to_owned()))
    }

    fn check_site(&self, _: &Columns, _: &SiteRules) -> Result<(), AnalysisError> {
        Ok(())
    }

    fn answer(&self, question: &Question, rows: &Columns, _: &mut Cache) -> Result<Vec<i64>, AnalysisError> {
        let mut answer = vec![0; self.answer_length(question)?];
        check_layout(&self.plan.columns, rows)?;
        let group_length = self.group_length();
        let group_start = |row: usize| self.plan.groups.get(rows, row).map(|group| 1 + group * group_length);
        for row in 0..rows.rows() {
            answer[group_start(row).unwrap_or(0)] += UNIT;
        }
        let mut offset = 1;
        for (column, &index) in self.plan.summarised().zip(&self.plan.selected) {
            let (values, cells, range) =
                (&rows.values()[index], Plan::cells(column), column.declared_range());
            let edges = range.map(|range| self.edges(range)).unwrap_or_default();
            for (row, start) in (0..rows.rows()).filter_map(|row| Some((row, group_start(row)?))) {
                let (block, value) = (&mut answer[start + offset..], values.get(row));
                let Some([low, high]) = range.filter(|_| !value.is_nan()) else {
                    block[Plan::cell(values, row, cells)] += UNIT;
                    continue;
                };
                // The casts round towards zero, so rounding cannot raise the sensitivity.
                let z = (2.0 * (value - low) / (high - low) - 1.0).clamp(-1.0, 1.0);
                block[2] += (z * UNIT as f64) as i64;
                block[3] += ((2.0 * z * z - 1.0) * UNIT as f64) as i64;
                if self.bins() > 0 {
                    block[4 + edges.partition_point(|&edge| edge <= value)] += UNIT;
                }
            }
            offset += self.block_length(column);
        }
        Ok(answer)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let sum: Vec<f64> = sum.iter().map(|&word| word as f64 / UNIT as f64).collect();
        let by_group: Vec<&[f64]> = sum[1..].chunks(self.group_length()).collect();
        let sizes: Vec<f64> = by_group.iter().map(|group| group[0]).collect();
        let noise = self.noise_multiplier * self.row_norm();
        let (mut columns, mut precisions, mut offset) = (Vec::new(), Vec::new(), 1);
        for column in self.plan.summarised() {
            let end = offset + self.block_length(column);
            let blocks: Vec<&[f64]> = by_group.iter().map(|group| &group[offset..end]).collect();
            columns.push(self.summarise(column, &sizes, &blocks, noise, &mut precisions));
            offset = end;
        }
        let groups = sizes.iter().map(|&size| to_count(size)).enumerate().collect();
        let left_out = if self.plan.groups.by.is_some() { to_count(sum[0]) } else { 0 };
        // The noise protects small counts, so none is hidden.
        let mut report =
            Summary { groups, left_out: left_out.into(), has_repeats: false, columns, min_count: 1 }
                .report(&self.plan);
        report.notes.push(format!(
            "All values are differentially private estimates. The noise in a group's count has a standard \
             deviation of {}, so counts need not add up. Numbers are clamped to their declared range.",
            significant(noise)
        ));
        add_intervals(&mut report, &precisions);
        add_percent_intervals(&mut report.tables[0], sizes.len(), noise);
        Ok(Step::Done(Box::new(report)))
    }

    fn sensitivity(&self, _: &Question) -> Option<f64> {
        Some(libm::ceil(self.row_norm() * UNIT as f64))
    }
}
