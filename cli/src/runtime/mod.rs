//! What a long-running process needs: configuration, logging, signals and child processes.

pub(crate) mod config;
pub(crate) mod daemon;
pub(crate) mod lifecycle;
pub(crate) mod log;
pub(crate) mod parent;
pub(crate) mod permissions;
pub(crate) mod process;
pub(crate) mod worker_config;
