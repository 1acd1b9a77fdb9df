//! A peer's successive runs: the one in its configuration, and those that members propose.
//!
//! `catalogue` stores them, `schedule` chooses the next one, and `execution` takes it from the first meeting to its
//! final model.

mod catalogue;
mod execution;
mod schedule;

pub(super) use catalogue::{KnownRun, RunCatalogue, RunFile, unusable};
pub use catalogue::{is_stored, propose, run_folder, run_id};
pub(super) use execution::{RunResources, check_run};
pub(super) use schedule::serve_runs;
