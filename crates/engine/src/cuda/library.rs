//! Finds and loads NVIDIA's shared libraries, returning an error instead of panicking if one is missing.

use super::device::DeviceError;
use libloading::Library;
use std::path::{Path, PathBuf};

/// CUDA toolkit folders that the dynamic loader may not search.
const FOLDERS: [&str; 2] = ["/usr/local/cuda/lib64", "/opt/cuda/lib64"];

/// A library that is not part of the driver.
#[derive(Debug, Clone, Copy)]
pub(super) struct CudaLibrary {
    /// The file's name between `lib` and `.so`.
    pub(super) stem: &'static str,
    /// The environment variable that overrides the library's path.
    pub(super) variable: &'static str,
    /// The Python wheel that provides the library for CUDA 13. That for CUDA 12 has the suffix `-cu12`.
    pub(super) wheel: &'static str,
}

/// NVIDIA's runtime compiler for CUDA C++.
pub(super) const NVRTC: CudaLibrary =
    CudaLibrary { stem: "nvrtc", variable: "STARLING_NVRTC", wheel: "nvidia-cuda-nvrtc" };
/// NVIDIA's matrix multiplication library.
pub(super) const CUBLAS: CudaLibrary =
    CudaLibrary { stem: "cublas", variable: "STARLING_CUBLAS", wheel: "nvidia-cublas" };

impl CudaLibrary {
    /// Loads the library from the path in its environment variable, or else from the loader's search path,
    /// a toolkit folder or a Python wheel. Once it is loaded from any path, cudarc can open it by name.
    ///
    /// # Errors
    /// Explains what is missing and how to install it.
    pub(super) fn open(&self) -> Result<(Library, PathBuf), DeviceError> {
        if let Some(path) = std::env::var_os(self.variable).map(PathBuf::from) {
            let refused = |error| {
                let reason = reason(&error);
                DeviceError::Library(format!("{} names {}: {reason}", self.variable, path.display()))
            };
            return load(&path).map(|library| (library, path.clone())).map_err(refused);
        }
        let newest = newest_usable_version();
        let mut names = platform::system::cuda_library_names(self.stem);
        // Allowed text match: the version in a library's name.
        names.retain(|name| newest >= 13 || !name.contains("13"));
        let folders = FOLDERS.iter().map(PathBuf::from).chain(platform::cuda_wheels::cuda_wheel_folders());
        let in_folders = folders.flat_map(|folder| names.iter().map(move |name| folder.join(name)));
        for path in names.iter().map(PathBuf::from).chain(in_folders) {
            if let Ok(library) = load(&path) {
                return Ok((library, path));
            }
        }
        let (versions, suffix) =
            if newest >= 13 { ("12 or 13", "") } else { ("12, which this driver and GPU need,", "-cu12") };
        Err(DeviceError::Library(format!(
            "{} was not found: install CUDA {versions} or `pip install {}{suffix}`, then set {} to its folder or {} to \
             its file",
            names[0],
            self.wheel,
            platform::system::LIBRARY_PATH,
            self.variable
        )))
    }
}

/// Loads the built-ins from the folder of the NVRTC at `nvrtc`, if they are there.
///
/// NVRTC opens them by name when it compiles, and the library in the wheel for CUDA 13.0 does not search its own folder.
/// The loader finds a library that is already open.
pub(super) fn open_builtins(nvrtc: &Path, major: u32, minor: u32) -> Option<Library> {
    // A bare name came from the loader's search path, where NVRTC looks too.
    let file = Some(nvrtc).filter(|path| path.components().count() > 1)?.canonicalize().ok()?;
    load(&file.with_file_name(format!("libnvrtc-builtins.so.{major}.{minor}"))).ok()
}

/// Returns the newest major version of CUDA whose code runs on this machine. CUDA 13 needs a driver of that version, and
/// has dropped the GPUs before compute capability 7.5.
fn newest_usable_version() -> u32 {
    let has_old_gpu = super::gpus().is_ok_and(|gpus| gpus.iter().any(|gpu| gpu.capability < (7, 5)));
    if has_old_gpu || driver_version().is_some_and(|version| version < 13_000) { 12 } else { 13 }
}

/// Returns the driver's CUDA version, such as 12040 for 12.4.
#[allow(unsafe_code, reason = "an FFI call that matches the CUDA driver API")]
fn driver_version() -> Option<std::ffi::c_int> {
    let (driver, mut version) = (load(platform::system::CUDA_DRIVER.as_ref()).ok()?, 0);
    // SAFETY: the signature matches the driver's header, and the pointer refers to a live local.
    let code = unsafe {
        driver
            .get::<unsafe extern "C" fn(*mut std::ffi::c_int) -> std::ffi::c_int>(b"cuDriverGetVersion")
            .ok()?(&raw mut version)
    };
    (code == 0).then_some(version)
}

#[allow(unsafe_code, reason = "loading a library runs its initialisers")]
fn load(path: &Path) -> Result<Library, libloading::Error> {
    // SAFETY: the initialisers of NVIDIA's libraries are safe to run in any process.
    unsafe { Library::new(path) }
}

/// Returns the dynamic loader's error message.
pub(super) fn reason(error: &libloading::Error) -> String {
    let source = std::error::Error::source(error);
    source.map_or_else(|| error.to_string(), ToString::to_string)
}
