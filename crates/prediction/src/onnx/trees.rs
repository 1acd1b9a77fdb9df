//! Boosted trees as one `TreeEnsembleRegressor`, which more runtimes support than its successor `TreeEnsemble`.

use super::graph::{Graph, Tensor, floats, int, ints, texts};
use analyses::model_structure::PredictionNode;
use proto::onnx::DataType;

const LEAF: &str = "LEAF";

/// One node of the operator. Its condition is true for the rows that go right.
struct OnnxNode {
    tree: usize,
    /// The index of the tree's margin.
    margin: usize,
    id: usize,
    mode: &'static str,
    feature: usize,
    value: f32,
    /// The nodes for false and true.
    children: [usize; 2],
    missing_right: bool,
}

/// Returns one column for each margin.
pub(super) fn margins(
    graph: &Graph,
    base: &[f64],
    trees: &[(usize, Vec<PredictionNode>)],
    values: &[Tensor],
) -> Tensor {
    let features = graph.concatenate(values.iter().map(|values| graph.to_column(*values)));
    // Every number must stay below the cut that separates only the missing values.
    let largest = graph.double(f32::MAX.next_down().into());
    let features = graph.apply("Where", [graph.apply("Greater", [features, largest]), largest, features]);
    // Splits compare rounded values. With doubles as its input, ONNX Runtime also adds the leaves as doubles.
    let features = graph.cast(graph.cast(features, DataType::Float), DataType::Double);
    // One more tree adds 0 after a numeric split. The operator needs a tree, and ONNX Runtime 1.21 and 1.22 merge
    // categorical tests wrongly if there is no other kind (microsoft/onnxruntime#24636).
    let node =
        |children| PredictionNode { children, feature: 0, value: 0.0, missing_left: false, levels: None };
    let zero = (0, vec![node(Some([1, 2])), node(None), node(None)]);
    let all = trees.iter().chain([&zero]).enumerate();
    let nodes: Vec<OnnxNode> =
        all.flat_map(|(tree, (margin, nodes))| convert(tree, *margin, nodes)).collect();
    let leaves = || nodes.iter().filter(|node| node.mode == LEAF);
    let attributes = vec![
        int("n_targets", base.len() as i64),
        ints("nodes_treeids", nodes.iter().map(|node| node.tree)),
        ints("nodes_nodeids", nodes.iter().map(|node| node.id)),
        texts("nodes_modes", nodes.iter().map(|node| node.mode)),
        ints("nodes_featureids", nodes.iter().map(|node| node.feature)),
        floats("nodes_values", nodes.iter().map(|node| node.value)),
        ints("nodes_falsenodeids", nodes.iter().map(|node| node.children[0])),
        ints("nodes_truenodeids", nodes.iter().map(|node| node.children[1])),
        ints("nodes_missing_value_tracks_true", nodes.iter().map(|node| node.missing_right.into())),
        ints("target_treeids", leaves().map(|leaf| leaf.tree)),
        ints("target_nodeids", leaves().map(|leaf| leaf.id)),
        ints("target_ids", leaves().map(|leaf| leaf.margin)),
        floats("target_weights", leaves().map(|leaf| leaf.value)),
    ];
    // The operator's output has single precision, so the base is added afterwards.
    let sums = graph.cast(graph.apply_ml("TreeEnsembleRegressor", features, attributes), DataType::Double);
    graph.apply("Add", [sums, graph.doubles(base)])
}

/// Converts one tree. A categorical split becomes a chain with one test for each level that goes right.
fn convert(tree: usize, margin: usize, nodes: &[PredictionNode]) -> Vec<OnnxNode> {
    let tests = |node: &PredictionNode| match (&node.levels, node.children) {
        (_, None) => vec![(LEAF, node.value)],
        (None, _) => vec![("BRANCH_GTE", node.value)],
        // No level has a negative index.
        (Some(levels), _) if levels.is_empty() => vec![("BRANCH_LT", 0.0)],
        (Some(levels), _) => levels.iter().map(|level| ("BRANCH_EQ", f32::from(*level))).collect(),
    };
    let mut first_ids = vec![0];
    for (index, node) in nodes.iter().enumerate() {
        first_ids.push(first_ids[index] + tests(node).len());
    }
    let mut converted = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let [left, right] = node.children.unwrap_or_default().map(|child| first_ids[child]);
        for (id, (mode, value)) in (first_ids[index]..).zip(tests(node)) {
            let children = [if id + 1 < first_ids[index + 1] { id + 1 } else { left }, right];
            let missing_right = mode != LEAF && !node.missing_left;
            converted.push(OnnxNode {
                tree,
                margin,
                id,
                mode,
                feature: node.feature,
                value,
                children,
                missing_right,
            });
        }
    }
    converted
}
