//! A peer's successive runs: the one in its configuration, and those that members propose.
//!
//! `catalogue` stores them, `schedule` chooses the next one, and `execution` takes it from the first meeting to its
//! final model. `start` finds its initial weights, and `held_out` checks that they have not seen the held-out rows.

mod catalogue;
mod execution;
mod held_out;
mod schedule;
mod start;

pub(crate) use catalogue::{KnownRun, RunCatalogue, RunFile, unusable};
pub use catalogue::{is_stored, propose, run_folder, run_id};
pub(crate) use execution::{RunResources, check_run};
pub(crate) use schedule::serve_runs;
pub(crate) use start::RunStart;
pub use start::{continuing, unused_weights_note};
