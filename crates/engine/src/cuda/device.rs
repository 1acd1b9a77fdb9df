//! Opens a GPU and holds its CUDA context and loaded kernel modules.

use super::{cache, gpus, nvrtc};
use cudarc::{
    driver::{CudaContext, CudaModule, DriverError, result, sys},
    nvrtc::Ptx,
};
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, Mutex},
};

/// An error from opening or using a GPU.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// The CUDA driver is missing, is too old, finds no GPU or returned an error.
    #[error("{0}")]
    Driver(String),
    /// No GPU has this index.
    #[error("there is no GPU {0}: `starling worker devices` lists the available GPUs")]
    Missing(usize),
    /// A CUDA library other than the driver is missing, is too old or returned an error.
    #[error("{0}")]
    Library(String),
    /// A kernel failed to compile. Holds the compiler's log.
    #[error("{0}")]
    Compiler(String),
}

impl From<DriverError> for DeviceError {
    fn from(error: DriverError) -> Self {
        let name = error.error_name().map_or("an unknown error".into(), |name| name.to_string_lossy());
        let text = error.error_string().map_or("".into(), |text| text.to_string_lossy());
        let cause = format!("the CUDA driver failed: {name}: {text}");
        if STICKY_CODES.contains(&(error.0 as u32)) {
            lock(&STICKY_ERROR).get_or_insert_with(|| cause.clone());
        }
        Self::Driver(cause)
    }
}

/// The errors after which CUDA fails every call until the process ends: uncorrectable faults of the memory or a link, a
/// kernel that faulted or timed out, and a client that MPS has ended.
const STICKY_CODES: [u32; 14] = [214, 220, 226, 700, 702, 710, 714, 715, 716, 717, 718, 719, 810, 911];

/// The first such error of this process.
static STICKY_ERROR: Mutex<Option<String>> = Mutex::new(None);

/// Checks that CUDA still works in this process.
///
/// # Errors
/// Names the sticky error, such as an illegal address, after which only a new process can use the GPU.
pub fn check_sticky_error() -> Result<(), DeviceError> {
    lock(&STICKY_ERROR).as_ref().map_or(Ok(()), |cause| {
        Err(DeviceError::Driver(format!(
            "{cause}; this process cannot use the GPU again, so restart it, and check the GPU with `nvidia-smi -q` if \
             the error repeats"
        )))
    })
}

/// Calls `open`, and forgets a sticky error of its failure. That error concerns a GPU that will not be used.
pub(super) fn try_gpu<T>(open: impl FnOnce() -> Result<T, DeviceError>) -> Result<T, DeviceError> {
    let earlier = lock(&STICKY_ERROR).clone();
    open().inspect_err(|_| *lock(&STICKY_ERROR) = earlier)
}

/// An open GPU.
///
/// Memory must be used on the stream that allocated it. Synchronise before another stream reads it.
#[derive(Debug)]
pub struct CudaDevice {
    context: Arc<CudaContext>,
    name: String,
    capability: (u32, u32),
    memory: u64,
    compiler: nvrtc::KernelCompiler,
    folder: Option<PathBuf>,
    modules: Mutex<BTreeMap<String, Arc<CudaModule>>>,
}

impl CudaDevice {
    /// Opens the GPU with index `ordinal`. Compiled kernels are cached in `folder`, if one is given (see
    /// [`cache::default_folder`]).
    ///
    /// # Errors
    /// Explains what is missing and how to fix it.
    pub fn open(ordinal: usize, folder: Option<PathBuf>) -> Result<Arc<Self>, DeviceError> {
        let gpu = gpus()?.into_iter().nth(ordinal).ok_or(DeviceError::Missing(ordinal))?;
        let compiler = nvrtc::KernelCompiler::open()?;
        let context = CudaContext::new(ordinal)?;
        sleep_in_waits(&context)?;
        keep_memory(&context)?;
        disable_event_tracking(&context);
        Ok(Arc::new(Self {
            context,
            name: gpu.name,
            capability: gpu.capability,
            memory: gpu.memory,
            compiler,
            folder,
            modules: Mutex::default(),
        }))
    }

    /// Returns the GPU's name as reported by the driver.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the GPU's total memory in bytes.
    pub(super) fn memory(&self) -> u64 {
        self.memory
    }

    /// Returns the CUDA context, from which streams are created.
    pub fn context(&self) -> &Arc<CudaContext> {
        &self.context
    }

    /// Returns the kernels of `source`, compiling them for this GPU unless they are cached in memory or on
    /// disk.
    ///
    /// # Errors
    /// The compiler's log, or the driver's error.
    pub fn module(&self, source: &nvrtc::KernelSource) -> Result<Arc<CudaModule>, DeviceError> {
        let (major, minor) = self.capability;
        let of = format!("sm_{major}{minor}");
        let by = format!("{:?}", self.compiler.version());
        let parts = [[source.text, of.as_str(), by.as_str()].as_slice(), &nvrtc::OPTIONS].concat();
        let key = cache::key(source.name, &parts);
        let mut modules = lock(&self.modules);
        if let Some(module) = modules.get(&key) {
            return Ok(Arc::clone(module));
        }
        let compile = || self.compiler.compile(source, major, minor);
        let code = cache::cached(self.folder.as_deref(), &key, compile)?;
        let module = self.context.load_module(Ptx::from_binary(code))?;
        modules.insert(key, Arc::clone(&module));
        Ok(module)
    }
}

/// Compiles and launches one kernel, so that an unsuitable driver or compiler is noticed before the GPU is chosen.
#[allow(unsafe_code, reason = "launching a CUDA kernel is unsafe")]
pub(super) fn launch_test_kernel(device: &CudaDevice) -> Result<(), DeviceError> {
    let (function, stream) =
        (device.module(&nvrtc::TEST_KERNEL)?.load_function("test_launch")?, device.context.default_stream());
    // SAFETY: the kernel has no parameters and does nothing.
    unsafe { stream.launch_builder(&function).launch(cudarc::driver::LaunchConfig::for_num_elems(1)) }?;
    Ok(stream.synchronize()?)
}

/// Makes threads block instead of spin while they wait for the GPU, which frees their cores for other work.
#[allow(unsafe_code, reason = "cudarc has no safe API for the driver version")]
fn sleep_in_waits(context: &CudaContext) -> Result<(), DeviceError> {
    /// The first driver version that can change the flags of an active context.
    const SINCE: i32 = 12_010;
    let mut version = 0;
    // SAFETY: the driver writes a number to a live local.
    unsafe { sys::cuDriverGetVersion(&raw mut version) }.result()?;
    if version >= SINCE {
        context.set_blocking_synchronize()?;
    }
    Ok(())
}

/// Keeps freed GPU memory in the process's pool instead of returning it to the driver at each
/// synchronisation.
#[allow(unsafe_code, reason = "cudarc has no safe API for memory pools")]
fn keep_memory(context: &CudaContext) -> Result<(), DeviceError> {
    if !context.has_async_alloc() {
        return Ok(());
    }
    let mut all = u64::MAX;
    let key = sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
    // SAFETY: the device is open; this attribute is a 64-bit number, which outlives the call.
    unsafe {
        let pool = result::device::get_default_mem_pool(context.cu_device())?;
        sys::cuMemPoolSetAttribute(pool, key, (&raw mut all).cast()).result()?;
    }
    Ok(())
}

/// Disables cudarc's per-allocation event tracking, which costs more than many kernels.
#[allow(unsafe_code, reason = "cudarc marks disabling event tracking as unsafe")]
fn disable_event_tracking(context: &CudaContext) {
    // SAFETY: memory is used only on the stream that allocated it, as documented on `CudaDevice`.
    unsafe { context.disable_event_tracking() };
}
