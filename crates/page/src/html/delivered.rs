//! The card that leads every result page: the delivered model, with its scores beside a constant's, its warnings and plots.
//!
//! It shows whatever it is given. A site's pages pass only what is stored at that site.

use super::{
    alerts::with_code,
    score_plots,
    widgets::{Tone, badge, notice},
};
use crate::{
    RunEvaluations,
    metric_names::display_name,
    table::{count, pluralise},
    view::RunView,
};
use algorithms::evaluation::{ACCURACY, EvaluationSummary};
use analyses::{AnalysisKind, Predictor, Report, report::evaluation::ModelEvaluation};
use maud::{Html, html};
use proto::{digest::Digest, event::RoundMetrics, v1::RunState};
use spec::{RunSpec, schema::SchemaContent};
use summary::{FinalScores, REPORT_CODES, ResultSummary, Score, SummaryLine};

/// What a reader knows about the result of a run that has ended.
#[derive(Debug)]
pub struct DeliveredModel<'a> {
    /// The run file, if this release can read it.
    pub spec: Option<&'a RunSpec>,
    /// The summary of the run.
    pub summary: &'a ResultSummary,
    /// Whether the run has finished, and was neither cancelled nor failed.
    pub is_finished: bool,
    /// The round of a trained model.
    pub round: Option<u64>,
    /// The metric that has selected that round.
    pub best_by: Option<&'a str>,
    /// The digest of a trained model.
    pub digest: Option<String>,
    /// The result of an analysis, which has its own evaluation.
    pub report: Option<&'a Report>,
    /// The evaluation of a trained model over all sites.
    pub pooled: Option<&'a EvaluationSummary>,
    /// Whether the reader owns a site. The summary's rows are then those of that site.
    pub is_at_site: bool,
    /// The evaluation on that site's held-out rows.
    pub own: Option<&'a EvaluationSummary>,
}

impl<'a> DeliveredModel<'a> {
    /// Describes a run for its analyst. `best` is the record of its best round.
    pub fn from_run(
        run: &'a RunView,
        spec: Option<&'a RunSpec>,
        summary: &'a ResultSummary,
        best: Option<&RoundMetrics>,
        evaluations: &'a RunEvaluations,
    ) -> Self {
        let best = best.filter(|_| spec.is_none_or(spec::selects_result));
        let (header, is_trained) = (&run.summary, !crate::describe::is_analysis(&run.summary));
        let best_by = header.best.as_ref().filter(|_| best.is_some());
        let latest = Some(header.model_digest.clone()).filter(|digest| !digest.is_empty());
        let pooled = best.map_or_else(|| Some(evaluations.latest()?.1), |best| evaluations.get(best.round));
        Self {
            spec,
            summary,
            is_finished: matches!(header.state(), RunState::Finished | RunState::Exhausted),
            round: best.map(|best| best.round).or(header.committed.checked_sub(1)).filter(|_| is_trained),
            best_by: best_by.map(|best| best.metric.as_str()),
            digest: best.map(|best| best.model_digest.to_string()).or(latest).filter(|_| is_trained),
            report: run.report.as_ref(),
            pooled: pooled.filter(|_| is_trained),
            is_at_site: false,
            own: None,
        }
    }

    /// Renders the card. An analysis without a model has only its warnings, sites, rows and notes.
    pub fn render(&self) -> Html {
        let of_result = self.summary.lacks_best_round().then(|| self.summary.clone().for_other_model());
        let summary = of_result.as_ref().unwrap_or(self.summary);
        let of_run = || Some(summary::ScoredRows::for_run(self.spec?, self.report));
        let scored = summary.scored_rows.or_else(of_run).unwrap_or_default().adjective();
        let of_report = self.report.and_then(ModelEvaluation::from_report);
        let pooled = of_report.as_ref().map(|evaluation| &evaluation.summary).or(self.pooled);
        let classes = of_report.as_ref().map(|evaluation| evaluation.classes.clone());
        let classes =
            classes.or_else(|| Some(self.spec?.data.schema.as_ref()?.classes())).unwrap_or_default();
        let scores_of = |scores: &[Score], evaluation: Option<&EvaluationSummary>| match evaluation {
            Some(evaluation) if scores.is_empty() => FinalScores::from_evaluation(evaluation).main_scores(),
            _ => scores.to_vec(),
        };
        let checked = summary.own_evaluation.as_ref().map_or(&[][..], |own| &own.scores);
        let (own_scores, scores) = (scores_of(checked, self.own), scores_of(&summary.scores, pooled));
        let has_scores = !scores.is_empty() || !own_scores.is_empty();
        let (lines, warnings) = self.findings(summary);
        let digest = self
            .digest
            .clone()
            .or_else(|| Some(Digest::hash(self.report?.model.as_ref()?.json().as_bytes()).to_string()));
        html! {
            section class="card" id="result-summary" {
                @if has_scores || digest.is_some() { (self.title(has_scores)) }
                @for text in &warnings { (notice(Tone::Bad, text)) }
                @if !own_scores.is_empty() {
                    div id="own-scores" {
                        h3 { "On this site's " (scored) " rows" }
                        (tiles(&own_scores, self.own, false))
                        @if self.own.is_some() {
                            (plots(&own_scores, self.own, &classes))
                        } @else {
                            p class="dim" {
                                // A private evaluation records its count as 0.
                                @if let Some(rows) = summary.own_evaluation.as_ref().and_then(|own| own.rows).filter(|rows| *rows > 0) { "These cover " (count(rows)) " rows. " }
                                "This site has no detailed evaluation of this model, so there is no plot."
                            }
                        }
                    }
                }
                @if !scores.is_empty() {
                    div id="scores" {
                        @if self.is_at_site { h3 { "On the " (scored) " rows of all sites" } }
                        (tiles(&scores, pooled, true))
                        // Sites do not receive the pooled curves of an analysis.
                        @if !self.is_at_site || pooled.is_some_and(|pooled| pooled.curves.is_some()) {
                            (plots(&scores, pooled, &classes))
                        }
                    }
                }
                dl {
                    @for line in &lines {
                        @match line {
                            SummaryLine::Fact("rows", text) if self.is_at_site => { dt { "rows at this site" } dd { (with_code(text)) } }
                            SummaryLine::Fact(label @ ("sites" | "rows"), text) => { dt { (label) } dd { (with_code(text)) } }
                            _ => {}
                        }
                    }
                    @if summary.rows.is_none() && digest.is_some() && !self.is_at_site {
                        dt { "rows" } dd { "the sites have not reported how many rows they trained on" }
                    }
                    @for line in &lines { @if let SummaryLine::Note(text) = line { dt { "note" } dd { (with_code(text)) } } }
                    @if let Some(digest) = &digest { dt { "model digest" } dd id="model-digest" { (digest) } }
                }
            }
        }
    }

    fn title(&self, has_scores: bool) -> Html {
        let only_evaluates = self.spec.is_some_and(|spec| spec.pipeline().is_evaluation());
        let title = match self.report {
            Some(report) if report.model.is_none() => "Evaluated model",
            _ if only_evaluates => "Evaluated model",
            _ if self.is_finished => "Delivered model",
            _ => "Model of the unfinished run",
        };
        // Trees have a validation loss, below the training loss, only with early stopping.
        let has_early_stopping = self.report.is_some_and(|report| {
            matches!(report.kind, AnalysisKind::Trees)
                && report.table("fit").is_some_and(|fit| fit.rows.len() > 1)
        });
        html! {
            h2 { (title) }
            @if let Some(outcome) = self.outcome() { p { "It predicts " code { (outcome) } "." } }
            @if has_early_stopping && has_scores {
                p class="dim" { "Early stopping chose the number of trees on held-out rows. A score on those rows is optimistic, so confirm it on other rows." }
            }
            @if !has_scores { p class="dim" { "No held-out scores of this model are available here." } }
            @if let Some(round) = self.round.filter(|_| !only_evaluates) {
                p class="dim" {
                    "The model of round " (round)
                    @if let Some(metric) = self.best_by {
                        ", which had the best " (metric) "."
                        @if has_scores { " A score that selected the round is optimistic, so confirm it on other rows." }
                    } @else if self.is_at_site { "." } @else { ", the last." }
                }
            }
        }
    }

    /// Returns the name of the column that a model of a table predicts.
    fn outcome(&self) -> Option<String> {
        if let Some(report) = self.report {
            let model = Predictor::from_json(report.model.as_ref()?.json()).ok()?;
            return Some(model.outcome().name.clone());
        }
        let schema = self.spec.filter(|spec| !spec.pipeline().is_analysis())?.data.schema.as_ref()?;
        let SchemaContent::Table(table) = schema.content() else { return None };
        Some(table.label.name.clone())
    }

    /// Returns the summary's lines and every warning once. A report has its own warnings in full.
    fn findings(&self, summary: &ResultSummary) -> (Vec<SummaryLine>, Vec<String>) {
        let mut notes = self.report.map_or_default(Report::typed_notes);
        notes.retain(causes::Note::is_warning);
        let mut repeated = REPORT_CODES.to_vec();
        repeated.retain(|code| notes.iter().any(|note| summary::warning_code(note) == Some(*code)));
        let lines = summary.lines(&repeated);
        let text = |line: &SummaryLine| {
            if let SummaryLine::Warning(text) = line { Some(text.clone()) } else { None }
        };
        let mut warnings: Vec<String> = lines.iter().filter_map(text).collect();
        for note in &notes {
            let text = spec::escape_control_characters(note.text());
            // Allowed text match: finds a repeated value, whatever its wording.
            if !warnings.iter().any(|known| known.contains(text.trim_end_matches('.'))) {
                warnings.push(text);
            }
        }
        (lines, warnings)
    }
}

/// Renders each score beside that of a constant prediction, and the rows that they cover.
fn tiles(scores: &[Score], evaluation: Option<&EvaluationSummary>, is_pooled: bool) -> Html {
    let figure = |score: &Score| evaluation?.figures.get(&score.metric);
    let coverage = |score: &Score| {
        let (evaluation, figure) = evaluation.zip(figure(score))?;
        let has_sites = is_pooled && figure.coverage.sites > 0;
        Some(if has_sites {
            evaluation.label(figure)
        } else {
            pluralise(figure.coverage.rows as usize, "row")
        })
    };
    let is_noised = evaluation.is_some_and(|evaluation| evaluation.noised);
    html! {
        div class="tiles" {
            @for score in scores {
                div class="tile" {
                    span { (display_name(&score.metric)) @if is_noised { " " (badge(Tone::Open, "noised")) } }
                    b {
                        (score.format(score.value))
                        @if let Some(noise) = figure(score).and_then(|figure| figure.noise_std) { " " i { "± " (score.format(noise)) } }
                    }
                    span { "a constant: " span class="whole" { (score.constant.map_or_else(|| "unknown".to_owned(), |value| score.format(value))) } }
                    @if let Some(coverage) = coverage(score) { small { (coverage) } }
                }
            }
        }
        @if is_noised { p class="dim" { "These scores have privacy noise. ± gives its standard deviation, where that is known." } }
    }
}

/// Renders the plots that the sums allow, or says why there are none.
fn plots(scores: &[Score], evaluation: Option<&EvaluationSummary>, classes: &[String]) -> Html {
    let score = |name: &str| scores.iter().find(|score| score.metric == name);
    let figure = |name: &str| Some(score("rmse")?.format(evaluation?.figures.get(name)?.value));
    let has_curves = evaluation.is_some_and(|evaluation| evaluation.curves.is_some());
    html! {
        @if has_curves || score(ACCURACY).or(score("auroc")).is_some() {
            (score_plots::section(evaluation, classes))
        } @else if score("r2").or(score("rmse")).is_some() {
            p class="dim" {
                @if let Some(error) = figure("mean_error") { "The mean of prediction minus outcome is " (error) ". " }
                @if let Some(error) = figure("mae") { "The mean absolute error is " (error) ". " }
                "An evaluation keeps only sums of errors, which allow no residual plot."
            }
        } @else if evaluation.is_some_and(|evaluation| evaluation.noised) {
            (score_plots::section(evaluation, classes))
        }
    }
}
