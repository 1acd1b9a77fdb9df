//! Builds an ONNX graph. Methods take `&self`, so that calls can be nested like the formula that they express.

use proto::onnx::{
    AttributeProto, AttributeType, DataType, Dimension, GraphProto, ModelProto, NodeProto,
    OperatorSetIdProto, StringStringEntryProto, TensorProto, TensorShapeProto, TensorType, TypeProto,
    ValueInfoProto,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

/// The first operator set with `RegexFullMatch`. `StringNormalizer` is older, but depends on the machine's locales.
const OPSET: i64 = 20;
const IR_VERSION: i64 = 9;
const ML_DOMAIN: &str = "ai.onnx.ml";
const ML_OPSET: i64 = 3;

/// A value in a [`Graph`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Tensor(usize);

#[derive(Debug)]
pub(super) struct Graph {
    proto: RefCell<GraphProto>,
    /// The name of each tensor.
    names: RefCell<Vec<String>>,
    /// The names that are in use or reserved for an input.
    taken: RefCell<BTreeSet<String>>,
    scalars: RefCell<BTreeMap<u64, Tensor>>,
}

fn attribute(name: &str, kind: AttributeType) -> AttributeProto {
    AttributeProto { name: name.to_owned(), r#type: kind as i32, ..AttributeProto::default() }
}

pub(super) fn int(name: &str, value: i64) -> AttributeProto {
    AttributeProto { i: Some(value), ..attribute(name, AttributeType::Int) }
}

pub(super) fn text(name: &str, value: &str) -> AttributeProto {
    AttributeProto { s: Some(value.into()), ..attribute(name, AttributeType::String) }
}

pub(super) fn ints(name: &str, values: impl Iterator<Item = usize>) -> AttributeProto {
    AttributeProto {
        ints: values.map(|value| value as i64).collect(),
        ..attribute(name, AttributeType::Ints)
    }
}

pub(super) fn floats(name: &str, values: impl Iterator<Item = f32>) -> AttributeProto {
    AttributeProto { floats: values.collect(), ..attribute(name, AttributeType::Floats) }
}

pub(super) fn texts<'a>(name: &str, values: impl Iterator<Item = &'a str>) -> AttributeProto {
    AttributeProto { strings: values.map(Into::into).collect(), ..attribute(name, AttributeType::Strings) }
}

/// Describes a vector with one element for each row.
fn vector(name: String, element: DataType) -> ValueInfoProto {
    let shape = TensorShapeProto { dim: vec![Dimension { dim_param: "rows".to_owned() }] };
    let tensor_type = Some(TensorType { elem_type: element as i32, shape: Some(shape) });
    ValueInfoProto { name, r#type: Some(TypeProto { tensor_type }) }
}

impl Graph {
    /// Reserves the names of the inputs.
    pub(super) fn new(inputs: impl Iterator<Item = String>) -> Self {
        Self {
            proto: RefCell::new(GraphProto { name: "starling".to_owned(), ..GraphProto::default() }),
            names: RefCell::default(),
            taken: RefCell::new(inputs.collect()),
            scalars: RefCell::default(),
        }
    }

    fn register(&self, name: String) -> Tensor {
        let mut names = self.names.borrow_mut();
        names.push(name);
        Tensor(names.len() - 1)
    }

    /// Takes a name, or else the name with a numeric suffix, as `starling predict` does for its columns.
    fn free_name(&self, wanted: &str) -> String {
        let mut candidates =
            std::iter::once(wanted.to_owned()).chain((2..).map(|number| format!("{wanted}_{number}")));
        candidates.find(|name| self.taken.borrow_mut().insert(name.clone())).unwrap_or_default()
    }

    fn internal_name(&self) -> String {
        self.free_name(&format!("t{}", self.names.borrow().len()))
    }

    fn push(&self, mut node: NodeProto, inputs: Vec<Tensor>, output: String) -> Tensor {
        node.input = inputs.into_iter().map(|input| self.names.borrow()[input.0].clone()).collect();
        node.output = vec![output.clone()];
        self.proto.borrow_mut().node.push(node);
        self.register(output)
    }

    /// Adds an input whose name [`Self::new`] has reserved.
    pub(super) fn input(&self, name: &str, element: DataType) -> Tensor {
        self.proto.borrow_mut().input.push(vector(name.to_owned(), element));
        self.register(name.to_owned())
    }

    pub(super) fn output(&self, name: &str, element: DataType, value: Tensor) {
        let name = self.free_name(name);
        self.push(
            NodeProto { op_type: "Identity".to_owned(), ..NodeProto::default() },
            vec![value],
            name.clone(),
        );
        self.proto.borrow_mut().output.push(vector(name, element));
    }

    pub(super) fn apply(&self, operator: &str, inputs: impl IntoIterator<Item = Tensor>) -> Tensor {
        self.apply_with(operator, inputs, [])
    }

    pub(super) fn apply_with(
        &self,
        operator: &str,
        inputs: impl IntoIterator<Item = Tensor>,
        attributes: impl IntoIterator<Item = AttributeProto>,
    ) -> Tensor {
        let inputs = inputs.into_iter().collect();
        let node = NodeProto {
            op_type: operator.to_owned(),
            attribute: attributes.into_iter().collect(),
            ..NodeProto::default()
        };
        self.push(node, inputs, self.internal_name())
    }

    /// Applies an operator of the domain `ai.onnx.ml`.
    pub(super) fn apply_ml(&self, operator: &str, input: Tensor, attribute: Vec<AttributeProto>) -> Tensor {
        let node = NodeProto {
            op_type: operator.to_owned(),
            attribute,
            domain: ML_DOMAIN.to_owned(),
            ..NodeProto::default()
        };
        self.push(node, vec![input], self.internal_name())
    }

    fn constant(&self, element: DataType, shape: &[usize], values: TensorProto) -> Tensor {
        let (name, dims) = (self.internal_name(), shape.iter().map(|extent| *extent as i64).collect());
        let tensor = TensorProto { name: name.clone(), dims, data_type: element as i32, ..values };
        self.proto.borrow_mut().initializer.push(tensor);
        self.register(name)
    }

    pub(super) fn double(&self, value: f64) -> Tensor {
        let create = || {
            self.constant(
                DataType::Double,
                &[],
                TensorProto { double_data: vec![value], ..TensorProto::default() },
            )
        };
        *self.scalars.borrow_mut().entry(value.to_bits()).or_insert_with(create)
    }

    pub(super) fn doubles(&self, values: &[f64]) -> Tensor {
        self.constant(
            DataType::Double,
            &[values.len()],
            TensorProto { double_data: values.to_vec(), ..TensorProto::default() },
        )
    }

    pub(super) fn floats(&self, shape: &[usize], values: &[f32]) -> Tensor {
        self.constant(
            DataType::Float,
            shape,
            TensorProto { float_data: values.to_vec(), ..TensorProto::default() },
        )
    }

    pub(super) fn index(&self, index: usize) -> Tensor {
        self.constant(
            DataType::Int64,
            &[],
            TensorProto { int64_data: vec![index as i64], ..TensorProto::default() },
        )
    }

    pub(super) fn indices(&self, indices: &[i64]) -> Tensor {
        self.constant(
            DataType::Int64,
            &[indices.len()],
            TensorProto { int64_data: indices.to_vec(), ..TensorProto::default() },
        )
    }

    pub(super) fn texts<'a>(&self, values: impl Iterator<Item = &'a str>) -> Tensor {
        let string_data: Vec<Vec<u8>> = values.map(Into::into).collect();
        self.constant(
            DataType::String,
            &[string_data.len()],
            TensorProto { string_data, ..TensorProto::default() },
        )
    }

    pub(super) fn cast(&self, value: Tensor, to: DataType) -> Tensor {
        self.apply_with("Cast", [value], [int("to", to as i64)])
    }

    /// Applies an operator whose result is true or false, and returns 1 or 0.
    pub(super) fn indicator(&self, operator: &str, left: Tensor, right: Tensor) -> Tensor {
        self.cast(self.apply(operator, [left, right]), DataType::Double)
    }

    pub(super) fn sum(&self, values: impl IntoIterator<Item = Tensor>) -> Tensor {
        values
            .into_iter()
            .reduce(|sum, value| self.apply("Add", [sum, value]))
            .unwrap_or_else(|| self.double(0.0))
    }

    /// Returns 0 for a finite number, and otherwise NaN.
    pub(super) fn zero_or_nan(&self, value: Tensor) -> Tensor {
        self.apply("Sub", [value, value])
    }

    /// Replaces infinities with NaN.
    pub(super) fn finite(&self, value: Tensor) -> Tensor {
        self.apply("Add", [value, self.zero_or_nan(value)])
    }

    /// Replaces NaN with `default`.
    pub(super) fn fill(&self, value: Tensor, default: f64) -> Tensor {
        self.apply("Where", [self.apply("IsNaN", [value]), self.double(default), value])
    }

    /// Returns the element of `table` at each index, or NaN for NaN.
    pub(super) fn look_up(&self, table: &[f64], indices: Tensor) -> Tensor {
        let indices = self.cast(self.fill(indices, table.len() as f64), DataType::Int64);
        self.apply("Gather", [self.doubles(&[table, &[f64::NAN]].concat()), indices])
    }

    /// Turns a vector into a matrix with one column.
    pub(super) fn to_column(&self, vector: Tensor) -> Tensor {
        self.apply("Unsqueeze", [vector, self.indices(&[1])])
    }

    /// Puts matrices side by side.
    pub(super) fn concatenate(&self, matrices: impl IntoIterator<Item = Tensor>) -> Tensor {
        self.apply_with("Concat", matrices, [int("axis", 1)])
    }

    pub(super) fn into_model(self, metadata: &BTreeMap<String, String>) -> ModelProto {
        let graph = self.proto.into_inner();
        let uses_ml = graph.node.iter().any(|node| node.domain == ML_DOMAIN);
        let opsets = [("", OPSET)].into_iter().chain(uses_ml.then_some((ML_DOMAIN, ML_OPSET)));
        let entry = |(key, value): (&String, &String)| StringStringEntryProto {
            key: Some(key.clone()),
            value: Some(value.clone()),
        };
        ModelProto {
            ir_version: IR_VERSION,
            producer_name: "starling".to_owned(),
            graph: Some(graph),
            opset_import: opsets
                .map(|(domain, version)| OperatorSetIdProto { domain: Some(domain.to_owned()), version })
                .collect(),
            metadata_props: metadata.iter().map(entry).collect(),
        }
    }
}
