//! All code that depends on the operating system: Linux, macOS or Windows.
//!
//! Each function has the same contract everywhere, or its documentation names the difference. A repository check
//! forbids operating-system interfaces in the other crates. `docs/reference/platforms.md` lists what users notice.

pub mod access;
pub mod allocator;
pub mod channel;
pub mod confinement;
pub mod cuda_wheels;
pub mod files;
pub mod fs;
pub mod process;
#[cfg(feature = "daemon")]
pub mod service;
#[cfg(feature = "daemon")]
pub mod shutdown;
pub mod sync;
pub mod system;
#[cfg(windows)]
mod win32;
