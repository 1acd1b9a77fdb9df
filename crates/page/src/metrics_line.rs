//! Formats the metrics of a round as one line.

use crate::{
    figures::{DisplayedFigure, central_figures, displayed_figures, group, hides_participation},
    metric_names::{SHOWN, omitted_note},
    table::{bytes, pluralise},
};
use algorithms::evaluation::EvaluationSummary;
use proto::event::RoundMetrics;

/// The number of leading figures that also show their value for the worst workers.
const WITH_WORST: usize = 3;

/// Formats a record. Figures with the same coverage share one pair of brackets.
pub(crate) fn metrics_line(
    record: &RoundMetrics,
    summary: Option<&EvaluationSummary>,
    is_evaluation_only: bool,
) -> String {
    let mut parts: Vec<String> =
        central_figures(record).iter().map(|(name, value)| format!("{name} {value}")).collect();
    let figures = displayed_figures(record, summary, SHOWN).into_iter().enumerate();
    let figures = figures.map(|(index, DisplayedFigure { name, value, worst, coverage })| {
        let worst = worst.filter(|_| index < WITH_WORST).map(|worst| format!(" (worst 10 %: {worst})"));
        (coverage, format!("{name} {value}{}", worst.unwrap_or_default()))
    });
    for (coverage, figures) in group(figures) {
        match coverage {
            Some(coverage) => parts.push(format!("[{coverage}: {}]", figures.join(", "))),
            None => parts.extend(figures),
        }
    }
    parts.extend(omitted_note(record.eval_metrics.len(), SHOWN, "metrics"));
    parts.extend(record.train_loss.map(|loss| format!("train loss {loss:.4}")));
    parts.extend(record.epsilon.map(|epsilon| format!("total ε {epsilon:.4}")));
    if record.best.as_ref().is_some_and(|best| best.round == record.round) {
        parts.push("best so far".to_owned());
    }
    if is_evaluation_only {
        return format!(
            "evaluated: {}",
            if parts.is_empty() { "no figures".to_owned() } else { parts.join(", ") }
        );
    }
    let shows_counts = !hides_participation(record);
    parts.extend(shows_counts.then(|| pluralise(record.participants, "update")));
    if let Some(asynchronous) = &record.asynchronous {
        parts.push(format!(
            "staleness {:.1} (at most {}), {:.2} updates/s",
            asynchronous.mean_staleness, asynchronous.max_staleness, asynchronous.updates_per_s
        ));
    }
    if record.rejected > 0 {
        parts.push(format!("{} rejected", record.rejected));
    }
    parts.push(format!("{:.1} s", record.seconds));
    parts.extend(
        shows_counts.then(|| format!("{} down, {} up", bytes(record.bytes_down), bytes(record.bytes_up))),
    );
    format!("round {}: {}", record.round, parts.join(", "))
}
