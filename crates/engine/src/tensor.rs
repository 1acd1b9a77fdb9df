//! Tensors: shared, immutable `f32` values with a shape, in host or GPU memory.

use super::{EngineError, buffer::PooledBuffer, cuda::DeviceArray, deferred_gradient::DeferredGradient};
use std::sync::Arc;

pub(super) type Result<T> = std::result::Result<T, EngineError>;

/// Returns early with an `EngineError::Kernel`.
macro_rules! bail {
    ($($text:tt)*) => { return Err($crate::EngineError::Kernel(format!($($text)*))) };
}
pub(super) use bail;

/// A tensor of row-major values. Clones share the same data and identity.
#[derive(Debug, Clone)]
pub(super) struct Tensor(Arc<TensorData>);

#[derive(Debug)]
enum TensorStorage {
    Host(PooledBuffer),
    Device(DeviceArray),
    Late(DeferredGradient),
}

impl TensorStorage {
    fn len(&self) -> usize {
        match self {
            Self::Host(values) => values.len(),
            Self::Device(array) => array.len(),
            Self::Late(late) => late.len(),
        }
    }
}

#[derive(Debug)]
struct TensorData {
    values: TensorStorage,
    shape: Vec<usize>,
    tracked: bool,
    leaf: bool,
}

impl Tensor {
    /// Creates a constant tensor. Panics if the number of values does not match the shape.
    pub(super) fn new(values: impl Into<PooledBuffer>, shape: &[usize]) -> Self {
        Self::make(TensorStorage::Host(values.into()), shape, false, false)
    }

    /// Wraps an array in GPU memory. The tensor is a parameter if the array has a gradient buffer.
    pub(super) fn device(values: DeviceArray, shape: &[usize]) -> Self {
        let leaf = values.is_parameter();
        Self::make(TensorStorage::Device(values), shape, leaf, leaf)
    }

    /// Creates a tensor whose values are computed on first access.
    pub(super) fn from_deferred(late: DeferredGradient, shape: &[usize]) -> Self {
        Self::make(TensorStorage::Late(late), shape, false, false)
    }

    /// Creates a leaf tensor that requires a gradient.
    pub(super) fn leaf(values: impl Into<PooledBuffer>, shape: &[usize]) -> Self {
        Self::make(TensorStorage::Host(values.into()), shape, true, true)
    }

    fn make(values: TensorStorage, shape: &[usize], tracked: bool, leaf: bool) -> Self {
        assert_eq!(
            values.len(),
            shape.iter().product::<usize>(),
            "the value count does not match shape {shape:?}"
        );
        Self(Arc::new(TensorData { values, shape: shape.to_vec(), tracked, leaf }))
    }

    /// Sets whether the tensor is tracked. The result of an operation is tracked if any operand is.
    pub(super) fn tracked_if(self, tracked: bool) -> Self {
        let mut inner = self.0;
        if inner.tracked != tracked {
            let Some(own) = Arc::get_mut(&mut inner) else {
                let values = match &inner.values {
                    TensorStorage::Host(values) => TensorStorage::Host(PooledBuffer::copy(values)),
                    TensorStorage::Device(array) => TensorStorage::Device(array.clone()),
                    TensorStorage::Late(late) => TensorStorage::Host(PooledBuffer::copy(late.values())),
                };
                return Self::make(values, &inner.shape, tracked, false);
            };
            own.tracked = tracked;
        }
        Self(inner)
    }

    /// Returns whether the tensor requires a gradient.
    pub(super) fn tracked(&self) -> bool {
        self.0.tracked
    }

    /// Returns whether the tensor is a parameter.
    pub(super) fn is_leaf(&self) -> bool {
        self.0.leaf
    }

    /// Returns whether both handles refer to the same tensor.
    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the values in host memory.
    ///
    /// # Panics
    /// If the tensor is on a GPU. `apply` passes such tensors only to GPU operations.
    pub(super) fn values(&self) -> &[f32] {
        match &self.0.values {
            TensorStorage::Host(values) => values,
            TensorStorage::Late(late) => late.values(),
            TensorStorage::Device(_) => panic!("cannot read a GPU tensor from host memory"),
        }
    }

    /// Returns whether the tensor is in GPU memory.
    pub(super) fn is_on_device(&self) -> bool {
        matches!(self.0.values, TensorStorage::Device(_))
    }

    /// Returns the GPU array, or an error if the tensor is in host memory.
    pub(super) fn array(&self) -> Result<&DeviceArray> {
        match &self.0.values {
            TensorStorage::Device(array) => Ok(array),
            TensorStorage::Host(_) | TensorStorage::Late(_) => bail!("an operand is not on the device"),
        }
    }

    /// Returns the deferred product, if the tensor is stored as one.
    pub(super) fn late(&self) -> Option<&DeferredGradient> {
        match &self.0.values {
            TensorStorage::Late(late) => Some(late),
            TensorStorage::Host(_) | TensorStorage::Device(_) => None,
        }
    }

    /// Returns the values as a mutable buffer, copying them only if the tensor is shared.
    pub(super) fn into_buffer(self) -> PooledBuffer {
        match Arc::try_unwrap(self.0) {
            Ok(TensorData { values: TensorStorage::Host(values), .. }) => values,
            Ok(TensorData { values: TensorStorage::Late(late), .. }) => late.into_buffer(),
            Ok(inner) => PooledBuffer::copy(Self(Arc::new(inner)).values()),
            Err(shared) => PooledBuffer::copy(Self(shared).values()),
        }
    }

    /// Number of values.
    pub(super) fn len(&self) -> usize {
        self.0.values.len()
    }

    /// Returns the size of each dimension, outermost first.
    pub(super) fn shape(&self) -> &[usize] {
        &self.0.shape
    }

    /// Returns the shape as an array, or an error if the tensor does not have `N` dimensions.
    pub(super) fn dims<const N: usize>(&self) -> Result<[usize; N]> {
        match self.shape().try_into() {
            Ok(dims) => Ok(dims),
            Err(_) => bail!("shape {:?} does not have {N} dimensions", self.shape()),
        }
    }
}
