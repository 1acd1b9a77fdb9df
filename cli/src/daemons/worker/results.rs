//! `starling worker results` and `starling worker export`: a site's own metrics and final models.

use super::secure::LocalWorker;
use crate::{
    table,
    terminal::{output, summary as result},
};
use ::site::results::{ModelKind, SiteMetrics, SiteResults, SiteRun, SiteRunState};
use causes::{CommandError, FailureCode};
use owner_console::{
    local_runs::{LocalRuns, RUN_HEADINGS, metrics_rows, round, run_row, why_no_model},
    report_file::ReportFile,
};
use proto::model_file::untrained_warning;
use serde_json::json;
use std::path::PathBuf;

/// The approximate number of rounds in the text of a run.
const ROUNDS: usize = 20;

/// Lists the runs that the local worker took part in, or shows its own metrics of one run.
///
/// The metrics are measured on this site's records. The training loss is exact even in a private run. Held-out
/// metrics exist for the rounds of `evaluation.federated`. The worker does not have to be running.
///
/// JSON fields without RUN (one object per run): run, name, coordinator, started, state (unfinished,
/// awaiting_model, finished or cancelled), parameters, round, digest, personal_digest, warnings, summary, pooled (the
/// metrics of a decentralised run over all sites). With RUN (one object per
/// round): round, examples, train_loss, predictions, shared and personal (both with metrics by name), and the
/// run's warnings. For an analysis:
/// run, report.
#[derive(Debug, clap::Args)]
#[allow(clippy::doc_markdown, reason = "the doc comments are help text")]
pub(super) struct ResultsArgs {
    /// ID or name of a run
    run: Option<String>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: LocalWorker,
}

/// Writes the final model of a run that the local worker took part in.
///
/// If the run personalises its model, this is the site's personalised model. The command reads only the worker's
/// state folder. `starling predict`, `starling evaluate` and `starling.torch.load` read the file.
///
/// JSON fields: run, round, digest, parameters, personalised, untrained, file, warnings, summary. For an analysis with
/// `share_result`: run, analysis, file, summary.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct ExportArgs {
    /// ID or name of the run
    run: String,
    /// Output file: safetensors for a model, .onnx for a model of a table, .csv, .json or .svg for an analysis, or .html for a report of the run
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Writes the model that all sites share instead of the personalised one
    #[arg(long)]
    shared: bool,
    /// For an analysis, writes the fitted regression or trees as JSON instead of the report
    #[arg(long)]
    model: bool,
    /// For a run with `[analyses.NAME]`, the analysis to write [default: all of them, as JSON]
    #[arg(long, value_name = "NAME")]
    analysis: Option<String>,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    strict: result::StrictArgs,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: LocalWorker,
}

/// Runs `starling worker results`.
pub(super) fn show(args: &ResultsArgs) -> Result<(), CommandError> {
    let mut local = LocalRuns::in_folder(&args.place.existing_state_dir()?)?;
    let Some(wanted) = &args.run else {
        list(&local, args.json)?;
        for run in &local.runs {
            for warning in local.results.summary(run).warnings {
                output::note(format!("warning: {}: {warning}", run.id));
            }
        }
        return local.damage.map_or(Ok(()), |error| Err(error.into()));
    };
    let run = local.find(wanted)?;
    if let Some(report) = local.results.report(&run)? {
        let summary = local.results.summary(&run);
        if args.json {
            return output::line(json!({ "run": run.id, "report": report.exported(), "summary": summary }));
        }
        output::line(report.to_text().trim_end())?;
        return result::print(Some(&summary), &summary::REPORT_CODES);
    }
    let rounds = local.results.metrics(&run)?;
    if args.json {
        return rounds.iter().try_for_each(|round| {
            let mut line = json!(round);
            line["warnings"] = json!(run.warnings());
            output::line(line)
        });
    }
    output::line(metrics_table(&rounds, round(&run)))?;
    if !run.pooled_metrics().is_empty() {
        let metrics = run.pooled_metrics().iter().map(|(name, value)| (name, *value));
        output::line(format!(
            "\nfinal model, pooled over the sites: {}",
            crate::daemons::peer::status::format_metrics(metrics)
        ))?;
    }
    result::print(Some(&local.results.summary(&run)), &[])?;
    if rounds.iter().all(|round| round.predictions.is_none()) {
        output::note(
            "note: this site has no held-out metrics, because the run did not evaluate here (`evaluation.federated`); \
             evaluate the file from `starling worker export` instead",
        );
    }
    Ok(())
}

fn list(LocalRuns { results, runs, .. }: &LocalRuns, json: bool) -> Result<(), CommandError> {
    if json {
        return runs.iter().try_for_each(|run| {
            let digest = |kind| run.model(kind).map(|model| model.digest);
            output::line(json!({
                "run": run.id, "name": run.name, "coordinator": run.coordinator, "started": run.started,
                "state": run.state, "parameters": run.parameters, "round": round(run),
                "digest": digest(ModelKind::Shared), "personal_digest": digest(ModelKind::Personal),
                "warnings": run.warnings(), "pooled": run.pooled_metrics(), "summary": results.summary(run),
            }))
        });
    }
    if runs.is_empty() {
        return output::line("this site has no results yet");
    }
    output::line(table::table(&RUN_HEADINGS, &runs.iter().map(run_row).collect::<Vec<_>>()))
}

fn metrics_table(rounds: &[SiteMetrics], delivered: Option<u64>) -> String {
    let is_delivered = |line: &SiteMetrics| Some(line.round) == delivered;
    let listed =
        page::round_selection::spread_evenly(rounds, ROUNDS, |line| line.predictions.is_some(), is_delivered);
    let (heading, rows) = metrics_rows(&listed.into_iter().cloned().collect::<Vec<_>>());
    let text = table::table(&heading.iter().map(String::as_str).collect::<Vec<_>>(), &rows);
    match rounds.len() - rows.len() {
        0 => text,
        omitted => format!("{text}\n{omitted} of {} rounds left out (see --json)", rounds.len()),
    }
}

/// Runs `starling worker export`.
pub(super) fn export(args: &ExportArgs) -> Result<(), CommandError> {
    output::refuse_existing(&args.to, args.force)?;
    let mut local = LocalRuns::in_folder(&args.place.existing_state_dir()?)?;
    let run = local.find(&args.run)?;
    if args
        .to
        .extension()
        .is_some_and(|extension| ["html", "htm"].iter().any(|known| extension.eq_ignore_ascii_case(known)))
        && !args.model
    {
        return export_page(args, &local.results, &run);
    }
    if let Some(report) = local.results.report(&run)? {
        return export_report(args, &run, report, &local.results.summary(&run));
    }
    if args.model || args.analysis.is_some() {
        return Err(CommandError::usage(format!(
            "`{}` is not an analysis; leave --model and --analysis out",
            run.id
        )));
    }
    let is_personal = run.is_personalised && !args.shared;
    let kind = if is_personal { ModelKind::Personal } else { ModelKind::Shared };
    let (Some(model), Some(bytes)) = (run.model(kind), local.results.read_model(&run, kind)?) else {
        return Err(CommandError::new(FailureCode::Failed, why_no_model(&run)));
    };
    crate::models::convert::write_model(&args.to, args.force, &[&bytes])?;
    output::warn_unless_safetensors(&args.to);
    if run.state != SiteRunState::Finished {
        output::note(format!(
            "warning: `{}` was extended after this model, and no newer one has arrived",
            run.id
        ));
    }
    let summary = local.results.summary(&run);
    result::print_warnings(Some(&summary));
    let own = run.warnings().iter().filter(|_| is_personal).cloned();
    for warning in untrained_warning(&model.untrained).into_iter().chain(own) {
        output::note(format!("warning: {warning}"));
    }
    if args.json {
        output::line(json!({
            "run": run.id, "round": model.round, "digest": model.digest, "parameters": run.parameters,
            "personalised": is_personal, "untrained": model.untrained, "file": args.to.to_string_lossy(),
            "warnings": run.warnings(), "summary": summary,
        }))?;
        return args.strict.check(Some(&summary));
    }
    let what = if is_personal { "personalised" } else { "shared" };
    let after = model.round.map_or("initial model".to_owned(), |round| format!("after round {round}"));
    let SiteRun { id, parameters, .. } = &run;
    let file = args.to.display();
    output::line(format!(
        "{file}: {what} model, {parameters} parameters of {id}, {after}, digest {}",
        model.digest
    ))?;
    args.strict.check(Some(&summary))
}

fn export_page(args: &ExportArgs, results: &SiteResults, run: &SiteRun) -> Result<(), CommandError> {
    let summary = results.summary(run);
    output::write_file(&args.to, args.force, &[owner_console::report::render(results, run)?.as_bytes()])?;
    result::print_warnings(Some(&summary));
    let file = args.to.to_string_lossy();
    output::line(if args.json {
        json!({ "run": run.id, "file": file, "summary": summary }).to_string()
    } else {
        format!("{file}: report of {}", run.id)
    })?;
    args.strict.check(Some(&summary))
}

fn export_report(
    args: &ExportArgs,
    run: &SiteRun,
    report: analyses::Report,
    summary: &summary::ResultSummary,
) -> Result<(), CommandError> {
    let part = if args.model { ReportFile::Model } else { ReportFile::from_extension(&args.to, None)? };
    let report = part.select(report, args.analysis.as_deref())?;
    crate::models::convert::write_report(part, &report, &args.to, args.force)?;
    result::print_warnings(Some(summary));
    let (file, what) =
        (args.to.to_string_lossy(), if part == ReportFile::Model { "model" } else { "result" });
    output::line(if args.json {
        json!({ "run": run.id, "analysis": report.kind, "file": file, "summary": summary }).to_string()
    } else {
        format!("{file}: {what} of the analysis {}", run.id)
    })?;
    args.strict.check(Some(summary))
}
