//! Plots accuracy against rounds for several runs, or another metric if they have no accuracy. The line is
//! the mean across seeds, and the band is one standard deviation.

use super::{
    group::{Comparison, ComparisonRow, SeedStatistics},
    read::RoundRecord,
};
use causes::{CommandError, FailureCode};
use page::plot::{GRID, INK};
use plotters::prelude::*;
use std::collections::BTreeSet;

const SIZE: (u32, u32) = (960, 600);
/// The colour-blind-safe palette of Okabe and Ito, followed by darker colours.
const COLOURS: [RGBColor; 10] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(86, 180, 233),
    RGBColor(230, 159, 0),
    RGBColor(40, 40, 40),
    RGBColor(120, 80, 30),
    RGBColor(110, 60, 160),
    RGBColor(150, 150, 150),
];

/// Selects which accuracy to plot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccuracyCurve {
    /// Accuracy of the global model on the held-out set.
    HeldOut,
    /// Accuracy of the global model on the clients' held-out data.
    Clients,
    /// Accuracy of the personalised models on the clients' held-out data.
    Personal,
}

impl AccuracyCurve {
    fn value(self, line: &RoundRecord) -> Option<f64> {
        match self {
            Self::HeldOut => line.eval_accuracy,
            Self::Clients => line.federated_accuracy,
            Self::Personal => line.personal_accuracy,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::HeldOut => "held-out accuracy, %",
            Self::Clients => "accuracy at clients, %",
            Self::Personal => "accuracy of personal models, %",
        }
    }
}

type CurvePoint = (f64, SeedStatistics);
type DrawResult = Result<(), Box<dyn std::error::Error>>;

/// The quantity on the y-axis.
#[derive(Debug, Clone, Copy)]
enum PlotMetric<'a> {
    /// An accuracy, in %.
    Accuracy(AccuracyCurve),
    /// A named metric that the model reports.
    Named(&'a str),
}

impl PlotMetric<'_> {
    fn value(self, line: &RoundRecord) -> Option<f64> {
        match self {
            Self::Accuracy(what) => what.value(line).map(|accuracy| accuracy * 100.0),
            Self::Named(name) => line.named.get(name).copied(),
        }
    }

    fn label(&self) -> &str {
        match self {
            Self::Accuracy(what) => what.label(),
            Self::Named(name) => name,
        }
    }

    /// Returns the axis range for values between `low` and `high`, with a margin.
    fn range(self, low: f64, high: f64) -> std::ops::Range<f64> {
        let air = (high - low) * 0.05;
        match self {
            Self::Accuracy(_) => (low - air.max(0.5)).max(0.0)..(high + air.max(0.5)).min(101.0),
            Self::Named(_) => {
                let air = air.max(1e-3 * high.abs()).max(1e-9);
                low - air..high + air
            }
        }
    }
}

/// Renders the plot as SVG. If no run has an accuracy, plots the first named metric instead.
pub fn svg(compared: &Comparison, what: AccuracyCurve, target: Option<f64>) -> Result<String, CommandError> {
    let lines = || compared.rows.iter().flat_map(|row| &row.runs).flat_map(|run| &run.lines);
    let names: BTreeSet<&String> = lines().flat_map(|line| line.named.keys()).collect();
    let is_evaluated = what != AccuracyCurve::HeldOut || lines().any(|line| line.eval_accuracy.is_some());
    let named = names.first().filter(|_| !is_evaluated);
    let axis = named.map_or(PlotMetric::Accuracy(what), |name| PlotMetric::Named(name));
    let all = compared.rows.iter().map(|row| (row.label.as_str(), curve(row, axis)));
    // Skip rows without data, such as runs without personalised models.
    let curves: Vec<(&str, Vec<CurvePoint>)> = all.filter(|(_, points)| !points.is_empty()).collect();
    if curves.is_empty() {
        let text = "no run was evaluated, so there is nothing to draw";
        return Err(CommandError::new(FailureCode::Failed, text));
    }
    let mut text = String::new();
    draw(&mut text, &curves, axis, target)
        .map_err(|error| CommandError::internal(format!("cannot draw: {error}")))?;
    Ok(text)
}

/// Returns one point per round: the number of completed rounds, and statistics across the seeds evaluated in
/// that round.
fn curve(row: &ComparisonRow, axis: PlotMetric<'_>) -> Vec<CurvePoint> {
    let rounds: BTreeSet<u64> = row.runs.iter().flat_map(|run| &run.lines).map(|line| line.round).collect();
    let mut found = Vec::new();
    for round in rounds {
        let values = row.by_seed(|run| {
            // A run's records are sorted by round.
            let at = run.lines.partition_point(|line| line.round < round);
            run.lines.get(at).filter(|line| line.round == round).and_then(|line| axis.value(line))
        });
        found.extend(
            SeedStatistics::from_values(&values.into_values().collect::<Vec<_>>())
                .map(|over| ((round + 1) as f64, over)),
        );
    }
    found
}

fn draw(
    text: &mut String,
    curves: &[(&str, Vec<CurvePoint>)],
    axis: PlotMetric<'_>,
    target: Option<f64>,
) -> DrawResult {
    let root = SVGBackend::with_string(text, SIZE).into_drawing_area();
    root.fill(&WHITE)?;
    let points = || curves.iter().flat_map(|(_, points)| points);
    let last = points().map(|(round, _)| *round).fold(1.0, f64::max);
    let band = |over: &SeedStatistics| over.sd.unwrap_or(0.0);
    let low = points().map(|(_, over)| over.mean - band(over)).fold(f64::INFINITY, f64::min);
    let high = points().map(|(_, over)| over.mean + band(over)).fold(f64::NEG_INFINITY, f64::max);
    let mut chart = ChartBuilder::on(&root)
        .margin(12)
        .x_label_area_size(38)
        .y_label_area_size(64)
        .build_cartesian_2d(0.0..last * 1.02, axis.range(low, high))?;
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .bold_line_style(GRID)
        .axis_style(INK)
        .label_style(("sans-serif", 14).into_font().color(&INK))
        .x_desc("rounds")
        .y_desc(axis.label())
        .x_label_formatter(&|round| format!("{round:.0}"))
        .draw()?;
    if let (Some(target), PlotMetric::Accuracy(_)) = (target, axis) {
        let ends = [(0.0, target * 100.0), (last, target * 100.0)];
        chart.draw_series(LineSeries::new(ends, INK.mix(0.5).stroke_width(1)))?;
    }
    for ((label, points), colour) in curves.iter().zip(COLOURS.iter().cycle()) {
        let upper = points.iter().map(|(round, over)| (*round, over.mean + band(over)));
        let lower = points.iter().rev().map(|(round, over)| (*round, over.mean - band(over)));
        if points.iter().any(|(_, over)| over.sd.is_some()) {
            let outline: Vec<(f64, f64)> = upper.chain(lower).collect();
            chart.draw_series([Polygon::new(outline, colour.mix(0.12).filled())])?;
        }
        let style = colour.stroke_width(2);
        chart
            .draw_series(LineSeries::new(points.iter().map(|(round, over)| (*round, over.mean)), style))?
            .label(*label)
            .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 18, y)], style));
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::LowerRight)
        .background_style(WHITE.mix(0.85))
        .border_style(GRID)
        .label_font(("sans-serif", 13).into_font().color(&INK))
        .draw()?;
    root.present()?;
    Ok(())
}
