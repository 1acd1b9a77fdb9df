//! Plots a run's accuracy, loss and ε against rounds as SVG. Rounds are numbered from 0, as in tables and logs.

use crate::metric_names::{SHOWN, best_metric, display_name, find_best, ranked};
use algorithms::evaluation::{ACCURACY, LOSS, TRAIN_LOSS};
use analyses::svg;
use causes::{CommandError, FailureCode};
use plotters::{coord::Shift, prelude::*};
use proto::event::RoundMetrics;
use serde::Serialize;
use std::collections::BTreeMap;

const WIDTH: u32 = 900;
const PANEL_HEIGHT: u32 = 320;
/// Width and height of a plot on the dashboard.
const CHART_SIZE: (u32, u32) = (530, 270);
/// Maximum number of points for which a curve shows markers.
const DOTS: usize = 100;
/// Colour of axes and text.
pub const INK: RGBColor = rgb(svg::INK);
/// Colour of grid lines.
pub const GRID: RGBColor = rgb(svg::GRID);
/// Colour of the first curve.
pub const BLUE: RGBColor = PALETTE[0];
const ORANGE: RGBColor = PALETTE[1];
const GREEN: RGBColor = PALETTE[2];
const PURPLE: RGBColor = PALETTE[3];
/// Colours of the curves that share a plot on the dashboard.
pub(crate) const PALETTE: [RGBColor; 8] = {
    let (mut colours, mut index) = ([INK; 8], 0);
    while index < colours.len() {
        colours[index] = rgb(svg::colour(index));
        index += 1;
    }
    colours
};

const fn rgb(colour: &str) -> RGBColor {
    let [red, green, blue] = svg::rgb(colour);
    RGBColor(red, green, blue)
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// The plotted values of one round, in the units of [`RoundMetrics`].
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct PlotPoint {
    /// Zero-based round number.
    pub round: u64,
    /// Accuracy on the coordinator's held-out set.
    pub eval_accuracy: Option<f64>,
    /// Accuracy on the workers' held-out sets.
    pub federated_accuracy: Option<f64>,
    /// Accuracy of the worst 10 % of workers.
    pub worst_decile: Option<f64>,
    /// Mean accuracy of the personalised models.
    pub personal_accuracy: Option<f64>,
    /// Loss on the coordinator's held-out set.
    pub eval_loss: Option<f64>,
    /// Loss on the workers' held-out sets.
    pub federated_loss: Option<f64>,
    /// Training loss of the aggregated updates.
    pub train_loss: Option<f64>,
    /// Total ε of all releases from the data set.
    pub epsilon: Option<f64>,
    /// The most important custom metrics. In a run's view, the latest point with any has all of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub eval_metrics: BTreeMap<String, f64>,
}

impl From<&RoundMetrics> for PlotPoint {
    fn from(line: &RoundMetrics) -> Self {
        let finite = |value: Option<f64>| value.filter(|value| value.is_finite());
        let clients = line.clients.as_deref();
        Self {
            round: line.round,
            eval_accuracy: finite(line.eval_accuracy),
            federated_accuracy: finite(line.federated_accuracy),
            worst_decile: finite(clients.map(|clients| clients.accuracy.worst_decile)),
            personal_accuracy: finite(clients.and_then(|c| c.personal.as_ref()).map(|own| own.mean_accuracy)),
            eval_loss: finite(line.eval_loss),
            federated_loss: finite(line.federated_loss),
            train_loss: finite(line.train_loss),
            epsilon: finite(line.epsilon),
            eval_metrics: ranked(line.eval_metrics.keys(), best_metric(line))
                .into_iter()
                .take(SHOWN)
                .map(|name| (name.to_owned(), line.eval_metrics[name]))
                .collect(),
        }
    }
}

impl PlotPoint {
    /// Returns the name and value of the main metric: accuracy if there is one, or else the most important
    /// custom metric.
    pub fn score(&self) -> Option<(&str, f64)> {
        self.main_score(None)
    }

    /// Like [`Self::score`], but prefers the custom metric that selects the `best` round.
    pub(crate) fn main_score(&self, best: Option<&str>) -> Option<(&str, f64)> {
        let custom =
            |name: &str| self.eval_metrics.get_key_value(name).map(|(name, value)| (name.as_str(), *value));
        let accuracy = self.eval_accuracy.or(self.federated_accuracy).map(|accuracy| (ACCURACY, accuracy));
        let best = best.filter(|best| *best != TRAIN_LOSS).and_then(|best| find_best(best, custom));
        best.or(accuracy).or_else(|| custom(ranked(self.eval_metrics.keys(), None).first()?))
    }

    /// Returns whether `name` is an accuracy or loss that the coordinator measured. A display with room for one value
    /// prefers it to that of the workers.
    pub(crate) fn is_central(&self, name: &str) -> bool {
        (name == ACCURACY && self.eval_accuracy.is_some()) || (name == LOSS && self.eval_loss.is_some())
    }
}

/// Failure to draw a plot.
#[derive(Debug, thiserror::Error)]
pub enum PlotError {
    /// Nothing was measured yet.
    #[error("{0}: no round has an accuracy or a loss yet, so there is nothing to draw")]
    Nothing(String),
    /// The plotting library failed.
    #[error("cannot draw: {0}")]
    Library(String),
}

/// A named curve. Each point is `(zero-based round, value)`.
pub(crate) struct Curve<'a> {
    pub(crate) name: &'a str,
    pub(crate) colour: RGBColor,
    pub(crate) points: Vec<(u64, f64)>,
}

/// Draws a run's metrics.
///
/// # Errors
/// If no round has a value that could be drawn.
pub fn svg(title: &str, metrics: &[RoundMetrics]) -> Result<String, PlotError> {
    let names = ranked(
        metrics.iter().flat_map(|line| line.eval_metrics.keys()),
        metrics.iter().find_map(best_metric),
    );
    draw_points(title, &metrics.iter().map(PlotPoint::from).collect::<Vec<_>>(), &names)
}

/// Draws the built-in metrics and the first few of `custom`.
fn draw_points(title: &str, points: &[PlotPoint], custom: &[&str]) -> Result<String, PlotError> {
    let curve = |name, colour, value: fn(&PlotPoint) -> Option<f64>, unit: f64| {
        let points = points.iter().filter_map(|point| Some((point.round, value(point)? * unit)));
        Curve { name, colour, points: points.collect() }
    };
    let accuracy = [
        curve("held-out accuracy", BLUE, |point| point.eval_accuracy, 100.0),
        curve("workers' held-out accuracy", GREEN, |point| point.federated_accuracy, 100.0),
        curve("worst 10 % of workers", ORANGE, |point| point.worst_decile, 100.0),
        curve("personal models, on average", PURPLE, |point| point.personal_accuracy, 100.0),
    ];
    let loss = [
        curve("held-out loss", BLUE, |point| point.eval_loss, 1.0),
        curve("workers' held-out loss", GREEN, |point| point.federated_loss, 1.0),
        curve("training loss", ORANGE, |point| point.train_loss, 1.0),
    ];
    let epsilon = [curve("total ε of the data set", ORANGE, |point| point.epsilon, 1.0)];
    // Each custom metric gets its own panel, because their units differ.
    let labels: Vec<String> = custom.iter().take(SHOWN).map(|name| display_name(name)).collect();
    let named = custom.iter().zip(&labels).map(|(key, name)| {
        let value = |point: &PlotPoint| Some((point.round, *point.eval_metrics.get(*key)?));
        Curve { name, colour: BLUE, points: points.iter().filter_map(value).collect() }
    });
    let named: Vec<Curve<'_>> = named.collect();
    let panels = [("accuracy, %", &accuracy[..]), ("loss", &loss[..]), ("ε", &epsilon[..])];
    let panels: Vec<(&str, &[Curve<'_>])> = panels
        .into_iter()
        .chain(named.iter().map(|curve| (curve.name, std::slice::from_ref(curve))))
        .filter(|(_, curves)| curves.iter().any(|curve| !curve.points.is_empty()))
        .collect();
    if panels.is_empty() {
        return Err(PlotError::Nothing(title.to_owned()));
    }
    let mut text = String::new();
    let omitted = (custom.len() > SHOWN)
        .then(|| format!("{SHOWN} of {} metrics; the JSON records have all", custom.len()));
    draw(&mut text, &crate::figures::with_label(title.to_owned(), omitted.as_deref()), &panels)
        .map_err(|error| PlotError::Library(error.to_string()))?;
    Ok(text)
}

/// Draws one plot without a title or a legend.
pub(crate) fn chart_svg(curves: &[Curve<'_>]) -> Result<String, PlotError> {
    let draw = |text: &mut String| -> DrawResult {
        let root = SVGBackend::with_string(text, CHART_SIZE).into_drawing_area();
        panel(&root, None, curves)?;
        Ok(root.present()?)
    };
    let mut text = String::new();
    draw(&mut text).map_err(|error| PlotError::Library(error.to_string()))?;
    Ok(text)
}

type DrawResult = Result<(), Box<dyn std::error::Error>>;

fn draw(text: &mut String, title: &str, panels: &[(&str, &[Curve<'_>])]) -> DrawResult {
    let height = PANEL_HEIGHT * panels.len().max(2) as u32;
    let root = SVGBackend::with_string(text, (WIDTH, height)).into_drawing_area();
    root.fill(&WHITE)?;
    let root = root.titled(title, ("sans-serif", 22).into_font().color(&INK))?;
    for (area, (label, curves)) in root.split_evenly((panels.len(), 1)).iter().zip(panels) {
        panel(area, Some(label), curves)?;
    }
    root.present()?;
    Ok(())
}

/// Draws axes and curves. With a `label` for the y-axis, it also draws the legend.
fn panel(area: &Area<'_>, label: Option<&str>, curves: &[Curve<'_>]) -> DrawResult {
    let points = || curves.iter().flat_map(|curve| &curve.points);
    let last = points().map(|point| point.0).max().unwrap_or(0) as f64;
    let margin = (last * 0.02).max(0.1);
    let ends = curves.iter().find_map(|curve| curve.points.first().zip(curve.points.last()));
    let rises = ends.is_none_or(|(first, last)| first.1 <= last.1);
    let (low, high) = range(points().map(|point| point.1));
    let mut chart = ChartBuilder::on(area)
        .margin(10)
        .x_label_area_size(38)
        .y_label_area_size(64)
        .build_cartesian_2d(-margin..last + margin, low..high)?;
    chart
        .configure_mesh()
        .light_line_style(TRANSPARENT)
        .bold_line_style(GRID)
        .axis_style(INK)
        .label_style(("sans-serif", 14).into_font().color(&INK))
        .x_desc("round")
        .y_desc(label.unwrap_or_default())
        .x_label_formatter(&|round| round_label(*round))
        .x_labels((last as usize + 2).min(11))
        .y_labels(6)
        .draw()?;
    for Curve { name, colour, points } in curves.iter().filter(|curve| !curve.points.is_empty()) {
        let style = colour.stroke_width(2);
        let coordinates = points.iter().map(|&(round, value)| (round as f64, value));
        chart
            .draw_series(LineSeries::new(coordinates.clone(), style))?
            .label(*name)
            .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 18, y)], style));
        if points.len() <= DOTS {
            chart.draw_series(coordinates.map(|point| Circle::new(point, 3, colour.filled())))?;
        }
    }
    if label.is_none() {
        return Ok(());
    }
    chart
        .configure_series_labels()
        // Put the legend in the corner that the curves leave free.
        .position(if rises { SeriesLabelPosition::LowerRight } else { SeriesLabelPosition::UpperRight })
        .background_style(WHITE.mix(0.85))
        .border_style(GRID)
        .label_font(("sans-serif", 14).into_font().color(&INK))
        .draw()?;
    Ok(())
}

/// Labels a tick of the x-axis. A tick between two rounds has no label.
fn round_label(tick: f64) -> String {
    if (tick - tick.round()).abs() < 1e-6 { format!("{:.0}", tick.abs()) } else { String::new() }
}

/// Returns a non-empty range that covers the values with a small margin.
fn range(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let (low, high) = values
        .fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(value), high.max(value)));
    let air = ((high - low) * 0.08).max(high.abs() * 0.01).max(1e-3);
    (low - air, high + air)
}

impl From<PlotError> for CommandError {
    fn from(error: PlotError) -> Self {
        match error {
            PlotError::Nothing(_) => Self::new(FailureCode::Failed, error),
            PlotError::Library(_) => Self::internal(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::tests::metrics;

    #[test]
    fn the_picture_has_a_point_for_every_value() {
        let lines: Vec<RoundMetrics> = (0..5).map(|round| metrics(round, 0.5 + 0.1 * round as f64)).collect();
        let text = svg("digits-1", &lines).unwrap();
        // Five markers for the accuracy, and five for each of the two losses.
        assert_eq!(text.matches("<circle").count(), 15);
        for want in ["digits-1", "accuracy, %", "held-out loss", "training loss", "round", "</svg>"] {
            assert!(text.contains(want), "{want}");
        }
        assert!(!text.contains("NaN") && !text.contains("workers&apos;"), "{text}");
    }

    #[test]
    fn the_plot_of_a_private_run_shows_epsilon() {
        let lines: Vec<RoundMetrics> = (0..5)
            .map(|round| RoundMetrics { epsilon: Some(0.3 * (round + 1) as f64), ..metrics(round, 0.5) })
            .collect();
        let text = svg("digits-1", &lines).unwrap();
        assert_eq!(text.matches("<circle").count(), 20);
        assert!(text.contains("total ε of the data set") && text.contains("height=\"960\""), "{text}");
    }

    #[test]
    fn each_custom_metric_has_a_panel() {
        let named = |round: u64| {
            [("f1", 0.5), ("mae", 30.0)].map(|(name, at)| (name.to_owned(), at / (round + 1) as f64))
        };
        let lines: Vec<RoundMetrics> = (0..5)
            .map(|round| RoundMetrics { eval_metrics: named(round).into(), ..metrics(round, 0.5) })
            .collect();
        let text = svg("digits-1", &lines).unwrap();
        assert_eq!(text.matches("<circle").count(), 25);
        assert!(
            text.contains("\nf1\n") && text.contains("\nmae\n") && text.contains("height=\"1280\""),
            "{text}"
        );
    }

    #[test]
    fn the_axis_numbers_rounds_from_zero() {
        for rounds in 1..=6 {
            let points = (0..rounds).map(|round| (round, 0.5)).collect();
            let text = chart_svg(&[Curve { name: "loss", colour: BLUE, points }]).unwrap();
            let ticks: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
            assert_eq!(ticks, (0..rounds).collect::<Vec<_>>());
        }
    }

    #[test]
    fn one_round_and_constant_values_can_be_drawn() {
        assert!(svg("x", &[metrics(0, 1.0)]).unwrap().contains("<circle"));
    }

    #[test]
    fn an_empty_plot_is_an_error() {
        let bare = RoundMetrics { eval_loss: None, eval_accuracy: None, train_loss: None, ..metrics(0, 0.0) };
        assert!(svg("x", &[bare]).unwrap_err().to_string().contains("nothing to draw"));
        let infinite = RoundMetrics {
            eval_loss: None,
            eval_accuracy: None,
            train_loss: Some(f64::NAN),
            ..metrics(0, 0.0)
        };
        assert!(svg("x", &[infinite]).is_err());
    }
}
