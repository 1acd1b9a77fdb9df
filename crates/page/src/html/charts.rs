//! The dashboard's plots. Titles and legends are HTML, so long names wrap and never cover a curve.

use super::{inline_svg, results::omitted};
use crate::{
    RunEvaluations,
    metric_names::SHOWN,
    plot::{self, Curve, PALETTE},
    series::{self, Metric, Unit},
    view::RunView,
};
use maud::{Html, html};
use plotters::style::RGBColor;

/// Plots one run: its accuracies together, its losses together, and every other metric alone.
pub(super) fn run_charts(run: &RunView, evaluations: &RunEvaluations) -> Html {
    let runs = std::slice::from_ref(run);
    let mut metrics = series::run_metrics(runs);
    // In a simulation, the coordinator and the workers often evaluate the same rows. One curve would hide the other.
    let curves: Vec<_> =
        metrics.iter().map(|metric| (metric.name.clone(), metric.curve(&run.points))).collect();
    metrics.retain(|metric| {
        // Allowed text match: the name of a series.
        let of_workers = curves.iter().find(|(name, _)| *name == format!("workers' {}", metric.name));
        !of_workers.is_some_and(|(_, other)| coincide(&metric.curve(&run.points), other))
    });
    let groups = metrics.chunk_by(|a, b| a.unit == b.unit && a.unit != Unit::Other);
    html! {
        div class="charts" {
            @for group in groups {
                @let curves = group.iter().zip(PALETTE).map(|(metric, colour)| Curve {
                    name: &metric.name,
                    colour,
                    points: metric.curve(&run.points),
                });
                @let coverage: Vec<_> = group.iter().map(|metric| evaluations.curve_label(metric.figure?)).collect();
                (figure(group_title(group), &curves.collect::<Vec<_>>(), &coverage))
            }
        }
        (omitted(series::custom_names(runs).len(), SHOWN, "metrics"))
    }
}

fn coincide(first: &[(u64, f64)], second: &[(u64, f64)]) -> bool {
    first.len() == second.len()
        && first.iter().zip(second).all(|(a, b)| a.0 == b.0 && (a.1 - b.1).abs() <= 1e-4 * a.1.abs())
}

fn group_title<'a>(group: &'a [Metric<'_>]) -> &'a str {
    let metric = &group[0];
    match metric.unit {
        Unit::Accuracy => "accuracy, %",
        Unit::Loss if group.len() > 1 => "loss",
        Unit::Loss | Unit::Other => &metric.name,
    }
}

/// Plots each metric with one curve per run. A run has the same colour in every plot.
pub(super) fn overlay_charts(metrics: &[Metric<'_>], runs: &[RunView]) -> Html {
    html! {
        div class="charts" {
            @for metric in metrics {
                @let curves = runs.iter().zip(PALETTE).map(|(run, colour)| Curve {
                    name: &run.summary.id,
                    colour,
                    points: metric.curve(&run.points),
                });
                @let curves: Vec<_> = curves.filter(|curve| !curve.points.is_empty()).collect();
                @let unit = if metric.unit == Unit::Accuracy { ", %" } else { "" };
                (figure(&format!("{}{unit}", metric.name), &curves, &[]))
            }
        }
    }
}

fn figure(title: &str, curves: &[Curve<'_>], coverage: &[Option<String>]) -> Html {
    html! {
        figure {
            figcaption { (title) }
            @match plot::chart_svg(curves) {
                Ok(svg) => { (inline_svg(&svg)) }
                Err(error) => { p class="bad" { (error.to_string()) } }
            }
            ul class="legend" {
                @for (index, curve) in curves.iter().enumerate() {
                    li { (swatch(curve.colour)) (curve.name) @if let Some(Some(label)) = coverage.get(index) { small { (label) } } }
                }
            }
        }
    }
}

/// Renders a sample of a curve's colour.
pub(super) fn swatch(colour: RGBColor) -> Html {
    let RGBColor(red, green, blue) = colour;
    html! { i class="swatch" style=(format!("background:rgb({red},{green},{blue})")) {} }
}
