//! Loads the frozen weights onto a device, as operations that are ready to be applied.
//!
//! A matrix is quantised a few rows at a time while it is read, so the model never exists in `f32`.

use crate::{
    Error, ModelPlan, Result, TensorInfo, WeightFormat,
    config::NormKind,
    modules::{Embeddings, LM_HEAD, Norm},
    ops::{Backend, Operation},
};
use candle_core::{DType, Device, Tensor};
use kernels::transformer::{Matrix, decode::transpose, quantised::QuantisedMatrix, resample};
use std::{collections::BTreeMap, sync::Arc};

/// The number of weights that are read and quantised at a time, rounded up to whole rows.
const CONVERTED_AT_ONCE: usize = 1 << 16;

/// The token embeddings or the weight of a linear layer.
#[derive(Debug, Clone)]
pub(crate) enum FrozenMatrix {
    /// It has the type of the activations.
    Dense(Tensor),
    /// It is in the host's memory.
    Quantised(Arc<QuantisedMatrix>),
}

/// The input layer's weights.
#[derive(Debug)]
pub(crate) enum InputWeights {
    Tokens {
        words: FrozenMatrix,
        /// Gemma's factor on the token embeddings.
        scale: Option<Operation>,
        positions: Option<Tensor>,
        token_types: Option<Tensor>,
    },
    /// `offsets` has a row for each position. It holds the position embedding plus the class token in the
    /// first row, and plus the projection's bias in the others.
    Patches { projection: Operation, offsets: Tensor },
}

/// The frozen part of a model.
#[derive(Debug)]
pub(crate) struct Weights {
    pub(crate) input: InputWeights,
    /// The linear and normalisation layers, by module name, and the layer scales, by tensor name.
    layers: BTreeMap<String, Operation>,
}

impl Weights {
    pub(crate) fn load(plan: &ModelPlan, backend: &Backend) -> Result<Self> {
        let reader =
            Reader { plan, device: &backend.device, dtype: backend.dtype, formats: plan.matrix_formats() };
        let input = reader.input()?;
        let mut layers = BTreeMap::new();
        for linear in plan.modules.frozen_linears() {
            let weight = match &input {
                InputWeights::Tokens { words, .. } if plan.shares_embeddings && linear.name == LM_HEAD => {
                    words.clone()
                }
                _ => reader.frozen(&linear.weight(), linear.is_transposed)?,
            };
            let bias = reader.optional(linear.bias().as_ref())?;
            let operation = match weight {
                FrozenMatrix::Dense(weight) => Operation::Linear { weight, bias },
                FrozenMatrix::Quantised(weight) => backend.quantised_linear(weight, bias)?,
            };
            layers.insert(linear.name.clone(), operation);
        }
        for norm in plan.modules.norms() {
            layers.insert(norm.name.clone(), reader.norm(norm)?);
        }
        for factors in plan.modules.layer_scales() {
            layers.insert(factors.name.clone(), Operation::Scale(reader.matrix(factors)?));
        }
        Ok(Self { input, layers })
    }

    pub(crate) fn layer(&self, name: &str) -> Result<Operation> {
        self.layers.get(name).cloned().ok_or_else(|| Error::Compute(format!("`{name}` was not loaded")))
    }
}

/// Returns the format in which a weight is held if the activations have this type. Products in bf16 would round a
/// weight in `f32` each time.
pub(crate) fn held_format(requested: WeightFormat, dtype: DType) -> WeightFormat {
    if requested == WeightFormat::F32 && dtype == DType::BF16 { WeightFormat::Bf16 } else { requested }
}

/// Creates a matrix whose rows are the last dimension of `shape`.
pub(crate) fn matrix(values: Vec<f32>, shape: &[usize], device: &Device) -> Result<Tensor> {
    let columns = shape.last().copied().unwrap_or(1);
    let rows = values.len() / columns;
    Ok(Tensor::from_vec(values, (rows, columns), device)?)
}

struct Reader<'a> {
    plan: &'a ModelPlan,
    device: &'a Device,
    /// The type of the activations.
    dtype: DType,
    formats: BTreeMap<String, WeightFormat>,
}

impl Reader<'_> {
    fn values(&self, tensor: &TensorInfo) -> Result<Vec<f32>> {
        self.plan.checkpoint.read(tensor)
    }

    fn matrix(&self, tensor: &TensorInfo) -> Result<Tensor> {
        matrix(self.values(tensor)?, &tensor.shape, self.device)
    }

    fn optional(&self, tensor: Option<&TensorInfo>) -> Result<Option<Tensor>> {
        tensor.map(|tensor| self.matrix(tensor)).transpose()
    }

    /// Reads embeddings that are added to the activations.
    fn table(&self, tensor: Option<&TensorInfo>) -> Result<Option<Tensor>> {
        Ok(self.optional(tensor)?.map(|table| table.to_dtype(self.dtype)).transpose()?)
    }

    /// Reads a weight as `[outputs, inputs]`.
    fn frozen(&self, tensor: &TensorInfo, is_transposed: bool) -> Result<FrozenMatrix> {
        let [rows, columns] =
            [is_transposed, !is_transposed].map(|is_second| tensor.shape[usize::from(is_second)]);
        let whole = || {
            self.values(tensor).map(|values| if is_transposed { transpose(&values, rows) } else { values })
        };
        let read_rows = |push: &mut dyn FnMut(&[f32])| {
            if is_transposed {
                return whole().map(|values| push(&values));
            }
            let (count, step) = (rows * columns, CONVERTED_AT_ONCE.next_multiple_of(columns));
            (0..count).step_by(step).try_for_each(|start| {
                let values = self.plan.checkpoint.read_range(tensor, start..count.min(start + step));
                values.map(|values| push(&values))
            })
        };
        let format = held_format(self.formats[&tensor.name], self.dtype);
        if format == WeightFormat::F32 {
            return matrix(whole()?, &[columns], self.device).map(FrozenMatrix::Dense);
        }
        if format == WeightFormat::Bf16 && self.dtype == DType::BF16 {
            let mut bytes = Vec::with_capacity(format.bytes(rows * columns));
            read_rows(&mut |values| bytes.append(&mut format.encode(values)))?;
            let weight = Tensor::from_raw_buffer(&bytes, self.dtype, &[rows, columns], self.device)?;
            return Ok(FrozenMatrix::Dense(weight));
        }
        let mut quantised = QuantisedMatrix::with_capacity(format, rows, columns)
            .map_err(|error| Error::Compute(format!("cannot load `{}`: {error}", tensor.name)))?;
        read_rows(&mut |values| quantised.push_rows(values))?;
        Ok(FrozenMatrix::Quantised(Arc::new(quantised)))
    }

    fn norm(&self, norm: &Norm) -> Result<Operation> {
        let (config, mut weight) = (&self.plan.config, self.matrix(&norm.weight)?);
        if config.family.is_gemma() {
            weight = (weight + 1.0)?;
        }
        let bias = match config.norm {
            NormKind::LayerWithoutBias => Some(weight.zeros_like()?),
            _ => self.optional(norm.bias.as_ref())?,
        };
        Ok(Operation::Norm { weight, bias, epsilon: config.norm_epsilon })
    }

    /// Reads an image model's position embeddings, interpolated to the size of its input.
    fn patch_positions(&self, tensor: &TensorInfo) -> Result<Vec<f32>> {
        let (config, mut values) = (&self.plan.config, self.values(tensor)?);
        if config.grid() != config.stored_grid {
            let patches = values.split_off(config.width);
            let grid = Matrix { values: &patches, rows: patches.len() / config.width, columns: config.width };
            values.append(&mut resample::bicubic(grid, config.stored_grid, config.grid()));
        }
        Ok(values)
    }

    fn input(&self) -> Result<InputWeights> {
        let width = self.plan.config.width;
        let scale =
            || matrix(vec![(width as f32).sqrt(); width], &[width], self.device).map(Operation::Scale);
        match &self.plan.modules.embeddings {
            Embeddings::Tokens { words, positions, token_types } => Ok(InputWeights::Tokens {
                words: self.frozen(words, false)?,
                scale: self.plan.config.family.is_gemma().then(scale).transpose()?,
                positions: self.table(positions.as_ref())?,
                token_types: self.table(token_types.as_ref())?,
            }),
            Embeddings::Patches { projection, bias, class_token, positions } => {
                let (bias, class_token) = (self.values(bias)?, self.values(class_token)?);
                let mut offsets = self.patch_positions(positions)?;
                for (position, row) in offsets.chunks_exact_mut(bias.len()).enumerate() {
                    algorithms::axpy(row, 1.0, if position == 0 { &class_token } else { &bias });
                }
                let weight =
                    matrix(self.values(projection)?, &[projection.elements() / bias.len()], self.device)?;
                Ok(InputWeights::Patches {
                    projection: Operation::Linear { weight: weight.to_dtype(self.dtype)?, bias: None },
                    offsets: matrix(offsets, &positions.shape, self.device)?.to_dtype(self.dtype)?,
                })
            }
        }
    }
}
