//! `starling worker code`: the site owner's view of delivered code and of its logs.

use super::approval::ApprovalArgs;
use crate::{table, terminal::output};
use ::site::code::{self, RunLog};
use causes::{CommandError, FailureCode};
use owner_console::LocalSite;
use serde_json::json;
use std::path::PathBuf;

/// Manages the code that runs have delivered to the local worker.
#[derive(Debug, clap::Subcommand)]
pub(super) enum CodeCommand {
    /// Lists the code that you have approved, newest first.
    ///
    /// JSON fields (one object per digest): digest, model, runs, received.
    List(ApprovalArgs),
    /// Withdraws the approval of some code, which stops its runs at this site.
    ///
    /// JSON fields: digest, runs (those that are now refused).
    Revoke {
        /// Digest from `worker code list`
        digest: String,
        #[command(flatten)]
        site: ApprovalArgs,
    },
    /// Deletes the installed Python environments that no running code uses.
    ///
    /// The worker installs an environment again when a run needs it.
    ///
    /// JSON fields: removed (the folders).
    Prune(ApprovalArgs),
    /// Shows what delivered code has printed, or releases that log to the run's analysts.
    ///
    /// A log may quote records. It stays at this site until you release it, which is recorded in the disclosure log.
    ///
    /// JSON fields (one object per run): run, id, text, modified, is_budgeted, is_queued.
    Log {
        /// Run ID [default: lists the logs]
        run: Option<String>,
        /// Releases the log that was shown with this ID
        #[arg(long, value_name = "ID", requires = "run")]
        release: Option<String>,
        /// Releases this edited copy instead of the log
        #[arg(long, value_name = "FILE", requires = "run", conflicts_with = "release")]
        release_file: Option<PathBuf>,
        #[command(flatten)]
        site: ApprovalArgs,
    },
}

pub(super) fn main(command: CodeCommand) -> Result<(), CommandError> {
    match command {
        CodeCommand::List(site) => list(&site),
        CodeCommand::Revoke { digest, site } => {
            let runs = code::revoke(&site.load()?, &digest)?;
            if site.json {
                return output::line(json!({"digest": digest, "runs": runs}));
            }
            output::line(format!("revoked the code {digest}, and refused {}", runs.join(", ")))
        }
        CodeCommand::Prune(site) => {
            let removed = code::prune_environments(&site.load()?)?;
            if site.json {
                let folders: Vec<_> = removed.iter().map(|folder| folder.to_string_lossy()).collect();
                return output::line(json!({"removed": folders}));
            }
            output::line(format!("removed {}", table::pluralise(removed.len(), "unused environment")))
        }
        CodeCommand::Log { run: None, site, .. } => list_logs(&site),
        CodeCommand::Log { run: Some(run), release: None, release_file: None, site } => show_log(&site, &run),
        CodeCommand::Log { run: Some(run), release, release_file, site } => {
            let edited = release_file.as_deref().map(output::read_settings).transpose()?;
            code::release_log(&site.load()?, &run, &release.unwrap_or_default(), edited.as_deref())?;
            if site.json {
                return output::line(json!({"run": run, "is_queued": true}));
            }
            output::line(format!("released the log of {run}; the worker sends it when it is connected"))
        }
    }
}

fn list(site: &ApprovalArgs) -> Result<(), CommandError> {
    let approved = code::approved(&site.load()?)?;
    if site.json {
        return approved.iter().try_for_each(|code| output::line(json!(code)));
    }
    if approved.is_empty() {
        return output::line("no code is approved");
    }
    let row = |code: code::ApprovedCode| {
        vec![code.digest, code.model, table::instant(code.received), code.runs.join(", ")]
    };
    let rows: Vec<_> = approved.into_iter().map(row).collect();
    output::line(table::table(&["digest", "model", "received", "approved with"], &rows))
}

fn list_logs(site: &ApprovalArgs) -> Result<(), CommandError> {
    let logs = code::logs(&site.load()?)?;
    if site.json {
        return logs.iter().try_for_each(|log| output::line(json!(log)));
    }
    if logs.is_empty() {
        return output::line("no delivered code has printed anything");
    }
    let row = |log: RunLog| vec![log.run, table::instant(log.modified), log.text.lines().count().to_string()];
    let rows: Vec<_> = logs.into_iter().map(row).collect();
    output::line(table::table(&["run", "last output", "lines"], &rows))
}

fn show_log(site: &ApprovalArgs, run: &str) -> Result<(), CommandError> {
    let log = code::logs(&site.load()?)?.into_iter().find(|log| log.run == run).ok_or_else(|| {
        let problem =
            format!("run `{}` has no log; `starling worker code log` lists the logs", run.escape_debug());
        CommandError::new(FailureCode::NotFound, problem)
    })?;
    if site.json {
        return output::line(json!(log));
    }
    output::line(&log.text)?;
    let budget = if log.is_budgeted { ", and your privacy budget does not cover it" } else { "" };
    output::note(format!(
        "This log may quote records{budget}.\nTo release it: starling worker code log {run} --release {} {}",
        log.id,
        site.flags()
    ));
    Ok(())
}

/// Renders the review of a run's code. Every line of the code is indented, so it cannot imitate this command's output.
pub(super) fn review_text(review: &code::CodeReview) -> String {
    match &review.changes {
        _ if review.is_approved => "You have already approved this code.".to_owned(),
        Ok(changes) => {
            let heading = if changes.previous.is_some() {
                "Changes since the code that you approved last"
            } else {
                "The code"
            };
            format!("{heading}:\n  {}", changes.to_string().trim_end().replace('\n', "\n  "))
        }
        Err(why) => format!("Do not approve this run yet, because its code cannot be shown: {why}"),
    }
}

pub(super) fn review_json(review: &code::CodeReview) -> serde_json::Value {
    json!({
        "digest": review.digest, "is_approved": review.is_approved,
        "changes": review.changes.as_ref().ok(), "error": review.changes.as_ref().err(),
    })
}
