//! The report of a run: one page that needs no server, script or other file.

mod privacy_cost;
mod score_plots;
mod settings;
mod sites;

use super::{
    alerts::with_code,
    analysis::report_section,
    charts::run_charts,
    results::{class_sections, figure_table, omitted, site_section},
    run::rounds,
    runs::state_label,
    styled_document,
};
use crate::{
    MetricsHistory, RunEvaluations,
    describe::{EVALUATION_ONLY, committed_rounds, is_analysis, parse_metrics, void},
    figures::hides_participation,
    scores::{class_names, class_totals, has_worker_scores},
    table::{bytes, instant},
    view::RunView,
};
use algorithms::evaluation::EvaluationSummary;
use maud::{Markup, html};
use proto::{
    current::LedgerList,
    event::{RoundMetrics, RunEvent},
    v1::{RunAlert, RunDetail, RunState},
};
use serde_json::Value;
use sites::SiteActivity;

/// The number of latest rounds in the table of rounds.
const ROUNDS: usize = 30;
/// Maximum number of custom metrics in the results of a round.
const FIGURES: usize = 30;

const STYLE: &str = "
body{max-width:1032px;margin:1.2rem auto;padding:0 1rem}th,td{padding-block:.25rem}h1{font-size:1.6rem}
body>section>h2:first-child{font-size:1.25rem;margin-top:2rem;border-bottom:2px solid #3c4048}
.squares{display:grid;grid-template-columns:repeat(auto-fill,minmax(14rem,1fr));gap:1rem;margin-top:1rem}
.squares:not(:has(figure:nth-child(3))){grid-template-columns:repeat(auto-fit,minmax(14rem,22rem))}
figcaption small{font-weight:400}#rounds{margin-top:1rem}.squares{align-items:end}#settings td{padding-block:.1rem}
@page{margin:15mm}
@media print{html{font-size:11px}body{font-size:11px;margin:0;padding:0;max-width:none;print-color-adjust:exact}
code,.legend{font-size:10px}#rounds,.matrix{font-size:8px}th,td{padding:.2rem .5rem}
th{white-space:normal}.matrix th{overflow-wrap:anywhere}.scroll{overflow:visible}details{display:none}
h2,h2+p,tr:first-child{break-after:avoid}figure,tr,dl,li,.matrix{break-inside:avoid}}
";

/// Collects what a coordinator knows about a run, and renders it as a self-contained HTML page.
#[derive(Debug)]
pub struct RunReport {
    detail: RunDetail,
    run: RunView,
    spec: Value,
    records: Vec<RoundMetrics>,
    evaluations: RunEvaluations,
    sites: SiteActivity,
    submitted_ms: Option<u64>,
    ledgers: Option<LedgerList>,
    warnings: Vec<String>,
    result: Markup,
    is_simulated: bool,
    /// The cost of a simulated run, which has no ledger.
    simulated_epsilon: Option<f64>,
    /// Set if a site writes the report. Its records then hold its own metrics.
    site_view: Option<SiteView>,
}

/// The final model's metrics over all sites, as far as one site knows them.
#[derive(Debug)]
struct SiteView {
    pooled: Option<RoundMetrics>,
    evaluation: Option<EvaluationSummary>,
}

impl RunReport {
    /// Starts a report from the reply to `ShowRun`.
    pub fn new(detail: RunDetail) -> Self {
        let records = parse_metrics(&detail.metrics);
        let mut history = MetricsHistory::default();
        for record in &records {
            history.push(record);
        }
        let mut run = RunView { summary: detail.summary.clone().unwrap_or_default(), ..RunView::default() };
        run.copy_history(&history);
        Self {
            run,
            spec: serde_json::from_str(&detail.spec).unwrap_or_default(),
            records,
            evaluations: RunEvaluations::parse(&detail.metrics),
            sites: SiteActivity::default(),
            submitted_ms: None,
            ledgers: None,
            result: Markup::default(),
            is_simulated: false,
            simulated_epsilon: None,
            site_view: None,
            warnings: detail.alerts.iter().map(RunAlert::message).collect(),
            detail,
        }
    }

    /// Adds the next event of the run's log, which shows the sites that took part.
    pub fn add_event(&mut self, time_ms: u64, event: &RunEvent) {
        self.submitted_ms.get_or_insert(time_ms);
        self.sites.add(event);
    }

    /// Adds a warning, for example about a part that could not be read.
    pub fn add_warning(&mut self, text: String) {
        self.warnings.push(text);
    }

    /// Sets the summary of a run that has ended.
    #[doc(hidden)]
    pub fn set_summary(&mut self, summary: &summary::ResultSummary) {
        self.result = super::summary::result_summary(summary);
    }

    /// Marks the run as simulated, with its privacy cost. It then has neither an event log nor a ledger.
    #[doc(hidden)]
    pub fn set_simulated(&mut self, epsilon: Option<f64>) {
        (self.is_simulated, self.simulated_epsilon) = (true, epsilon);
    }

    /// Marks the report as a site's own, with the final model's pooled metrics if the site has them.
    #[doc(hidden)]
    pub fn set_site_view(&mut self, pooled: Option<RoundMetrics>, evaluation: Option<EvaluationSummary>) {
        self.site_view = Some(SiteView { pooled, evaluation });
    }

    /// Returns whether the run has differential privacy, so that the report needs its ledger.
    pub fn is_private(&self) -> bool {
        self.spec["privacy"].is_object()
    }

    /// Sets the ledger of the run's data set.
    pub fn set_ledgers(&mut self, ledgers: LedgerList) {
        self.ledgers = Some(ledgers);
    }

    /// Sets the result of an analysis.
    pub fn set_analysis(&mut self, result: analyses::Report) {
        self.run.report = Some(result);
    }

    /// Renders the page. `now_s` is the time of writing, in seconds since the Unix epoch.
    pub fn to_html(&self, now_s: u64) -> String {
        let title = format!("Report of {}", self.run.summary.id);
        let latest = &self.records[self.records.len().saturating_sub(ROUNDS)..];
        let body = html! {
            h1 { (title) }
            p class="dim" { "Written at " (instant(now_s)) " by Starling " (proto::build_info::version()) "." }
            @if self.site_view.is_some() {
                p class="dim" { "The row counts and the curves are exact figures of this site's own records. Check them before you share the report." }
            }
            (self.result)
            (notices(&self.warnings))
            @if self.is_training() && latest.len() > 1 {
                section id="progress" {
                    h2 { "Progress by round" @if self.site_view.is_some() { " at this site" } }
                    (run_charts(&self.run, &self.evaluations))
                }
            }
            (self.summary())
            (self.results())
            @if self.is_training() && !latest.is_empty() && self.site_view.is_none() {
                section id="latest" {
                    h2 { "Latest rounds" }
                    @if self.is_private() { p class="dim" { "Here, ε is the total of the data set, including earlier runs." } }
                    (rounds(latest, &self.evaluations, 1))
                    (omitted(self.records.len(), ROUNDS, "rounds"))
                }
            }
            @if !self.is_simulated && self.site_view.is_none() { (sites::section(self)) }
            (privacy_cost::section(self))
            (settings::section(&self.spec))
        };
        styled_document(&title, &html! {}, STYLE, &html! { body { (body) } })
    }

    fn is_training(&self) -> bool {
        !is_analysis(&self.run.summary) && self.run.summary.algorithm != EVALUATION_ONLY
    }

    fn is_federated(&self) -> bool {
        self.spec["evaluation"]["federated"] == true || self.site_view.is_some()
    }

    fn summary(&self) -> Markup {
        let RunView { summary, totals, .. } = &self.run;
        let caution = match summary.state() {
            RunState::Waiting | RunState::Running | RunState::Paused => {
                Some("The run has not ended, so this report is provisional.")
            }
            RunState::Failed | RunState::Cancelled => {
                Some("The run did not finish. This report covers only its committed rounds.")
            }
            _ => None,
        };
        html! {
            @if let Some(caution) = caution { p class="alerts" { (caution) } }
            dl id="summary" {
                dt { "state" } dd { (state_label(summary.state)) @if !summary.reason.is_empty() { ": " (with_code(&summary.reason)) } }
                @if let Some(time_ms) = self.submitted_ms { dt { "submitted" } dd { (instant(time_ms / 1000)) } }
                dt { @if is_analysis(summary) { "analysis" } @else { "model" } } dd { (summary.model) }
                dt { "data" } dd { (summary.data) }
                @if self.is_training() {
                    dt { "algorithm" } dd { (summary.algorithm) }
                    dt { "rounds" } dd { (committed_rounds(summary, " of ")) " committed"
                        @if self.site_view.is_none() { (void(&self.detail.spec, &self.records)) } }
                    @if self.site_view.is_none() && !self.records.iter().all(hides_participation) {
                        dt { "traffic" } dd { (bytes(totals.bytes_down)) " down, " (bytes(totals.bytes_up)) " up" }
                    }
                }
                @if let Some(best) = &summary.best { dt { "best" } dd { (self.evaluations.describe_best(best)) } }
                @if !is_analysis(summary) && !summary.model_digest.is_empty() { dt { "latest model" } dd { (summary.model_digest) } }
            }
        }
    }

    /// Renders the result of an analysis, or else those of the best and the last evaluated round.
    fn results(&self) -> Markup {
        if let Some(result) = &self.run.report {
            return report_section(result);
        }
        if let Some(SiteView { pooled: Some(pooled), .. }) = &self.site_view {
            return self.round_results(pooled, false);
        }
        let has_scores =
            |record: &&RoundMetrics| has_worker_scores(record) || !record.eval_metrics.is_empty();
        let is_evaluated = |record: &&RoundMetrics| {
            has_scores(record) || record.eval_loss.or(record.eval_accuracy).is_some()
        };
        // The coordinator's own figures for a round arrive before those of the sites.
        let last = self.records.iter().rfind(has_scores).or_else(|| self.records.iter().rfind(is_evaluated));
        let best_round = self.run.summary.best.as_ref().map(|best| best.round);
        let best = self.records.iter().filter(is_evaluated).find(|record| Some(record.round) == best_round);
        html! {
            @if let Some(best) = best { (self.round_results(best, true)) }
            @match last {
                Some(last) => { @if Some(last.round) != best_round { (self.round_results(last, false)) } }
                None => { section id="results" { h2 { "Results" } p { (with_code(self.reason_without_results())) } } }
            }
        }
    }

    fn reason_without_results(&self) -> &'static str {
        if is_analysis(&self.run.summary) {
            "An analysis has a result only after it has finished."
        } else if self.records.is_empty() || self.is_federated() || self.is_private() {
            "No round has evaluation results."
        } else {
            "No round has evaluation results. `evaluation.federated = true` evaluates the model at the sites."
        }
    }

    fn round_results(&self, record: &RoundMetrics, is_best: bool) -> Markup {
        let pooled =
            self.site_view.as_ref().map(|view| view.pooled.as_ref().map(|_| view.evaluation.as_ref()));
        let summary = pooled.flatten().flatten().or_else(|| self.evaluations.get(record.round));
        let names = class_names(&self.detail.spec);
        let prefix = if is_best { "best-" } else { "" };
        // Allowed text match: finds a repeated value, whatever its wording.
        let is_new = |note: &&String| !self.warnings.iter().any(|warning| warning.contains(*note));
        let notes: Vec<String> =
            summary.iter().flat_map(|summary| &summary.notes).filter(is_new).cloned().collect();
        html! {
            section id=(format!("{prefix}results")) {
                h2 {
                    @if let Some(pooled) = pooled {
                        @if pooled.is_some() { "Results of the final model, pooled over the sites" }
                        @else { "Results of round " (record.round) " at this site" }
                    }
                    @else if !self.is_training() { "Results of evaluation without training" }
                    @else if is_best { "Results of round " (record.round) ", the best" }
                    @else { "Results of round " (record.round) ", the last evaluated" }
                }
                p class="dim" {
                    "Model " (record.model_digest.to_string()) "."
                    @if is_best { br; "A figure that selected the round is optimistic. Confirm it on other rows." }
                }
                (figure_table(record, summary, self.is_federated(), FIGURES))
                (notices(&notes))
                @if pooled.is_some() && summary.is_none_or(|summary| summary.curves.is_none()) {
                } @else if summary.is_none() && has_worker_scores(record) {
                    p class="dim" { "The coordinator recorded no coverage, ROC curve or calibration curve for this round. Earlier releases do not record them." }
                } @else if self.spec["evaluation"]["details"] != true || summary.is_some_and(|summary| summary.curves.is_some()) {
                    (score_plots::section(summary, &names))
                }
                @if let Some((totals, coverage)) = class_totals(record, summary) {
                    (class_sections(&totals, coverage.as_deref(), record.round, &names, prefix))
                }
                (site_section(record, summary, None, prefix))
            }
        }
    }
}

fn notices(texts: &[String]) -> Markup {
    html! { @if !texts.is_empty() { ul class="alerts" { @for text in texts { li { (with_code(text)) } } } } }
}
