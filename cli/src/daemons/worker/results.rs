//! `starling worker results` and `starling worker export`: a site's own metrics and final models.

use super::secure::LocalWorker;
use crate::{
    run::analysis_report::ReportFile,
    table,
    terminal::{
        exit::{CommandError, FailureCode},
        output, summary as result,
    },
};
use ::site::results::{ModelKind, ResultsError, SiteMetrics, SiteResults, SiteRun, SiteRunState};
use proto::model_file::untrained_warning;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

pub(super) const RUN_HEADINGS: [&str; 5] = ["run", "started", "state", "model of round", "models"];

/// The approximate number of rounds in the text of a run.
const ROUNDS: usize = 20;

const UNSHARED: &str = "sites receive an analysis only if its run file sets `share_result`";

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

impl From<ResultsError> for CommandError {
    fn from(error: ResultsError) -> Self {
        let code =
            if matches!(error, ResultsError::Io { .. }) { FailureCode::NotFound } else { FailureCode::Data };
        Self::new(code, error)
    }
}

/// The readable records of a site's runs, and the error for the first other one.
pub(super) struct LocalRuns {
    pub(super) results: SiteResults,
    pub(super) runs: Vec<SiteRun>,
    pub(super) damage: Option<ResultsError>,
}

impl LocalRuns {
    pub(super) fn read(place: &LocalWorker) -> Result<Self, CommandError> {
        Self::in_folder(&place.existing_state_dir()?)
    }

    pub(super) fn in_folder(state_dir: &Path) -> Result<Self, CommandError> {
        let results = SiteResults::new(state_dir);
        let mut damage = None;
        let mut runs = Vec::new();
        for run in results.runs()? {
            match run {
                Ok(run) => runs.push(run),
                Err(error) => damage = damage.or(Some(error)),
            }
        }
        runs.sort_by_key(|run| run.started);
        Ok(Self { results, runs, damage })
    }

    /// Finds a run by its id, or by its name if that is unique.
    pub(super) fn find(&mut self, wanted: &str) -> Result<SiteRun, CommandError> {
        if let Some(run) = self.runs.iter().find(|run| run.id == wanted) {
            return Ok(run.clone());
        }
        // The unreadable record may be that of the wanted run.
        if let Some(error) = self.damage.take() {
            return Err(error.into());
        }
        let ids = |runs: &[&SiteRun]| runs.iter().map(|run| run.id.as_str()).collect::<Vec<_>>().join(", ");
        let all: Vec<&SiteRun> = self.runs.iter().collect();
        let named: Vec<&SiteRun> = all.iter().copied().filter(|run| run.name == wanted).collect();
        let text = match named[..] {
            [run] => return Ok(run.clone()),
            [] if all.is_empty() => {
                format!("this site has no results of `{wanted}` or of any other run; {UNSHARED}")
            }
            [] => {
                format!("this site has no results of `{wanted}`; it has those of {}; {UNSHARED}", ids(&all))
            }
            _ => format!("{} runs are called `{wanted}`; name one by its id: {}", named.len(), ids(&named)),
        };
        Err(CommandError::new(FailureCode::NotFound, text))
    }
}

/// Runs `starling worker results`.
pub(super) fn show(args: &ResultsArgs) -> Result<(), CommandError> {
    let mut local = LocalRuns::read(&args.place)?;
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

fn round(run: &SiteRun) -> Option<u64> {
    run.shared.as_ref().and_then(|model| model.round)
}

/// Returns the cells under [`RUN_HEADINGS`].
pub(super) fn run_row(run: &SiteRun) -> Vec<String> {
    let state = match run.state {
        SiteRunState::Unfinished => "unfinished",
        SiteRunState::AwaitingModel => "awaiting model",
        SiteRunState::Finished => "finished",
        SiteRunState::Cancelled => "cancelled",
    };
    let models = match (&run.shared, &run.personal) {
        (None, _) if run.parameters == 0 => "analysis",
        (None, _) => "–",
        (Some(_), None) => "shared",
        (Some(_), Some(_)) => "shared, personalised",
    };
    let round = table::or_dash(round(run), |round| round.to_string());
    vec![run.id.clone(), table::instant(run.started), state.to_owned(), round, models.to_owned()]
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

/// Returns the headings, with one column per metric, and one row per round.
pub(super) fn metrics_rows(rounds: &[SiteMetrics]) -> (Vec<String>, Vec<Vec<String>>) {
    let shared: BTreeSet<&String> = rounds.iter().flat_map(|round| round.shared.keys()).collect();
    let personal: BTreeSet<&String> = rounds.iter().flat_map(|round| round.personal.keys()).collect();
    let mut heading = ["round", "examples", "train loss"].map(str::to_owned).to_vec();
    heading.extend(shared.iter().map(ToString::to_string));
    heading.extend(personal.iter().map(|name| format!("personal {name}")));
    let number = |value: f64| format!("{value:.4}");
    let cell = |metrics: &BTreeMap<String, f64>, name: &str| {
        let show = |value| if name == "accuracy" { table::percent(value) } else { number(value) };
        table::or_dash(metrics.get(name).copied(), show)
    };
    let row = |round: &SiteMetrics| {
        let examples = table::or_dash(round.examples, |examples| examples.to_string());
        let mut row = vec![round.round.to_string(), examples, table::or_dash(round.train_loss, number)];
        row.extend(shared.iter().map(|name| cell(&round.shared, name)));
        row.extend(personal.iter().map(|name| cell(&round.personal, name)));
        row
    };
    (heading, rounds.iter().map(row).collect())
}

/// Runs `starling worker export`.
pub(super) fn export(args: &ExportArgs) -> Result<(), CommandError> {
    output::refuse_existing(&args.to, args.force)?;
    let mut local = LocalRuns::read(&args.place)?;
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
    if let Some(warning) = untrained_warning(&model.untrained) {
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
    output::write_file(&args.to, args.force, &[super::report::render(results, run)?.as_bytes()])?;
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
    part.write(&report, &args.to, args.force)?;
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

pub(super) fn why_no_model(run: &SiteRun) -> String {
    let id = &run.id;
    match run.state {
        _ if run.shared.is_some() => format!(
            "this site has no personalised model of `{id}`, because none of its updates was accepted or its client \
             state was lost; --shared writes the shared model"
        ),
        SiteRunState::Cancelled => {
            format!("`{id}` was cancelled or deleted, so this site has no final model")
        }
        SiteRunState::Unfinished => format!(
            "`{id}` has not finished, as far as this site knows; the worker receives the model when the run \
             finishes, or when it next connects"
        ),
        SiteRunState::AwaitingModel | SiteRunState::Finished => format!(
            "`{id}` has finished, but its model has not arrived; see the worker's log, and restart the worker to ask \
             again. A coordinator or relay of an older version sends no final models"
        ),
    }
}
