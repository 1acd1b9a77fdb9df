//! Selects the events of a long run that `run watch` prints, so that its output fits a screen or two.

use super::event::LoggedEvent;
use page::round_selection::is_evaluated;
use proto::event::RunEvent;
use std::collections::BTreeMap;

/// A run with more rounds gets about this many lines of metrics, and no other routine events.
const ROUND_LINES: u64 = 10;
/// How often one kind of trouble with a round is printed for one worker.
const REPEATS: u64 = 3;

#[derive(Debug)]
pub(super) struct EventFilter {
    /// The fewest rounds between two lines of metrics.
    step: u64,
    /// The round of the latest such line, and whether it was evaluated.
    printed: Option<(u64, bool)>,
    /// The number of events with each description and worker.
    counts: BTreeMap<(String, String), u64>,
}

impl EventFilter {
    /// Returns `None` if the run is short enough to print everything.
    pub(super) fn new(rounds: u64) -> Option<Self> {
        let step = rounds.div_ceil(ROUND_LINES);
        (step > 1).then(|| Self { step, printed: None, counts: BTreeMap::new() })
    }

    pub(super) fn accepts(&mut self, logged: &LoggedEvent) -> bool {
        match &logged.event {
            Some(RunEvent::RoundMetrics { metrics }) => {
                let has_scores = is_evaluated(metrics);
                let is_due = self.printed.is_none_or(|(round, had_scores)| match (has_scores, had_scores) {
                    (true, false) => true,
                    // A round without scores waits for one with them.
                    (false, true) => metrics.round >= round + 2 * self.step,
                    _ => metrics.round >= round + self.step,
                });
                if is_due {
                    self.printed = Some((metrics.round, has_scores));
                }
                is_due
            }
            Some(
                RunEvent::RoundOpened { .. }
                | RunEvent::UpdateApplied { .. }
                | RunEvent::UpdateBuffered { .. }
                | RunEvent::RoundCommitted { .. },
            ) => false,
            Some(RunEvent::Resumed { .. }) => true,
            _ if logged.body["round"].is_u64() => {
                let text = |key: &str| logged.body[key].as_str().unwrap_or_default().replace('_', " ");
                let kind =
                    [text("event"), text("reason")].map(|text| text.chars().take(80).collect::<String>());
                let count =
                    self.counts.entry((kind.join(": "), logged.body["worker"].to_string())).or_default();
                *count += 1;
                *count <= REPEATS
            }
            _ => true,
        }
    }

    /// Counts the repeated events that were not printed.
    pub(super) fn omitted(&self) -> Option<String> {
        let mut kinds = BTreeMap::<&str, u64>::new();
        for ((kind, _), count) in self.counts.iter().filter(|(_, count)| **count > REPEATS) {
            *kinds.entry(kind.split(':').next().unwrap_or_default()).or_default() += count - REPEATS;
        }
        let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{kind} ({count})")).collect();
        (!kinds.is_empty())
            .then(|| format!("note: repeated events were left out: {}; --json prints all", kinds.join(", ")))
    }
}
