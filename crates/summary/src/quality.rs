//! Compares the final model with a constant prediction, allowing for sampling error and privacy noise.

use crate::{Fact, FinalScores, Reason, ResultSummary, scores::Z, skipped::SCORE_CHECKS, text::shorten};
use algorithms::evaluation::{ACCURACY, ScoreTask};
use causes::Code;
use spec::{RunSpec, plan::Noise, pretrained::is_pretrained};

/// A model is no better than a constant if it may have no skill, and cannot have this much. A perfect model has 1.
pub(crate) const USEFUL_SKILL: f64 = 0.3;
/// With fewer held-out rows, single rows can decide a score.
const FEW_ROWS: u64 = 100;
/// How far below 0 the R² of a diverged model is.
const DIVERGED_SKILL: f64 = 3.0;
/// The held-out rows that a class needs before it is surprising that it is never predicted.
const CLASS_ROWS: u64 = 10;
/// The bias that is tolerated beyond sampling error, as a fraction of the outcome's deviation or of the rarer class.
pub(crate) const TOLERATED_BIAS: f64 = 0.15;

/// Returns whether the user's code computes the model. `evaluation.details`, `data.class_weights`, `starling evaluate` and
/// `starling predict` cannot help such a model.
fn is_custom(spec: &RunSpec) -> bool {
    spec.external().is_some() && !is_pretrained(spec)
}

/// Returns whether a custom model reports class scores, of which only the figures are known, as in simulated gossip.
fn has_unpooled_scores(spec: &RunSpec, scores: &FinalScores) -> bool {
    is_custom(spec) && scores.figure("brier").is_some() && scores.curves.is_none()
}

/// Returns what can evaluate the final model outside the run.
pub(crate) fn other_evaluation(spec: &RunSpec) -> &'static str {
    if is_custom(spec) { "your own code with the exported weights" } else { "`starling evaluate`" }
}

/// Adds the final model's scores, and warns if they show that it is of no use. Returns whether a check lacks per-class
/// results that the run file asked for. `is_complete` is whether the run has reached its last evaluation.
pub(crate) fn check_quality(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    scores: &Fact<FinalScores>,
    is_complete: bool,
) -> bool {
    let Some(known) = scores.known().filter(|scores| !scores.main_scores().is_empty()) else {
        let reason = scores.reason().unwrap_or(Reason::NotEvaluated);
        let (advice, is_enabled) = (evaluation_advice(spec), spec.evaluation.every > 0);
        let text = if reason == Reason::Private {
            "peers share no scores of a private run, so only each site's own show whether the model is any good".to_owned()
        } else if spec.pipeline().is_masked()
            && !spec.pipeline().is_private()
            && spec.evaluation.federated
            && is_enabled
            && is_complete
        {
            format!(
                "the model was not evaluated, so nothing shows whether it is any good; a site with few held-out records joins a \
             masked sum only with `policy.score_histograms = \"pooled\"`; ask its owner, or {advice}"
            )
        } else {
            format!("the model was not evaluated, so nothing shows whether it is any good; {advice}")
        };
        let is_requested =
            spec.evaluation.federated || spec.evaluation.details || spec.pipeline().is_evaluation();
        summary.report(is_requested && is_enabled && is_complete, Code::NotEvaluated, text);
        SCORE_CHECKS[..3].iter().for_each(|check| summary.skip(*check, reason.text()));
        return false;
    };
    let scores = check_scores(summary, spec, known.clone(), &bias_advice(spec));
    if scores.noised_skill().is_some() {
        return false;
    }
    if spec.data.class_weights.is_empty()
        && scores.is_doubtful()
        && !summary.has_warning(Code::NoBetterThanConstant)
    {
        warn_about_skill(
            summary,
            spec,
            &scores,
            "the model is not clearly better than a constant prediction",
        );
    }
    if summary.has_warning(Code::NoBetterThanConstant) {
        summary.notes.retain(|note| !note.cause.is(Code::QualityUnknown));
    }
    skip_unsupported(summary, spec, &scores) && is_complete
}

/// Makes the checks that warn only on clear evidence, and so also suit the few rows of one site. Returns the scores with
/// the names of their classes. `bias_advice` ends a warning about biased predictions.
pub(crate) fn check_scores(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    mut scores: FinalScores,
    bias_advice: &str,
) -> FinalScores {
    // Without a confusion matrix, a pretrained model may predict several of its classes for each record.
    let has_one_label = scores.confusion.is_some() || !is_pretrained(spec);
    if scores.classes.is_empty() && !spec.pipeline().is_analysis() && has_one_label {
        scores.classes = crate::class_names(spec);
    }
    if let Some(r2) = scores.recentred_r2(spec) {
        scores.figures.insert("r2".to_owned(), r2);
        let text = "the schema's mean is far from that of the held-out rows, so the rounds' `r2` is too high; this score uses the held-out mean";
        summary.note(Code::DataSuspect, text);
    }
    summary.scores = scores.main_scores();
    match scores.noised_skill() {
        Some(name) => crate::noised::check(summary, spec, &scores, name, bias_advice),
        None => check_skill(summary, spec, &scores),
    }
    if !spec.data.class_weights.is_empty() {
        summary.skip(
            Code::BiasedPredictions,
            "`data.class_weights` shifts the probabilities, so they are not risks",
        );
    }
    if scores.noise.is_none() {
        check_classes(summary, spec, &scores);
        if scores.is_selected_by_outcome() {
            summary.skip(
                Code::BiasedPredictions,
                "only some sites sent results by class, and they have few cases",
            );
        } else if spec.data.class_weights.is_empty() && !scores.has_one_class() {
            check_bias(summary, &scores, bias_advice);
            if scores.lacks_classes_of_some_rows() {
                summary.skip(Code::BiasedPredictions, "some sites sent no results by class");
            }
        }
    }
    scores
}

/// Returns how to score a model that the run has not evaluated.
fn evaluation_advice(spec: &RunSpec) -> &'static str {
    match (is_custom(spec), spec.evaluation.federated) {
        (false, _) => "use `starling evaluate`",
        (true, _) if spec.evaluation.every == 0 => {
            "set `evaluation.every` above 0 and `evaluation.federated = true`, or score the export yourself"
        }
        (true, true) => {
            "check that the model's code or its trainer has held-out data, or score the export yourself"
        }
        (true, false) => {
            "give the model's code or its trainer held-out data and set `evaluation.federated = true`, or score the \
             export yourself"
        }
    }
}

/// Returns the advice for a run that trains no network, and so has no learning rate or rounds to change.
fn advice_without_training(spec: &RunSpec) -> Option<&'static str> {
    let is_given =
        |study: analyses::study::Study| study.analyses().iter().any(|it| it.kind_name() == "evaluate");
    if spec.pipeline().is_evaluation() || spec::study(spec).is_some_and(is_given) {
        return Some("check that every site has the units and codes that the model was trained on");
    }
    spec.pipeline().is_analysis().then_some("check the inputs and the outcome")
}

fn warn_about_skill(summary: &mut ResultSummary, spec: &RunSpec, scores: &FinalScores, text: &str) {
    let keys = if spec.pipeline().is_gossip() { "`local.lr`, `topology.weighting`" } else { "`local.lr`" };
    let advice = advice_without_training(spec)
        .map_or_else(|| format!("check the inputs, {keys} and `rounds`"), str::to_owned);
    let rarest = scores.rows_by_class().into_iter().min().filter(|rows| (1..CLASS_ROWS).contains(rows));
    let doubt = match scores.rows.filter(|rows| *rows < FEW_ROWS) {
        Some(rows) => format!(". Only {rows} rows were held out, so a few outliers can cause this"),
        None if rarest.is_some() => {
            format!(". A class has under {CLASS_ROWS} held-out rows, so chance can cause this")
        }
        None => String::new(),
    };
    summary.warn(Code::NoBetterThanConstant, format!("{text}; {advice}{doubt}"));
}

/// Records the checks that these scores cannot support. Returns whether the run file asked for what they lack.
fn skip_unsupported(summary: &mut ResultSummary, spec: &RunSpec, scores: &FinalScores) -> bool {
    let is_classifier = scores.figure(ACCURACY).is_some();
    let is_binary =
        scores.classes.len() == 2 || scores.confusion.as_ref().is_some_and(|matrix| matrix.classes == 2);
    let has_calibration = scores.curves.as_ref().is_some_and(|curves| curves.task == ScoreTask::Binary);
    let has_constant = scores.constant_accuracy().is_some() || scores.binary_auroc().is_some();
    let is_regression = scores.figure("r2").is_some();
    let is_noised = scores.noise.is_some();
    let lacks_bias = if is_regression {
        is_noised || scores.figure("mean_error").is_none()
    } else {
        is_binary && spec.data.class_weights.is_empty() && (is_noised || !has_calibration)
    };
    if !is_classifier && !is_regression && !has_constant {
        summary.skip(Code::NoBetterThanConstant, "the metrics include no accuracy, AUROC or R²");
    }
    if scores.has_one_class() {
        SCORE_CHECKS[..3].iter().for_each(|check| summary.skip(*check, "all held-out rows have one class"));
        return spec.evaluation.details || spec.pipeline().is_analysis();
    }
    let lacking = [
        (Code::NoBetterThanConstant, is_classifier && !has_constant),
        (Code::ClassNeverPredicted, is_classifier && (is_noised || scores.confusion.is_none())),
        (Code::BiasedPredictions, lacks_bias),
    ];
    let (reason, is_requested) = if is_noised {
        ("the scores have privacy noise", false)
    } else if has_unpooled_scores(spec, scores) {
        ("the clients' class scores were not pooled", false)
    } else if !spec.evaluation.details && !spec.pipeline().is_analysis() && !is_custom(spec) {
        ("the run file lacks `evaluation.details = true`", false)
    } else if spec.external().is_some() && (is_regression || scores.confusion.is_some()) {
        ("the model reports no predicted values or probabilities", false)
    } else if spec.external().is_some() {
        (
            "the model reports no per-class results, or `policy.score_histograms` or `policy.min_records` withholds them",
            spec.evaluation.details,
        )
    } else {
        (
            "a class has fewer held-out records than `policy.min_records`, or a site's `policy.score_histograms` is false; \
             with `\"pooled\"` and [secure], the minimum applies to all sites together",
            true,
        )
    };
    let lacking: Vec<Code> =
        lacking.into_iter().filter_map(|(check, lacks)| lacks.then_some(check)).collect();
    for check in &lacking {
        summary.skip(*check, reason);
    }
    is_requested && lacking.iter().any(|check| !summary.has_warning(*check))
}

pub(crate) fn is_useless([low, high]: [f64; 2]) -> bool {
    low <= 0.0 && high < USEFUL_SKILL
}

fn check_skill(summary: &mut ResultSummary, spec: &RunSpec, scores: &FinalScores) {
    if scores.ranks_many_classes() {
        return;
    }
    let is_weighted = !spec.data.class_weights.is_empty() && scores.binary_auroc().is_none();
    match if is_weighted { scores.balanced_skill() } else { scores.skill() } {
        Some([low, high]) if is_useless([low, high]) => {
            let is_evaluation = advice_without_training(spec).is_some();
            let text = match scores.figure("r2").filter(|_| high < -DIVERGED_SKILL && !is_evaluation) {
                Some(r2) => format!(
                    "the model is far worse than a constant prediction (R² {r2:.1}), so training has probably diverged"
                ),
                None if low + high > 0.0 => {
                    "the model is not clearly better than a constant prediction".to_owned()
                }
                None => "the model is no better than a constant prediction".to_owned(),
            };
            warn_about_skill(summary, spec, scores, &text);
        }
        Some([low, _]) if low <= 0.0 => {
            summary.note(
                Code::QualityUnknown,
                "the evaluation is too imprecise to tell the model from a constant prediction",
            );
        }
        _ if scores.figure(ACCURACY).is_some()
            && scores.constant_accuracy().is_none()
            && scores.binary_auroc().is_none() =>
        {
            let advice = if has_unpooled_scores(spec, scores) {
                "the model's class scores pooled over all sites, which this evaluation lacks"
            } else if is_custom(spec) {
                "per-class results: `starling.Scores` from the model, `add_classification` in Rust, a torchmetrics metric in \
                 Lightning, or a classifier's logits in a Hugging Face `Trainer`, as far as real sites' policies release them"
            } else if spec.evaluation.details || spec.pipeline().is_analysis() {
                "per-class results, which a site's `policy.score_histograms` or `policy.min_records` withholds"
            } else {
                "`evaluation.details = true`"
            };
            let text = format!(
                "a high accuracy may only reflect a rare class; comparing it with a constant needs {advice}"
            );
            summary.note(Code::QualityUnknown, text);
        }
        _ if scores.figure("r2").is_some()
            && scores.figure("mean_outcome").is_none()
            && spec.external().is_none() =>
        {
            let has_details =
                !spec.pipeline().is_gossip() && scores.noise.is_none() && !spec.evaluation.details;
            let advice = if has_details { "; `evaluation.details = true` checks it" } else { "" };
            summary.note(Code::QualityUnknown, format!("the constant is the schema's mean, which is too weak a comparison if it was not measured{advice}"));
        }
        _ => {}
    }
}

fn check_classes(summary: &mut ResultSummary, spec: &RunSpec, scores: &FinalScores) {
    let Some(matrix) = &scores.confusion else { return };
    let rows = scores.rows_by_class();
    let is_predicted = |class: &usize| (0..matrix.classes).any(|label| matrix.row(label)[*class] > 0);
    let (predicted, never): (Vec<usize>, Vec<usize>) = (0..matrix.classes).partition(is_predicted);
    let missed: u64 = never.iter().map(|class| rows[*class]).sum();
    if missed == 0 {
        return;
    }
    let names: Vec<String> =
        never.iter().filter(|class| rows[**class] > 0).map(|class| scores.class_name(*class)).collect();
    let only = match predicted[..] {
        [only] => format!("predicts only one class, {}, and so ", scores.class_name(only)),
        _ => String::new(),
    };
    let is_surprising = never.iter().any(|class| rows[*class] >= CLASS_ROWS);
    let advice = if spec.pipeline().is_evaluation() {
        "check that the sites have the units and codes that it was trained on"
    } else if spec.pipeline().is_analysis() {
        "for a rare class, use `predict --threshold`"
    } else if is_custom(spec) {
        "for a rare class, weight the model's loss or lower its decision threshold; otherwise train for more rounds"
    } else {
        "for a rare class, use `predict --threshold` or set `data.class_weights`; otherwise train for more rounds"
    };
    let text = format!("the model {only}finds 0 of {missed} cases of {}: {advice}", shorten(&names, 5, ", "));
    summary.report(is_surprising, Code::ClassNeverPredicted, text);
}

/// Returns the likeliest remedy for biased predictions.
fn bias_advice(spec: &RunSpec) -> String {
    if let Some(advice) = advice_without_training(spec) {
        return advice.to_owned();
    }
    if spec.pipeline().noise() == Some(Noise::Records) {
        return "clipping shrinks the gradients of rare outcomes and large values, so raise `privacy.clip_norm`, or else \
                try more `rounds` or another `local.lr`"
            .to_owned();
    }
    let remedy = if spec.pipeline().is_peer_sum() {
        "a coordinator with `algorithm.kind = \"scaffold\"`"
    } else if spec.pipeline().is_gossip() {
        "`algorithm.kind = \"dfedavg\"` on the graph `full`, weighted by examples"
    } else {
        "`algorithm.kind = \"scaffold\"`"
    };
    format!("try a lower `local.lr`; sites that differ may need fewer local steps or {remedy}")
}

/// Returns the remedy for a bias at one site, where even a model of the pooled rows can have one.
pub(crate) fn site_bias_advice(spec: &RunSpec) -> String {
    format!(
        "this site's outcomes may differ from the others' for reasons that no input shows, so recalibrate the predictions \
         before using them here; if all sites together have this bias, {}",
        bias_advice(spec)
    )
}

fn check_bias(summary: &mut ResultSummary, scores: &FinalScores, advice: &str) {
    let margin = |deviation: f64| Z * deviation * scores.unit_error();
    if let (Some(bias), Some(rmse), Some(r2)) =
        (scores.figure("mean_error"), scores.figure("rmse"), scores.figure("r2"))
        && bias.abs() - margin(rmse) > TOLERATED_BIAS * rmse / (1.0 - r2).sqrt()
    {
        summary.warn(
            Code::BiasedPredictions,
            format!("the predictions are off by {bias:+.4} on average; {advice}"),
        );
    }
    let Some(curves) = scores.curves.as_ref().filter(|curves| curves.task == ScoreTask::Binary) else {
        return;
    };
    let rows: f64 = curves.calibration.iter().map(|bin| bin.rows).sum();
    let predicted = curves.calibration.iter().map(|bin| bin.rows * bin.predicted).sum::<f64>() / rows;
    let observed = curves.calibration.iter().map(|bin| bin.rows * bin.observed).sum::<f64>() / rows;
    // The errors are paired, so their variance is at most the Brier score.
    let variance = scores
        .figure("brier")
        .unwrap_or(observed * (1.0 - observed))
        .max(0.25 * predicted * (1.0 - predicted));
    if (predicted - observed).abs() - margin(variance.sqrt()) > TOLERATED_BIAS * observed.min(1.0 - observed)
    {
        let text = format!(
            "the mean predicted probability of {} is {:.1} %, but its share is {:.1} %; {advice}",
            scores.class_name(1),
            100.0 * predicted,
            100.0 * observed
        );
        summary.warn(Code::BiasedPredictions, text);
    }
}
