//! Reads what a site knows about the model that it has received, for its console and its report.

use algorithms::evaluation::EvaluationSummary;
use analyses::Report;
use causes::CommandError;
use page::html::delivered::DeliveredModel;
use site::results::{SiteMetrics, SiteResults, SiteRun, SiteRunState};
use spec::RunSpec;
use summary::{FinalScores, OwnEvaluation, ResultSummary};

/// Everything here comes from the site's own state folder.
pub(crate) struct SiteResult<'a> {
    pub(crate) run: &'a SiteRun,
    pub(crate) spec: RunSpec,
    pub(crate) rounds: Vec<SiteMetrics>,
    pub(crate) report: Option<Report>,
    summary: ResultSummary,
    own: Option<EvaluationSummary>,
    /// Only peers receive one.
    pooled: Option<EvaluationSummary>,
}

impl<'a> SiteResult<'a> {
    pub(crate) fn read(results: &SiteResults, run: &'a SiteRun) -> Result<Self, CommandError> {
        let (rounds, mut summary) = (results.metrics(run)?, results.summary(run));
        let round = run.shared.as_ref().and_then(|model| model.round);
        // The scores of another round must not pass for those of the model.
        let own = results.evaluation_at_site(run, &rounds).filter(|(of, _)| round.is_none() || *of == round);
        if own.is_none() {
            let line = rounds.iter().find(|line| Some(line.round) == round && line.predictions.is_some());
            summary.own_evaluation = line.map(|line| {
                let figures = line.delivered().clone();
                let scores = FinalScores { figures, ..FinalScores::default() }.main_scores();
                OwnEvaluation { rows: line.predictions, round, scores, warnings: Vec::new() }
            });
        }
        Ok(Self {
            run,
            spec: results.run_file(run)?,
            rounds,
            report: results.report(run)?,
            summary,
            own: own.map(|(_, own)| own),
            pooled: results.evaluation(run),
        })
    }

    pub(crate) fn model(&self) -> DeliveredModel<'_> {
        let shared = self.run.shared.as_ref();
        let round = shared.and_then(|model| model.round);
        // A site is not sent `share_result`, so only an earlier round shows that it has received the best one.
        let is_earlier =
            self.rounds.iter().any(|line| line.predictions.is_some() && Some(line.round) > round);
        DeliveredModel {
            spec: Some(&self.spec),
            summary: &self.summary,
            is_finished: self.run.state == SiteRunState::Finished,
            round,
            best_by: self
                .spec
                .evaluation
                .best
                .as_ref()
                .filter(|_| is_earlier)
                .map(|best| best.metric.as_str()),
            digest: self.run.personal.as_ref().or(shared).map(|model| model.digest.to_string()),
            report: self.report.as_ref(),
            pooled: self.pooled.as_ref(),
            is_at_site: true,
            own: self.own.as_ref(),
        }
    }
}
