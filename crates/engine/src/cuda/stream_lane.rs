//! A lane is a CUDA stream with everything that training needs: kernels, a cuBLAS handle and scratch memory.
//!
//! A lane runs work in submission order and is used by one thread at a time. Several lanes share a GPU.
//!
//! `scratch` memory returns to the lane's arena when dropped. Later work may overwrite it, which is safe
//! because that work also runs later. Before a step runs, `measure` finds the memory that it needs, and `reserve`
//! provides it. The addresses in a captured graph stay valid until the arena grows. Data that must outlive a
//! step is allocated with `alloc_zeroed`.

use super::{
    arena::ScratchArena,
    array::DeviceArray,
    blas::CublasHandle,
    device::{CudaDevice, DeviceError},
    nvrtc::KernelSource,
    placement::Precision,
    staging::StagingBuffer,
};
use crate::EngineError;
use bytemuck::Pod;
use cudarc::driver::{
    CudaFunction, CudaGraph, CudaModule, CudaStream, LaunchConfig, PushKernelArg, result, sys,
};
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The training kernels as one module.
pub(super) const KERNELS: KernelSource = KernelSource {
    name: "training",
    text: concat!(
        include_str!("kernels/common.cuh"),
        include_str!("kernels/layers.cu"),
        include_str!("kernels/norm.cu"),
        include_str!("kernels/sequence.cu"),
        include_str!("kernels/steps.cu"),
    ),
};

/// Number of threads per block. Must match `common.cuh`.
pub(super) const THREADS: usize = 256;
/// Maximum number of blocks for a kernel with a grid-stride loop.
const BLOCKS: usize = 4_096;

/// An argument of a kernel.
#[derive(Debug, Clone, Copy)]
pub(super) enum KernelArg {
    Pointer(u64),
    Word(u32),
    Float(f32),
}

impl From<&DeviceArray> for KernelArg {
    fn from(array: &DeviceArray) -> Self {
        Self::Pointer(array.pointer())
    }
}

impl From<Option<&DeviceArray>> for KernelArg {
    fn from(array: Option<&DeviceArray>) -> Self {
        Self::Pointer(array.map_or(0, DeviceArray::pointer))
    }
}

impl From<usize> for KernelArg {
    /// The cast cannot truncate, because array sizes are checked at allocation.
    fn from(word: usize) -> Self {
        Self::Word(word as u32)
    }
}

impl From<bool> for KernelArg {
    fn from(flag: bool) -> Self {
        Self::Word(u32::from(flag))
    }
}

impl From<f32> for KernelArg {
    fn from(value: f32) -> Self {
        Self::Float(value)
    }
}

/// Builds a kernel's argument list from values of mixed types.
macro_rules! args {
    ($($value:expr),* $(,)?) => { &[$($crate::cuda::stream_lane::KernelArg::from($value)),*] };
}
pub(super) use args;

/// A CUDA stream with its kernels, cuBLAS handle and scratch memory.
pub(crate) struct StreamLane {
    pub(super) stream: Arc<CudaStream>,
    module: Arc<CudaModule>,
    functions: Mutex<BTreeMap<&'static str, Arc<CudaFunction>>>,
    pub(super) handle: CublasHandle,
    arena: Arc<ScratchArena>,
    staging: Mutex<StagingBuffer>,
    precision: Precision,
    /// The GPU's total memory in bytes.
    pub(super) gpu_memory: u64,
}

impl std::fmt::Debug for StreamLane {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lane").field("precision", &self.precision).finish_non_exhaustive()
    }
}

impl StreamLane {
    /// Creates a stream on `device` and loads the training kernels.
    ///
    /// # Errors
    /// If a library is missing or the driver fails.
    pub(super) fn new(device: &CudaDevice, precision: Precision) -> Result<Arc<Self>, DeviceError> {
        let context = device.context();
        context.bind_to_thread()?;
        let stream = context.new_stream()?;
        Ok(Arc::new(Self {
            handle: CublasHandle::new(&stream)?,
            stream,
            module: device.module(&KERNELS)?,
            functions: Mutex::default(),
            arena: Arc::default(),
            staging: Mutex::new(StagingBuffer::new(context)),
            precision,
            gpu_memory: device.memory(),
        }))
    }

    pub(super) fn precision(&self) -> Precision {
        self.precision
    }

    /// Returns the bytes of scratch memory that `step` needs. This is a dry run, which skips the step's kernels,
    /// products and copies. The step must not upload or download.
    pub(super) fn measure<T>(
        &self,
        step: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<usize, EngineError> {
        self.arena.measure(step)
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.arena.is_measuring()
    }

    /// Returns whether the arena already holds `bytes`.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        bytes <= self.arena.capacity()
    }

    /// Grows the arena to `bytes`, or returns false if the GPU has too little free memory. Unless the lane already
    /// has room, this invalidates its graphs.
    pub(super) fn try_reserve(&self, bytes: usize) -> Result<bool, EngineError> {
        if self.has_room(bytes) {
            return Ok(true);
        }
        self.wait()?;
        Ok(self.arena.resize(self.stream.context(), bytes)?)
    }

    /// Like `try_reserve`, but too little memory is an error.
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), EngineError> {
        if self.try_reserve(bytes)? {
            return Ok(());
        }
        // The size can reveal a site's number of records, so it is not in the error, which may leave the site.
        tracing::warn!(
            needed_mb = bytes.div_ceil(1_000_000),
            "the GPU has too little free memory for a step"
        );
        Err(EngineError::Device(format!(
            "a step does not fit in the free part of its {} MB of memory; lower `local.batch`, use fewer \
             threads, or train with `device = \"cpu\"`",
            self.gpu_memory / 1_000_000
        )))
    }

    /// Allocates `length` uninitialised values for use within one step.
    pub(super) fn scratch<T>(self: &Arc<Self>, length: usize) -> Result<DeviceArray, EngineError> {
        DeviceArray::scratch::<T>(self, &self.arena, length)
    }

    /// Allocates `length` zeros outside the arena.
    pub(super) fn alloc_zeroed<T>(self: &Arc<Self>, length: usize) -> Result<DeviceArray, EngineError> {
        let array = DeviceArray::fresh::<T>(self, length)?;
        self.clear(&array)?;
        Ok(array)
    }

    fn function(&self, name: &'static str) -> Result<Arc<CudaFunction>, EngineError> {
        let mut functions = lock(&self.functions);
        if let Some(function) = functions.get(name) {
            return Ok(Arc::clone(function));
        }
        let function = Arc::new(self.module.load_function(name).map_err(DeviceError::from)?);
        functions.insert(name, Arc::clone(&function));
        Ok(function)
    }

    /// Launches a kernel that loops over `n` elements.
    pub(super) fn launch_elementwise(
        &self,
        name: &'static str,
        n: usize,
        args: &[KernelArg],
    ) -> Result<(), EngineError> {
        self.launch_grid(name, n.div_ceil(THREADS).clamp(1, BLOCKS), 1, args)
    }

    /// Launches a kernel on a grid of `x` × `y` blocks of [`THREADS`] threads.
    #[allow(unsafe_code, reason = "kernel launches take raw pointers")]
    pub(super) fn launch_grid(
        &self,
        name: &'static str,
        x: usize,
        y: usize,
        args: &[KernelArg],
    ) -> Result<(), EngineError> {
        if self.is_dry_run() {
            return Ok(());
        }
        let function = self.function(name)?;
        let mut launch = self.stream.launch_builder(&function);
        for arg in args {
            match arg {
                KernelArg::Pointer(pointer) => launch.arg(pointer),
                KernelArg::Word(word) => launch.arg(word),
                KernelArg::Float(value) => launch.arg(value),
            };
        }
        let config = LaunchConfig {
            grid_dim: (x as u32, y as u32, 1),
            block_dim: (THREADS as u32, 1, 1),
            shared_mem_bytes: 0,
        };
        // SAFETY: each caller passes the number and types of arguments that the kernel expects, with arrays
        // that are long enough. The `check` module verifies this against the CPU operations.
        unsafe { launch.launch(config) }.map_err(DeviceError::from)?;
        Ok(())
    }

    /// Fills an array with zeros.
    #[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
    pub(super) fn clear(&self, array: &DeviceArray) -> Result<(), EngineError> {
        if self.is_dry_run() {
            return Ok(());
        }
        self.stream.context().bind_to_thread().map_err(DeviceError::from)?;
        // SAFETY: the array is alive and has `array.bytes()` bytes.
        unsafe { result::memset_d8_async(array.pointer(), 0, array.bytes(), self.stream.cu_stream()) }
            .map_err(DeviceError::from)?;
        Ok(())
    }

    /// Copies `values` from the host to the start of `array`.
    pub(super) fn upload<T: Pod>(&self, array: &DeviceArray, values: &[T]) -> Result<(), EngineError> {
        assert!(size_of_val(values) <= array.bytes(), "upload exceeds the array's length");
        if !StagingBuffer::suits(size_of_val(values)) {
            return self.put(array, values);
        }
        let mut staging = lock(&self.staging);
        // Wait until the previous upload has finished with the staging buffer.
        self.wait()?;
        let room = staging.room::<T>(values.len())?;
        room.copy_from_slice(values);
        self.put(array, room)
    }

    /// Enqueues a copy to the GPU. Pinned `values` must stay unchanged until it completes.
    #[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
    fn put<T>(&self, array: &DeviceArray, values: &[T]) -> Result<(), EngineError> {
        self.stream.context().bind_to_thread().map_err(DeviceError::from)?;
        // SAFETY: the array is alive and long enough. Pageable `values` have been read when the call returns,
        // and staged values stay unchanged until the next wait.
        unsafe { result::memcpy_htod_async(array.pointer(), values, self.stream.cu_stream()) }
            .map_err(DeviceError::from)?;
        Ok(())
    }

    /// Enqueues a copy between two arrays of equal size.
    #[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
    pub(super) fn copy(&self, to: &DeviceArray, from: &DeviceArray) -> Result<(), EngineError> {
        assert!(to.bytes() == from.bytes(), "copy: lengths differ");
        if self.is_dry_run() {
            return Ok(());
        }
        self.stream.context().bind_to_thread().map_err(DeviceError::from)?;
        // SAFETY: both arrays are alive and of that length.
        unsafe {
            result::memcpy_dtod_async(to.pointer(), from.pointer(), to.bytes(), self.stream.cu_stream())
        }
        .map_err(DeviceError::from)?;
        Ok(())
    }

    /// Waits for pending work and copies the start of `array` to the host.
    pub(super) fn download<T: Pod>(&self, values: &mut [T], array: &DeviceArray) -> Result<(), EngineError> {
        assert!(size_of_val(values) <= array.bytes(), "download exceeds the array's length");
        if !StagingBuffer::suits(size_of_val(values)) {
            return self.take(values, array);
        }
        let mut staging = lock(&self.staging);
        self.wait()?;
        let room = staging.room::<T>(values.len())?;
        self.take(room, array)?;
        values.copy_from_slice(room);
        Ok(())
    }

    #[allow(unsafe_code, reason = "accesses GPU memory through raw pointers")]
    fn take<T>(&self, values: &mut [T], array: &DeviceArray) -> Result<(), EngineError> {
        self.stream.context().bind_to_thread().map_err(DeviceError::from)?;
        // SAFETY: the array is alive and long enough; the copy is waited for.
        unsafe { result::memcpy_dtoh_async(values, array.pointer(), self.stream.cu_stream()) }
            .map_err(DeviceError::from)?;
        self.wait()
    }

    /// Waits for all enqueued work to finish.
    pub(super) fn wait(&self) -> Result<(), EngineError> {
        Ok(self.stream.synchronize().map_err(DeviceError::from)?)
    }

    /// Captures the work that `f` enqueues as a CUDA graph, without running it.
    pub(super) fn capture(
        &self,
        f: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<CudaGraph, EngineError> {
        // Relaxed mode lets other lanes allocate during the capture.
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
        self.stream.begin_capture(mode).map_err(DeviceError::from)?;
        let asked = f();
        let graph = self.stream.end_capture(sys::CUgraphInstantiate_flags(0)).map_err(DeviceError::from);
        asked?;
        graph?.ok_or_else(|| EngineError::Device("CUDA graph capture returned no graph".into()))
    }
}

impl From<DeviceError> for EngineError {
    fn from(error: DeviceError) -> Self {
        Self::Device(error.to_string())
    }
}
