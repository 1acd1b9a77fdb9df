//! Probes for everything that GPU training needs: the driver, NVRTC and cuBLAS.

use super::{DeviceError, GpuInfo, KernelCompiler, NO_DEVICE, cublas, gpus};

/// The GPUs and CUDA libraries that were found, or the reason that each is unavailable.
#[derive(Debug)]
pub struct CudaProbe {
    /// The GPUs that the driver reports. The list is never empty.
    pub gpus: Result<Vec<GpuInfo>, DeviceError>,
    /// The version and path of NVRTC, which compiles the kernels.
    pub nvrtc: Result<String, DeviceError>,
    /// The path of cuBLAS, which multiplies matrices.
    pub cublas: Result<String, DeviceError>,
}

impl CudaProbe {
    /// Probes the driver and libraries.
    pub fn take() -> Self {
        let compiler = KernelCompiler::open().map(|compiler| {
            let (major, minor) = compiler.version();
            format!("{major}.{minor}, {}", compiler.path().display())
        });
        let none = || DeviceError::Driver(NO_DEVICE.into());
        Self {
            gpus: gpus().and_then(|gpus| if gpus.is_empty() { Err(none()) } else { Ok(gpus) }),
            nvrtc: compiler,
            cublas: cublas().map(|path| path.display().to_string()),
        }
    }

    /// Checks that the kernels for local steps can run on a GPU.
    ///
    /// # Errors
    /// The error of the first missing component.
    pub fn vector_kernels(&self) -> Result<(), &DeviceError> {
        let missing = self.gpus.as_ref().err().or(self.nvrtc.as_ref().err()).or(self.cublas.as_ref().err());
        missing.map_or(Ok(()), Err)
    }
}
