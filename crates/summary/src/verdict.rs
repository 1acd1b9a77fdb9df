//! Turns the facts of a run into its summary. Nothing outside this file calls a check.

use crate::{
    DataFacts, Fact, ModelFacts, Outcome, OwnFacts, Reader, ResultSummary, RunFacts, SiteFacts, analysis,
    data::{self, Contributors},
    peer_models, progress, quality, rows, sites,
};
use causes::Code;
use spec::{ModelSpec, RunSpec, external::computes_sums};

/// Summarises a run, whether a coordinator, peers or the simulator have executed it.
pub fn summarise(spec: &RunSpec, facts: RunFacts<'_>) -> ResultSummary {
    let RunFacts { reader, participation, data, mut notes, is_schema_negotiated, outcome } = facts;
    let mut summary = sites::check_sites(spec, &participation);
    summary.privacy = spec::guarantee::model_guarantee(spec);
    // A benchmark's model reads no data, and has no quality.
    let is_benchmark = matches!(spec.model, ModelSpec::Flat { .. });
    let outcome = if is_benchmark { Outcome::Nothing } else { outcome };
    let silent = SiteFacts::default();
    let sites = match (&data, &outcome) {
        (DataFacts::Reported(reported), Outcome::Model(_) | Outcome::Report(_)) => {
            Some(Contributors::new(spec, &participation, reported, &silent))
        }
        _ => None,
    };
    if let Outcome::Report(report) = outcome {
        notes.extend(report.typed_notes());
    }
    if let Some(sites) = &sites {
        notes.extend(sites.notes(reader, &notes));
        sites.skip_unknown(&mut summary, is_schema_negotiated);
    }
    if !matches!(outcome, Outcome::Nothing) {
        data::skip_comparison(&mut summary, spec, sites.as_ref(), is_schema_negotiated);
        let compared = &participation.compared;
        let has_late_site =
            !compared.is_empty() && participation.contributors().any(|(site, _)| !compared.contains(site));
        if has_late_site && is_schema_negotiated && data::reads_table(spec) {
            for check in [Code::SiteDifference, Code::DuplicateSite] {
                summary.skip(
                    check,
                    "a site joined after the negotiation, and has not been compared with the others",
                );
            }
        }
    }
    // Another population can explain such a mean, and the comparison of the sites tells the two apart.
    notes.retain(|note| !(is_schema_negotiated && note.is(Code::FarFromSchema)));
    data::add_notes(&mut summary, reader, &notes);
    let report = if let Outcome::Report(report) = &outcome { Some(*report) } else { None };
    let has_model = report.is_none_or(|report| {
        report.model.is_some() || report.evaluation.is_some() || !report.parts.is_empty()
    });
    let has_other_split =
        matches!(&data, DataFacts::Reported(sites) if sites.values().any(|site| site.has_other_split));
    let scored_rows =
        if has_other_split { crate::ScoredRows::Unknown } else { crate::ScoredRows::for_run(spec, report) };
    summary.scored_rows = (has_model && !matches!(outcome, Outcome::Nothing)).then_some(scored_rows);
    let mut lacks_requested_evaluation = false;
    match outcome {
        Outcome::Report(report) => {
            lacks_requested_evaluation = analysis::check_report(&mut summary, spec, report);
        }
        Outcome::Model(model) => {
            if let Some(sites) = &sites {
                sites.add_rows(&mut summary, reader, model.scores.known().and_then(|scores| scores.rows));
                summary.devices = sites.devices(reader);
            } else if let DataFacts::Simulated { rows: tally, devices, .. } = &data {
                summary.devices.clone_from(devices);
                rows::set_rows(&mut summary, tally.clone());
            }
            lacks_requested_evaluation = check_model(&mut summary, spec, &model);
            sites::check_scored_sites(&mut summary, spec, &participation, &model);
            sites::check_lost_evaluations(&mut summary, &model);
        }
        Outcome::Nothing => {}
    }
    if spec.is_personalised() && !summary.scores.is_empty() {
        let text = "the scores describe each site's own model, which `starling worker export` writes there; the shared model \
                    does not have them";
        summary.note(Code::PersonalisedScores, text);
    }
    if summary.scored_rows == Some(crate::ScoredRows::Unknown) && !summary.scores.is_empty() {
        let text =
            "the given model may have been trained on the scored rows, in which case the scores are too high";
        summary.note(Code::UnknownSplit, text);
    }
    let has_people = match &data {
        DataFacts::Reported(sites) => sites.values().any(|site| site.has_people),
        DataFacts::Simulated { has_people, .. } => *has_people,
    };
    if has_people && !summary.scores.is_empty() {
        let reason = "a person's rows are not independent, so chance can look like skill";
        summary.skip(Code::NoBetterThanConstant, reason);
    }
    summary.report_skipped(lacks_requested_evaluation);
    summary
}

/// Returns whether a check lacks a part of the evaluation that the run file asked for.
fn check_model(summary: &mut ResultSummary, spec: &RunSpec, model: &ModelFacts<'_>) -> bool {
    let ModelFacts { rounds, ended_after, selected, scores, outdated_round, score_gaps, own_models, .. } =
        model;
    if let Some(done) = ended_after.filter(|done| *done > 0) {
        summary.warn(Code::EndedEarly, format!("the run ended after {done} of its {} rounds", spec.rounds));
    }
    progress::check_progress(summary, spec, rounds, scores, selected.is_some());
    let last = rounds.known().and_then(|lines| lines.last()).filter(|_| !spec.pipeline().is_gossip());
    let last = last.map(|line| line.round);
    let best = selected.map(|selected| selected.round);
    summary.round = best.or(last).filter(|_| !spec.pipeline().is_evaluation());
    // Peers keep the records only up to their result.
    let is_earlier = |round: &u64| best < last || spec.pipeline().has_peers() && round + 1 < spec.rounds;
    summary.best_round = best.filter(is_earlier);
    if let Some(round) = selected.and_then(|selected| selected.restarted_at) {
        let text =
            format!("the sites changed, so the selection of the best round started again at round {round}");
        summary.note(Code::SelectionRestarted, text);
    }
    peer_models::check_own_models(summary, spec, own_models.as_ref());
    if let Some(round) = outdated_round.filter(|_| ended_after.is_none()) {
        summary.warn(
            Code::ScoresIncomplete,
            format!("the scores are those of round {round}, not of the final model"),
        );
    }
    if !score_gaps.is_empty() {
        // The scores are the whole result of a run that only evaluates.
        let text = crate::text::shorten(score_gaps, crate::TEXTS_MAX, "; ");
        summary.report(spec.pipeline().is_evaluation(), Code::ScoresIncomplete, text);
    }
    let has_no_model = *ended_after == Some(0) || (computes_sums(spec) && matches!(scores, Fact::Unknown(_)));
    !has_no_model && quality::check_quality(summary, spec, scores, ended_after.is_none())
}

pub(crate) fn add_own_facts(summary: &mut ResultSummary, mut own: OwnFacts) {
    // As in `summarise`, a complete comparison of the sites replaces this note.
    let is_skipped = summary.unchecked.iter().any(|skipped| skipped.check == Code::SiteDifference.name());
    let is_compared = summary.sites.contributed > 1 && !is_skipped;
    own.notes.retain(|note| !(is_compared && note.is(Code::FarFromSchema)));
    if let Some(rows) = own.rows {
        rows::set_own_rows(summary, rows);
    }
    data::add_notes(summary, Reader::Operator, &own.notes);
    progress::check_own_losses(summary, &own.losses);
    peer_models::check_own_overfitting(summary, &own.losses, &own.held_out_losses);
    summary.own_evaluation = own.scores.map(|(spec, scores)| {
        let mut checked = ResultSummary::default();
        let rows = quality::check_scores(&mut checked, &spec, scores, &quality::site_bias_advice(&spec)).rows;
        crate::OwnEvaluation {
            rows,
            round: own.scored_round,
            scores: checked.scores,
            warnings: checked.warnings,
        }
    });
    summary.report_skipped(false);
}
