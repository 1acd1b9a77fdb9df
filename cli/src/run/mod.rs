//! `starling run`: submits, watches and controls runs, and exports their results.

mod check;
mod code;
mod delete;
mod evaluation_only;
pub(crate) mod export;
mod follow;
mod forget;
mod html_report;
mod json_causes;
mod metadata;
mod report;
pub(crate) mod signature_terms;
pub(crate) mod signing;
mod status;
mod submit;
mod upload;
mod watch;

pub(crate) use export::{ExportSelection, export};
pub(crate) use follow::{RunNotice, follow, run_outcome};

pub(crate) use code::pack_unlocked;

use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    models::pretrained::{ConversionArgs, Format},
    plot,
    runtime::lifecycle,
    terminal::{
        output,
        summary::{self as result, StrictArgs},
    },
};
use causes::CommandError;
use clap::Subcommand;
use proto::{analysis::ALGORITHM, v1::RunCommand};
use spec::RunSpec;
use std::path::PathBuf;
use summary::ResultSummary;

/// Submits, watches and controls runs.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    #[command(subcommand)]
    what: RunSubcommand,
}

/// Common arguments of commands about one run.
#[derive(Debug, clap::Args)]
struct RunSelector {
    /// Run ID, or the run's name if it is unique
    #[arg(value_name = "ID")]
    run: String,
    #[command(flatten)]
    remote: RemoteArgs,
}

/// Common arguments of commands that write a file.
#[derive(Debug, clap::Args)]
struct OutputFileArgs {
    /// Output file
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
}

/// Where `run export` writes.
#[derive(Debug, clap::Args)]
struct ExportOutputArgs {
    /// Output file
    #[arg(long, value_name = "FILE", required_unless_present_any = ["peft", "merged", "gguf"])]
    to: Option<PathBuf>,
    /// Writes a pretrained model as a PEFT adapter in this folder
    #[arg(long, value_name = "DIR")]
    peft: Option<PathBuf>,
    /// Writes a pretrained model with merged weights in this folder, for transformers
    #[arg(long, value_name = "DIR", conflicts_with = "peft")]
    merged: Option<PathBuf>,
    /// Writes a Llama or Qwen model with merged weights to this file, for llama.cpp
    #[arg(long, value_name = "FILE", conflicts_with_all = ["peft", "merged"])]
    gguf: Option<PathBuf>,
    #[command(flatten)]
    conversion: ConversionArgs,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
}

impl ExportOutputArgs {
    fn converted(&self) -> Option<(Format, &PathBuf)> {
        let all = [(Format::Peft, &self.peft), (Format::Merged, &self.merged), (Format::Gguf, &self.gguf)];
        all.into_iter().find_map(|(format, path)| Some((format, path.as_ref()?)))
    }
}

#[derive(Debug, Subcommand)]
enum RunSubcommand {
    Check(check::CheckArgs),
    /// Validates a run file and submits it to the coordinator.
    ///
    /// JSON fields: the same as `run list`. With --watch, events follow as in `run watch`.
    Submit(Box<submit::SubmitArgs>),
    Code(code::CodeArgs),
    Copy(metadata::CopyArgs),
    /// Signs an existing run.
    ///
    /// Use this for an unsigned run, an expired signature, a retrained run, or a finished run before `run extend`.
    ///
    /// JSON fields: the same as `run list`.
    Sign {
        #[command(flatten)]
        one: RunSelector,
        #[command(flatten)]
        args: signing::SignArgs,
    },
    /// Creates or shows a key that signs run files
    #[command(subcommand)]
    Key(signing::KeyCommand),
    /// Lists the runs in order of submission, and the alerts of those that are active.
    ///
    /// JSON fields (one object per run): id, name, state, committed, rounds, algorithm, model, data, reason,
    /// model_digest, best. This command adds project, submitter, submitter_name, submitted_ms, description, tags,
    /// cause (code, arguments), summary, and alerts, each with kind, worker, detail, remedy, other_run and possibly a cause.
    List {
        #[command(flatten)]
        filter: metadata::FilterArgs,
        /// Shows each run's project, submitter, time, tags, description and purpose
        #[arg(long)]
        long: bool,
        #[command(flatten)]
        page: crate::terminal::listing::PageArgs,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Shows the details of a run.
    ///
    /// For a long run, the text lists about twelve evaluated rounds, including the best.
    ///
    /// JSON fields: those of `run list`, plus spec, metrics, cohort, rejections, approvals, declines (worker, round,
    /// reason, detail, cause), notes (text, cause).
    Show(RunSelector),
    /// Streams a run's events from the beginning until the run ends.
    ///
    /// For a run of more than ten rounds, the text has the metrics of about ten, and leaves out repeated events.
    ///
    /// JSON fields (one object per event): sequence, time_ms, event, and the fields of that event. The last one has the
    /// run's summary. A finished
    /// analysis adds one object: event ("result"), run, report, summary.
    Watch {
        #[command(flatten)]
        one: RunSelector,
        /// Sequence number of the first event to show
        #[arg(long, value_name = "SEQUENCE", default_value_t = 0)]
        from: u64,
        #[command(flatten)]
        strict: StrictArgs,
    },
    /// Pauses a run once its current state is saved.
    ///
    /// JSON fields: the same as `run list`.
    Pause(RunSelector),
    /// Resumes a paused run, or a failed run from its last committed round.
    ///
    /// JSON fields: the same as `run list`.
    Resume {
        #[command(flatten)]
        one: RunSelector,
        /// Resets all workers' client state; use this after a worker has lost its state or a backup was
        /// restored
        #[arg(long)]
        reset_client_state: bool,
    },
    /// Cancels a run permanently.
    ///
    /// JSON fields: the same as `run list`.
    Cancel(RunSelector),
    /// Deletes a run that has ended, with its models, events and metrics.
    ///
    /// This cannot be undone, so export the model first. The privacy ledgers and the audit log keep their entries.
    ///
    /// JSON fields: run, rounds, freed_bytes.
    Delete(RunSelector),
    /// Adds rounds to a finished run, which continues with its model and state.
    ///
    /// JSON fields: the same as `run list`.
    Extend {
        #[command(flatten)]
        one: RunSelector,
        /// Number of additional rounds
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        rounds: u64,
    },
    /// Unlearns a worker by retraining the run without it.
    ///
    /// Retraining starts from the latest checkpoint before the worker's first accepted update.
    ///
    /// JSON fields: run, worker, first_counted, last_counted, from_round, rounds, others, workers, absent,
    /// deleted, remains, promised_epsilon, epsilon, replacement (as in `run list`). With --watch, events
    /// follow as in `run watch`.
    #[command(name = "unlearn", visible_alias = "forget")]
    Forget(forget::ForgetArgs),
    /// Exports a run's model as safetensors, with PyTorch tensor names.
    ///
    /// It is the model of the best round if the run has `evaluation.best`, and otherwise that of the last round.
    ///
    /// For an analysis, exports its result as CSV, JSON or SVG, as the extension of --to specifies. With the
    /// extension .onnx, a model of a table is exported to ONNX, including its preprocessing.
    ///
    /// JSON fields: run, round, digest, parameters, average, best, untrained (personal tensors that only the
    /// sites train), file, summary. For an analysis: run, analysis, file, summary.
    Export {
        #[command(flatten)]
        one: RunSelector,
        /// Exports a weight average instead: ema or swa (requires [average] in the run file)
        #[arg(long, value_name = "NAME")]
        average: Option<String>,
        /// Exports the best round's model, and fails if there is none
        #[arg(long, conflicts_with = "average")]
        best: bool,
        /// Exports the last round's model instead of the best
        #[arg(long, conflicts_with_all = ["average", "best"])]
        last: bool,
        #[command(flatten)]
        output: ExportOutputArgs,
        #[command(flatten)]
        report: report::ReportArgs,
        #[command(flatten)]
        strict: StrictArgs,
    },
    Report(html_report::HtmlReportArgs),
    /// Plots accuracy and loss by round as SVG.
    ///
    /// JSON fields: run, rounds, file.
    Plot {
        #[command(flatten)]
        one: RunSelector,
        #[command(flatten)]
        output: OutputFileArgs,
    },
}

/// Runs the selected `starling run` subcommand.
pub(crate) fn main(args: RunArgs) -> Result<(), CommandError> {
    lifecycle::runtime()?.block_on(run_subcommand(args.what))
}

async fn run_subcommand(what: RunSubcommand) -> Result<(), CommandError> {
    match what {
        RunSubcommand::Check(args) => check::main(&args).await,
        RunSubcommand::Submit(args) => submit::main(&args).await,
        RunSubcommand::Code(args) => code::show(&args).await,
        RunSubcommand::Sign { one, args } => signing::sign(&one.run, &args, &one.remote).await,
        RunSubcommand::Key(command) => signing::key(&command),
        RunSubcommand::Copy(args) => metadata::copy(args).await,
        RunSubcommand::List { filter, long, page, remote } => {
            status::list(&page.into(), filter.into_filter(), long, &remote).await
        }
        RunSubcommand::Show(one) => metadata::show(&one).await,
        RunSubcommand::Watch { one, from, strict } => watch::watch(&one.run, from, &one.remote, strict).await,
        RunSubcommand::Pause(one) => control(&one, RunCommand::Pause).await,
        RunSubcommand::Resume { one, reset_client_state } => {
            let command = if reset_client_state { RunCommand::ResumeAnew } else { RunCommand::Resume };
            control(&one, command).await
        }
        RunSubcommand::Cancel(one) => control(&one, RunCommand::Cancel).await,
        RunSubcommand::Delete(one) => delete::delete(&one.run, &one.remote).await,
        RunSubcommand::Extend { one, rounds } => extend(&one, rounds).await,
        RunSubcommand::Forget(args) => forget::forget(&args).await,
        RunSubcommand::Export { one, average, best, last, output, report, strict } => {
            let wanted =
                ExportSelection { run: &one.run, average: average.as_deref(), best, last, report: false };
            strict.check(save(&one, wanted, &output, &report).await?.as_ref())
        }
        RunSubcommand::Report(args) => html_report::write(args).await,
        RunSubcommand::Plot { one, output } => draw(&one, &output).await,
    }
}

/// Keeps the schema and the held-out rows that initial weights were trained with, so that their inputs keep their meaning.
fn adopt_schema_of_weights(
    text: &mut String,
    spec: &mut RunSpec,
    file: &std::path::Path,
    schema: Option<spec::schema::Schema>,
) -> Result<(), CommandError> {
    let trained = proto::model_file::stored_split(file);
    let rule = spec::held_out::inherited_rule(spec, schema.as_ref(), trained);
    if rule != spec.data.held_out {
        spec.data.held_out = rule;
        *text = toml::to_string(spec).map_err(CommandError::internal)?;
    }
    let Some(trained) = schema.filter(|_| spec.external().is_none()) else { return Ok(()) };
    let warn = |warning: Option<String>| {
        if let Some(warning) = &warning {
            output::note(format!("warning: {}", spec::escape_control_characters(warning)));
        }
    };
    let cohort = proto::model_file::stored_cohort(file);
    warn(cohort.and_then(|cohort| spec::schema::continuation::derivation_warning(&cohort, &trained, spec)));
    if let Some(own) = spec::survey::final_schema(spec) {
        warn(spec::schema::continuation::check_continuation(&trained, own).map_err(CommandError::usage)?);
    } else {
        spec.data.schema = Some(trained);
        *text = toml::to_string(spec).map_err(CommandError::internal)?;
    }
    Ok(())
}

async fn control(one: &RunSelector, command: RunCommand) -> Result<(), CommandError> {
    let run = OperatorConnection::connect(&one.remote.target).await?.control(&one.run, command).await?;
    if one.remote.json {
        return output::line(describe::run_json(&run));
    }
    output::line(format!("{}: {}", run.id, describe::state(run.state)))
}

async fn extend(one: &RunSelector, rounds: u64) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&one.remote.target).await?;
    let run = operator.extend(&one.run, rounds).await?;
    if one.remote.json {
        return output::line(describe::run_json(&run));
    }
    output::line(format!(
        "{}: {}, {} in all",
        run.id,
        crate::table::pluralise(rounds as usize, "more round"),
        run.rounds
    ))?;
    let spec = RunSpec::from_json(&operator.show(&run.id).await?.spec).map_err(CommandError::internal)?;
    rate_note(&spec, rounds).map_or(Ok(()), output::line)
}

/// Returns a note if extending the run changes its learning rate schedule.
fn rate_note(spec: &RunSpec, more: u64) -> Option<String> {
    let next = spec.rounds.saturating_sub(more);
    let before = RunSpec { rounds: next, ..spec.clone() };
    let last = next.saturating_sub(1);
    (before.lr(last) != spec.lr(last)).then(|| {
        format!(
            "the learning rate's schedule now ends after round {}: it was {} in round {last} and is {} in round {next}",
            spec.rounds - 1,
            before.lr(last),
            spec.lr(next)
        )
    })
}

/// Exports a model or a report, and returns the run's summary.
async fn save(
    one: &RunSelector,
    wanted: ExportSelection<'_>,
    to: &ExportOutputArgs,
    report: &report::ReportArgs,
) -> Result<Option<ResultSummary>, CommandError> {
    to.to.iter().try_for_each(|file| output::refuse_existing(file, to.force))?;
    let converted = to.converted();
    to.conversion.check(converted, to.force)?;
    let mut operator = OperatorConnection::connect(&one.remote.target).await?;
    let detail = operator.show(&one.run).await?;
    let summary = result::from_status(detail.causes.as_ref());
    if report.is_used() || detail.summary.is_some_and(|run| run.algorithm == ALGORITHM) {
        result::print_warnings(summary.as_ref());
        let is_plain = wanted.average.is_none() && !wanted.best && !wanted.last && converted.is_none();
        let file = to.to.as_ref().filter(|_| is_plain).ok_or_else(|| {
            CommandError::usage("an analysis has one result; leave `--average`, `--best`, `--last`, `--peft`, `--merged` and `--gguf` out, and export trees or a regression with `--model --to model.json`")
        })?;
        report::export(&mut operator, one, report, file, to.force, summary.as_ref()).await?;
        return Ok(summary);
    }
    let scratch;
    let file = if let Some(file) = &to.to {
        file.clone()
    } else {
        scratch = tempfile::tempdir().map_err(CommandError::internal)?;
        scratch.path().join("model.safetensors")
    };
    output::warn_unless_safetensors(&file);
    let notes = summary.as_ref().map_or_default(ResultSummary::model_metadata);
    let exported = export(&mut operator, wanted, &file, to.force, &notes).await?;
    let summary = summary.map(|summary| {
        let is_result = wanted.average.is_none()
            && !summary.lacks_best_round()
            && summary.round.is_none_or(|round| Some(round) == exported.round);
        if is_result { summary } else { summary.for_other_model() }
    });
    result::print_warnings(summary.as_ref());
    let mut evaluations = detail
        .metrics
        .iter()
        .filter_map(|line| proto::event::read_summary(&serde_json::from_str(line).ok()?));
    if exported.best.is_some() && evaluations.any(|evaluation| evaluation.noised) {
        output::note(
            "note: the best round was chosen by a noised metric, so its value is optimistic; `starling run report` shows the noise",
        );
    }
    if let Some((format, out)) = converted {
        to.conversion.write(&file, format, out)?;
    }
    let written = to.to.as_ref().or(converted.map(|(_, out)| out)).unwrap_or(&file);
    let mut object = exported.json(written);
    object["summary"] = serde_json::json!(summary);
    output::line(if one.remote.json { object.to_string() } else { exported.text(written) })?;
    Ok(summary)
}

async fn draw(one: &RunSelector, to: &OutputFileArgs) -> Result<(), CommandError> {
    output::refuse_existing(&to.to, to.force)?;
    let detail = OperatorConnection::connect(&one.remote.target).await?.show(&one.run).await?;
    let metrics = describe::parse_metrics(&detail.metrics);
    let id = detail.summary.unwrap_or_default().id;
    output::write_file(&to.to, to.force, &[plot::svg(&id, &metrics)?.as_bytes()])?;
    if one.remote.json {
        return output::line(serde_json::json!({"run": id, "rounds": metrics.len(), "file": to.to}));
    }
    output::line(format!("{}: {} rounds of {id}", to.to.display(), metrics.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extending_a_run_reports_the_effect_on_the_learning_rate() {
        let of = |schedule: &str| {
            let text = format!(
                "name='a'\nrounds=6\n[model]\nkind='linear'\n[data]\nname='d'\n[local]\nlr=0.1\n{schedule}"
            );
            rate_note(&RunSpec::from_toml(&text).unwrap(), 2)
        };
        assert_eq!(of(""), None);
        let note = of("schedule={kind='cosine'}\n").unwrap();
        assert!(note.contains("after round 5") && note.contains("in round 3 and is"), "{note}");
    }
}
