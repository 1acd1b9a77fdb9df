//! Compiles CUDA C++ to machine code at run time with NVRTC.
//!
//! This binding replaces cudarc's for two reasons. Its loader panics if the library is missing, and it only
//! produces PTX. A driver rejects PTX from a newer compiler, but accepts machine code from the same major
//! version.

use super::{
    device::DeviceError,
    library::{NVRTC, open_builtins},
};
use libloading::Library;
use std::{
    ffi::{CString, c_char, c_int, c_void},
    path::PathBuf,
    ptr::{null, null_mut},
};

/// A file of kernels, compiled as one module.
#[derive(Debug, Clone, Copy)]
pub struct KernelSource {
    /// The file's name.
    pub name: &'static str,
    /// CUDA C++ source, which must not `#include` any file.
    pub text: &'static str,
}

#[cfg(test)]
impl KernelSource {
    // Allowed text match: CUDA source code.
    /// Iterates over the kernel names, which follow `extern "C" __global__ void ` and any launch bounds.
    pub(super) fn kernels(&self) -> impl Iterator<Item = &'static str> {
        self.text.split("extern \"C\" __global__ void ").skip(1).map(|rest| {
            let bounds = rest.strip_prefix("__launch_bounds__(").and_then(|rest| rest.split_once(')'));
            let rest = bounds.map_or(rest, |(_, rest)| rest);
            rest.split('(').next().unwrap_or_default().trim()
        })
    }
}

/// Compiler options for all kernels. Multiplications and additions are rounded separately, as on the CPU. A
/// kernel that needs them fused calls `fmaf`.
pub(super) const OPTIONS: [&str; 2] = ["--std=c++17", "--fmad=false"];

/// A kernel that does nothing, with which a compiler and a GPU are tested.
pub(super) const TEST_KERNEL: KernelSource =
    KernelSource { name: "test.cu", text: "extern \"C\" __global__ void test_launch() {}" };

/// The loaded NVRTC library.
#[derive(Debug)]
pub struct KernelCompiler {
    library: Library,
    path: PathBuf,
    version: (u32, u32),
    _builtins: Option<Library>,
}

type Program = *mut c_void;
type Size = unsafe extern "C" fn(Program, *mut usize) -> c_int;
type Text = unsafe extern "C" fn(Program, *mut c_char) -> c_int;

#[allow(unsafe_code, reason = "FFI calls that match nvrtc.h of CUDA 12 and 13")]
impl KernelCompiler {
    /// Loads the library.
    ///
    /// # Errors
    /// Explains why it is unusable and what to install.
    pub fn open() -> Result<Self, DeviceError> {
        let (library, path) = NVRTC.open()?;
        let mut major = 0;
        let mut minor = 0;
        // SAFETY: the signature of nvrtc.h; both pointers are to live integers.
        let code = unsafe {
            let version: libloading::Symbol<'_, unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int> =
                library
                    .get(b"nvrtcVersion")
                    .map_err(|_| DeviceError::Library(format!("{} is not NVRTC", path.display())))?;
            version(&raw mut major, &raw mut minor)
        };
        if code != 0 || major < 12 {
            let found = format!("{} is NVRTC {major}.{minor}; expected 12 or newer", path.display());
            return Err(DeviceError::Library(found));
        }
        let (major, minor) = (major.unsigned_abs(), minor.unsigned_abs());
        Ok(Self { _builtins: open_builtins(&path, major, minor), library, path, version: (major, minor) })
    }

    /// Path at which the library was found.
    pub fn path(&self) -> &std::path::Path {
        &self.path
    }

    /// Returns NVRTC's major and minor version.
    pub fn version(&self) -> (u32, u32) {
        self.version
    }

    /// Compiles `source` to machine code (cubin) for compute capability `major.minor`.
    ///
    /// # Errors
    /// The compiler's log, or that this version of NVRTC does not know the GPU.
    pub fn compile(&self, source: &KernelSource, major: u32, minor: u32) -> Result<Vec<u8>, DeviceError> {
        let architecture = format!("--gpu-architecture=sm_{major}{minor}");
        let options = [OPTIONS.as_slice(), &[&architecture]].concat();
        let options: Vec<CString> = options.into_iter().map(text).collect::<Result<_, _>>()?;
        let pointers: Vec<*const c_char> = options.iter().map(|option| option.as_ptr()).collect();
        let program = self.program(source)?;
        // SAFETY: the signature matches nvrtc.h. The options are null-terminated and outlive the call.
        let code = unsafe {
            type Compile = unsafe extern "C" fn(Program, c_int, *const *const c_char) -> c_int;
            self.get::<Compile>(b"nvrtcCompileProgram")?(
                program.program,
                pointers.len() as c_int,
                pointers.as_ptr(),
            )
        };
        if code == 0 {
            return self.read(&program, b"nvrtcGetCUBINSize", b"nvrtcGetCUBIN");
        }
        self.check_capability(major, minor)?;
        let log = self.read(&program, b"nvrtcGetProgramLogSize", b"nvrtcGetProgramLog")?;
        let log = String::from_utf8_lossy(&log);
        let log = log.trim_end_matches('\0');
        Err(DeviceError::Compiler(format!("{} for sm_{major}{minor}: error {code}\n{log}", source.name)))
    }

    /// Explains a failed compilation for a GPU that is newer or older than this NVRTC supports.
    fn check_capability(&self, major: u32, minor: u32) -> Result<(), DeviceError> {
        let (known, wanted) = (self.capabilities().unwrap_or_default(), i64::from(10 * major + minor));
        let Some(oldest) = known.iter().min().map(|oldest| i64::from(*oldest)) else { return Ok(()) };
        if known.iter().any(|capability| i64::from(*capability) == wanted) {
            return Ok(());
        }
        let (age, install) = if wanted < oldest {
            ("new", format!("`pip install {}-cu12`", NVRTC.wheel))
        } else {
            ("old", format!("a newer CUDA toolkit or PyTorch, or `pip install --upgrade {}`", NVRTC.wheel))
        };
        Err(DeviceError::Library(format!(
            "NVRTC {}.{} ({}) is too {age} for a GPU of compute capability {major}.{minor}; get another from \
             {install}, and set {} to its file",
            self.version.0,
            self.version.1,
            self.path.display(),
            NVRTC.variable
        )))
    }

    /// Returns the compute capabilities that this NVRTC supports, times ten.
    fn capabilities(&self) -> Option<Vec<c_int>> {
        type Numbers = unsafe extern "C" fn(*mut c_int) -> c_int;
        let mut count = 0;
        // SAFETY: as in nvrtc.h; the list has the length that NVRTC itself gave.
        unsafe {
            (self.get::<Numbers>(b"nvrtcGetNumSupportedArchs").ok()?(&raw mut count) == 0).then_some(())?;
            let mut all = vec![0; usize::try_from(count).ok()?];
            (self.get::<Numbers>(b"nvrtcGetSupportedArchs").ok()?(all.as_mut_ptr()) == 0).then_some(all)
        }
    }

    fn program(&self, source: &KernelSource) -> Result<ProgramHandle<'_>, DeviceError> {
        type Create = unsafe extern "C" fn(
            *mut Program,
            *const c_char,
            *const c_char,
            c_int,
            *const *const c_char,
            *const *const c_char,
        ) -> c_int;
        let body = text(source.text)?;
        let name = text(source.name)?;
        let mut program: Program = null_mut();
        // SAFETY: as in nvrtc.h; the strings live as long as the program, which may refer to them; no headers
        // are given.
        let code = unsafe {
            let create = self.get::<Create>(b"nvrtcCreateProgram")?;
            create(&raw mut program, body.as_ptr(), name.as_ptr(), 0, null(), null())
        };
        if code != 0 {
            return Err(DeviceError::Compiler(format!("NVRTC: error {code}")));
        }
        Ok(ProgramHandle { compiler: self, program, _strings: [body, name] })
    }

    fn read(&self, program: &ProgramHandle<'_>, size: &[u8], bytes: &[u8]) -> Result<Vec<u8>, DeviceError> {
        let mut length = 0;
        // SAFETY: as in nvrtc.h; the buffer has the size that NVRTC itself gave.
        unsafe {
            let code = self.get::<Size>(size)?(program.program, &raw mut length);
            let mut buffer = vec![0u8; length];
            let code = code | self.get::<Text>(bytes)?(program.program, buffer.as_mut_ptr().cast());
            if code == 0 { Ok(buffer) } else { Err(DeviceError::Compiler(format!("NVRTC: error {code}"))) }
        }
    }

    /// # Safety
    /// `F` must be the function's type.
    unsafe fn get<F>(&self, name: &[u8]) -> Result<libloading::Symbol<'_, F>, DeviceError> {
        // SAFETY: the caller guarantees that `F` is the symbol's type.
        unsafe { self.library.get(name) }
            .map_err(|error| DeviceError::Library(format!("NVRTC is too old: {error}")))
    }
}

/// An NVRTC program handle, which is destroyed on drop.
struct ProgramHandle<'a> {
    compiler: &'a KernelCompiler,
    program: Program,
    /// The source and its name, which the program may refer to.
    _strings: [CString; 2],
}

#[allow(unsafe_code, reason = "FFI call to NVRTC")]
impl Drop for ProgramHandle<'_> {
    fn drop(&mut self) {
        type Destroy = unsafe extern "C" fn(*mut Program) -> c_int;
        // SAFETY: as in nvrtc.h; the program is destroyed once.
        unsafe {
            if let Ok(destroy) = self.compiler.get::<Destroy>(b"nvrtcDestroyProgram") {
                destroy(&raw mut self.program);
            }
        }
    }
}

fn text(text: &str) -> Result<CString, DeviceError> {
    CString::new(text)
        .map_err(|_| DeviceError::Compiler("a kernel source or compiler option contains a NUL byte".into()))
}

#[cfg(test)]
mod tests;
