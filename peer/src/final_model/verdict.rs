//! Gathers the facts of a finished decentralised run for its summary.

use super::{
    result::{FinalModel, PooledMetrics, RunResult},
    round_scores::PooledRound,
};
use crate::host::listed;
use causes::{Code, Note};
use spec::{RunSpec, escape_control_characters};
use std::collections::{BTreeMap, BTreeSet};
use summary::{
    DataFacts, Fact, FinalScores, ModelFacts, Outcome, Participation, PeerRecord, Reader, Reason,
    ResultSummary, RunFacts, SiteFacts, summarise,
};

/// What a member knows about a run apart from its result.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) sites: BTreeMap<String, SiteFacts>,
    pub(super) notes: Vec<Note>,
    pub(super) is_schema_negotiated: bool,
    pub(super) compared: BTreeSet<String>,
}

/// Describes the weighting that peers fell back on in a stored run, because some had an `older` release.
fn step_scaling_warning(older: &BTreeSet<String>) -> Option<String> {
    (!older.is_empty()).then(|| format!("the peers could not agree on weighted mixing, because of the older release at {}; they scaled their steps instead, which can \
        diverge unless the graph is `full` and no member fails", listed(older)))
}

/// Renders the released list of warnings, which also has the notes about what the model or its scores lack.
pub(super) fn released_warnings(summary: &ResultSummary) -> Vec<String> {
    let gaps = summary
        .notes
        .iter()
        .filter(|note| note.cause.is(Code::RoundsMissed) || note.cause.is(Code::ScoresIncomplete));
    summary.warnings.iter().chain(gaps).map(|finding| escape_control_characters(&finding.text)).collect()
}

/// Removes the figures from the warnings about the model.
fn hide_scores(summary: &mut ResultSummary) {
    let codes = [
        Code::NoBetterThanConstant,
        Code::ClassNeverPredicted,
        Code::BiasedPredictions,
        Code::Diverged,
        Code::BelowBestRound,
    ];
    for warning in &mut summary.warnings {
        if codes.iter().any(|code| warning.cause.is(*code)) && warning.text.contains(char::is_numeric) {
            warning.text = format!(
                "the result has the warning `{}`; its figures cover one or two sites, so only `starling worker results` shows them",
                warning.cause.name()
            );
        }
    }
}

impl RunResult {
    /// Returns the warnings for the status of the peer `name`, which others may read.
    pub(crate) fn status_warnings(&self, spec: &RunSpec, name: &str) -> Vec<String> {
        let mut summary = self.summary(spec, name, Reader::Observer, Observations::default());
        if self.pooled.as_ref().is_some_and(PooledMetrics::has_small_pool)
            || self.sum.as_ref().is_some_and(|sum| sum.has_small_pool)
        {
            hide_scores(&mut summary);
        }
        released_warnings(&summary)
    }

    /// Returns the summary at the peer `name`.
    pub(super) fn summary(
        &self,
        spec: &RunSpec,
        name: &str,
        reader: Reader<'_>,
        observed: Observations,
    ) -> ResultSummary {
        let Observations { sites, mut notes, is_schema_negotiated, compared } = observed;
        notes.extend(self.disagreements().map(|text| Note::warning(Code::PeersDisagree, text)));
        let pooled = self.pooled.as_ref();
        let scores = pooled.filter(|pooled| !pooled.metrics.is_empty());
        let unscored = if spec.pipeline().is_private() { Reason::Private } else { Reason::NotEvaluated };
        // An observer may not see the scores of one or two sites, which a finding would quote.
        let is_hidden = reader == Reader::Observer && pooled.is_none_or(|pooled| pooled.sites.len() <= 2);
        let rounds = if is_hidden { &[][..] } else { &self.pooled_rounds };
        let lines: Vec<_> = rounds.iter().map(PooledRound::line).collect();
        let unpooled = if spec.pipeline().is_private() {
            Reason::Private
        } else if spec::peer_sum::shares_scores(spec) {
            Reason::RoundsNotScored
        } else {
            Reason::FinalScoresOnly
        };
        let own_models = scores.and_then(|pooled| rounds.last()?.compared_with(pooled, spec));
        let mut model = ModelFacts {
            rounds: if lines.is_empty() { Fact::Unknown(unpooled) } else { Fact::Known(&lines) },
            ended_after: None,
            scores: scores.map_or(Fact::Unknown(unscored), |pooled| {
                Fact::Known(FinalScores::from_evaluation(&pooled.evaluation_with_curves()))
            }),
            selected: self.sum.as_ref().and_then(|sum| sum.selected),
            outdated_round: None,
            empty_evaluations: Vec::new(),
            unscored: scores.map_or_default(PooledMetrics::unscored),
            score_gaps: scores.map_or_default(PooledMetrics::gaps),
            own_models: self.sum.is_none().then(|| own_models.map_or(Fact::Unknown(unpooled), Fact::Known)),
        };
        if let Some(sum) = &self.sum {
            if spec::peer_sum::shares_scores(spec) {
                model.rounds = Fact::Known(&sum.lines);
            }
            model.ended_after = sum.ended_after;
            notes.extend(sum.notes.iter().cloned());
        }
        let mut participation = self.participation(spec, name);
        participation.compared = compared;
        let facts = RunFacts {
            reader,
            participation,
            data: DataFacts::Reported(sites),
            notes,
            is_schema_negotiated,
            // The members have not sent their scores yet.
            outcome: if pooled.is_some() { Outcome::Model(Box::new(model)) } else { Outcome::Nothing },
        };
        summarise(spec, facts)
    }

    /// A peer that is no member is missing from its own view, even if the others never knew it.
    fn participation(&self, spec: &RunSpec, name: &str) -> Participation {
        let FinalModel { members, missing, outliers, .. } = &self.model;
        if let Some(sum) = &self.sum {
            return sum.participation.clone();
        }
        let mut participation = Participation::default();
        for (member, contribution) in members {
            let record = PeerRecord {
                trained: contribution.rounds,
                rejected: contribution.rejected,
                trained_last: self.trained_last.contains(member),
                is_stuck: self.stuck.contains(member),
                is_outlier: outliers.contains(member),
            };
            participation.record_peer(member, record, spec.rounds);
        }
        for site in
            missing.iter().map(String::as_str).chain([name]).filter(|site| !members.contains_key(*site))
        {
            participation.expect_absent(site);
        }
        participation
    }

    fn disagreements(&self) -> impl Iterator<Item = String> {
        let FinalModel { older, graph_problem, .. } = &self.model;
        let graph =
            graph_problem.as_ref().map(|problem| format!("the final model may be biased, because {problem}"));
        let older = (!older.is_empty()).then(|| {
            format!(
                "members with an older release keep their own models instead of the final one: {}",
                listed(older)
            )
        });
        [graph, step_scaling_warning(&self.scaled_steps_for), older].into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use causes::PublicMessage;

    #[test]
    fn hidden_warnings_keep_their_code_and_lose_their_figures() {
        let mut summary = ResultSummary::default();
        summary.warnings.push(PublicMessage::new(Code::BelowBestRound, "the final loss is 0.9899"));
        hide_scores(&mut summary);
        let text = &summary.warnings[0].text;
        assert!(text.contains("`below_best_round`") && !text.contains("0.9899"), "{text}");
    }
}
