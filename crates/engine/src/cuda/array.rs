//! Arrays in GPU memory, and a pool for scratch allocations.

use super::{device::DeviceError, stream_lane::StreamLane};
use crate::EngineError;
use cudarc::driver::{CudaContext, result};
use platform::internal::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

/// Allocation granularity and alignment, in bytes.
const GRAIN: usize = 512;
/// Limit on the length of an array, because the kernels use 32-bit indices.
const ELEMENTS_MAX: usize = 1 << 31;

/// Free scratch allocations, by size.
#[derive(Debug)]
pub(super) struct ScratchPool {
    context: Arc<CudaContext>,
    waiting: Mutex<BTreeMap<usize, Vec<u64>>>,
}

impl ScratchPool {
    pub(super) fn new(context: &Arc<CudaContext>) -> Self {
        Self { context: Arc::clone(context), waiting: Mutex::default() }
    }
}

impl Drop for ScratchPool {
    fn drop(&mut self) {
        let waiting = self.waiting.get_mut().unwrap_or_else(PoisonError::into_inner);
        for pointer in std::mem::take(waiting).into_values().flatten() {
            free(&self.context, pointer);
        }
    }
}

#[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
fn free(context: &CudaContext, pointer: u64) {
    if context.bind_to_thread().is_ok() {
        // SAFETY: the pointer came from `DeviceAllocation::fresh` and is freed once. The driver waits for work that
        // uses it. A failure here cannot be handled.
        let _ = unsafe { result::free_sync(pointer) };
    }
}

/// One allocation of GPU memory.
#[derive(Debug)]
pub(super) struct DeviceAllocation {
    pool: Arc<ScratchPool>,
    pointer: u64,
    bytes: usize,
    scratch: bool,
}

impl DeviceAllocation {
    /// Allocates memory from the driver.
    pub(super) fn fresh(pool: &Arc<ScratchPool>, bytes: usize) -> Result<Self, DeviceError> {
        Self::allocate(pool, bytes.next_multiple_of(GRAIN).max(GRAIN), false)
    }

    #[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
    fn allocate(pool: &Arc<ScratchPool>, bytes: usize, scratch: bool) -> Result<Self, DeviceError> {
        pool.context.bind_to_thread()?;
        // SAFETY: the result is not read before it is written.
        let pointer = unsafe { result::malloc_sync(bytes) }?;
        Ok(Self { pool: Arc::clone(pool), pointer, bytes, scratch })
    }

    fn scratch(pool: &Arc<ScratchPool>, bytes: usize) -> Result<Self, DeviceError> {
        let bytes = bytes.next_multiple_of(GRAIN).max(GRAIN);
        let waiting = {
            let mut waiting = lock(&pool.waiting);
            waiting.get_mut(&bytes).and_then(Vec::pop)
        };
        match waiting {
            Some(pointer) => Ok(Self { pool: Arc::clone(pool), pointer, bytes, scratch: true }),
            None => Self::allocate(pool, bytes, true),
        }
    }

    pub(super) fn pointer(&self) -> u64 {
        self.pointer
    }
}

impl Drop for DeviceAllocation {
    fn drop(&mut self) {
        if self.scratch {
            let mut waiting = lock(&self.pool.waiting);
            waiting.entry(self.bytes).or_default().push(self.pointer);
        } else {
            free(&self.pool.context, self.pointer);
        }
    }
}

/// The extra storage of a parameter: its gradient and its bfloat16 copy.
#[derive(Debug)]
struct ParameterStorage {
    gradient: Option<DeviceArray>,
    narrow: Option<DeviceArray>,
}

/// A contiguous array in GPU memory. Clones share the same memory.
#[derive(Debug, Clone)]
pub(crate) struct DeviceArray {
    lane: Arc<StreamLane>,
    memory: Arc<DeviceAllocation>,
    /// Offset in elements.
    offset: usize,
    length: usize,
    size: usize,
    leaf: Option<Arc<ParameterStorage>>,
}

impl DeviceArray {
    fn of<T>(
        lane: &Arc<StreamLane>,
        length: usize,
        memory: impl FnOnce(usize) -> Result<DeviceAllocation, DeviceError>,
    ) -> Result<Self, EngineError> {
        if length >= ELEMENTS_MAX {
            return Err(EngineError::Device(format!(
                "an array has {length} values; the limit is {ELEMENTS_MAX}"
            )));
        }
        let size = size_of::<T>();
        let memory = Arc::new(memory(length * size)?);
        Ok(Self { lane: Arc::clone(lane), memory, offset: 0, length, size, leaf: None })
    }

    pub(super) fn scratch<T>(
        lane: &Arc<StreamLane>,
        pool: &Arc<ScratchPool>,
        length: usize,
    ) -> Result<Self, EngineError> {
        Self::of::<T>(lane, length, |bytes| DeviceAllocation::scratch(pool, bytes))
    }

    pub(super) fn fresh<T>(
        lane: &Arc<StreamLane>,
        pool: &Arc<ScratchPool>,
        length: usize,
    ) -> Result<Self, EngineError> {
        Self::of::<T>(lane, length, |bytes| DeviceAllocation::fresh(pool, bytes))
    }

    /// Returns a view of `length` elements starting at `offset`.
    pub(crate) fn part(&self, offset: usize, length: usize) -> Self {
        assert!(offset + length <= self.length, "the view exceeds the array's bounds");
        Self { offset: self.offset + offset, length, leaf: None, ..self.clone() }
    }

    /// Marks the array as a parameter. If `gradient` is `None`, no gradient is computed for it.
    pub(crate) fn with_leaf(self, gradient: Option<Self>, narrow: Option<Self>) -> Self {
        Self { leaf: Some(Arc::new(ParameterStorage { gradient, narrow })), ..self }
    }

    /// Returns the array that receives this parameter's gradient, if it has one.
    pub(crate) fn gradient(&self) -> Option<&Self> {
        self.leaf.as_ref()?.gradient.as_ref()
    }

    /// Returns whether this is a parameter that requires a gradient.
    pub(crate) fn is_parameter(&self) -> bool {
        self.gradient().is_some()
    }

    /// Returns the parameter's bfloat16 copy, if it has one.
    pub(super) fn bf16_copy(&self) -> Option<&Self> {
        self.leaf.as_ref()?.narrow.as_ref()
    }

    pub(super) fn lane(&self) -> &Arc<StreamLane> {
        &self.lane
    }

    pub(crate) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns the size of an element in bytes.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn bytes(&self) -> usize {
        self.length * self.size
    }

    pub(super) fn pointer(&self) -> u64 {
        self.memory.pointer() + (self.offset * self.size) as u64
    }
}
