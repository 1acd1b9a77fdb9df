//! Checks the rows of an analysis, and the quality of trees.

use crate::{Fact, FinalScores, Reason, ResultSummary, Score, quality::check_quality, skipped::SCORE_CHECKS};
use analyses::{
    AnalysisKind, Report,
    report::{Cell, evaluation::ModelEvaluation},
};
use causes::{Code, RowTally};
use spec::RunSpec;

/// The codes of the warnings that the text of a report shows too.
pub const REPORT_CODES: [Code; 4] =
    [Code::AnalysisSuspect, Code::SiteDifference, Code::OutcomeLeak, Code::DuplicateSite];

/// The gain over a constant that chance explains: the loss of this many rows, and at most this fraction of all.
const CHANCE_ROWS: f64 = 4.0;
const CHANCE_GAIN: f64 = 0.05;

/// The table with the pooled figures of the kind `validate`.
const CROSS_VALIDATION: &str = "performance";

fn count(cell: &Cell) -> Option<u64> {
    if let Cell::Count(count) = cell { Some(*count) } else { None }
}

/// Returns whether a report has a model for which rows were held out.
pub fn has_held_out_rows(report: &Report) -> bool {
    let parts = analyses::report::standalone_parts(report);
    let is_validated = |report: &Report| {
        report.kind == AnalysisKind::Trees && validation(report).is_some()
            || analyses::study::held_out::unfitted_rows(report).is_some()
    };
    is_validated(report) || parts.iter().any(|(_, part)| is_validated(part))
}

/// Returns the metric, the number of rows and the loss of the validation of trees.
fn validation(report: &Report) -> Option<(&String, &Cell, f64)> {
    let fit = report.table("fit")?;
    let [_, rows, Cell::Number(value)] = &fit.rows.get(1)?[..] else { return None };
    Some((fit.columns.get(2)?, rows, *value))
}

/// Returns whether a check lacks a part of the evaluation that the run file asked for.
pub(crate) fn check_report(summary: &mut ResultSummary, spec: &RunSpec, report: &Report) -> bool {
    check_rows(summary, report);
    let mut lacks_evaluation = false;
    let parts = report.parts.clone();
    for report in parts.iter().map(|(_, part)| part).chain(parts.is_empty().then_some(report)) {
        let first = summary.scores.clone();
        match ModelEvaluation::from_report(report) {
            Some(ModelEvaluation { failure: Some(reason), .. }) => {
                summary.warn(Code::NotEvaluated, format!("the model was not evaluated, because {reason}"));
                SCORE_CHECKS[..3].iter().for_each(|check| summary.skip(*check, Reason::NotEvaluated.text()));
            }
            Some(evaluation) => {
                let scores = FinalScores::from_evaluation(&evaluation.summary).with_classes_of(Some(report));
                lacks_evaluation |= check_quality(summary, spec, &Fact::Known(scores), true);
                let fewest = evaluation.summary.figures.values().map(|figure| figure.coverage.sites).min();
                if let Some(sites) = fewest.filter(|sites| *sites < evaluation.summary.sites_asked) {
                    let text = format!(
                        "some scores cover only {sites} of {} sites, because of `policy.min_records` or \
                         `policy.score_histograms`; with [secure], the minimum applies to all sites together",
                        evaluation.summary.sites_asked
                    );
                    summary.note(Code::ScoresIncomplete, text);
                }
            }
            None if report.model.is_some()
                && spec.pipeline().is_private()
                && spec.data.held_out.is_some() =>
            {
                let text = "the model was not evaluated, because a private analysis holds out rows only with \
                            `privacy.survey = true`; use `starling evaluate`";
                summary.warn(Code::NotEvaluated, text);
                SCORE_CHECKS[..3].iter().for_each(|check| summary.skip(*check, Reason::NotEvaluated.text()));
            }
            None if report.table(CROSS_VALIDATION).is_some() => check_cross_validation(summary, report),
            None if report.kind == AnalysisKind::Trees => check_validation(summary, report),
            None if analyses::study::held_out::unfitted_rows(report).is_some() => {
                let text = "rows were held out, but this regression cannot be evaluated at the sites; use `starling evaluate`";
                summary.warn(Code::NotEvaluated, text);
            }
            None => {}
        }
        if !first.is_empty() {
            summary.scores = first;
        }
    }
    lacks_evaluation
}

fn check_rows(summary: &mut ResultSummary, report: &Report) {
    let parts = analyses::report::standalone_parts(report);
    for note in report.typed_notes().iter().filter(|note| note.is(Code::NotScreened)) {
        summary.skip(Code::SiteDifference, note.generalised().text());
    }
    // Several analyses use the rows of the one that leaves out the most. One with its own `where` counts only if it leaves out many.
    let mut reports: Vec<&Report> = parts.iter().map(|(_, part)| part).collect();
    if reports.is_empty() {
        reports.push(report);
    }
    let with_held_out: Vec<(&Report, u64)> = reports
        .into_iter()
        .map(|report| {
            let validated = validation(report).filter(|_| report.kind == AnalysisKind::Trees);
            (report, validated.and_then(|(_, rows, _)| count(rows)).unwrap_or(0))
        })
        .collect();
    let Some((report, held_out)) = with_held_out.into_iter().max_by_key(|(report, _)| {
        let (used, left_out) = (count(&report.rows_used), count(&report.rows_left_out));
        let is_whole = !analyses::study::row_filter::is_filtered(report);
        let drops_many = used
            .zip(left_out)
            .is_some_and(|(used, left_out)| 100 * left_out > crate::rows::MANY_DROPPED * (used + left_out));
        (drops_many, is_whole, left_out)
    }) else {
        return;
    };
    if count(&report.rows_used).is_none() || count(&report.rows_left_out).is_none() {
        summary.skip(
            Code::RowsDropped,
            "the report has no exact numbers of the rows that are used and left out",
        );
    }
    let Some(used) = count(&report.rows_used) else { return };
    let mut rows = RowTally { used: used.saturating_sub(held_out), held_out, ..RowTally::default() };
    let unfitted = analyses::study::held_out::unfitted_rows(report).map_or(Some(0), count);
    rows.held_out += unfitted.unwrap_or(0);
    let mut add = |code, cell: &Cell| count(cell).map(|count| rows.leave_out(code, "", count)).is_some();
    let at_excluded_sites = analyses::report::excluded_site_rows(report);
    let incomplete = count(&report.rows_left_out)
        .map_or(Cell::Hidden, |rows| Cell::Count(rows.saturating_sub(at_excluded_sites)));
    if at_excluded_sites > 0 {
        add(Code::SitesMissing, &Cell::Count(at_excluded_sites));
    }
    let mut is_complete =
        add(Code::MissingValue, &incomplete) && !analyses::study::row_filter::is_filtered(report);
    for cell in report.table("filters").iter().flat_map(|table| &table.rows).filter_map(|row| row.get(1)) {
        is_complete &= add(Code::Filtered, cell);
    }
    rows.read = (is_complete && unfitted.is_some()).then(|| rows.explained());
    crate::rows::set_rows(summary, rows);
}

fn check_cross_validation(summary: &mut ResultSummary, report: &Report) {
    let figure = |name: &str| report.table(CROSS_VALIDATION)?.cell(0, name).number();
    let of_auc = figure("auc_lower")
        .zip(figure("auc_upper"))
        .map(|ends| <[f64; 2]>::from(ends).map(|auc| 2.0 * auc - 1.0));
    let of_r2 = || {
        let figures = [("r2".to_owned(), figure("r_squared")?)].into();
        FinalScores { figures, rows: count(&report.rows_used), ..FinalScores::default() }.skill()
    };
    match of_auc.or_else(of_r2) {
        Some(skill) if crate::quality::is_useless(skill) => summary.warn(
            Code::NoBetterThanConstant,
            "the cross-validated model is not clearly better than a constant prediction; check the inputs and the outcome",
        ),
        Some(_) => {}
        None => summary.skip(Code::NoBetterThanConstant, "the cross-validation has no interval for its skill"),
    }
}

/// Checks trees whose run file lacks `data.held_out` by their validation loss.
fn check_validation(summary: &mut ResultSummary, report: &Report) {
    for check in [Code::ClassNeverPredicted, Code::BiasedPredictions] {
        summary
            .skip(check, "trees are evaluated only with `data.held_out`, and under [privacy] with `survey`");
    }
    let Some((metric, rows, value)) = validation(report) else {
        summary.note(
            Code::NotEvaluated,
            "the trees were not evaluated on held-out rows; use `starling evaluate`",
        );
        summary.skip(Code::NoBetterThanConstant, Reason::NotEvaluated.text());
        return;
    };
    let constant = report.table("fit").and_then(|fit| fit.rows.get(2)?.get(2)?.number());
    summary.scores = vec![Score { metric: metric.clone(), value, constant }];
    match constant.zip(count(rows)) {
        // Early stopping picks the luckiest iteration, which gains a few rows' worth of loss even on noise.
        Some((constant, rows)) if 1.0 - value / constant < (CHANCE_ROWS / rows as f64).min(CHANCE_GAIN) => {
            summary.warn(
                Code::NoBetterThanConstant,
                "the trees are no better than a constant prediction; check the inputs",
            );
        }
        Some(_) => {}
        None => {
            let text = "the report has no loss of a constant prediction to compare with";
            summary.note(Code::QualityUnknown, format!("{text}; use `starling evaluate`"));
            summary.skip(Code::NoBetterThanConstant, text);
        }
    }
}
