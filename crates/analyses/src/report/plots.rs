//! The plot of a report as SVG: survival curves, a forest plot, histograms or feature importance.

use super::{
    Cell, CurvePoint, Histogram, INTERCEPT, Report, Table,
    canvas::{Anchor, Axis, CHARACTER, Canvas, INK, colour, label, label_width},
};
use crate::rounding::significant;

/// The top of the drawing, below the title.
const TOP: f64 = 48.0;
const ROW_HEIGHT: f64 = 24.0;
/// The most features in a plot of importance.
const MAX_FEATURES: usize = 30;
/// The width and height of one histogram.
const PANEL: [f64; 2] = [380.0, 230.0];

pub(super) fn draw(report: &Report) -> Option<String> {
    if !report.curves.is_empty() {
        return Some(survival(report));
    }
    if !report.histograms.is_empty() {
        return Some(histograms(report));
    }
    let coefficients = report.table("coefficients").and_then(|table| forest(&report.title, table));
    coefficients.or_else(|| importance(&report.title, report.table("importance")?))
}

/// Returns the corners of a step function.
fn steps(points: &[CurvePoint], value: fn(&CurvePoint) -> f64, x: &Axis, y: &Axis) -> Vec<[f64; 2]> {
    let mut corners: Vec<[f64; 2]> = Vec::new();
    for point in points {
        let previous = corners.last().map_or_else(|| y.at(1.0), |corner| corner[1]);
        corners.extend([[x.at(point.time), previous], [x.at(point.time), y.at(value(point))]]);
    }
    corners
}

fn survival(report: &Report) -> String {
    let curves = &report.curves;
    let left = 48.0 + label_width(curves.iter().map(|curve| curve.group.as_str()).chain(["Number at risk"]));
    let end = curves.iter().filter_map(|curve| Some(curve.points.last()?.time)).fold(0.0, f64::max);
    let (right, bottom) = (left + 600.0, TOP + 340.0);
    let x = Axis { values: [0.0, if end > 0.0 { end } else { 1.0 }], pixels: [left, right] };
    let y = Axis { values: [0.0, 1.0], pixels: [bottom, TOP] };
    let mut canvas = Canvas::default();
    canvas.y_ticks(&y, x.pixels, 5);
    canvas.text([16.0, y.at(0.5) + 4.0], Anchor::Start, INK, "survival");
    canvas.text([x.at(end / 2.0), bottom + 38.0], Anchor::Middle, INK, &label(&curves[0].time_column));
    canvas.text([16.0, bottom + 56.0], Anchor::Start, INK, "Number at risk");

    // The group, the time and the count of each number at risk.
    let at_risk: Vec<(&str, f64, &Cell)> = report.table("survival").map_or_else(Vec::new, |table| {
        let entry = |row| {
            Some((
                table.cell(row, "group").text()?,
                table.cell(row, "time").number()?,
                table.cell(row, "at_risk"),
            ))
        };
        (0..table.rows.len()).filter_map(entry).filter(|entry| entry.1 <= end).collect()
    });
    for &(_, time, _) in at_risk.iter().filter(|entry| entry.0 == curves[0].group) {
        canvas.x_tick(x.at(time), [TOP, bottom], time);
    }
    let row_y = |index: usize| bottom + 78.0 + 20.0 * index as f64;
    for (index, curve) in curves.iter().enumerate() {
        let mut band = steps(&curve.points, |point| point.upper, &x, &y);
        band.extend(steps(&curve.points, |point| point.lower, &x, &y).into_iter().rev());
        canvas.area(&band, colour(index), 0.16);
        canvas.line(&steps(&curve.points, |point| point.survival, &x, &y), colour(index), 2.0);
        canvas.text([16.0, row_y(index)], Anchor::Start, colour(index), &label(&curve.group));
        for &(_, time, count) in
            at_risk.iter().filter(|entry| entry.0 == curve.group && *entry.2 != Cell::Empty)
        {
            let count = count.number().map_or_else(|| "*".to_owned(), |count| count.to_string());
            canvas.text([x.at(time), row_y(index)], Anchor::Middle, colour(index), &count);
        }
    }
    if let Some(p) = report.table("log_rank").and_then(|table| table.cell(0, "p_value").number()) {
        let text = if p < 0.001 { "log-rank p < 0.001".to_owned() } else { format!("log-rank p = {p:.3}") };
        canvas.text([left + 10.0, bottom - 12.0], Anchor::Start, INK, &text);
    }
    canvas.finish(&report.title, right + 32.0, row_y(curves.len()))
}

/// Draws each coefficient with its interval. Ratios get a logarithmic axis.
fn forest(title: &str, table: &Table) -> Option<String> {
    let ratio = table.columns.iter().find(|name| name.ends_with("_ratio"));
    let shown = |value: f64| if ratio.is_some() { libm::exp(value) } else { value };
    let entry = |row| {
        let number = |name| table.cell(row, name).number();
        let term = table.cell(row, "term").text().filter(|&term| term != INTERCEPT)?;
        Some((term, [number("estimate")?, number("lower")?, number("upper")?]))
    };
    let entries: Vec<(&str, [f64; 3])> = (0..table.rows.len()).filter_map(entry).collect();
    entries.first()?;
    let ends = || entries.iter().flat_map(|(_, values)| *values);
    let (low, high) = (ends().fold(0.0, f64::min), ends().fold(0.0, f64::max));
    let margin = 0.05 * (high - low);
    let left = 32.0 + label_width(entries.iter().map(|entry| entry.0));
    let (right, bottom) = (left + 400.0, TOP + ROW_HEIGHT * entries.len() as f64);
    let x = Axis { values: [low - margin, high + margin], pixels: [left, right] };
    let mut canvas = Canvas::default();
    let ticks = if ratio.is_some() { ratio_ticks(&x) } else { x.ticks(6) };
    for tick in ticks {
        canvas.x_tick(x.at(if ratio.is_some() { libm::log(tick) } else { tick }), [TOP, bottom], tick);
    }
    canvas.line(&[[x.at(0.0), TOP], [x.at(0.0), bottom]], INK, 1.0);
    let mut longest = 0;
    for (index, &(term, values)) in entries.iter().enumerate() {
        let y = TOP + ROW_HEIGHT * (index as f64 + 0.5);
        let [estimate, lower, upper] = values.map(|value| x.at(value));
        canvas.text([16.0, y + 4.0], Anchor::Start, INK, &label(term));
        canvas.line(&[[lower, y], [upper, y]], colour(0), 2.0);
        canvas.rectangle([estimate - 4.0, estimate + 4.0], [y - 4.0, y + 4.0], colour(0), 1.0);
        let [estimate, lower, upper] = values.map(|value| significant(shown(value)));
        let text = format!("{estimate} [{lower}, {upper}]");
        longest = longest.max(text.len());
        canvas.text([right + 16.0, y + 4.0], Anchor::Start, INK, &text);
    }
    let caption = ratio.map_or_else(|| "estimate".to_owned(), |name| name.replace('_', " "));
    canvas.text(
        [f64::midpoint(left, right), bottom + 38.0],
        Anchor::Middle,
        INK,
        &format!("{caption} with 95% CI"),
    );
    Some(canvas.finish(title, right + 32.0 + CHARACTER * longest as f64, bottom + 54.0))
}

/// Returns round ratios for an axis of logarithms, far enough apart for their labels.
fn ratio_ticks(axis: &Axis) -> Vec<f64> {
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

fn importance(title: &str, table: &Table) -> Option<String> {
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
        "feature importance (gain)",
    );
    Some(canvas.finish(title, right + 32.0, bottom + 54.0))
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
        canvas.rectangle([16.0, 28.0], [top - 6.0, top + 6.0], colour(index), 0.7);
        canvas.text([34.0, top + 4.0], Anchor::Start, INK, &label(group));
        top += 20.0;
    }
    let panels: Vec<&[Histogram]> = report.histograms.chunk_by(|a, b| a.column == b.column).collect();
    for (index, panel) in panels.iter().enumerate() {
        let corner = [PANEL[0] * (index % 2) as f64, top + PANEL[1] * (index / 2) as f64];
        histogram_panel(&mut canvas, corner, panel, &groups);
    }
    let (width, height) =
        (PANEL[0] * panels.len().min(2) as f64, top + PANEL[1] * panels.len().div_ceil(2) as f64);
    canvas.text([16.0, height + 4.0], Anchor::Start, INK, "Rows per bin. The outer bins are open-ended.");
    canvas.finish(&report.title, width + 16.0, height + 20.0)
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
        let colour = colour(groups.iter().position(|&group| group == histogram.group).unwrap_or(0));
        let mut outline = vec![[x.at(low), bottom]];
        outline.extend(
            histogram.bins.iter().flat_map(|bin| span(bin).map(|edge| [x.at(edge), y.at(height(bin))])),
        );
        outline.push([x.at(high), bottom]);
        canvas.area(&outline, colour, 0.25);
        canvas.line(&outline, colour, 1.5);
    }
}
