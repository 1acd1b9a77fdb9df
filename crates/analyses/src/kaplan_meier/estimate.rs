//! Survival curves, their confidence bands and the log-rank test from pooled counts.

use super::{Counts, CurveAnalysis, Estimator, LifeTable, LifeTables};
use crate::{
    AnalysisError, AnalysisKind, Report,
    cholesky::Cholesky,
    count::Count,
    distributions::{NORMAL_975, chi_squared_tail},
    report::{Cell, Curve, CurvePoint, Table},
    time_grid::Grid,
};

pub(super) const CURVE_AND_BOUNDS: [fn(&CurvePoint) -> f64; 3] =
    [|point| point.survival, |point| point.lower, |point| point.upper];

/// Returns the estimate at time 0, after each event and at the end of the curve.
fn points(table: &LifeTable, grid: Grid) -> Vec<CurvePoint> {
    let (mut survival, mut greenwood, mut points) = (1.0, 0.0, Vec::new());
    for slot in table.curve_slots() {
        let (events, at_risk) = (table.slots[slot].events.rows() as f64, table.at_risk(slot));
        survival *= 1.0 - events / at_risk;
        greenwood += events / (at_risk * (at_risk - events));
        let [lower, upper] = log_log_interval(survival, greenwood);
        points.push(CurvePoint { time: grid.time(slot), survival, lower, upper });
    }
    points
}

/// Returns the 95% interval that is symmetric in log(−log S), which keeps it between 0 and 1.
pub(crate) fn log_log_interval(survival: f64, greenwood: f64) -> [f64; 2] {
    if survival <= 0.0 || survival >= 1.0 {
        return [survival; 2];
    }
    let factor = libm::exp(NORMAL_975 * libm::sqrt(greenwood) / libm::log(survival));
    [1.0 / factor, factor].map(|exponent| libm::pow(survival, exponent))
}

/// Returns a report with its title, and the tables `groups` and `survival` without rows.
pub(super) fn empty_report(analysis: &CurveAnalysis) -> (Report, Table, Table) {
    let by = analysis.groups.by.as_ref().map_or_default(|(_, name)| format!(" by {name}"));
    let title = format!("Kaplan-Meier estimate{by} (event: {})", analysis.survival.event.name);
    let report = Report::new(AnalysisKind::KaplanMeier, title);
    let headings = ["group", "rows", "events", "median", "median_lower", "median_upper"];
    let groups = Table::new("groups", "Groups", &headings);
    let headings = ["group", "time", "at_risk", "survival", "lower", "upper"];
    let survival = Table::new("survival", "Survival", &headings);
    (report, groups, survival)
}

/// The Kaplan-Meier estimator.
#[derive(Debug)]
pub(super) struct ProductLimit;

impl Estimator for ProductLimit {
    fn report(&self, analysis: &CurveAnalysis, grid: Grid, counts: &Counts) -> Result<Report, AnalysisError> {
        let min_count = analysis.settings.min_count;
        let tables = LifeTables::new(analysis, grid, counts)?;
        let (mut report, mut groups, mut survival) = empty_report(analysis);
        for table in &tables.groups {
            let events: Count = table.slots.iter().map(|slot| slot.events).sum();
            let is_hidden = events.is_small(min_count) || table.censored().is_small(min_count);
            let mut row = vec![
                table.name.into(),
                Cell::Count(table.size().rows()),
                if is_hidden { Cell::Hidden } else { Cell::Count(events.rows()) },
            ];
            if events.is_small(min_count) {
                row.resize(groups.columns.len(), Cell::Hidden);
                report.notes.push(format!("The group {} has too few events to show its curve.", table.name));
            } else {
                let points = points(table, grid);
                row.extend(medians(&points));
                let values: Vec<[f64; 4]> = points
                    .iter()
                    .map(|point| [point.time, point.survival, point.lower, point.upper])
                    .collect();
                survival.rows.extend(tables.rows_at_times(table, &[table.name.into()], &values));
                let time_column = analysis.survival.time.name.clone();
                report.curves.push(Curve { group: table.name.to_owned(), time_column, points });
            }
            groups.rows.push(row);
        }
        report.tables = [groups, survival].into_iter().chain(log_rank(&tables.groups)).collect();
        tables.describe_rows(&mut report);
        Ok(report)
    }
}

/// Returns the first times at which the curve and its two bounds reach one half.
fn medians(points: &[CurvePoint]) -> [Cell; 3] {
    CURVE_AND_BOUNDS.map(|value| {
        points.iter().find(|point| value(point) <= 0.5 + 1e-12).map_or(Cell::Empty, |point| point.time.into())
    })
}

/// Tests whether the groups have the same hazard. Returns `None` unless two groups are at risk at an event.
fn log_rank(tables: &[LifeTable]) -> Option<Table> {
    let mut test = LogRank::new(tables.len());
    for slot in 0..tables.first()?.slots.len() {
        let counts = tables.iter().map(|table| (table.slots[slot].events.rows() as f64, table.at_risk(slot)));
        let (events, at_risk): (Vec<f64>, Vec<f64>) = counts.unzip();
        test.add_interval(&events, &at_risk);
    }
    test.table()
}

/// Each group's observed minus expected events, and the lower triangle of their covariance.
#[derive(Debug)]
pub(crate) struct LogRank {
    pub(crate) excess: Vec<f64>,
    covariance: Vec<Vec<f64>>,
}

impl LogRank {
    pub(crate) fn new(groups: usize) -> Self {
        Self { excess: vec![0.0; groups], covariance: (1..=groups).map(|length| vec![0.0; length]).collect() }
    }

    pub(super) fn add_interval(&mut self, group_events: &[f64], group_at_risk: &[f64]) {
        let (events, at_risk): (f64, f64) = (group_events.iter().sum(), group_at_risk.iter().sum());
        if events == 0.0 || at_risk <= 1.0 {
            return;
        }
        let variance = events * (at_risk - events) / (at_risk - 1.0);
        let shares: Vec<f64> = group_at_risk.iter().map(|rows| rows / at_risk).collect();
        for (i, row) in self.covariance.iter_mut().enumerate() {
            self.excess[i] += group_events[i] - events * shares[i];
            for (j, value) in row.iter_mut().enumerate() {
                *value += variance * shares[i] * (f64::from(i == j) - shares[j]);
            }
        }
    }

    /// Adds the variance of one count, given the derivative of each excess by that count.
    pub(crate) fn add_variance(&mut self, derivatives: &[f64], variance: f64) {
        for (row, first) in self.covariance.iter_mut().zip(derivatives) {
            for (value, second) in row.iter_mut().zip(derivatives) {
                *value += variance * first * second;
            }
        }
    }

    pub(crate) fn table(&self) -> Option<Table> {
        let Self { excess, covariance } = self;
        // The excesses add up to zero, so one group is redundant.
        let compared: Vec<usize> = (0..excess.len()).filter(|&i| covariance[i][i] > 0.0).skip(1).collect();
        compared.first()?;
        let row = |&i: &usize| compared.iter().take_while(|&&j| j <= i).map(|&j| covariance[i][j]).collect();
        let factor = Cholesky::new(&compared.iter().map(row).collect::<Vec<_>>(), 0.0).ok()?;
        let statistic = factor.inverse_form(&compared.iter().map(|&i| excess[i]).collect::<Vec<_>>());
        let cells = vec![
            ("chi_squared", statistic.into()),
            ("degrees_of_freedom", Cell::Count(compared.len() as u64)),
            ("p_value", chi_squared_tail(statistic, compared.len()).into()),
        ];
        Some(Table::single_row("log_rank", "Log-rank test", cells))
    }
}
