//! The model that a run delivers: that of the best round if one is kept, and otherwise the last one.
//!
//! A summary's own fields describe the last model, which `run export` writes by default and `--strict` checks.

use crate::{
    FinalScores, ModelFacts, ResultSummary, Score, SkippedCheck, quality::check_quality, text::format_score,
};
use causes::{Code, PublicMessage};
use serde::{Deserialize, Serialize};
use spec::RunSpec;

/// The findings that concern one round's model.
const MODEL_CODES: [Code; 6] = [
    Code::NoBetterThanConstant,
    Code::ClassNeverPredicted,
    Code::BiasedPredictions,
    Code::QualityUnknown,
    Code::Diverged,
    Code::BelowBestRound,
];

/// The scores and checks of the best round's model.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BestModel {
    /// The main scores.
    pub scores: Vec<Score>,
    /// Why this model may be wrong.
    pub warnings: Vec<PublicMessage>,
    /// What else a reader should know about it.
    pub notes: Vec<PublicMessage>,
    /// The checks that could not run on it.
    pub unchecked: Vec<SkippedCheck>,
}

pub(crate) fn concerns_model(finding: &PublicMessage) -> bool {
    MODEL_CODES.iter().any(|code| finding.cause.is(*code))
}

/// Checks the best round's model, if it is not the last one. `last` has the findings about the last one.
pub(crate) fn check(last: &ResultSummary, spec: &RunSpec, model: &ModelFacts<'_>) -> Option<BestModel> {
    let line = model.rounds.known()?.iter().find(|line| Some(line.round) == last.best_round)?;
    let mut checked = ResultSummary::default();
    if let Some(scores) = model.best_scores.clone().filter(|scores| !scores.figures.is_empty()) {
        check_quality(&mut checked, spec, &crate::Fact::Known(scores), true);
    } else {
        // The round's record has only figures. They come from the same rows as those of the last round.
        let of_last = model.scores.known()?;
        let figures = FinalScores::from_round(line, None).figures;
        checked = last.clone();
        checked.forget_final_model();
        checked.scores = FinalScores { figures, ..of_last.clone() }.main_scores();
    }
    let ResultSummary { scores, mut warnings, mut notes, mut unchecked, .. } = checked;
    warnings.retain(concerns_model);
    notes.retain(concerns_model);
    unchecked.retain(|skipped| !last.unchecked.contains(skipped));
    Some(BestModel { scores, warnings, notes, unchecked })
}

/// Puts the scores and findings of the `best` round's model in place of those of the last one.
pub(crate) fn select(summary: &mut ResultSummary, mut best: BestModel) {
    for (findings, own) in [(&mut summary.warnings, best.warnings), (&mut summary.notes, best.notes)] {
        findings.retain(|finding| !concerns_model(finding));
        findings.extend(own);
    }
    summary.scores = best.scores;
    best.unchecked.retain(|skipped| !summary.unchecked.contains(skipped));
    summary.unchecked.extend(best.unchecked);
    summary.report_skipped(false);
}

impl FinalScores {
    /// Returns the scores that a summary would show.
    pub fn headline(&self) -> Vec<Score> {
        self.main_scores()
    }
}

impl Score {
    /// Formats a value in the unit of this score.
    pub fn format(&self, value: f64) -> String {
        format_score(&self.metric, value)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        FinalScores, Outcome, Participation, ResultSummary, summarise,
        tests::{facts, model, spec, warnings},
    };
    use proto::{
        digest::Digest,
        event::{BestRound, RoundMetrics},
    };

    /// Summarises two rounds with these R², of which the first is the best.
    fn of_rounds(r2: [f64; 2], has_evaluation: bool) -> ResultSummary {
        let line = |round: usize| RoundMetrics {
            eval_metrics: [("r2".to_owned(), r2[round])].into(),
            federated_loss: Some(1.0 - r2[round]),
            best: Some(BestRound { round: 0, metric: "loss".to_owned(), value: 1.0 - r2[0] }),
            ..RoundMetrics::new(round as u64, Digest([0; 32]))
        };
        let lines = [line(0), line(1)];
        let scores = |line| FinalScores { rows: Some(500), ..FinalScores::from_round(line, None) };
        let mut outcome = model(&lines, Some(scores(&lines[1])));
        if let Outcome::Model(model) = &mut outcome {
            model.best_scores = has_evaluation.then(|| scores(&lines[0]));
        }
        summarise(&spec("evaluation.best = 'loss'"), facts(&Participation::default(), outcome))
    }

    #[test]
    fn the_delivered_model_has_the_scores_and_warnings_of_the_best_round() {
        for has_evaluation in [false, true] {
            for (best, expected) in [(0.5, vec![]), (-0.06, vec!["no_better_than_constant"])] {
                let summary = of_rounds([best, -0.4], has_evaluation);
                assert_eq!(warnings(&summary), ["no_better_than_constant"]);
                assert_eq!(summary.scores[0].format(summary.scores[0].value), "-0.4000");
                let delivered = summary.delivered();
                assert_eq!(warnings(&delivered), expected);
                assert!((delivered.scores[0].value - best).abs() < 1e-12);
                assert_eq!(delivered.delivered(), delivered);
            }
        }
    }

    #[test]
    fn the_text_names_the_round_of_each_score_and_warning() {
        let text = |summary: &ResultSummary| {
            summary.lines(&[]).iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        let summary = of_rounds([0.5, -0.4], true);
        let (both, best) = (text(&summary), text(&summary.delivered()));
        for want in [
            "score: r2 0.5000 (a constant: 0.0000) in round 0, the best\n",
            "last round: r2 -0.4000",
            "warning: in the last round, the model is no better",
        ] {
            assert!(both.contains(want), "{both}");
        }
        assert!(best.contains("r2 0.5000") && !best.contains("last round"), "{best}");
    }

    #[test]
    fn an_older_summary_does_not_show_the_last_scores_as_the_best() {
        let older = ResultSummary { best_model: None, ..of_rounds([0.5, -0.4], true) };
        assert_eq!(older.delivered().scores, []);
    }
}
