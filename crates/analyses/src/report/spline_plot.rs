//! Draws each spline of a regression as a curve with its confidence band.

use super::{Report, plots::ratio_ticks};
use crate::{
    rounding::compact,
    svg::{Anchor, Axis, Canvas, GRID, INK, colour, label},
};

/// The table with the points of all curves.
pub(crate) const TABLE: &str = "splines";
pub(super) const WIDTH: f64 = 620.0;
const HEIGHT: f64 = 340.0;

/// Returns the name of the curve to which a coefficient such as `ns(age)2` belongs, if the report has one.
pub(super) fn curve_of<'a>(report: &Report, term: &'a str) -> Option<&'a str> {
    let (table, name) = (report.table(TABLE)?, term.trim_end_matches(|last: char| last.is_ascii_digit()));
    (0..table.rows.len()).any(|row| table.cell(row, "term").text() == Some(name)).then_some(name)
}

/// Draws one panel for each spline below `top`, and returns where the last one ends.
pub(super) fn draw(canvas: &mut Canvas, report: &Report, mut top: f64) -> f64 {
    let Some(table) = report.table(TABLE) else { return top };
    let ratio = table.columns.iter().find(|name| name.ends_with("_ratio"));
    let measure = ratio.map_or("difference", String::as_str).replace('_', " ");
    let rows: Vec<usize> = (0..table.rows.len()).collect();
    for curve in rows.chunk_by(|a, b| table.cell(*a, "term") == table.cell(*b, "term")) {
        let point = |row: &usize| {
            let number = |name| table.cell(*row, name).number();
            Some([number("value")?, number("estimate")?, number("lower")?, number("upper")?])
        };
        let points: Vec<[f64; 4]> = curve.iter().filter_map(point).collect();
        let [first, .., last] = points[..] else { continue };
        let low = points.iter().map(|point| point[2]).fold(0.0, f64::min);
        let high = points.iter().map(|point| point[3]).fold(0.0, f64::max);
        let (upper_edge, bottom) = (top + 24.0, top + HEIGHT - 54.0);
        let x = Axis { values: [first[0], last[0]], pixels: [84.0, WIDTH - 24.0] };
        let y = Axis { values: [low, high], pixels: [bottom, upper_edge] };
        if ratio.is_some() {
            for tick in ratio_ticks(&y) {
                let at = y.at(libm::log(tick));
                canvas.line(&x.pixels.map(|x| [x, at]), GRID, 1.0);
                canvas.text([x.pixels[0] - 7.0, at + 4.0], Anchor::End, INK, &compact(tick));
            }
        } else {
            canvas.y_ticks(&y, x.pixels, 5);
        }
        for tick in x.ticks(8) {
            canvas.x_tick(x.at(tick), [upper_edge, bottom], tick);
        }
        let line = |value: usize| -> Vec<[f64; 2]> {
            points.iter().map(|point| [x.at(point[0]), y.at(point[value])]).collect()
        };
        let band: Vec<[f64; 2]> = line(3).into_iter().chain(line(2).into_iter().rev()).collect();
        canvas.area(&band, colour(0), 0.16);
        canvas.line(&x.pixels.map(|x| [x, y.at(0.0)]), INK, 1.0);
        canvas.series(&line(1), 0);

        let term = table.cell(curve[0], "term").text().unwrap_or_default();
        let variable =
            label(term.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')')).unwrap_or(term));
        let reference = table.cell(curve[0], "reference").number().map_or_default(compact);
        let is_partial = table.cell(curve[0], "left_out").text().is_some();
        let start = if is_partial { "Main effect only, against" } else { "Compared with" };
        let heading = format!("{start} {variable} = {reference}, with a pointwise 95% band");
        canvas.text([x.pixels[0], top + 12.0], Anchor::Start, INK, &heading);
        canvas.text([f64::midpoint(x.pixels[0], x.pixels[1]), bottom + 38.0], Anchor::Middle, INK, &variable);
        canvas.vertical_text([24.0, f64::midpoint(upper_edge, bottom)], &measure);
        top += HEIGHT;
    }
    top
}
