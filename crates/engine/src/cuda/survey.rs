//! Looks for all that a GPU needs: driver, compiler and cuBLAS.

use super::{Compiler, DeviceError, Gpu, NO_DEVICE, cublas, gpus};

/// GPUs and libraries, each found or the reason why not.
#[derive(Debug)]
pub struct Survey {
    /// GPUs that the driver sees; never empty.
    pub gpus: Result<Vec<Gpu>, DeviceError>,
    /// NVRTC's version and file: it compiles the kernels.
    pub nvrtc: Result<String, DeviceError>,
    /// cuBLAS's file: it multiplies matrices.
    pub cublas: Result<String, DeviceError>,
}

impl Survey {
    /// Looks for all of it.
    pub fn take() -> Self {
        let compiler = Compiler::open().map(|compiler| {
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

    /// Tells whether the kernels of local steps can run on a GPU.
    ///
    /// # Errors
    /// Says what is missing.
    pub fn vector_kernels(&self) -> Result<(), &DeviceError> {
        let missing = self.gpus.as_ref().err().or(self.nvrtc.as_ref().err()).or(self.cublas.as_ref().err());
        missing.map_or(Ok(()), Err)
    }
}
