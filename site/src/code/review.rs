//! The owner's review of delivered code.
//!
//! Code is approved while the owner's approval of any run or check with its digest stands. There is no second record that
//! could disagree with those decisions.

use super::{CodeError, data_paths, store};
use crate::{
    Config,
    config::policy::code::{AcceptanceRule, AcceptedCode, CodePolicy},
    consent,
};
use serde::Serialize;
use spec::RunSpec;

/// What the owner needs to decide on a run's code.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CodeReview {
    /// The digest in the run file.
    pub digest: String,
    /// Whether the owner has already approved or listed this digest.
    pub is_approved: bool,
    /// The difference from the code that was approved last, or why the code cannot be shown.
    pub changes: Result<bundle::Review, String>,
}

/// Code that the owner has approved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ApprovedCode {
    /// Its digest.
    pub digest: String,
    /// The model's name in the newest of `runs`.
    pub model: String,
    /// The runs and checks with which it was approved, newest first.
    pub runs: Vec<String>,
    /// Time at which the newest of them arrived, in Unix seconds.
    pub received: u64,
}

/// Lists the approved code, newest first.
pub fn approved(config: &Config) -> Result<Vec<ApprovedCode>, CodeError> {
    let mut all: Vec<ApprovedCode> = Vec::new();
    for (run, spec, received) in consent::approved_runs(config)? {
        let (Some(digest), Some(model)) = (spec::code::digest(&spec), spec.external()) else { continue };
        match all.iter_mut().find(|code| code.digest == digest) {
            Some(code) => code.runs.push(run),
            None => all.push(ApprovedCode {
                digest: digest.to_owned(),
                model: model.name.clone(),
                runs: vec![run],
                received,
            }),
        }
    }
    Ok(all)
}

/// Withdraws the approval of some code by refusing the runs with which it was approved. Returns those runs.
pub fn revoke(config: &Config, digest: &str) -> Result<Vec<String>, CodeError> {
    let all = approved(config)?;
    let near = spec::nearest::suggestion(digest, all.iter().map(|code| code.digest.as_str()));
    let code = all.into_iter().find(|code| code.digest == digest).ok_or_else(|| {
        CodeError::NotFound(format!(
            "no approved code has the digest `{}`{near}; see `starling worker code list`",
            digest.escape_debug()
        ))
    })?;
    for run in &code.runs {
        consent::refuse(config, run).map_err(|error| match error {
            consent::ReviewError::Store(error) => CodeError::Approvals(error),
            other => CodeError::Invalid(other.to_string()),
        })?;
    }
    Ok(code.runs)
}

/// Returns the review of a run's code, or `None` if the run delivers none.
pub fn review(config: &Config, spec: &RunSpec) -> Option<CodeReview> {
    let digest = spec::code::digest(spec)?;
    let mut others = approved(config).unwrap_or_default();
    let is_listed = CodePolicy::from_config(config).is_some_and(
        |policy| matches!(policy.access.accept, AcceptedCode::Digests(listed) if listed.iter().any(|known| known == digest)),
    );
    let position = others.iter().position(|code| code.digest == digest);
    // Approved code is compared with its own predecessor. Code for the same model comes first.
    others.drain(..position.map_or(0, |position| position + 1));
    others.sort_by_key(|code| spec.external().is_none_or(|model| model.name != code.model));
    let previous = others.iter().find_map(|code| store::load(config, &code.digest).ok());
    let changes = store::load(config, digest).map(|bundle| bundle.review(previous.as_ref()));
    Some(CodeReview { digest: digest.to_owned(), is_approved: is_listed || position.is_some(), changes })
}

/// Returns whether a run's code may not run until the owner approves it. Unreadable approvals count as absent.
pub(crate) fn needs_review(config: &Config, spec: &RunSpec) -> bool {
    let Some(digest) = spec::code::digest(spec) else { return false };
    match CodePolicy::from_config(config).map(|policy| policy.access.accept) {
        Some(AcceptedCode::Digests(listed)) => !listed.iter().any(|known| known == digest),
        // The code clips each record's gradient, so a budget holds only if the owner has read it.
        Some(AcceptedCode::Rule(AcceptanceRule::Signed)) if config.budgeted_ledger(spec).is_none() => false,
        _ => !approved(config).is_ok_and(|all| all.iter().any(|code| code.digest == digest)),
    }
}

/// States what a run's code can reach, for the approval text.
pub(crate) fn describe_access(config: &Config, spec: &RunSpec) -> String {
    let paths: Vec<_> = data_paths(config, spec).iter().map(|path| path.display().to_string()).collect();
    let place = if paths.is_empty() {
        "which is not granted".to_owned()
    } else {
        format!("in {}", paths.join(" and "))
    };
    format!(
        "Every file, row and column of {:?}, {place}. The code runs in a sandbox without a network, and cannot see this \
         worker's keys or ledgers. Approving this run also approves its code, with any options and any data in \
         `policy.code.data`.",
        spec.data.name
    )
}

/// States what confinement does not prevent, for the approval text.
pub(crate) fn describe_risk(spec: &RunSpec) -> Vec<String> {
    if spec::code::digest(spec).is_none() {
        return Vec::new();
    }
    vec![
        "Whatever the code chooses to put into its results. Confined code can still encode records in its updates, metrics, \
         failures or timing. Minimum counts and per-record privacy hold only if the code is honest, so read it."
            .to_owned(),
    ]
}
