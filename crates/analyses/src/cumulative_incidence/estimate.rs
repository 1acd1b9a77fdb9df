//! The Aalen-Johansen estimate of each cause's cumulative incidence, with its variance by the delta method.

use super::gray;
use crate::{
    AnalysisError, AnalysisKind, Columns, Report,
    count::Count,
    disclosure::hide_small_cells,
    kaplan_meier::{Counts, CurveAnalysis, Estimator, LifeTable, LifeTables, log_log_interval},
    report::{Cell, Table},
    time_grid::Grid,
};

#[derive(Debug)]
pub(super) struct AalenJohansen {
    /// The index of the event column.
    pub(super) column: usize,
    /// The code of a censored row in that column.
    pub(super) censored: usize,
    /// The column's other levels.
    pub(super) causes: Vec<String>,
}

/// Returns the time, the incidence and its bounds at time 0, after each event of `cause` and at the end of the curve.
fn points(table: &LifeTable, cause: usize, grid: Grid) -> Vec<[f64; 4]> {
    let (mut survival, mut incidence, mut points) = (1.0, 0.0, Vec::new());
    let (mut survival_variance, mut variance, mut covariance) = (0.0, 0.0, 0.0);
    for slot in table.curve_slots() {
        let (counts, at_risk) = (&table.slots[slot], table.at_risk(slot));
        let hazard = counts.by_cause[cause].rows() as f64 / at_risk;
        let surviving = 1.0 - counts.events.rows() as f64 / at_risk;
        // The outcomes of the rows at risk are multinomial, and uncorrelated with earlier estimates.
        let sampling = survival * survival / at_risk;
        variance += hazard * (hazard * survival_variance + 2.0 * covariance + sampling * (1.0 - hazard));
        covariance = surviving * (covariance + hazard * (survival_variance - sampling));
        survival_variance = surviving * (surviving * survival_variance + sampling * (1.0 - surviving));
        incidence += survival * hazard;
        survival *= surviving;
        // A point at an event of another cause would reveal its time, even if that cause has no curve.
        if hazard > 0.0 || slot == 0 || slot == table.last_slot {
            let estimate = if incidence > 1.0 - 1e-12 { 1.0 } else { incidence };
            let [lower, upper] = log_log_interval(estimate, f64::max(variance, 0.0) / (estimate * estimate));
            points.push([grid.time(slot), estimate, lower, upper]);
        }
    }
    points
}

impl AalenJohansen {
    /// Counts a group's events of each cause, and then its censored rows.
    fn outcomes(&self, table: &LifeTable) -> Vec<Count> {
        let events = |cause: usize| table.slots.iter().map(|slot| slot.by_cause[cause]).sum();
        (0..self.causes.len()).map(events).chain([table.censored()]).collect()
    }
}

impl Estimator for AalenJohansen {
    fn causes(&self) -> usize {
        self.causes.len()
    }

    fn cause(&self, rows: &Columns, row: usize) -> usize {
        let code = rows.values()[self.column].get(row) as usize;
        code - usize::from(code > self.censored)
    }

    fn report(&self, analysis: &CurveAnalysis, grid: Grid, counts: &Counts) -> Result<Report, AnalysisError> {
        let min_count = analysis.settings.min_count;
        let tables = LifeTables::new(analysis, grid, counts)?;
        let by = analysis.groups.by.as_ref().map_or_default(|(_, name)| format!(" by {name}"));
        let title = format!("Cumulative incidence{by} (event: {})", analysis.survival.event.name);
        let mut report = Report::new(AnalysisKind::KaplanMeier, title);
        // `Report::curves` stays empty, because its readers label the values as survival.
        let mut curves =
            Table::new("curves", "Curves", &["group", "cause", "time", "incidence", "lower", "upper"]);
        let mut groups = Table::new("groups", "Groups", &["group", "cause", "rows", "events"]);
        let headings = ["group", "cause", "time", "at_risk", "incidence", "lower", "upper"];
        let mut incidence = Table::new("incidence", "Cumulative incidence", &headings);
        let mut tests =
            Table::new("gray", "Gray's test", &["cause", "chi_squared", "degrees_of_freedom", "p_value"]);

        let outcomes: Vec<Vec<Count>> = tables.groups.iter().map(|table| self.outcomes(table)).collect();
        let shown = hide_small_cells(&outcomes, min_count, tables.has_repeats);
        for (cause, name) in self.causes.iter().map(String::as_str).enumerate() {
            for (group, table) in tables.groups.iter().enumerate() {
                let labels: [Cell; 2] = [table.name.into(), name.into()];
                groups.rows.push(
                    [&labels[..], &[Cell::Count(table.size().rows()), shown[group][cause].clone()]].concat(),
                );
                if outcomes[group][cause].is_small(min_count) {
                    let group = table.name;
                    report
                        .notes
                        .push(format!("The group {group} has too few events of {name} to show their curve."));
                    continue;
                }
                let points = points(table, cause, grid);
                incidence.rows.extend(tables.rows_at_times(table, &labels, &points));
                curves.rows.extend(points.iter().map(|point| [&labels[..], &point.map(Cell::from)].concat()));
            }
            if let Some(mut cells) = gray::test(&tables.groups, cause) {
                if Count::union(outcomes.iter().map(|group| group[cause]), tables.has_repeats)
                    .is_small(min_count)
                {
                    cells.fill(Cell::Hidden);
                }
                tests.rows.push([vec![name.into()], cells].concat());
            }
        }
        report.tables = vec![curves, groups, incidence];
        report.tables.extend((!tests.rows.is_empty()).then_some(tests));
        tables.describe_rows(&mut report);
        Ok(report)
    }
}
