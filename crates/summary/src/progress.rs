//! Checks the course of training: divergence, a final model far below the best one, and rounds without effect.

use crate::{Fact, FinalScores, Reason, ResultSummary, peer_models, text::format_score};
use algorithms::evaluation::{ACCURACY, LOSS};
use causes::Code;
use proto::event::{PersonalScores, RoundMetrics};
use spec::RunSpec;

/// Training has diverged if its last loss is this many times its first.
const DIVERGED_RATIO: f64 = 3.0;
/// The number of equal models at the end that earns a note.
const UNCHANGED_ROUNDS: usize = 5;
/// Gossip has no common model before the end, so it cannot keep the best one.
pub(crate) const GOSSIP_ADVICE: &str =
    "lower `rounds`, or use `algorithm.kind = \"fedavg\"` with `evaluation.best`";

fn held_out_loss(line: &RoundMetrics) -> Option<f64> {
    personal(line).map(|own| own.mean_loss).or(line.federated_loss).or(line.eval_loss)
}

fn personal(line: &RoundMetrics) -> Option<&PersonalScores> {
    line.clients.as_ref()?.personal.as_ref()
}

fn series(lines: &[RoundMetrics], value: impl Fn(&RoundMetrics) -> Option<f64>) -> Vec<(u64, f64)> {
    lines.iter().filter_map(|line| Some((line.round, value(line)?))).collect()
}

/// Returns the first and the last of these losses if they show divergence.
fn growth(losses: &[(u64, f64)]) -> Option<(f64, f64)> {
    let ((_, last), earlier) = losses.split_last()?;
    // A sampled cohort can have an unusually low loss, so the first three rounds set the reference.
    let first = earlier.iter().take(3).map(|(_, loss)| *loss).reduce(f64::max)?;
    let is_growing = earlier.first()?.1 * DIVERGED_RATIO.powi(3) < *last;
    (earlier[0].1 > 0.0 && (*last > DIVERGED_RATIO * first || is_growing)).then_some((earlier[0].1, *last))
}

pub(crate) fn check_own_losses(summary: &mut ResultSummary, losses: &[(u64, f64)]) {
    if let Some((first, last)) = growth(losses).filter(|_| !summary.has_warning(Code::Diverged)) {
        let [first, last] = [first, last].map(|loss| format_score(LOSS, loss));
        let text = format!(
            "this site's training loss rose from {first} to {last}, so training has diverged or the other sites' data differ widely; \
             if the pooled scores are poor too, lower `local.lr`"
        );
        summary.warn(Code::Diverged, text);
    }
}

/// If the result `is_selected`, it is the best round, and later overfitting does not concern it.
pub(crate) fn check_progress(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    rounds: &Fact<&[RoundMetrics]>,
    scores: &Fact<FinalScores>,
    is_selected: bool,
) {
    let has_progress = spec.rounds > 1 && !spec::external::computes_sums(spec);
    let lines = match rounds {
        Fact::Known(lines) => *lines,
        Fact::Unknown(reason) => {
            let checks = [Code::Diverged, Code::BelowBestRound].into_iter().filter(|_| has_progress);
            return checks.for_each(|check| summary.skip(check, reason.text()));
        }
    };
    let none = FinalScores::default();
    let (unscored, scores) = (scores.reason(), scores.known().unwrap_or(&none));
    let is_private = spec.pipeline().is_private();
    let train_loss = series(lines, |line| line.train_loss.filter(|_| !is_private));
    let held_out = series(lines, |line| held_out_loss(line).filter(|_| scores.noise.is_none()));
    let found = growth(&train_loss).map(|growth| ("training", growth));
    if let Some((kind, (first, last))) =
        found.or_else(|| growth(&held_out).filter(|_| !is_selected).map(|growth| ("held-out", growth)))
    {
        let [first, last] = [first, last].map(|loss| format_score(LOSS, loss));
        let advice = if kind == "training" {
            "lower `local.lr`, or set `local.clip`"
        } else {
            "lower `local.lr` or `rounds`"
        };
        summary.warn(
            Code::Diverged,
            format!("training has diverged: the {kind} loss rose from {first} to {last}; {advice}"),
        );
    } else if scores.noise.is_none() && !is_selected {
        compare_with_best(summary, spec, lines, scores.unit_error());
    }
    if has_progress && lines.len() > 1 {
        if train_loss.len() < 2 && held_out.len() < 2 {
            summary.skip(
                Code::Diverged,
                if is_private { Reason::Private.text() } else { "no losses were reported" },
            );
        }
        let is_scored = |line: &&RoundMetrics| held_out_loss(line).is_some() || !line.eval_metrics.is_empty();
        if scores.noise.is_some() && !is_selected {
            summary.skip(Code::BelowBestRound, "the scores have privacy noise");
        } else if lines.iter().filter(is_scored).count() < 2 && !is_selected {
            summary.skip(
                Code::BelowBestRound,
                unscored.map_or("fewer than two rounds have a held-out loss", Reason::text),
            );
        }
    }
    let Some(last) = lines.last() else { return };
    let equal = lines
        .iter()
        .rev()
        .take_while(|line| line.model_digest == last.model_digest && line.participants > 0)
        .count();
    if equal >= UNCHANGED_ROUNDS && !is_private && spec.personal.is_none() {
        summary.note(Code::ModelUnchanged, format!("the last {} rounds did not change the model", equal - 1));
    }
    let has_loss_sum = spec.pipeline().is_masked() && !is_private && last.participants > 0;
    if has_loss_sum && last.train_loss.is_none() {
        let text = "the training loss is unknown, because a site reported none or one too large for the masked sum; \
                    check that the model reports one, and if it does, set any `secure.range` with 64 bits, such as 128";
        summary.note(Code::MaskedRange, text);
    }
}

/// `error` is 1 / √rows.
fn compare_with_best(summary: &mut ResultSummary, spec: &RunSpec, lines: &[RoundMetrics], error: f64) {
    let accuracy = series(lines, |line| {
        personal(line).map(|own| own.mean_accuracy).or(line.federated_accuracy).or(line.eval_accuracy)
    });
    let r2 = series(lines, |line| line.eval_metrics.get("r2").copied());
    let negated_loss = series(lines, |line| held_out_loss(line).filter(|loss| *loss > 0.0).map(|loss| -loss));
    let drop = |values: &[(u64, f64)], tolerance: &dyn Fn(f64, f64) -> f64| {
        let (round, best) = values.iter().copied().max_by(|a, b| a.1.total_cmp(&b.1))?;
        let last = values.last()?.1;
        (best - last > tolerance(best, last)).then_some((round, best, last))
    };
    let found = if r2.is_empty() {
        let of_accuracy = drop(&accuracy, &|_, last| 0.05 + 3.0 * (last * (1.0 - last)).abs().sqrt() * error);
        let first = negated_loss.first().map_or(0.0, |(_, loss)| -loss);
        let of_loss = || drop(&negated_loss, &|best, last| -0.5 * best - 2.0 * last * error + 0.1 * first);
        of_accuracy
            .map(|found| (ACCURACY, found))
            .or_else(|| of_loss().map(|(round, best, last)| (LOSS, (round, -best, -last))))
    } else {
        drop(&r2, &|best, _| 0.1 + 3.0 * (1.0 - best) * error).map(|found| ("r2", found))
    };
    let Some((metric, (round, best, last))) = found else { return };
    if peer_models::may_have_converged(spec, lines, round) {
        return summary
            .skip(Code::BelowBestRound, "the peers' own models also score worse as they come to agree");
    }
    let is_ranked = !spec.evaluation.federated || lines.iter().any(RoundMetrics::has_federated_scores);
    let advice = match spec.evaluation.best {
        Some(_) if is_ranked && !spec::selects_result(spec) => {
            "without `share_result`, the sites keep their personalised models of the last round"
        }
        Some(_) if is_ranked => "no round has a value of the metric in `evaluation.best`",
        Some(_) => "no round was kept, because no site sent scores",
        None if spec.pipeline().is_gossip() => GOSSIP_ADVICE,
        None => "set `evaluation.best` to keep the best round",
    };
    let [best, last] = [best, last].map(|value| format_score(metric, value));
    let whose = if peer_models::have_own_models(spec) { " of the peers' models" } else { "" };
    summary.warn(
        Code::BelowBestRound,
        format!("the final {metric}{whose} is {last}, but it was {best} in round {round}; {advice}"),
    );
}
