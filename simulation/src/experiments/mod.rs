//! Research tools built on the simulator: parameter sweeps, comparisons of runs, privacy audits, differentially private
//! statistics, and checks of custom algorithms.
//!
//! This module neither parses arguments nor prints. Functions take option structs and return reports. Progress and warnings
//! reach the caller through callbacks.

pub mod audit;
pub mod by_class;
pub mod compare;
pub mod custom_algorithm;
pub mod fine_tuning;
pub mod memory;
pub mod release;
pub mod run_file;
mod storage;
pub mod sweep;
mod trial_files;

/// Callback that shows a warning or a status message to the user.
pub type Notify = fn(String);
