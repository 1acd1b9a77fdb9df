//! The plot of a report as SVG: survival curves, a forest plot, histograms or feature importance.

use super::{
    Cell, Histogram, INTERCEPT, Report, Table,
    labels::{X_AXIS, Y_AXIS, axis_label, labelled},
    spline_plot,
};
use crate::rounding::forest_text;
use crate::svg::{Anchor, Axis, CHARACTER, Canvas, INK, colour, label, label_width};

/// The top of the drawing, below the title.
pub(super) const TOP: f64 = 48.0;
pub(super) const ROW_HEIGHT: f64 = 24.0;
const HIDDEN: &str = "hidden";
/// The most features in a plot of importance.
const MAX_FEATURES: usize = 30;
/// The width and height of one histogram.
const PANEL: [f64; 2] = [380.0, 230.0];

pub(super) fn draw(report: &Report) -> Option<String> {
    if let Some(plot) = super::curve_plot::draw(report) {
        return Some(plot);
    }
    let report = &*labelled(report);
    if let Some(plot) = super::meta_forest::draw(report).or_else(|| super::calibration_plot::draw(report)) {
        return Some(plot);
    }
    if !report.histograms.is_empty() {
        return Some(histograms(report));
    }
    let coefficients = report.table("coefficients").and_then(|table| effects(report, table));
    coefficients.or_else(|| importance(report, report.table("importance")?))
}

/// Draws the curves of a regression's splines, and its other coefficients below them.
fn effects(report: &Report, table: &Table) -> Option<String> {
    let mut canvas = Canvas::default();
    let top = spline_plot::draw(&mut canvas, report, TOP);
    let curves = (top > TOP).then_some([spline_plot::WIDTH, top]);
    let [width, height] = forest(&mut canvas, report, table, top).or(curves)?;
    Some(canvas.finish(&report.title, width.max(curves.map_or(0.0, |size| size[0])), height))
}

/// Draws each coefficient with its interval, and returns the lower right corner. Ratios get a logarithmic axis.
fn forest(canvas: &mut Canvas, report: &Report, table: &Table, top: f64) -> Option<[f64; 2]> {
    let ratio = table.columns.iter().find(|name| name.ends_with("_ratio"));
    let entry = |row| {
        let number = |name| table.cell(row, name).number();
        let term = table.cell(row, "term").text();
        let term = term.filter(|&term| term != INTERCEPT && spline_plot::curve_of(report, term).is_none())?;
        if *table.cell(row, "estimate") == Cell::Hidden {
            return Some((term, Err(HIDDEN)));
        }
        Some((term, Ok([number("estimate")?, number("lower")?, number("upper")?])))
    };
    // A word stands for the estimate of a reference level or of a hidden term.
    let mut entries: Vec<(&str, Result<[f64; 3], &str>)> = Vec::new();
    for row in 0..table.rows.len() {
        entries
            .extend(references_before(report, table.cell(row, "term")).map(|term| (term, Err("reference"))));
        entries.extend(entry(row));
    }
    let ends: Vec<f64> = entries.iter().filter_map(|(_, values)| values.ok()).flatten().collect();
    ends.first()?;
    let left = 32.0 + label_width(entries.iter().map(|entry| entry.0));
    let (right, bottom) = (left + 400.0, top + ROW_HEIGHT * entries.len() as f64);
    let x = effect_axis(canvas, &ends, [left, right], [top, bottom], ratio.is_some());
    let largest = largest_estimate(entries.iter().filter_map(|(_, values)| values.ok()));
    let mut longest = 0;
    for (index, &(term, values)) in entries.iter().enumerate() {
        let y = top + ROW_HEIGHT * (index as f64 + 0.5);
        canvas.text([16.0, y + 4.0], Anchor::Start, INK, &label(term));
        let values = match values {
            Ok(values) => values,
            Err(word) => {
                if word != HIDDEN {
                    canvas.rectangle([x.at(0.0) - 4.0, x.at(0.0) + 4.0], [y - 4.0, y + 4.0], INK, 0.5);
                }
                canvas.text([right + 16.0, y + 4.0], Anchor::Start, INK, word);
                continue;
            }
        };
        let [estimate, lower, upper] = values.map(|value| x.at(value));
        canvas.line(&[[lower, y], [upper, y]], colour(0), 2.0);
        canvas.rectangle([estimate - 4.0, estimate + 4.0], [y - 4.0, y + 4.0], colour(0), 1.0);
        let text = forest_text(values, largest, ratio.is_some());
        longest = longest.max(text.len());
        canvas.text([right + 16.0, y + 4.0], Anchor::Start, INK, &text);
    }
    let caption = ratio.map_or_else(|| "estimate".to_owned(), |name| name.replace('_', " "));
    canvas.text(
        [f64::midpoint(left, right), bottom + 38.0],
        Anchor::Middle,
        INK,
        axis_label(report, X_AXIS).unwrap_or(&format!("{caption} with 95% CI")),
    );
    Some([right + 32.0 + CHARACTER * longest as f64, bottom + 54.0])
}

pub(super) fn largest_estimate(intervals: impl Iterator<Item = [f64; 3]>) -> f64 {
    intervals.map(|[estimate, ..]| estimate.abs()).fold(0.0, f64::max)
}

/// Draws the grid of a forest plot and its line of no effect. The axis covers 0 and all `ends`.
pub(super) fn effect_axis(
    canvas: &mut Canvas,
    ends: &[f64],
    pixels: [f64; 2],
    y: [f64; 2],
    is_ratio: bool,
) -> Axis {
    let [low, high] = [f64::min, f64::max].map(|outer| ends.iter().copied().fold(0.0, outer));
    let margin = 0.05 * (high - low);
    let x = Axis { values: [low - margin, high + margin], pixels };
    for tick in if is_ratio { ratio_ticks(&x) } else { x.ticks(6) } {
        canvas.x_tick(x.at(if is_ratio { libm::log(tick) } else { tick }), y, tick);
    }
    canvas.line(&y.map(|y| [x.at(0.0), y]), INK, 1.0);
    x
}

/// Returns the reference levels that are listed above a coefficient.
pub(super) fn references_before<'a>(report: &'a Report, term: &'a Cell) -> impl Iterator<Item = &'a str> {
    report.table("references").into_iter().flat_map(move |table| {
        let rows = (0..table.rows.len()).filter(move |&row| table.cell(row, "before") == term);
        rows.filter_map(|row| table.cell(row, "term").text())
    })
}

/// Returns round ratios for an axis of logarithms, far enough apart for their labels.
pub(super) fn ratio_ticks(axis: &Axis) -> Vec<f64> {
    let [low, high] = axis.values.map(|value| libm::exp(value.clamp(-60.0, 60.0)));
    let linear = Axis { values: [low, high], ..*axis }.ticks(8);
    let powers =
        |factor: f64| (-26..=26).map(move |power| crate::rounding::tidy(factor * libm::exp10(power.into())));
    let candidates: Vec<f64> =
        if high < 5.0 * low { linear } else { [1.0, 2.0, 5.0].into_iter().flat_map(powers).collect() };
    let mut ticks = vec![1.0];
    for candidate in candidates.into_iter().filter(|ratio| (low..=high).contains(ratio)) {
        let distance = |tick: &f64| (axis.at(libm::log(*tick)) - axis.at(libm::log(candidate))).abs();
        if ticks.iter().all(|tick| distance(tick) >= 42.0) {
            ticks.push(candidate);
        }
    }
    ticks
}

fn importance(report: &Report, table: &Table) -> Option<String> {
    let entry = |row: usize| Some((table.rows[row].first()?.text()?, table.cell(row, "gain").number()?));
    let mut entries: Vec<(&str, f64)> = (0..table.rows.len()).filter_map(entry).collect();
    entries.sort_by(|a, b| b.1.total_cmp(&a.1));
    entries.truncate(MAX_FEATURES);
    let largest = entries.first().map(|entry| entry.1).filter(|&gain| gain > 0.0)?;
    let left = 32.0 + label_width(entries.iter().map(|entry| entry.0));
    let (right, bottom) = (left + 480.0, TOP + ROW_HEIGHT * entries.len() as f64);
    let x = Axis { values: [0.0, largest], pixels: [left, right] };
    let mut canvas = Canvas::default();
    for tick in x.ticks(6) {
        canvas.x_tick(x.at(tick), [TOP, bottom], tick);
    }
    for (index, &(name, gain)) in entries.iter().enumerate() {
        let y = TOP + ROW_HEIGHT * (index as f64 + 0.5);
        canvas.text([16.0, y + 4.0], Anchor::Start, INK, &label(name));
        canvas.rectangle([left, x.at(gain)], [y - 8.0, y + 8.0], colour(0), 1.0);
    }
    canvas.text(
        [f64::midpoint(left, right), bottom + 38.0],
        Anchor::Middle,
        INK,
        axis_label(report, X_AXIS).unwrap_or("feature importance (gain)"),
    );
    Some(canvas.finish(&report.title, right + 32.0, bottom + 54.0))
}

/// Draws one panel for each column, with the groups overlaid.
fn histograms(report: &Report) -> String {
    let mut groups: Vec<&str> = Vec::new();
    for histogram in &report.histograms {
        if !groups.contains(&histogram.group.as_str()) {
            groups.push(&histogram.group);
        }
    }
    let mut canvas = Canvas::default();
    let mut top = TOP;
    for (index, group) in groups.iter().enumerate().filter(|_| groups.len() > 1) {
        canvas.legend_entry([16.0, top], index, &label(group));
        top += 20.0;
    }
    let mut panels: Vec<&[Histogram]> = report.histograms.chunk_by(|a, b| a.column == b.column).collect();
    // The histogram of a 0/1 flag would only repeat its count.
    let is_flag =
        |panel: &&[Histogram]| super::text::flag_rows(report, &panel[0].column.as_str().into()).is_some();
    if !panels.iter().all(is_flag) {
        panels.retain(|panel| !is_flag(panel));
    }
    for (index, panel) in panels.iter().enumerate() {
        let corner = [PANEL[0] * (index % 2) as f64, top + PANEL[1] * (index / 2) as f64];
        histogram_panel(&mut canvas, corner, panel, &groups);
        if let Some(text) = axis_label(report, X_AXIS) {
            canvas.text(
                [corner[0] + PANEL[0] / 2.0 + 28.0, corner[1] + PANEL[1] - 6.0],
                Anchor::Middle,
                INK,
                text,
            );
        }
        if let Some(text) = axis_label(report, Y_AXIS) {
            canvas.vertical_text([corner[0] + 22.0, corner[1] + PANEL[1] / 2.0], text);
        }
    }
    let (width, height) =
        (PANEL[0] * panels.len().min(2) as f64, top + PANEL[1] * panels.len().div_ceil(2) as f64);
    canvas.text([16.0, height + 14.0], Anchor::Start, INK, "Rows per bin. The outer bins are open-ended.");
    canvas.finish(&report.title, width + 16.0, height + 28.0)
}

fn histogram_panel(canvas: &mut Canvas, corner: [f64; 2], panel: &[Histogram], groups: &[&str]) {
    let bins = || panel.iter().flat_map(|histogram| &histogram.bins);
    let edges = || bins().filter_map(|bin| bin.upper);
    let (first, last) = (edges().fold(f64::INFINITY, f64::min), edges().fold(f64::NEG_INFINITY, f64::max));
    let narrowest = bins().filter_map(|bin| Some(bin.upper? - bin.lower?)).fold(f64::INFINITY, f64::min);
    let width =
        if narrowest.is_finite() { narrowest } else { (last - first).max(first.abs() / 2.0).max(1.0) };
    let (low, high) = (first - width, last + width);
    // A merged bin is wider, and its area rather than its height shows its count.
    let span = |bin: &super::Bin| [bin.lower.unwrap_or(low), bin.upper.unwrap_or(high)];
    let height = |bin: &super::Bin| bin.count as f64 * width / (span(bin)[1] - span(bin)[0]);
    let (top, bottom) = (corner[1] + 26.0, corner[1] + PANEL[1] - 40.0);
    let x = Axis { values: [low, high], pixels: [corner[0] + 68.0, corner[0] + PANEL[0] - 12.0] };
    let y = Axis { values: [0.0, bins().map(height).fold(1.0, f64::max)], pixels: [bottom, top] };
    canvas.text([x.pixels[0], top - 10.0], Anchor::Start, INK, &label(&panel[0].column));
    canvas.y_ticks(&y, x.pixels, 5);
    for tick in x.ticks(6) {
        canvas.x_tick(x.at(tick), [top, bottom], tick);
    }
    for histogram in panel {
        let series = groups.iter().position(|&group| group == histogram.group).unwrap_or(0);
        let mut outline = vec![[x.at(low), bottom]];
        outline.extend(
            histogram.bins.iter().flat_map(|bin| span(bin).map(|edge| [x.at(edge), y.at(height(bin))])),
        );
        outline.push([x.at(high), bottom]);
        canvas.area(&outline, colour(series), 0.25);
        canvas.series(&outline, series);
    }
}
