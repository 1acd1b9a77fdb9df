//! The CUDA backend: GPU discovery and training on a GPU.
//!
//! The driver, NVRTC and cuBLAS are loaded on first use, so the same binary runs on machines with and without
//! them. The kernels are CUDA source in `kernels`. [`CudaDevice::module`] compiles them for the GPU at hand and
//! caches them on disk.
//!
//! Models are written only once, because the tape switches to an operation's GPU implementation when its
//! operands are on a GPU. The weights, the gradient and a plan's vectors stay on the GPU for a whole local
//! run. A step is captured as a CUDA graph once per batch size and kind of plan. The graphs of a stream share
//! one arena, which a dry run sizes for the largest step.
//!
//! Results are bit-identical on the same card, with or without graphs and under concurrency. No kernel adds
//! floats atomically, and multiply-adds are fused only where a kernel does so explicitly. Waits block instead
//! of spinning, because each simulation thread has its own stream. Per-example clipping (DP-SGD) runs on the
//! CPU.

mod arena;
mod array;
mod batch;
mod blas;
mod cache;
mod check;
mod descent;
mod device;
mod library;
mod matmul;
mod nvrtc;
pub(crate) mod ops;
mod placement;
mod probe;
mod session;
mod session_pool;
mod staging;
mod steps;
mod stream_lane;

pub use blas::cublas;
pub use cache::default_folder;
pub use check::{CheckResult, check};
pub use descent::DeviceOptimiser;
pub use device::check_sticky_error;
pub use device::{CudaDevice, DeviceError};
pub use nvrtc::{KernelCompiler, KernelSource};
pub use placement::{DeviceSelection, ParsePlacementError, Placement, Precision};
pub use probe::CudaProbe;
pub use session_pool::{BatchSchedule, DeviceJob, DeviceRun};

pub(super) use array::DeviceArray;
pub(super) use batch::DeviceBatch;
pub(super) use session_pool::SessionPool;

use libloading::Library;
use std::ffi::{CStr, c_char, c_int, c_uint};

/// A GPU reported by the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuInfo {
    /// The name reported by the driver.
    pub name: String,
    /// Major and minor compute capability, e.g. (9, 0).
    pub capability: (u32, u32),
    /// Total memory in bytes.
    pub memory: u64,
}

/// Lists the GPUs that the driver reports.
///
/// # Errors
/// A readable explanation of why no GPU is available.
pub fn gpus() -> Result<Vec<GpuInfo>, DeviceError> {
    gpus_of(platform::system::CUDA_DRIVER)
}

const NO_DEVICE: &str = "the CUDA driver found no device";
const CAPABILITY_MAJOR: c_int = 75;
const CAPABILITY_MINOR: c_int = 76;

#[allow(unsafe_code, reason = "FFI calls that match the CUDA driver API 12 and 13")]
fn gpus_of(library: &str) -> Result<Vec<GpuInfo>, DeviceError> {
    // SAFETY: loading the driver runs its initialisers, which are safe to run in any process.
    let driver = unsafe { Library::new(library) }.map_err(|error| {
        let reason = library::reason(&error);
        DeviceError::Driver(format!("the CUDA driver cannot be loaded ({reason})"))
    })?;
    let call = |name: &str, code: c_int| match code {
        0 => Ok(()),
        100 => Err(DeviceError::Driver(NO_DEVICE.into())),
        code => Err(DeviceError::Driver(format!("the CUDA driver failed: {name} returned error {code}"))),
    };
    let missing =
        |error: libloading::Error| DeviceError::Driver(format!("the CUDA driver is too old: {error}"));
    // SAFETY: the signatures match the driver's headers. Every pointer refers to a live local of the size
    // that the function writes, and the name buffer is longer than the length passed.
    unsafe {
        let init = driver.get::<unsafe extern "C" fn(c_uint) -> c_int>(b"cuInit").map_err(missing)?;
        let count = driver.get::<unsafe extern "C" fn(*mut c_int) -> c_int>(b"cuDeviceGetCount");
        let get = driver.get::<unsafe extern "C" fn(*mut c_int, c_int) -> c_int>(b"cuDeviceGet");
        let name = driver.get::<unsafe extern "C" fn(*mut c_char, c_int, c_int) -> c_int>(b"cuDeviceGetName");
        let ask =
            driver.get::<unsafe extern "C" fn(*mut c_int, c_int, c_int) -> c_int>(b"cuDeviceGetAttribute");
        let total = driver.get::<unsafe extern "C" fn(*mut usize, c_int) -> c_int>(b"cuDeviceTotalMem_v2");
        let count = count.map_err(missing)?;
        let get = get.map_err(missing)?;
        let name = name.map_err(missing)?;
        let ask = ask.map_err(missing)?;
        let total = total.map_err(missing)?;

        call("cuInit", init(0))?;
        let mut devices = 0;
        call("cuDeviceGetCount", count(&raw mut devices))?;
        (0..devices)
            .map(|ordinal| {
                let (mut device, mut major, mut minor, mut memory): (c_int, c_int, c_int, usize) =
                    (0, 0, 0, 0);
                let mut text = [0 as c_char; 256];
                call("cuDeviceGet", get(&raw mut device, ordinal))?;
                call("cuDeviceGetName", name(text.as_mut_ptr(), 255, device))?;
                call("cuDeviceGetAttribute", ask(&raw mut major, CAPABILITY_MAJOR, device))?;
                call("cuDeviceGetAttribute", ask(&raw mut minor, CAPABILITY_MINOR, device))?;
                call("cuDeviceTotalMem", total(&raw mut memory, device))?;
                Ok(GpuInfo {
                    name: CStr::from_ptr(text.as_ptr()).to_string_lossy().into_owned(),
                    capability: (major.unsigned_abs(), minor.unsigned_abs()),
                    memory: memory as u64,
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_driver_gives_an_error_instead_of_a_panic() {
        let reason = gpus_of("libno-such-driver.so.1").unwrap_err().to_string();
        assert!(reason.contains("libno-such-driver.so.1"), "{reason}");
        // A library that is not the driver.
        let other = if cfg!(target_os = "macos") { "/usr/lib/libSystem.B.dylib" } else { "libc.so.6" };
        let reason = gpus_of(other).unwrap_err().to_string();
        assert!(reason.contains("too old"), "{reason}");
        match gpus() {
            Ok(gpus) => assert!(gpus.iter().all(|gpu| !gpu.name.is_empty() && gpu.memory > 0)),
            Err(reason) => assert!(reason.to_string().contains("driver"), "{reason}"),
        }
    }
}
