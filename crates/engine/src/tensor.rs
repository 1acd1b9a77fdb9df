//! Tensors: shared, immutable `f32` values with a shape, in host or GPU memory.

use super::EngineError;
use super::buffer::Buffer;
use super::cuda::Array;
use super::late::Late;
use std::sync::Arc;

pub(super) type Result<T> = std::result::Result<T, EngineError>;

/// Returns early with an `EngineError::Kernel`.
macro_rules! bail {
    ($($text:tt)*) => { return Err($crate::EngineError::Kernel(format!($($text)*))) };
}
pub(super) use bail;

/// A tensor of row-major values. Clones share the same data and identity.
#[derive(Debug, Clone)]
pub(super) struct Tensor(Arc<Inner>);

#[derive(Debug)]
enum Storage {
    Host(Buffer),
    Device(Array),
    Late(Late),
}

impl Storage {
    fn len(&self) -> usize {
        match self {
            Self::Host(values) => values.len(),
            Self::Device(array) => array.len(),
            Self::Late(late) => late.len(),
        }
    }
}

#[derive(Debug)]
struct Inner {
    values: Storage,
    shape: Vec<usize>,
    tracked: bool,
    leaf: bool,
}

impl Tensor {
    /// Creates a constant tensor. Panics if the number of values does not match the shape.
    pub(super) fn new(values: impl Into<Buffer>, shape: &[usize]) -> Self {
        Self::make(Storage::Host(values.into()), shape, false, false)
    }

    /// Wraps an array in GPU memory. The tensor is a parameter if the array has a gradient buffer.
    pub(super) fn device(values: Array, shape: &[usize]) -> Self {
        let leaf = values.is_parameter();
        Self::make(Storage::Device(values), shape, leaf, leaf)
    }

    /// Creates a tensor whose values are computed on first access.
    pub(super) fn of_late(late: Late, shape: &[usize]) -> Self {
        Self::make(Storage::Late(late), shape, false, false)
    }

    /// Creates a leaf tensor that requires a gradient.
    pub(super) fn leaf(values: impl Into<Buffer>, shape: &[usize]) -> Self {
        Self::make(Storage::Host(values.into()), shape, true, true)
    }

    fn make(values: Storage, shape: &[usize], tracked: bool, leaf: bool) -> Self {
        assert_eq!(values.len(), shape.iter().product::<usize>(), "values do not fill {shape:?}");
        Self(Arc::new(Inner { values, shape: shape.to_vec(), tracked, leaf }))
    }

    /// Sets whether the tensor is tracked. The result of an operation is tracked if any operand is.
    pub(super) fn tracked_if(self, tracked: bool) -> Self {
        let mut inner = self.0;
        if inner.tracked != tracked {
            let Some(own) = Arc::get_mut(&mut inner) else {
                let values = match &inner.values {
                    Storage::Host(values) => Storage::Host(Buffer::copy(values)),
                    Storage::Device(array) => Storage::Device(array.clone()),
                    Storage::Late(late) => Storage::Host(Buffer::copy(late.values())),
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
            Storage::Host(values) => values,
            Storage::Late(late) => late.values(),
            Storage::Device(_) => panic!("values on a device, read in memory"),
        }
    }

    /// Returns whether the tensor is in GPU memory.
    pub(super) fn is_on_device(&self) -> bool {
        matches!(self.0.values, Storage::Device(_))
    }

    /// Returns the GPU array, or an error if the tensor is in host memory.
    pub(super) fn array(&self) -> Result<&Array> {
        match &self.0.values {
            Storage::Device(array) => Ok(array),
            Storage::Host(_) | Storage::Late(_) => bail!("an operand is not on the device"),
        }
    }

    /// Returns the deferred product, if the tensor is stored as one.
    pub(super) fn late(&self) -> Option<&Late> {
        match &self.0.values {
            Storage::Late(late) => Some(late),
            Storage::Host(_) | Storage::Device(_) => None,
        }
    }

    /// Returns the values as a mutable buffer, copying them only if the tensor is shared.
    pub(super) fn into_buffer(self) -> Buffer {
        match Arc::try_unwrap(self.0) {
            Ok(Inner { values: Storage::Host(values), .. }) => values,
            Ok(Inner { values: Storage::Late(late), .. }) => late.into_buffer(),
            Ok(inner) => Buffer::copy(Self(Arc::new(inner)).values()),
            Err(shared) => Buffer::copy(Self(shared).values()),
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
