//! Writes the HTML report of a simulation, which has the same form as that of a real run.

use crate::terminal::{output, summary::from_object};
use causes::CommandError;
use owner_console::comparison_view::comparison_html;
use page::html::RunReport;
use platform::files;
use proto::v1::{BestRound, RunDetail, RunState, RunSummary};
use serde_json::Value;
use spec::RunSpec;
use std::{
    fs,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};
use summary::ResultSummary;
use training::comparison::SiteComparison;

pub(super) const FILE: &str = "report.html";

fn finished(spec: &RunSpec, algorithm: String, model: String, rounds: u64) -> RunSummary {
    RunSummary {
        id: format!("{} (simulated)", spec.name),
        name: spec.name.clone(),
        state: RunState::Finished.into(),
        committed: rounds,
        rounds: spec.rounds,
        algorithm,
        model,
        data: spec.data.name.clone(),
        ..RunSummary::default()
    }
}

fn write(
    mut report: RunReport,
    summary: Option<&ResultSummary>,
    comparison: Option<&[SiteComparison]>,
    epsilon: Option<f64>,
    folder: &Path,
) -> Result<PathBuf, CommandError> {
    summary.inspect(|summary| report.set_summary(summary));
    comparison.inspect(|sites| report.set_comparison(comparison_html(sites)));
    report.set_simulated(epsilon);
    let (file, now_s) = (folder.join(FILE), UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    // A killed simulation may have left a part of the report. Writing reports any problem with the folder.
    let _ = files::remove_partial(folder);
    output::write_file(&file, true, &[report.to_html(now_s).as_bytes()]).map(|()| file)
}

/// Writes the report of a finished trial. A failure is only a warning, because the results are already stored.
pub(super) fn for_training(spec: &RunSpec, results: &Value, folder: &Path) -> Option<PathBuf> {
    let records = fs::read_to_string(folder.join("metrics.jsonl")).ok()?;
    let mut spec = spec.clone();
    // The class names are in the schema, which the simulation has derived.
    spec.data.schema = spec
        .data
        .schema
        .take()
        .or_else(|| proto::model_file::stored_schema(&folder.join("model.safetensors")));
    let model = spec::model_name(&spec);
    let best = &results["best"];
    let best = best["round"].as_u64().zip(best["value"].as_f64()).map(|(round, value)| BestRound {
        round,
        metric: best["metric"].as_str().unwrap_or_default().to_owned(),
        value,
    });
    let metrics: Vec<String> = records.lines().map(str::to_owned).collect();
    let model_digest = results["model_digest"].as_str().unwrap_or_default().to_owned();
    let run = RunSummary {
        best,
        model_digest,
        ..finished(&spec, spec.algorithm.label(), model, metrics.len() as u64)
    };
    let mut report = RunReport::new(RunDetail {
        summary: Some(run),
        spec: spec.to_json(),
        metrics,
        ..RunDetail::default()
    });
    let evaluation = fs::read(folder.join("evaluation.json")).ok();
    if let Some(evaluation) = evaluation.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
        report.set_delivered_evaluation(evaluation);
    }
    let comparison: Option<Vec<_>> = serde_json::from_value(results["comparison"].clone()).ok();
    let epsilon = results["epsilon"].as_f64();
    let written = write(report, from_object(results).as_ref(), comparison.as_deref(), epsilon, folder);
    written.inspect_err(|error| output::note(format!("warning: {error}"))).ok()
}

/// Writes the report of an analysis.
pub(super) fn for_analysis(
    spec: &RunSpec,
    result: &analyses::Report,
    summary: &ResultSummary,
    comparison: Option<&[SiteComparison]>,
    epsilon: Option<f64>,
    folder: &Path,
) -> Result<PathBuf, CommandError> {
    let run = finished(spec, proto::analysis::ALGORITHM.to_owned(), result.kind.to_string(), 0);
    let mut report =
        RunReport::new(RunDetail { summary: Some(run), spec: spec.to_json(), ..RunDetail::default() });
    report.set_analysis(result.clone());
    write(report, Some(summary), comparison, epsilon, folder)
}
