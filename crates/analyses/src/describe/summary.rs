//! Turns pooled summary statistics into a report, and hides what describes too few rows.

use super::Plan;
use crate::{
    AnalysisKind, Report,
    count::Count,
    disclosure::{hide_small_cells, merge_small_bins},
    report::{Cell, Histogram, Table},
    rounding::tidy,
    variables::Groups,
};

/// The statistics of one numeric column in one group.
#[derive(Debug, Clone)]
pub(super) struct Statistics {
    pub(super) mean: Cell,
    pub(super) sd: Cell,
    pub(super) quantiles: Vec<Cell>,
}

/// One column's results for the groups that the report shows.
#[derive(Debug, Default)]
pub(super) struct ColumnSummary {
    /// For each group, the count of each level and then of missing values. A numeric column has one level.
    pub(super) counts: Vec<Vec<Count>>,
    /// For a numeric column, the statistics of each group and then, with `by`, of all groups together.
    pub(super) statistics: Vec<Statistics>,
    /// The inner edges of the histograms.
    pub(super) edges: Vec<f64>,
    /// For each group, the count of each bin. Empty if the column has no histogram.
    pub(super) bins: Vec<Vec<Count>>,
}

#[derive(Debug)]
pub(super) struct Summary {
    /// The index and the size of each group that the report shows.
    pub(super) groups: Vec<(usize, u64)>,
    pub(super) left_out: Count,
    /// Whether any person has several rows.
    pub(super) has_repeats: bool,
    pub(super) columns: Vec<ColumnSummary>,
    pub(super) min_count: u64,
}

impl Summary {
    pub(super) fn report(&self, plan: &Plan) -> Report {
        let by = plan.groups.by.as_ref().map(|(_, name)| format!(" by {name}"));
        let mut report = Report::new(AnalysisKind::Describe, format!("Summary{}", by.unwrap_or_default()));
        let used = self.groups.iter().map(|(_, size)| size).sum();
        report.set_rows(used, 0, self.min_count);
        report.rows_left_out = self.left_out.cell(self.min_count);

        let mut groups: Vec<(&str, u64)> =
            self.groups.iter().map(|&(group, size)| (plan.groups.names[group].as_str(), size)).collect();
        if plan.groups.by.is_some() {
            groups.push((Groups::OVERALL, used));
        }
        let mut sizes = Table::new("groups", "Groups", &["group", "count"]);
        sizes.rows = groups.iter().map(|&(name, size)| vec![name.into(), Cell::Count(size)]).collect();
        let headings = ["column", "level", "group", "count", "percent", "missing", "mean", "sd"];
        let mut table = Table::new("summary", "Summary", &headings);
        table.columns.extend(plan.settings.quantiles.iter().map(|share| format!("q{}", tidy(share * 100.0))));
        let headings = ["column", "standardised_difference"];
        let mut differences = Table::new("differences", "Standardised differences", &headings);

        let mut has_rounded_bins = false;
        for (column, summary) in plan.summarised().zip(&self.columns) {
            let cells = hide_small_cells(&summary.counts, self.min_count, self.has_repeats);
            add_rows(&mut table, column, summary, &groups, &cells);
            let difference = largest_difference(summary, &cells);
            differences.rows.push(vec![column.name.as_str().into(), difference]);
            for ((counts, cells), (group, _)) in summary.bins.iter().zip(&cells).zip(&groups) {
                let mut bins = merge_small_bins(&summary.edges, counts, self.min_count);
                if cells[0] == Cell::Hidden {
                    // The exact counts would add up to the hidden number of values.
                    has_rounded_bins = true;
                    for bin in &mut bins {
                        bin.count = (bin.count + self.min_count / 2) / self.min_count * self.min_count;
                    }
                }
                if bins.len() > 1 {
                    report.histograms.push(Histogram {
                        column: column.name.clone(),
                        group: (*group).to_owned(),
                        bins,
                    });
                }
            }
        }
        report.tables = vec![table, sizes];
        report.note_units(plan.summarised());
        if self.groups.len() > 1 {
            report.tables.push(differences);
            report
                .notes
                .push("SMD is the largest standardised mean difference between two groups.".to_owned());
        }
        if has_rounded_bins {
            let unit = self.min_count;
            report
                .notes
                .push(format!("Where a number of values is hidden, histogram counts are rounded to {unit}."));
        }
        report
    }
}

fn add_rows(
    table: &mut Table,
    column: &crate::Column,
    summary: &ColumnSummary,
    groups: &[(&str, u64)],
    cells: &[Vec<Cell>],
) {
    let levels = column.levels();
    for level in 0..levels.len().max(1) {
        for (index, (&(group, size), cells)) in groups.iter().zip(cells).enumerate() {
            let count = cells[level].clone();
            let percent =
                count.number().map_or(Cell::Hidden, |count| (100.0 * count / size as f64).min(100.0).into());
            let level = levels.get(level).map_or(Cell::Empty, |&level| level.into());
            let missing = cells[cells.len() - 1].clone();
            let mut row = vec![column.name.as_str().into(), level, group.into(), count, percent, missing];
            if let Some(statistics) = summary.statistics.get(index) {
                row.extend([statistics.mean.clone(), statistics.sd.clone()]);
                row.extend(statistics.quantiles.iter().cloned());
            }
            row.resize(table.columns.len(), Cell::Empty);
            table.rows.push(row);
        }
    }
}

/// Returns the largest standardised difference between two groups, without missing values.
fn largest_difference(summary: &ColumnSummary, cells: &[Vec<Cell>]) -> Cell {
    let is_numeric = !summary.statistics.is_empty();
    let hides_a_mean = summary.statistics.iter().any(|statistics| statistics.mean == Cell::Hidden);
    if hides_a_mean || (!is_numeric && cells.iter().flatten().any(|cell| *cell == Cell::Hidden)) {
        return Cell::Hidden;
    }
    let pairs = (0..summary.counts.len()).flat_map(|a| (0..a).map(move |b| (a, b)));
    let differences = pairs.filter_map(|(a, b)| {
        if is_numeric {
            mean_difference(&summary.statistics[a], &summary.statistics[b])
        } else {
            Some(share_difference(&summary.counts[a], &summary.counts[b]))
        }
    });
    differences.fold(f64::NAN, f64::max).into()
}

fn mean_difference(a: &Statistics, b: &Statistics) -> Option<f64> {
    let pooled_sd = libm::hypot(a.sd.number()?, b.sd.number()?) / std::f64::consts::SQRT_2;
    Some((a.mean.number()? - b.mean.number()?).abs() / pooled_sd)
}

/// Returns the Mahalanobis distance between two multinomial distributions under their mean covariance.
///
/// With d the difference and m the mean of the shares, that covariance is diag(m) − mmᵀ − ddᵀ/4. The
/// Sherman-Morrison formula then gives the distance without a matrix inverse.
fn share_difference(a: &[Count], b: &[Count]) -> f64 {
    let shares = |counts: &[Count]| -> Vec<f64> {
        let present = &counts[..counts.len() - 1];
        let total = present.iter().map(|count| count.rows()).sum::<u64>() as f64;
        present.iter().map(|count| count.rows() as f64 / total).collect()
    };
    let term = |(p, q): (f64, f64)| if p == q { 0.0 } else { (p - q) * (p - q) / f64::midpoint(p, q) };
    let distance: f64 = shares(a).into_iter().zip(shares(b)).map(term).sum();
    let remainder = 1.0 - distance / 4.0;
    // Groups without a common level are infinitely far apart.
    if remainder < 1e-12 { f64::INFINITY } else { libm::sqrt(distance / remainder) }
}
