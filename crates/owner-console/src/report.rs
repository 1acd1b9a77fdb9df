//! Renders a site's own results of a run as an HTML report.

use super::delivered::SiteResult;
use crate::comparison_view::comparison_html;
use causes::CommandError;
use page::html::RunReport;
use proto::{
    digest::Digest,
    event::RoundMetrics,
    v1::{RunDetail, RunState, RunSummary},
};
use serde_json::json;
use site::results::{SiteMetrics, SiteResults, SiteRun, SiteRunState};
use std::{collections::BTreeMap, time::UNIX_EPOCH};

/// Loss and accuracy are among the named metrics, because the record's own fields stand for a coordinator's or workers'.
fn record(round: u64, digest: Digest, eval_metrics: BTreeMap<String, f64>) -> RoundMetrics {
    RoundMetrics { eval_metrics, ..RoundMetrics::new(round, digest) }
}

pub fn render(results: &SiteResults, run: &SiteRun) -> Result<String, CommandError> {
    let result = SiteResult::read(results, run)?;
    let SiteResult { spec, rounds, report: analysis, .. } = &result;
    let digest = run.shared.as_ref().map(|model| model.digest);
    let of_model = digest.unwrap_or(Digest([0; 32]));
    let own = |line: &SiteMetrics| {
        json!(RoundMetrics {
            train_loss: line.train_loss,
            ..record(line.round, of_model, line.delivered().clone())
        })
        .to_string()
    };
    let last = run.shared.as_ref().and_then(|model| model.round).max(rounds.last().map(|line| line.round));
    let state = match run.state {
        SiteRunState::Unfinished => RunState::Running,
        SiteRunState::AwaitingModel | SiteRunState::Finished => RunState::Finished,
        SiteRunState::Cancelled => RunState::Cancelled,
    };
    let algorithm = match analysis {
        Some(_) => proto::analysis::ALGORITHM.to_owned(),
        None if spec.pipeline().is_evaluation() => page::describe::EVALUATION_ONLY.to_owned(),
        None => spec.algorithm.label(),
    };
    let header = RunSummary {
        id: run.id.clone(),
        name: run.name.clone(),
        state: state.into(),
        committed: last.map_or(0, |round| round + 1),
        rounds: spec.rounds,
        algorithm,
        model: spec::model_name(spec),
        data: spec.data.name.clone(),
        model_digest: digest.map_or_default(|digest| digest.to_string()),
        ..RunSummary::default()
    };
    let metrics = rounds.iter().map(own).collect();
    let mut report = RunReport::new(RunDetail {
        summary: Some(header),
        spec: spec.to_json(),
        metrics,
        ..RunDetail::default()
    });
    let pooled = last.filter(|_| !run.pooled_metrics().is_empty());
    report.set_site_view(
        &result.model(),
        pooled.map(|round| record(round, of_model, run.pooled_metrics().clone())),
    );
    if let Some(comparison) = results.comparison(run) {
        report.set_comparison(comparison_html(&[comparison]));
    }
    if let Some(analysis) = analysis {
        report.set_analysis(analysis.clone());
    }
    Ok(report.to_html(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()))
}
