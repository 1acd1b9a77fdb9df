//! The inputs of the graph, and their conversion to numbers.

use super::graph::{self, Graph, Tensor};
use data::table::loading::text_patterns::{CellMeaning, TextPatterns, WHITESPACE_PATTERN};
use proto::onnx::DataType;
use spec::schema::{Column, ColumnKind};

/// The most patterns that share regular expressions. RE2 limits the size of one.
const BLOCK: usize = 127;
/// The code of a cell that Starling would refuse.
const INVALID: f64 = -1.0;

/// Adds a column's input. Returns its values, and a vector that is NaN for an invalid cell and otherwise 0.
pub(super) fn read(graph: &Graph, column: &Column) -> (Tensor, Tensor) {
    let patterns = match &column.kind {
        ColumnKind::Number { .. } => {
            let values = graph.input(&column.name, DataType::Double);
            return (values, graph.zero_or_nan(graph.fill(values, 0.0)));
        }
        ColumnKind::YesNo {} => TextPatterns::yes_no(),
        ColumnKind::Category { values } => TextPatterns::category(values),
    };
    let cells = graph.input(&column.name, DataType::String);
    let blocks = patterns.groups.iter().flat_map(|group| group.chunks(BLOCK)).rev();
    let codes = blocks.fold(graph.double(code(patterns.otherwise)), |otherwise, block| {
        let position = find(graph, cells, block);
        let table: Vec<f64> =
            [f64::NAN].into_iter().chain(block.iter().map(|(_, meaning)| code(*meaning))).collect();
        let is_found = graph.apply("Greater", [position, graph.double(0.0)]);
        graph.apply("Where", [is_found, graph.look_up(&table, position), otherwise])
    });
    let is_invalid = graph.apply("Equal", [codes, graph.double(INVALID)]);
    let unless_invalid = |value| graph.apply("Where", [is_invalid, graph.double(f64::NAN), value]);
    (unless_invalid(codes), unless_invalid(graph.double(0.0)))
}

fn code(meaning: CellMeaning) -> f64 {
    match meaning {
        CellMeaning::Value(index) => index as f64,
        CellMeaning::Missing => f64::NAN,
        CellMeaning::Invalid => INVALID,
    }
}

/// Returns the position of each cell's pattern, from 1, or else 0. Each bit of the position takes one regular expression,
/// which is far fewer than one for each pattern.
fn find(graph: &Graph, cells: Tensor, patterns: &[(String, CellMeaning)]) -> Tensor {
    let bits = (0..=patterns.len().ilog2()).map(|bit| 1_u32 << bit);
    graph.sum(bits.map(|bit| {
        let with_bit = (1_u32..).zip(patterns).filter(|(position, _)| position & bit != 0);
        let alternatives: Vec<&str> = with_bit.map(|(_, (pattern, _))| pattern.as_str()).collect();
        let pattern = format!("{WHITESPACE_PATTERN}*(?:{}){WHITESPACE_PATTERN}*", alternatives.join("|"));
        let is_match = graph.apply_with("RegexFullMatch", [cells], [graph::text("pattern", &pattern)]);
        graph.apply("Where", [is_match, graph.double(bit.into()), graph.double(0.0)])
    }))
}
