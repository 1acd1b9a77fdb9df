//! Code that a run delivers: the owner's policy, its review, its confinement and its logs.
//!
//! * `policy`: `[policy.code]`, and the runs that it admits.
//! * `store`: the archives in the state directory.
//! * `review`: what the owner sees and has approved.
//! * `process`: the confined process, which is created only for an admitted job.
//! * `logs`: the output of that process, which stays at the site until the owner releases it.

mod logs;
mod policy;
mod process;
mod review;
mod store;

pub use logs::{RunLog, logs, release_log};
pub(crate) use logs::{queued_logs, unqueue_log};
pub use policy::readable_data;
pub(crate) use policy::{check_run, data_paths};
pub use policy::{describe_exposure, hide_from_code};
pub use process::CodeRunner;
pub use process::run_launcher_if_requested;
pub use process::{explain_confinement, prune_environments};
pub use review::{ApprovedCode, CodeReview, approved, review, revoke};
pub(crate) use review::{describe_access, describe_risk, needs_review};
pub use store::receive;

use crate::{Config, consent::StoreError};
use causes::{CommandError, FailureCode};
use std::path::PathBuf;

/// Error in one of the owner's commands.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodeError {
    /// There is no such code or log.
    #[error("{0}")]
    NotFound(String),
    /// The request cannot be carried out as it was given.
    #[error("{0}")]
    Invalid(String),
    /// The approvals cannot be read or written.
    #[error(transparent)]
    Approvals(#[from] StoreError),
    /// A file in the state directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    #[non_exhaustive]
    File {
        /// The file or folder.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

/// Returns a folder below `code` in the state directory.
fn folder(config: &Config, name: &str) -> PathBuf {
    config.state_dir.join("code").join(name)
}

/// Returns where a run's delivered code looks for the final model, if that code has been started.
pub(crate) fn final_model_path(config: &Config, run: &str) -> Option<PathBuf> {
    let scratch = folder(config, "scratch").join(run);
    scratch.is_dir().then(|| scratch.join("final-model.safetensors"))
}

/// Lists the files in a folder, newest first. A missing folder is empty.
fn newest_first(folder: &std::path::Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        folder.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    files.sort_by_cached_key(|file| {
        std::cmp::Reverse(file.metadata().and_then(|metadata| metadata.modified()).ok())
    });
    files
}

impl From<CodeError> for CommandError {
    fn from(error: CodeError) -> Self {
        let code = match error {
            CodeError::NotFound(_) => FailureCode::NotFound,
            CodeError::Invalid(_) => FailureCode::Usage,
            _ => FailureCode::Data,
        };
        Self::new(code, error)
    }
}
