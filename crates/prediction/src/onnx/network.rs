//! The encoding and the layers of a built-in network.

use super::graph::{self, Graph, Tensor};
use crate::table_model::DenseLayer;
use proto::onnx::DataType;
use spec::schema::{Column, ColumnKind, TableSchema};

/// Returns a column of logits for each class, or one column with the predicted number.
pub(super) fn scores(
    graph: &Graph,
    schema: &TableSchema,
    layers: &[DenseLayer],
    values: &[Tensor],
) -> Tensor {
    let inputs = schema.columns.iter().zip(values).map(|(column, values)| encode(graph, column, *values));
    let mut activations = graph.concatenate(inputs);
    for (index, DenseLayer { weights, bias }) in layers.iter().enumerate() {
        let input = if index == 0 { activations } else { graph.apply("Relu", [activations]) };
        let weights = graph.floats(&[bias.len(), weights.len() / bias.len()], weights);
        activations = graph.apply_with(
            "Gemm",
            [input, weights, graph.floats(&[bias.len()], bias)],
            [graph::int("transB", 1)],
        );
    }
    let outputs = graph.cast(activations, DataType::Double);
    schema.quantity().map_or(outputs, |scale| {
        graph.apply("Add", [graph.apply("Mul", [outputs, graph.double(scale.std)]), graph.double(scale.mean)])
    })
}

/// Encodes a column as [`ColumnKind`] specifies.
fn encode(graph: &Graph, column: &Column, values: Tensor) -> Tensor {
    let encoded = match &column.kind {
        ColumnKind::Number { mean, std, .. } => {
            let centred = graph.apply("Sub", [values, graph.double(*mean)]);
            let std = graph.double(if *std > 0.0 { *std } else { 1.0 });
            graph.to_column(graph.fill(graph.apply("Div", [centred, std]), 0.0))
        }
        ColumnKind::YesNo {} => graph.to_column(graph.fill(values, 0.5)),
        ColumnKind::Category { values: names } => {
            let indices: Vec<f64> = (0..names.len()).map(|index| index as f64).collect();
            graph.apply("Equal", [graph.to_column(values), graph.doubles(&indices)])
        }
    };
    graph.cast(encoded, DataType::Float)
}
