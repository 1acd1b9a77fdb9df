//! Survival curves, their confidence bands and the log-rank test from pooled counts.

use super::grid::{Counts, Grid, KaplanMeier, Slot};
use crate::{
    AnalysisError, AnalysisKind, Report,
    cholesky::Cholesky,
    count::Count,
    distributions::{NORMAL_975, chi_squared_tail},
    report::{Cell, Curve, CurvePoint, Table},
    rounding::{compact, round_step},
};

/// The most gaps between the times at which the report gives numbers at risk.
const TABLE_GAPS: f64 = 8.0;
pub(super) const CURVE_AND_BOUNDS: [fn(&CurvePoint) -> f64; 3] =
    [|point| point.survival, |point| point.lower, |point| point.upper];

/// The life table of one group.
#[derive(Debug)]
struct LifeTable<'a> {
    name: &'a str,
    slots: &'a [Slot],
    /// The number of rows that enter each slot.
    entering: Vec<Count>,
}

impl<'a> LifeTable<'a> {
    fn new(name: &'a str, slots: &'a [Slot]) -> Self {
        let mut entering = vec![Count::default(); slots.len() + 1];
        for (index, slot) in slots.iter().enumerate().rev() {
            entering[index] = entering[index + 1] + slot.events + slot.censored_at_end + slot.censored_inside;
        }
        Self { name, slots, entering }
    }

    fn events(&self) -> Count {
        self.slots.iter().map(|slot| slot.events).sum()
    }

    /// A row that is censored inside an interval counts as at risk for half of it.
    fn at_risk(&self, slot: usize) -> f64 {
        self.entering[slot].rows() as f64 - self.slots[slot].censored_inside.rows() as f64 / 2.0
    }

    /// Returns the last slot within the grid that at least `min_count` rows enter.
    fn last_slot(&self, min_count: u64) -> usize {
        self.entering[..self.slots.len() - 1]
            .iter()
            .rposition(|count| count.people() >= min_count)
            .unwrap_or(0)
    }

    /// Returns the estimate at time 0, after each event and at the end of the curve.
    fn points(&self, grid: Grid, min_count: u64) -> Vec<CurvePoint> {
        let last = self.last_slot(min_count);
        let (mut survival, mut greenwood, mut points) = (1.0, 0.0, Vec::new());
        for slot in (0..=last).filter(|&slot| slot == 0 || slot == last || self.slots[slot].events.rows() > 0)
        {
            let (events, at_risk) = (self.slots[slot].events.rows() as f64, self.at_risk(slot));
            survival *= 1.0 - events / at_risk;
            greenwood += events / (at_risk * (at_risk - events));
            let [lower, upper] = log_log_interval(survival, greenwood);
            points.push(CurvePoint { time: grid.time(slot), survival, lower, upper });
        }
        points
    }
}

/// Returns the 95% interval that is symmetric in log(−log S), which keeps it between 0 and 1.
pub(super) fn log_log_interval(survival: f64, greenwood: f64) -> [f64; 2] {
    if survival <= 0.0 || survival >= 1.0 {
        return [survival; 2];
    }
    let factor = libm::exp(NORMAL_975 * libm::sqrt(greenwood) / libm::log(survival));
    [1.0 / factor, factor].map(|exponent| libm::pow(survival, exponent))
}

/// Returns a report with its title, and the tables `groups` and `survival` without rows.
pub(super) fn empty_report(analysis: &KaplanMeier) -> (Report, Table, Table) {
    let by = analysis.groups.by.as_ref().map(|(_, name)| format!(" by {name}")).unwrap_or_default();
    let title = format!("Kaplan-Meier estimate{by} (event: {})", analysis.survival.event.name);
    let report = Report::new(AnalysisKind::KaplanMeier, title);
    let headings = ["group", "rows", "events", "median", "median_lower", "median_upper"];
    let groups = Table::new("groups", "Groups", &headings);
    let headings = ["group", "time", "at_risk", "survival", "lower", "upper"];
    let survival = Table::new("survival", "Survival", &headings);
    (report, groups, survival)
}

/// Returns the number of slots between the rows of a table `survival` that ends at the slot `last`.
pub(super) fn table_stride(grid: Grid, last: usize) -> usize {
    (libm::round(round_step(grid.time(last.max(1)) / TABLE_GAPS) / grid.step) as usize).max(1)
}

pub(super) fn report(analysis: &KaplanMeier, grid: Grid, counts: &Counts) -> Result<Report, AnalysisError> {
    let min_count = analysis.settings.min_count;
    let names = analysis.groups.names.iter();
    let mut tables: Vec<LifeTable> =
        names.zip(&counts.slots).map(|(name, slots)| LifeTable::new(name, slots)).collect();
    let sizes: Vec<Count> = tables.iter().map(|table| table.entering[0]).collect();
    let people: Vec<u64> = sizes.iter().map(|size| size.people()).collect();
    let used: u64 =
        analysis.groups.large_enough(&people, min_count)?.iter().map(|&group| sizes[group].rows()).sum();
    tables.retain(|table| table.entering[0].people() >= min_count);

    let (mut report, mut groups, mut survival) = empty_report(analysis);
    let has_repeats = sizes.iter().chain([&counts.left_out]).any(|size| size.repeats() > 0);
    let small_groups = sizes.into_iter().filter(|size| size.is_small(min_count));
    let left_out = Count::union(small_groups.chain([counts.left_out]), has_repeats);
    (report.rows_used, report.rows_left_out) = (Cell::Count(used), left_out.cell(min_count));
    if has_repeats {
        report.note_repeated_people();
    }

    let last = tables.iter().map(|table| table.last_slot(min_count)).max().unwrap_or(0);
    let stride = table_stride(grid, last);
    for table in &tables {
        let (rows, events) = (table.entering[0], table.events());
        let censored: Count =
            table.slots.iter().map(|slot| slot.censored_at_end + slot.censored_inside).sum();
        let is_hidden = events.is_small(min_count) || censored.is_small(min_count);
        let mut row = vec![
            table.name.into(),
            Cell::Count(rows.rows()),
            if is_hidden { Cell::Hidden } else { Cell::Count(events.rows()) },
        ];
        if events.is_small(min_count) {
            row.resize(groups.columns.len(), Cell::Hidden);
            report.notes.push(format!("The group {} has too few events to show its curve.", table.name));
        } else {
            let points = table.points(grid, min_count);
            row.extend(medians(&points));
            for slot in (0..=last).step_by(stride) {
                let time = grid.time(slot);
                let point = points
                    .iter()
                    .rfind(|point| point.time <= time)
                    .filter(|_| slot <= table.last_slot(min_count));
                let estimates =
                    point.map_or([f64::NAN; 3], |point| [point.survival, point.lower, point.upper]);
                let cells = [table.name.into(), time.into(), table.entering[slot + 1].cell(min_count)];
                survival.rows.push(cells.into_iter().chain(estimates.map(Cell::from)).collect());
            }
            let time_column = analysis.survival.time.name.clone();
            report.curves.push(Curve { group: table.name.to_owned(), time_column, points });
        }
        groups.rows.push(row);
    }
    report.tables = [groups, survival].into_iter().chain(log_rank(&tables)).collect();
    if min_count > 1 {
        report.notes.push(format!("Rows at risk are counted after each time. A curve ends when fewer than {min_count} rows enter an interval."));
    }
    if counts.rounded > 0 {
        report.notes.push(format!("Times are rounded up to multiples of {}.", compact(grid.step)));
    }
    analysis.groups.note_left_out(&mut report, left_out.rows(), min_count);
    if counts.unlisted > 0 {
        report.note_unlisted_values();
    }
    Ok(report)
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
pub(super) struct LogRank {
    excess: Vec<f64>,
    covariance: Vec<Vec<f64>>,
}

impl LogRank {
    pub(super) fn new(groups: usize) -> Self {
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

    /// Adds the variance of one noised count, given the derivative of each excess by that count.
    pub(super) fn add_noise(&mut self, derivatives: &[f64], deviation: f64) {
        for (row, first) in self.covariance.iter_mut().zip(derivatives) {
            for (value, second) in row.iter_mut().zip(derivatives) {
                *value += deviation * deviation * first * second;
            }
        }
    }

    pub(super) fn table(&self) -> Option<Table> {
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
