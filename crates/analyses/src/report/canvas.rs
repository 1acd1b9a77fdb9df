//! The few SVG shapes that the plots of a report need.
//!
//! Shapes use presentation attributes instead of styles, so that a page with a strict content security policy
//! can embed them.

use std::fmt::Write;

use super::text::printable;
use crate::rounding::{compact, multiples, round_step};

pub(super) const INK: &str = "#3c4048";
const GRID: &str = "#e2e4e8";
const PALETTE: [&str; 8] = ["#1f64b4", "#d66c14", "#1e8454", "#7846aa", "#c8285a", "#14a5b9", "#968214", INK];
/// Dash patterns. Their number is coprime with that of the colours, so 56 series all look different.
const DASHES: [&str; 7] = ["none", "8 4", "2 3", "10 3 2 3", "16 5", "4 6", "10 3 2 3 2 3"];
/// A generous estimate of the width of a character in pixels.
pub(super) const CHARACTER: f64 = 7.5;
/// The most characters of a label.
const LABEL: usize = 40;

pub(super) fn colour(index: usize) -> &'static str {
    PALETTE[index % PALETTE.len()]
}

/// Shortens a label that would not fit.
pub(super) fn label(text: &str) -> String {
    let text = printable(text);
    if text.chars().count() <= LABEL { text } else { text.chars().take(LABEL - 1).chain(['…']).collect() }
}

/// Returns the width that the longest label needs.
pub(super) fn label_width<'a>(labels: impl IntoIterator<Item = &'a str>) -> f64 {
    labels.into_iter().map(|text| label(text).chars().count()).max().unwrap_or(0) as f64 * CHARACTER
}

pub(super) fn escape(text: &str) -> String {
    printable(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A linear map from values to pixels.
#[derive(Debug, Clone, Copy)]
pub(super) struct Axis {
    pub(super) values: [f64; 2],
    pub(super) pixels: [f64; 2],
}

impl Axis {
    /// Returns the position of a value, limited to the axis.
    pub(super) fn at(&self, value: f64) -> f64 {
        let share = (value - self.values[0]) / (self.values[1] - self.values[0]);
        let share = if share.is_nan() { 0.0 } else { share.clamp(0.0, 1.0) };
        self.pixels[0] + share * (self.pixels[1] - self.pixels[0])
    }

    /// Returns round values on the axis, at most `gaps` + 1 of them.
    pub(super) fn ticks(&self, gaps: usize) -> Vec<f64> {
        let [low, high] = self.values;
        multiples(round_step((high - low) / gaps as f64), low, high, gaps + 1)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Anchor {
    Start,
    Middle,
    End,
}

#[derive(Debug, Default)]
pub(super) struct Canvas(String);

impl Canvas {
    pub(super) fn text(&mut self, at: [f64; 2], anchor: Anchor, colour: &str, text: &str) {
        let [x, y] = at;
        let anchor = ["start", "middle", "end"][anchor as usize];
        let text = escape(text);
        let _ = writeln!(
            self.0,
            r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}" fill="{colour}">{text}</text>"#
        );
    }

    fn path(&mut self, points: &[[f64; 2]], attributes: &str) {
        let mut points: Vec<String> = points.iter().map(|[x, y]| format!("{x:.1},{y:.1}")).collect();
        points.dedup();
        let _ = writeln!(self.0, r#"<polyline points="{}" {attributes}/>"#, points.join(" "));
    }

    pub(super) fn line(&mut self, points: &[[f64; 2]], colour: &str, width: f64) {
        self.path(points, &format!(r#"fill="none" stroke="{colour}" stroke-width="{width}""#));
    }

    /// Draws the line of a series, in a style that is also distinct in greyscale.
    pub(super) fn series(&mut self, points: &[[f64; 2]], index: usize) {
        let (colour, dashes) = (colour(index), DASHES[index % DASHES.len()]);
        self.path(
            points,
            &format!(r#"fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}""#),
        );
    }

    /// Draws a sample of a series and its name. Returns their width.
    pub(super) fn legend_entry(&mut self, [x, y]: [f64; 2], index: usize, name: &str) -> f64 {
        self.series(&[[x, y], [x + 36.0, y]], index);
        self.text([x + 42.0, y + 4.0], Anchor::Start, INK, name);
        42.0 + CHARACTER * name.chars().count() as f64
    }

    /// Draws the label of a vertical axis, centred on a point.
    pub(super) fn vertical_text(&mut self, [x, y]: [f64; 2], text: &str) {
        let _ = writeln!(self.0, r#"<g transform="rotate(-90 {x:.1} {y:.1})">"#);
        self.text([x, y], Anchor::Middle, INK, text);
        self.0.push_str("</g>\n");
    }

    pub(super) fn area(&mut self, points: &[[f64; 2]], colour: &str, opacity: f64) {
        self.path(points, &format!(r#"fill="{colour}" fill-opacity="{opacity}""#));
    }

    pub(super) fn rectangle(&mut self, x: [f64; 2], y: [f64; 2], colour: &str, opacity: f64) {
        self.area(&[[x[0], y[0]], [x[1], y[0]], [x[1], y[1]], [x[0], y[1]]], colour, opacity);
    }

    /// Draws a vertical grid line from `y[0]` to `y[1]`, with its label below.
    pub(super) fn x_tick(&mut self, x: f64, y: [f64; 2], value: f64) {
        self.line(&[[x, y[0]], [x, y[1]]], GRID, 1.0);
        self.text([x, y[1] + 17.0], Anchor::Middle, INK, &compact(value));
    }

    /// Draws horizontal grid lines from `x[0]` to `x[1]`, with their labels on the left.
    pub(super) fn y_ticks(&mut self, axis: &Axis, x: [f64; 2], gaps: usize) {
        for value in axis.ticks(gaps) {
            let y = axis.at(value);
            self.line(&[[x[0], y], [x[1], y]], GRID, 1.0);
            self.text([x[0] - 7.0, y + 4.0], Anchor::End, INK, &compact(value));
        }
    }

    /// Returns the SVG document, with the title above the drawing.
    pub(super) fn finish(self, title: &str, width: f64, height: f64) -> String {
        let width = width.max(32.0 + 9.0 * title.chars().count().min(120) as f64);
        let title = escape(title);
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width:.0}\" height=\"{height:.0}\" \
             viewBox=\"0 0 {width:.0} {height:.0}\" role=\"img\" aria-label=\"{title}\" \
             font-family=\"sans-serif\" font-size=\"13\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n\
             <text x=\"16\" y=\"26\" font-size=\"16\" fill=\"{INK}\">{title}</text>\n{}</svg>\n",
            self.0
        )
    }
}
