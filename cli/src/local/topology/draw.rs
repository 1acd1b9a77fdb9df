//! Draws a topology as SVG, with nodes on a circle and a weighted arrow for each edge. The rounds of a
//! time-varying topology appear side by side.

use analyses::svg::{Anchor, Canvas, INK};
use gossip::{MixingSchedule, topology::node_label};
use std::f64::consts::{FRAC_PI_2, TAU};

/// Side length of one round's panel in pixels.
const SIDE: f64 = 420.0;
const MARGIN: f64 = 46.0;
/// Maximum number of rounds to draw. Further rounds of a longer period look similar.
const ROUNDS: u64 = 8;
/// Number of panels per row.
const ACROSS: u64 = 4;
/// Maximum number of edges per round for which weights are shown. More labels would hide the graph.
const LABELLED: usize = 72;
/// The colour of weights, which is dark enough for small text.
const WEIGHT: &str = "#b05a10";

/// Draws the graphs of one period, or the first rounds of it.
pub(super) fn svg(schedule: &MixingSchedule) -> String {
    let rounds = schedule.period().unwrap_or(ROUNDS).min(ROUNDS);
    let across = rounds.min(ACROSS);
    let down = rounds.div_ceil(ACROSS);
    let mut canvas = Canvas::default();
    for round in 0..rounds {
        let corner = [round % ACROSS, round / ACROSS].map(|index| index as f64 * SIDE);
        canvas.panel(corner, |canvas| draw_round(canvas, schedule, round));
    }
    canvas.into_document(schedule.topology().name(), across as f64 * SIDE, down as f64 * SIDE)
}

fn draw_round(canvas: &mut Canvas, schedule: &MixingSchedule, round: u64) {
    let mixing = schedule.mixing(round);
    let nodes = mixing.nodes();
    let size = (150.0 / nodes as f64).clamp(4.0, 13.0);
    let name = schedule.topology().name();
    let title = match schedule.period() {
        Some(1) => format!("{name}, {nodes} nodes"),
        Some(period) if period > ROUNDS => format!("{name}, {nodes} nodes: round {round} of {period}"),
        _ => format!("{name}, {nodes} nodes: round {round}"),
    };
    canvas.set_font_size(14.0);
    canvas.text([SIDE / 2.0, 22.0], Anchor::Middle, INK, &title);
    canvas.set_font_size(9.0);
    let edges: usize = mixing.graph().iter().map(Vec::len).sum();
    for from in 0..nodes {
        for share in mixing.column(from).iter().filter(|share| share.to != from) {
            let mutual = mixing.column(share.to).iter().find(|back| back.to == from);
            let same = mutual.is_some_and(|back| back.weight == share.weight);
            // Draw a symmetric edge once, as a double-headed arrow.
            if same && from > share.to {
                continue;
            }
            let edge = Edge {
                from: place(from, nodes),
                to: place(share.to, nodes),
                both: same,
                bent: mutual.is_some() && !same,
                label: (edges <= LABELLED).then(|| decimal(share.weight)),
            };
            arrow(canvas, &edge, size);
        }
    }
    let names = schedule.topology().names();
    canvas.set_font_size(size);
    for node in 0..nodes {
        let label = node_label(names, node);
        let (x, y) = place(node, nodes);
        let own = mixing.column(node).iter().find(|share| share.to == node).map_or(0.0, |share| share.weight);
        canvas.node([x, y], size, &format!("node {label} keeps {}", decimal(own)));
        if size > 6.0 {
            // A name does not fit in the circle, so it goes above or below it.
            let outwards = if names.is_some() { (1.6 * size).copysign(y - SIDE / 2.0) } else { 0.0 };
            canvas.text([x, y + outwards + size * 0.35], Anchor::Middle, INK, &label);
        }
    }
}

/// Returns a node's coordinates. Nodes run clockwise from the top.
fn place(node: usize, nodes: usize) -> (f64, f64) {
    let angle = TAU * node as f64 / nodes as f64 - FRAC_PI_2;
    let radius = SIDE / 2.0 - MARGIN;
    (SIDE / 2.0 + radius * angle.cos(), SIDE / 2.0 + 8.0 + radius * angle.sin())
}

/// An edge to draw, with the coordinates of its ends.
struct Edge {
    from: (f64, f64),
    to: (f64, f64),
    /// Whether the edge has an arrowhead at both ends.
    both: bool,
    /// Whether the edge is curved to avoid a reverse edge with a different weight.
    bent: bool,
    /// The edge's weight, if weights are shown.
    label: Option<String>,
}

/// Draws an edge between nodes of radius `size`.
fn arrow(canvas: &mut Canvas, edge: &Edge, size: f64) {
    let Edge { from: (x0, y0), to: (x1, y1), both, bent, label } = edge;
    let dx = x1 - x0;
    let dy = y1 - y0;
    let length = dx.hypot(dy).max(1.0);
    let ux = dx / length;
    let uy = dy / length;
    let spacing = size + 2.0;
    let bow = if *bent { 0.12 * length } else { 0.0 };
    let mx = x0 + dx / 2.0 - uy * bow;
    let my = y0 + dy / 2.0 + ux * bow;
    let (start, end) = ([x0 + ux * spacing, y0 + uy * spacing], [x1 - ux * spacing, y1 - uy * spacing]);
    canvas.arrow([start, [mx, my], end], *both);
    let Some(label) = label else { return };
    // A third of the way, so that the labels of crossing edges do not meet in the middle.
    let lx = x0 + dx / 3.0 - uy * (bow + 5.0);
    let ly = y0 + dy / 3.0 + ux * (bow + 5.0);
    canvas.text([lx, ly], Anchor::Middle, WEIGHT, label);
}

/// Formats a number with up to two decimals and no trailing zeros.
fn decimal(value: f64) -> String {
    format!("{value:.2}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use gossip::{Params, make};
    use std::sync::Arc;

    fn drawn(kind: &str, nodes: usize) -> String {
        let topology = make(kind, &Params::new()).unwrap();
        svg(&MixingSchedule::new(Arc::from(topology), nodes, 0).unwrap())
    }

    #[test]
    fn every_edge_and_every_round_is_drawn() {
        let ring = drawn("ring", 5);
        assert_eq!((ring.matches("<circle").count(), ring.matches("<path d=\"M").count()), (5, 5 + 1));
        assert_eq!(ring.matches("marker-start").count(), 5, "both ways");
        assert!(ring.contains(">0.33</text>"), "{ring}");
        let schedule = drawn("one-peer-exponential", 8);
        assert_eq!((schedule.matches("<g ").count(), schedule.matches("<circle").count()), (3, 24));
        // In the last round the partner is 4 away, so both send to each other.
        assert_eq!(schedule.matches("marker-start").count(), 4);
        assert!(!drawn("full", 32).contains("font-size=\"9\""), "weights would hide the graph");
    }
}
