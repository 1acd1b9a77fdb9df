//! The report of a run, which serves as its model card: one page that needs no server, script or other file.

mod inputs;
mod privacy_cost;
mod settings;
mod sites;

use super::{
    alerts::{is_shown_in, with_code},
    analysis::{report_below_result, report_section},
    charts::run_charts,
    delivered::DeliveredModel,
    results::{UNKNOWN_COVERAGE, class_sections, figure_table, site_section},
    run::rounds,
    runs::state_label,
    score_plots, styled_document,
};
use crate::{
    MetricsHistory, RunEvaluations,
    describe::{EVALUATION_ONLY, committed_rounds, is_analysis, parse_metrics, void},
    figures::hides_participation,
    round_selection::{is_evaluated, spread_evenly},
    scores::{class_names, class_totals, has_worker_scores},
    table::{bytes, instant},
    view::RunView,
};
use algorithms::evaluation::EvaluationSummary;
use maud::{Html, html};
use proto::{
    event::{RoundMetrics, RunEvent},
    v1::{LedgerList, RunAlert, RunDetail, RunState},
};
use serde_json::Value;
use sites::SiteActivity;
use spec::RunSpec;
use summary::ResultSummary;

/// The approximate number of rounds in the table of rounds.
const ROUNDS: usize = 30;
/// Maximum number of custom metrics in the results of a round.
const FIGURES: usize = 30;

const STYLE: &str = "
body{max-width:1032px;margin:1.2rem auto;padding:0 1rem}th,td{padding-block:.25rem}h1{font-size:1.6rem}
body>section>h2:first-child{font-size:1.25rem;margin-top:2rem;border-bottom:2px solid #3c4048}
body>details{margin-top:1rem}#rounds{margin-top:1rem}#result-summary{margin-top:1rem}#result-summary>h2{font-size:1.25rem;margin-top:0;border:0}
#settings pre{max-height:none;white-space:pre-wrap;overflow-wrap:anywhere;columns:22rem;column-gap:2rem}
@page{margin:15mm}
@media print{html{font-size:11px}body{font-size:11px;margin:0;padding:0;max-width:none;print-color-adjust:exact}
code,pre,.legend{font-size:10px}#rounds,.matrix{font-size:8px}th,td{padding:.2rem .5rem}
th{white-space:normal}.matrix th{overflow-wrap:anywhere}.scroll{overflow:visible}details:not([open]){display:none}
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
    result: Option<ResultSummary>,
    /// The evaluation of the delivered model, if the records lack its curves.
    delivered_evaluation: Option<EvaluationSummary>,
    comparison: Html,
    is_simulated: bool,
    /// The cost of a simulated run, which has no ledger.
    simulated_epsilon: Option<f64>,
    /// Set if a site writes the report. Its records then hold its own metrics.
    site_view: Option<SiteView>,
}

/// The model that a site has received.
#[derive(Debug)]
struct SiteView {
    /// The card that the site's console shows too.
    card: Html,
    round: Option<u64>,
    /// Its metrics over all sites, as far as the site knows them.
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
            result: None,
            delivered_evaluation: None,
            comparison: Html::default(),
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
    pub fn set_summary(&mut self, summary: &ResultSummary) {
        self.result = Some(summary.clone());
    }

    /// Sets the evaluation of the delivered model, for a run whose records lack its curves.
    pub fn set_delivered_evaluation(&mut self, evaluation: EvaluationSummary) {
        self.delivered_evaluation = Some(evaluation);
    }

    /// Sets the comparison of the model with those that sites have trained alone.
    pub fn set_comparison(&mut self, comparison: Html) {
        self.comparison = comparison;
    }

    /// Marks the run as simulated, with its privacy cost. It then has neither an event log nor a ledger.
    pub fn set_simulated(&mut self, epsilon: Option<f64>) {
        (self.is_simulated, self.simulated_epsilon) = (true, epsilon);
    }

    /// Marks the report as a site's own, with the model that the site has received and its pooled metrics, if it has them.
    pub fn set_site_view(&mut self, model: &DeliveredModel<'_>, pooled: Option<RoundMetrics>) {
        let (card, round, evaluation) = (model.render(), model.round, model.pooled.cloned());
        self.site_view = Some(SiteView { card, round, pooled, evaluation });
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
        let spec = RunSpec::from_json(&self.detail.spec).ok();
        let best = self.best_record().map(|record| record.round);
        let listed = spread_evenly(&self.records, ROUNDS, is_evaluated, |record| Some(record.round) == best);
        let listed: Vec<RoundMetrics> = listed.into_iter().cloned().collect();
        let card = self.delivered_model(spec.as_ref());
        let mut warnings = self.warnings.clone();
        warnings.retain(|text| !is_shown_in(&card, text));
        let body = html! {
            h1 { (title) }
            p class="dim" { "Written at " (instant(now_s)) " by Starling " (proto::build_info::version()) "." }
            @if self.site_view.is_some() {
                p class="dim" { "The row counts and the curves are exact figures of this site's own records. Check them before you share the report." }
            }
            @if let Some(spec) = &spec { (purpose(spec)) }
            @if let Some(caution) = self.caution() { p class="alerts" { (caution) } }
            (card)
            (notices(&warnings))
            @if !super::is_blank(&self.comparison) { section id="comparison" { (self.comparison) } }
            section { h2 { "Run" } (self.summary()) }
            (inputs::section(spec.as_ref(), self.run.report.as_ref()))
            (self.results())
            @if !self.is_simulated && self.site_view.is_none() { (sites::section(self)) }
            (privacy_cost::section(self))
            @if self.is_training() && self.records.len() > 1 {
                section id="progress" {
                    h2 { "Progress by round" @if self.site_view.is_some() { " at this site" } }
                    (run_charts(&self.run, &self.evaluations))
                }
            }
            @if self.is_training() && !listed.is_empty() && self.site_view.is_none() {
                details id="latest" {
                    summary { "Table of rounds" @if listed.len() < self.records.len() { " (" (listed.len()) " of " (self.records.len()) ")" } }
                    @if self.is_private() { p class="dim" { "Here, ε is the total of the data set, including earlier runs." } }
                    (rounds(&listed, &self.evaluations, 1))
                }
            }
            (settings::section(spec.as_ref(), &self.spec))
        };
        styled_document(&title, &html! {}, STYLE, &html! { body { (body) } })
    }

    fn is_training(&self) -> bool {
        !is_analysis(&self.run.summary) && self.run.summary.algorithm != EVALUATION_ONLY
    }

    fn is_federated(&self) -> bool {
        self.spec["evaluation"]["federated"] == true || self.site_view.is_some()
    }

    fn has_card(&self) -> bool {
        self.result.is_some() || self.site_view.is_some()
    }

    fn best_record(&self) -> Option<&RoundMetrics> {
        let best = self.run.summary.best.as_ref()?;
        self.records.iter().find(|record| record.round == best.round)
    }

    fn delivered_model(&self, spec: Option<&RunSpec>) -> Html {
        if let Some(view) = &self.site_view {
            return view.card.clone();
        }
        let Some(summary) = &self.result else { return html! {} };
        let model = DeliveredModel::from_run(&self.run, spec, summary, self.best_record(), &self.evaluations);
        DeliveredModel { pooled: self.delivered_evaluation.as_ref().or(model.pooled), ..model }.render()
    }

    fn caution(&self) -> Option<&'static str> {
        match self.run.summary.state() {
            RunState::Waiting | RunState::Running | RunState::Paused => {
                Some("The run has not ended, so this report is provisional.")
            }
            RunState::Failed | RunState::Cancelled => {
                Some("The run did not finish. This report covers only its committed rounds.")
            }
            _ => None,
        }
    }

    fn summary(&self) -> Html {
        let RunView { summary, totals, .. } = &self.run;
        html! {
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
                @if !is_analysis(summary) && !summary.model_digest.is_empty() && (!self.has_card() || summary.best.is_some()) { dt { "latest model" } dd { (summary.model_digest) } }
            }
        }
    }

    /// Renders the result of an analysis, or else those of the best and the last evaluated round.
    fn results(&self) -> Html {
        if let Some(result) = &self.run.report {
            let evaluation = analyses::report::evaluation::ModelEvaluation::from_report(result);
            let by_class = evaluation.and_then(|found| {
                let blank = RoundMetrics::new(0, proto::digest::Digest([0; 32]));
                let (totals, coverage) = class_totals(&blank, Some(&found.summary))?;
                Some(class_sections(&totals, coverage.as_deref(), None, &found.classes, ""))
            });
            return html! {
                @if self.has_card() { (report_below_result(result)) } @else { (report_section(result)) }
                (by_class.unwrap_or_default())
            };
        }
        if let Some(SiteView { pooled: Some(pooled), .. }) = &self.site_view {
            return self.round_results(pooled, false);
        }
        let has_scores =
            |record: &&RoundMetrics| has_worker_scores(record) || !record.eval_metrics.is_empty();
        let delivered = self.site_view.as_ref().and_then(|view| view.round);
        if let Some(record) =
            self.records.iter().filter(has_scores).find(|record| Some(record.round) == delivered)
        {
            return self.round_results(record, false);
        }
        // The coordinator's own figures for a round arrive before those of the sites.
        let last = self
            .records
            .iter()
            .rfind(has_scores)
            .or_else(|| self.records.iter().rfind(|it| is_evaluated(it)));
        let best = self.best_record().filter(|record| is_evaluated(record));
        html! {
            @if let Some(best) = best { (self.round_results(best, true)) }
            @match last {
                Some(last) if best.is_none() => { (self.round_results(last, false)) }
                Some(last) => {
                    @if best.is_some_and(|best| best.round != last.round) {
                        details { summary { "Results of the last evaluated round" } (self.round_results(last, false)) }
                    }
                }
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

    fn round_results(&self, record: &RoundMetrics, is_best: bool) -> Html {
        let pooled =
            self.site_view.as_ref().map(|view| view.pooled.as_ref().map(|_| view.evaluation.as_ref()));
        let summary = pooled.flatten().flatten().or_else(|| self.evaluations.get(record.round));
        let names = class_names(&self.detail.spec);
        let is_own = pooled.is_some_and(|pooled| pooled.is_none());
        let source = if is_own { "this site" } else { UNKNOWN_COVERAGE };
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
                @if !self.has_card() {
                    p class="dim" {
                        "Model " (record.model_digest.to_string()) "."
                        @if is_best { br; "A figure that selected the round is optimistic. Confirm it on other rows." }
                    }
                }
                (figure_table(record, summary, self.is_federated().then_some(source), FIGURES))
                @if self.has_card() { (score_plots::positive_class(summary, &names)) }
                (notices(&notes))
                @if summary.is_none() && has_worker_scores(record) {
                    p class="dim" { "The coordinator recorded no coverage, ROC curve or calibration curve for this round. Earlier releases do not record them." }
                } @else if !self.has_card() && summary.is_some_and(|summary| summary.curves.is_some()) {
                    (score_plots::section(summary, &names))
                }
                @if let Some((totals, coverage)) = class_totals(record, summary) {
                    (class_sections(&totals, coverage.as_deref(), Some(record.round), &names, prefix))
                }
                (site_section(record, summary, None, prefix))
            }
        }
    }
}

fn purpose(spec: &RunSpec) -> Html {
    let (purpose, description) = (spec.purpose.as_str(), spec.description.as_str());
    html! {
        dl id="purpose" {
            dt { "purpose" }
            dd class="prose" { @if purpose.is_empty() { span class="dim" { "not stated" } } @else { (purpose) } }
            @if !description.is_empty() { dt { "description" } dd class="prose" { (description) } }
        }
    }
}

fn notices(texts: &[String]) -> Html {
    html! { @if !texts.is_empty() { ul class="alerts" { @for text in texts { li { (with_code(text)) } } } } }
}
