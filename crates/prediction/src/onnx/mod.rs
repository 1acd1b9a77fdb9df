//! Expresses a model of a table, with its preprocessing, as an ONNX graph that computes what `starling predict` does.
//!
//! Each column becomes a vector of doubles, in which a category is its index and NaN is a missing value. A graph cannot
//! fail with a message, so a row that `predict` would refuse gets no prediction.

mod columns;
mod graph;
mod network;
mod regression;
mod trees;

use super::table_model::{Parameters, TableModel};
use crate::output_table::PREDICTION;
use analyses::model_structure::ModelStructure;
use causes::{CommandError, EscapeName};
use graph::{Graph, Tensor};
use proto::onnx::DataType;
use spec::schema::ColumnKind;

/// Protocol Buffers cannot be larger.
const MAX_BYTES: usize = i32::MAX as usize;

/// Returns the contents of the ONNX file, or what the graph cannot express.
pub fn encode(model: &TableModel) -> Result<Vec<u8>, CommandError> {
    check_columns(model).map_err(CommandError::usage)?;
    let schema = &model.schema;
    let graph = Graph::new(schema.columns.iter().map(|column| column.name.clone()));
    let (values, faults): (Vec<Tensor>, Vec<Tensor>) =
        schema.columns.iter().map(|column| columns::read(&graph, column)).unzip();
    let scores = match &model.parameters {
        Parameters::Network(layers) => network::scores(&graph, schema, layers, &values),
        Parameters::Analysis(predictor) => match predictor.structure() {
            ModelStructure::Trees { base, trees } => trees::margins(&graph, base, trees, &values),
            ModelStructure::Regression { family, terms } => {
                regression::scores(&graph, family, &terms, &values).map_err(CommandError::usage)?
            }
        },
    };
    let has_one_logit = model.classes.len() == 2 && matches!(model.parameters, Parameters::Analysis(_));
    let scores =
        if has_one_logit { graph.apply("Mul", [scores, graph.doubles(&[0.0, 1.0])]) } else { scores };
    add_outputs(&graph, graph.apply("Add", [scores, graph.to_column(graph.sum(faults))]), &model.classes);
    let bytes = graph.into_model(&model.metadata).to_bytes();
    if bytes.len() > MAX_BYTES {
        return Err(CommandError::usage(format!(
            "the file would have {} bytes, but ONNX allows 2 GiB",
            bytes.len()
        )));
    }
    Ok(bytes)
}

fn check_columns(model: &TableModel) -> Result<(), String> {
    for column in &model.schema.columns {
        let is_date = matches!(&column.kind, ColumnKind::Number { unit: Some(unit), .. } if unit == data::table::DATE_UNIT);
        let problem = match column.name.as_str() {
            name if model.is_derived(name) => "is computed by `data.derive`",
            _ if is_date => "holds dates",
            "" => "has no name",
            _ => continue,
        };
        return Err(format!(
            "the input `{}` {problem}, which the graph cannot express; use `starling predict` or `starling.load`, or \
             train on a table in which it is a plain column",
            column.name.escape_name()
        ));
    }
    if model.schema.columns.is_empty() { Err("it reads no column".to_owned()) } else { Ok(()) }
}

/// `scores` has a column of logits for each class, or one column with the predicted number.
fn add_outputs(graph: &Graph, scores: Tensor, classes: &[String]) {
    let column = |matrix: Tensor, index: usize| {
        graph.apply_with("Gather", [matrix, graph.index(index)], [graph::int("axis", 1)])
    };
    if classes.is_empty() {
        return graph.output(PREDICTION, DataType::Double, graph.finite(column(scores, 0)));
    }
    let total = graph.apply_with("ReduceSum", [scores, graph.indices(&[1])], [graph::int("keepdims", 0)]);
    let is_unscored = graph.apply("IsNaN", [graph.finite(total)]);
    let likeliest = graph.apply_with("ArgMax", [scores], [graph::int("axis", 1), graph::int("keepdims", 0)]);
    let names = graph.texts(classes.iter().map(String::as_str).chain([""]));
    let chosen = graph.apply("Where", [is_unscored, graph.index(classes.len()), likeliest]);
    graph.output(PREDICTION, DataType::String, graph.apply("Gather", [names, chosen]));
    let probabilities = graph.apply_with("Softmax", [scores], [graph::int("axis", 1)]);
    for (index, class) in classes.iter().enumerate() {
        let probability =
            graph.apply("Where", [is_unscored, graph.double(f64::NAN), column(probabilities, index)]);
        graph.output(&format!("p({class})"), DataType::Double, probability);
    }
}
