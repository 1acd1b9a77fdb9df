//! The project, submitter, description and tags of runs: the flags that set them and filter by them, and `run copy`.

use super::{OutputFileArgs, RunSelector, watch};
use crate::{
    client::{OperatorConnection, request_with_deadline},
    describe, table,
    terminal::{output, summary as result},
};
use causes::CommandError;
use proto::v1::{CopyRunRequest, RunFilter, RunMetadata};
use serde_json::{Value, json};
use spec::{RunSpec, project::relabel};
use std::{
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// Flags that replace keys of the run file.
#[derive(Debug, Default, clap::Args)]
pub(super) struct LabelArgs {
    /// Project of the run, instead of `project` in the run file
    #[arg(long, value_name = "NAME")]
    pub(super) project: Option<String>,
    /// Note for the project's members, instead of `description` in the run file
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// A label for filtering, instead of `tags` in the run file; can be repeated
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
}

impl LabelArgs {
    pub(super) fn from_project(project: Option<String>) -> Self {
        Self { project, ..Self::default() }
    }

    /// Writes the flags into a run file and its parsed form.
    pub(super) fn apply(&self, text: &mut String, spec: &mut RunSpec) -> Result<(), CommandError> {
        let keys = [("project", self.project.as_deref()), ("description", self.description.as_deref())];
        let changed = relabel(text, &keys, &self.tag).map_err(CommandError::usage)?;
        if changed != *text {
            *spec = RunSpec::from_toml(&changed).map_err(CommandError::usage)?;
            *text = changed;
        }
        Ok(())
    }
}

/// Selects the runs that meet all conditions.
#[derive(Debug, clap::Args)]
pub(super) struct FilterArgs {
    /// Lists only the runs of this project
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Lists only the runs of this submitter; `me` is you
    #[arg(long, value_name = "NAME")]
    submitter: Option<String>,
    /// Lists only the runs with this tag; can be repeated
    #[arg(long, value_name = "TAG")]
    tag: Vec<String>,
    /// Lists only the runs in one of these states
    #[arg(long, value_name = "STATE", value_delimiter = ',',
        value_parser = ["waiting", "running", "paused", "finished", "cancelled", "failed", "exhausted"])]
    state: Vec<String>,
    /// Lists only the runs on this data set
    #[arg(long, value_name = "NAME")]
    dataset: Option<String>,
    /// Lists only the runs with this text in their id, description or tags
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Lists only the runs that were submitted in the last N days
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=36_500))]
    days: Option<u64>,
}

impl FilterArgs {
    /// Returns the filter, or `None` if no flag is given.
    pub(super) fn into_filter(self) -> Option<RunFilter> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let since = |days| now.saturating_sub(Duration::from_hours(24 * days)).as_millis() as u64;
        let filter = RunFilter {
            project: self.project.unwrap_or_default(),
            submitter: self.submitter.unwrap_or_default(),
            tags: self.tag,
            states: self.state,
            dataset: self.dataset.unwrap_or_default(),
            text: self.search.unwrap_or_default(),
            since_ms: self.days.map_or(0, since),
        };
        (filter != RunFilter::default()).then_some(filter)
    }
}

/// Adds a run's metadata to its JSON object.
pub(super) fn with_metadata(mut run: Value, metadata: Option<&RunMetadata>) -> Value {
    let Some(RunMetadata { project, submitter, submitter_name, submitted_ms, description, tags, .. }) =
        metadata
    else {
        return run;
    };
    let known = |text: &String| json!(Some(text).filter(|text| !text.is_empty()));
    (run["project"], run["description"], run["tags"]) = (json!(project), json!(description), json!(tags));
    (run["submitter"], run["submitter_name"]) = (known(submitter), known(submitter_name));
    run["submitted_ms"] = json!(Some(submitted_ms).filter(|time| **time > 0));
    run
}

/// The names of [`cells`].
pub(super) const HEADINGS: [&str; 6] =
    ["project", "submitter", "submitted", "tags", "description", "purpose"];

/// Returns a run's metadata as text. What is unknown is empty.
pub(super) fn cells(metadata: &RunMetadata) -> [String; 6] {
    let RunMetadata { project, submitter_name, submitted_ms, description, tags, purpose, .. } =
        metadata.clone();
    let submitted = if submitted_ms == 0 { String::new() } else { table::instant(submitted_ms / 1_000) };
    [project, submitter_name, submitted, tags.join(", "), description, purpose]
}

/// Implements `starling run show`.
pub(super) async fn show(one: &RunSelector) -> Result<(), CommandError> {
    let mut detail = OperatorConnection::connect(&one.remote.target).await?.show(&one.run).await?;
    let (metadata, causes) = (detail.metadata.take(), detail.causes.take());
    if one.remote.json {
        let mut run = with_metadata(describe::detail_json(&detail), metadata.as_ref());
        super::json_causes::add_detailed_causes(&mut run, &causes.unwrap_or_default(), &detail.approvals);
        return output::line(run);
    }
    let summary = result::from_status(causes.as_ref()).unwrap_or_default();
    // The alerts already show this.
    let mut lines = summary.lines(&[causes::Code::SetupMismatch]).into_iter().map(|line| line.to_string());
    if summary.missing_sites().is_some() {
        output::line(format!("{}\n", lines.next().unwrap_or_default()))?;
    }
    output::line(describe::detail_text(&detail))?;
    let rows =
        HEADINGS.into_iter().zip(cells(&metadata.unwrap_or_default())).filter(|(_, cell)| !cell.is_empty());
    let rows: Vec<_> = rows.collect();
    let sections = [table::pairs(&rows), lines.collect::<Vec<_>>().join("\n")];
    sections.iter().filter(|text| !text.is_empty()).try_for_each(|text| output::line(format!("\n{text}")))
}

/// Submits the run file of an existing run again, or writes it to a file for editing.
///
/// The copy starts from the same model as the original, and is not signed.
///
/// JSON fields: the same as `run list`. With --to: run, file.
#[derive(Debug, clap::Args)]
pub(super) struct CopyArgs {
    #[command(flatten)]
    one: RunSelector,
    /// Name of the new run [default: the same]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    labels: LabelArgs,
    /// Writes the run file here instead of submitting it
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
    /// Overwrites the output file if it exists
    #[arg(long, requires = "to")]
    force: bool,
    /// Follows the new run until it ends
    #[arg(long, conflicts_with = "to")]
    watch: bool,
}

pub(super) async fn copy(
    CopyArgs { one, name, labels, to, force, watch }: CopyArgs,
) -> Result<(), CommandError> {
    let file = to.map(|to| OutputFileArgs { to, force });
    file.iter().try_for_each(|file| output::refuse_existing(&file.to, file.force))?;
    let mut operator = OperatorConnection::connect(&one.remote.target).await?;
    let LabelArgs { project, description, tag: tags } = labels;
    let dry_run = file.is_some();
    let mut request = request_with_deadline(CopyRunRequest {
        run: one.run.clone(),
        name,
        project,
        description,
        tags,
        dry_run,
    });
    request.set_timeout(crate::client::MODEL_WRITE_TIMEOUT);
    let reply = operator.client.copy_run(request).await;
    let copy = operator.project_reply(reply)?;
    if let Some(OutputFileArgs { to, force }) = file {
        output::write_file(&to, force, &[copy.spec.as_bytes()])?;
        if copy.needs_weights {
            output::note("note: the original started from given weights, so submit the file with --weights");
        } else if !copy.origin.is_empty() {
            output::note(format!("note: the original was submitted with --from {}", copy.origin));
        }
        let text = format!("{}: the run file of {}", to.display(), one.run);
        return output::line(if one.remote.json {
            json!({ "run": one.run, "file": to }).to_string()
        } else {
            text
        });
    }
    let run = copy.run.unwrap_or_default();
    run.notes.iter().for_each(|note| output::note(format!("note: {note}")));
    let text = format!("submitted {}: a copy of {}", run.id, one.run);
    output::line(if one.remote.json { describe::run_json(&run).to_string() } else { text })?;
    if watch { watch::watch(&run.id, 0, &one.remote, result::StrictArgs::default()).await } else { Ok(()) }
}
