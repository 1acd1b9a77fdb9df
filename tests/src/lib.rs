//! The harness for end-to-end tests. It runs a coordinator and workers in the test process over real sockets,
//! and provides a scripted worker that can violate the protocol. [`schedules`] runs the same state machines
//! on a virtual clock and network, where hundreds of runs with faults take seconds.
//!
//! Each test owns its resources, which are released when it ends. Helpers panic on anything unexpected, which
//! fails the test.

// Cargo.toml explains why this is a dependency.
use proptest as _;
use std::path::Path;
use tempfile::TempDir;

pub mod decoders;
pub mod federation;
pub mod honest_peer;
pub mod http;
pub mod model_host;
pub mod operator;
pub mod peer_client;
pub mod relay;
pub mod schedules;
pub mod scripted_worker;
pub mod stub_trainers;

/// Creates a temporary directory, in memory if possible. Use it for tests that would otherwise spend most of
/// their time waiting for the disk.
pub fn memory_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.or_else(|_| tempfile::tempdir()).expect("a temporary folder")
}
