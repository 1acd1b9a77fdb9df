//! Checks what is particular to gossip: peers have their own models, and may not pool scores before the end.

use crate::{Fact, OwnModelScores, Reason, ResultSummary, text::format_score};
use algorithms::evaluation::LOSS;
use causes::Code;
use proto::event::RoundMetrics;
use spec::{BarrierSpec, RunSpec};

/// The fraction of the final model's loss by which the peers' own models may be better, apart from sampling error.
const TOLERATED_GAP: f64 = 0.1;
/// The number of last evaluations at one site that must all show overfitting.
const RECENT_ROUNDS: usize = 2;

/// Returns whether the peers of a run end a round with different models.
pub(crate) fn have_own_models(spec: &RunSpec) -> bool {
    let is_exact =
        spec.topology.as_ref().is_some_and(|it| it.kind == "full" && it.barrier == BarrierSpec::Synchronous);
    spec.pipeline().is_gossip() && !spec.pipeline().is_evaluation() && !is_exact
}

/// Compares the final model with the peers' own, on the same held-out rows.
///
/// Each peer stays near its own site's optimum, which biases the mean if the sites' losses are curved differently. For
/// quadratic losses at rest, the gap bounds the loss that this costs. It is only a bound, so this is not a warning.
pub(crate) fn check_own_models(
    summary: &mut ResultSummary,
    spec: &RunSpec,
    scores: Option<&Fact<OwnModelScores>>,
) {
    let OwnModelScores { own_loss, final_loss, rows } = match scores.filter(|_| have_own_models(spec)) {
        Some(Fact::Known(scores)) => *scores,
        Some(Fact::Unknown(reason)) => return summary.skip(Code::PeersApart, reason.text()),
        None => return,
    };
    let tolerance = TOLERATED_GAP + crate::scores::Z / (rows.max(1) as f64).sqrt();
    if own_loss >= 0.0 && final_loss - own_loss > tolerance * final_loss {
        let [own, common] = [own_loss, final_loss].map(|loss| format_score(LOSS, loss));
        let text = format!(
            "the final model's pooled loss is {common}, but that of the peers' own models at their sites is {own}; the sites \
             differ, so federated averaging may give a better common model; `algorithm.kind = \"fedavg\"` computes it"
        );
        summary.note(Code::PeersApart, text);
    }
}

/// Returns whether the peers' models fit their training rows worse than in the `best` round. Better agreement has that
/// effect too, so worse scores of their own models then say nothing about the common one.
pub(crate) fn may_have_converged(spec: &RunSpec, lines: &[RoundMetrics], best: u64) -> bool {
    let loss = |line: &RoundMetrics| line.train_loss.filter(|_| line.has_federated_scores());
    let (then, now) =
        (lines.iter().find(|line| line.round == best).and_then(loss), lines.last().and_then(loss));
    have_own_models(spec) && then.zip(now).is_some_and(|(then, now)| now > then)
}

/// Looks for overfitting in one site's own losses, if the peers have not pooled theirs.
///
/// A site whose data differ can also lose by more training, but its training loss does not fall meanwhile. The last round is
/// left out, because its held-out loss is that of the final model instead of the peer's own.
pub(crate) fn check_own_overfitting(
    summary: &mut ResultSummary,
    training: &[(u64, f64)],
    held_out: &[(u64, f64, u64)],
) {
    let is_unpooled = summary.unchecked.iter().any(|skipped| {
        skipped.check == Code::BelowBestRound.name() && skipped.reason == Reason::FinalScoresOnly.text()
    });
    let own = held_out.split_last().map_or(&[][..], |(_, own)| own);
    let (earlier, recent) = own.split_at(own.len().saturating_sub(RECENT_ROUNDS));
    let lowest = |losses: &[(u64, f64, u64)]| losses.iter().copied().min_by(|a, b| a.1.total_cmp(&b.1));
    let Some(((round, best, _), (_, last, rows))) = lowest(earlier).zip(lowest(recent)) else { return };
    let trained = |round| training.iter().find(|(of, _)| *of == round).map(|(_, loss)| *loss);
    let lately = recent.iter().filter_map(|(round, ..)| trained(*round)).reduce(f64::min);
    let Some((then, now)) = trained(round).zip(lately) else { return };
    let tolerance = 0.5 * best + last / (rows.max(1) as f64).sqrt() + 0.1 * earlier[0].1;
    if is_unpooled && best > 0.0 && last - best > tolerance && now < 0.5 * then {
        let [best, last, then, now] = [best, last, then, now].map(|loss| format_score(LOSS, loss));
        let text = format!(
            "the model overfits: this site's held-out loss rose from {best} in round {round} to {last}, while its training loss \
             fell from {then} to {now}; {}",
            crate::progress::GOSSIP_ADVICE
        );
        summary.warn(Code::BelowBestRound, text);
    }
}
