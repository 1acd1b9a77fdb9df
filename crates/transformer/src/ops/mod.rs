//! The operations that the architectures consist of, and the choice between their implementations.
//!
//! Every input and output is a contiguous matrix. Each operation has a composed form (`composed.rs`) that
//! defines it, serves as the oracle in checks, and is the fallback for a fused kernel that fails its check.
//!
//! Activations, their gradients and the weight of [`Operation::Linear`] have the backend's type, `f32` or bf16.
//! Other constants, the metrics of the loss, the gradients of the adapter and all sums are `f32`.

#[cfg(any(feature = "cuda", test))]
mod check;
mod composed;
mod cpu;
#[cfg(any(feature = "cuda", test))]
mod gpu;
mod quantised;

use crate::{LoadOptions, Precision};
use candle_core::{DType, Device, Error, Result, Tensor};
use composed::Composed;
#[cfg(feature = "cuda")]
pub(crate) use gpu::cuda::properties as gpu_properties;
pub(crate) use kernels::transformer::activation::Activation;
pub(crate) use kernels::transformer::attention::{Attention, ScoreOptions, Span};
use kernels::transformer::quantised::QuantisedMatrix;
pub(crate) use quantised::{DeviceMatrix, PIECE_ELEMENTS};
use std::{collections::BTreeSet, ops::Range, sync::Arc};

/// The largest number of attention scores that a GPU holds at a time.
pub(crate) const GPU_SCORE_ELEMENTS: usize = 1 << 25;

/// A function of one or more matrices. The tensors in a variant are constants.
#[derive(Debug, Clone)]
pub(crate) enum Operation {
    /// `x ↦ x Wᵀ + bias`
    Linear { weight: Tensor, bias: Option<Tensor> },
    /// Like `Linear`, with a quantised weight that the CPU kernels read in place.
    HostLinear { weight: Arc<QuantisedMatrix>, bias: Option<Tensor> },
    /// Like `Linear`, with a quantised weight that candle decodes.
    DeviceLinear { weight: Arc<DeviceMatrix>, bias: Option<Tensor> },
    /// `x, W, bias ↦ x Wᵀ + bias`
    Dense,
    /// `y, x, A, B ↦ y + scale · x Aᵀ Bᵀ`
    LowRank { scale: f32 },
    /// `a, b ↦ a + b`
    Add,
    /// `x ↦ x ⊙ mask`
    Mask(Tensor),
    /// Multiplies each column by its factor.
    Scale(Tensor),
    /// `x ↦ cap · tanh(x / cap)`
    SoftCap(f32),
    /// Regroups the elements into rows of this length.
    Reshape(usize),
    /// Averages each group of rows.
    Means(Vec<Range<usize>>),
    /// Layer normalisation of each row, or RMS normalisation without a bias.
    Norm { weight: Tensor, bias: Option<Tensor>, epsilon: f32 },
    /// `x ↦ f(x)`
    Activation(Activation),
    /// `gate, up ↦ f(gate) ⊙ up`
    Gated(Activation),
    /// With `n` angles per row, rotates elements `i` and `n + i` of each head by angle `i`. Elements from `2 n`
    /// on are unchanged.
    Rotary { cos: Tensor, sin: Tensor, head_size: usize },
    /// `queries, keys, values ↦ attended values`
    Attention(Attention, ScoreOptions),
    /// Selects rows.
    Rows(Vec<u32>),
    /// Selects columns.
    Columns(Range<usize>),
    /// Maps each row of logits to two columns: its loss for the label, and 1 if the label has the largest
    /// logit.
    CrossEntropy(Vec<u32>),
}

impl Operation {
    fn name(&self) -> &'static str {
        match self {
            Self::Linear { .. } => "linear",
            Self::HostLinear { .. } | Self::DeviceLinear { .. } => "quantised linear",
            Self::Scale(_) => "column scaling",
            Self::SoftCap(_) => "soft cap",
            Self::Reshape(_) => "reshaping",
            Self::Means(_) => "mean pooling",
            Self::Dense => "dense",
            Self::LowRank { .. } => "LoRA",
            Self::Add => "addition",
            Self::Mask(_) => "dropout",
            Self::Norm { .. } => "normalisation",
            Self::Activation(_) => "activation",
            Self::Gated(_) => "gated activation",
            Self::Rotary { .. } => "rotary embedding",
            Self::Attention(..) => "attention",
            Self::Rows(_) => "row selection",
            Self::Columns(_) => "column selection",
            Self::CrossEntropy(_) => "cross-entropy",
        }
    }

    /// Returns whether input `index` is a tensor of the adapter, instead of having a row for each output row.
    pub(crate) fn is_parameter(&self, index: usize) -> bool {
        matches!((self, index), (Self::Dense, 1..) | (Self::LowRank { .. }, 2..))
    }

    /// Returns whether any gradient depends on the values of input `index`.
    fn gradient_reads(&self, index: usize) -> bool {
        match self {
            Self::Linear { .. }
            | Self::HostLinear { .. }
            | Self::DeviceLinear { .. }
            | Self::Scale(_)
            | Self::Reshape(_)
            | Self::Means(_)
            | Self::Add
            | Self::Mask(_)
            | Self::Rotary { .. }
            | Self::Rows(_)
            | Self::Columns(_) => false,
            Self::LowRank { .. } => index > 0,
            _ => true,
        }
    }
}

/// What the backward pass knows about an input of an operation.
#[derive(Debug, Clone)]
pub(crate) struct Input {
    shape: (usize, usize),
    gradient_dtype: DType,
    /// Absent if no gradient depends on the values.
    tensor: Option<Tensor>,
    pub(crate) needs_gradient: bool,
}

impl Input {
    pub(crate) fn new(
        operation: &Operation,
        index: usize,
        tensor: &Tensor,
        needs_gradient: bool,
    ) -> Result<Self> {
        let kept = operation.gradient_reads(index).then(|| tensor.clone());
        let gradient_dtype = if operation.is_parameter(index) { DType::F32 } else { tensor.dtype() };
        Ok(Self { shape: tensor.dims2()?, gradient_dtype, tensor: kept, needs_gradient })
    }

    /// Returns some `rows` of the input, as one that needs no gradient.
    pub(crate) fn rows(&self, rows: &Range<usize>) -> Result<Self> {
        let tensor =
            self.tensor.as_ref().map(|tensor| tensor.narrow(0, rows.start, rows.len())).transpose()?;
        Ok(Self { shape: (rows.len(), self.shape.1), tensor, needs_gradient: false, ..*self })
    }
}

/// A gradient for each input. It may be absent if the input does not need one.
type Gradients = Vec<Option<Tensor>>;

/// An implementation of all operations.
pub(crate) trait Kernels: std::fmt::Debug + Send + Sync {
    fn forward(&self, operation: &Operation, inputs: &[&Tensor]) -> Result<Tensor>;

    /// Maps the `gradient` of the output to the gradients of the inputs.
    fn backward(&self, operation: &Operation, inputs: &[Input], gradient: &Tensor) -> Result<Gradients>;

    /// Returns whether [`Operation::HostLinear`] needs no copy of its weight.
    fn reads_host_weights(&self) -> bool {
        false
    }
}

/// What determines whether a GPU can run a model.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GpuProperties {
    pub(crate) free_bytes: u64,
    pub(crate) has_tf32: bool,
    pub(crate) has_bf16: bool,
}

#[cfg(not(feature = "cuda"))]
pub(crate) fn gpu_properties(index: usize) -> crate::Result<GpuProperties> {
    Err(built_without_cuda(index))
}

#[cfg(not(feature = "cuda"))]
fn built_without_cuda(index: usize) -> crate::Error {
    crate::Error::Device(format!(
        "GPU {index} cannot be used, because this binary was built without CUDA; use the CPU, or build \
         `starling-pretrained` with `--features cuda`"
    ))
}

/// A device, and the implementation that each operation uses on it.
#[derive(Debug)]
pub(crate) struct Backend {
    pub(crate) device: Device,
    /// The type of activations.
    pub(crate) dtype: DType,
    pub(crate) warnings: Vec<String>,
    fused: Box<dyn Kernels>,
    /// The names of the operations whose kernels failed their check.
    rejected: BTreeSet<&'static str>,
}

impl Backend {
    /// The CPU has only the composed forms of bf16, which tests use. TF32 applies to all GPUs of this process.
    pub(crate) fn open(options: LoadOptions, precision: Precision) -> crate::Result<Self> {
        let dtype = precision.dtype();
        match options.device {
            crate::Device::Cpu if options.composed || dtype != DType::F32 => {
                Ok(Self::new(Device::Cpu, dtype, Box::new(Composed)))
            }
            crate::Device::Cpu => Ok(Self::new(Device::Cpu, dtype, Box::new(cpu::CpuKernels))),
            #[cfg(feature = "cuda")]
            crate::Device::Cuda(index) => gpu::cuda::open(index, precision, options.composed),
            #[cfg(not(feature = "cuda"))]
            crate::Device::Cuda(index) => Err(built_without_cuda(index)),
        }
    }

    /// Returns a linear layer with `weight` in the storage that this backend reads.
    pub(crate) fn quantised_linear(
        &self,
        weight: Arc<QuantisedMatrix>,
        bias: Option<Tensor>,
    ) -> Result<Operation> {
        if self.fused.reads_host_weights() {
            return Ok(Operation::HostLinear { weight, bias });
        }
        Ok(Operation::DeviceLinear {
            weight: Arc::new(DeviceMatrix::new(&weight, PIECE_ELEMENTS, &self.device)?),
            bias,
        })
    }

    fn new(device: Device, dtype: DType, fused: Box<dyn Kernels>) -> Self {
        Self { device, dtype, warnings: Vec::new(), fused, rejected: BTreeSet::new() }
    }

    fn kernels(&self, operation: &Operation) -> &dyn Kernels {
        if self.rejected.contains(operation.name()) { &Composed } else { &*self.fused }
    }

    pub(crate) fn forward(&self, operation: &Operation, inputs: &[&Tensor]) -> Result<Tensor> {
        self.kernels(operation).forward(operation, inputs)
    }

    pub(crate) fn backward(
        &self,
        operation: &Operation,
        inputs: &[Input],
        gradient: &Tensor,
    ) -> Result<Gradients> {
        self.kernels(operation).backward(operation, inputs, gradient)
    }

    /// Like [`Self::backward`], for an operation with one `input`.
    pub(crate) fn input_gradient(
        &self,
        operation: &Operation,
        input: &Tensor,
        gradient: &Tensor,
    ) -> Result<Tensor> {
        let mut gradients = self.backward(operation, &[Input::new(operation, 0, input, true)?], gradient)?;
        gradients.pop().flatten().ok_or_else(|| Error::msg(format!("{} gave no gradient", operation.name())))
    }
}
