//! Live progress of a run: a bar for its rounds on a terminal, plain lines anywhere else.

use super::{event::LoggedEvent, event_filter::EventFilter, output};
use crate::{events, table};
use algorithms::evaluation::EvaluationSummary;
use causes::CommandError;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use proto::{
    event::{RunEvent, read_summary},
    v1::RunSummary,
};
use std::{io::IsTerminal, time::Duration};

/// The progress display of a running run.
#[derive(Debug)]
pub(crate) struct ProgressDisplay {
    /// Hidden unless stderr is a terminal.
    bar: ProgressBar,
    cohort: usize,
    counted: usize,
    result: String,
    formatter: events::EventFormatter,
    /// Whether the events of an undisturbed round are printed. On a terminal, the bar replaces them.
    prints_rounds: bool,
    filter: Option<EventFilter>,
}

impl ProgressDisplay {
    /// Creates a display for `rounds` rounds, of which `committed` are done.
    pub(crate) fn new(rounds: u64, committed: u64, show: bool) -> Self {
        let visible = show && std::io::stderr().is_terminal();
        let target = if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(Some(rounds), target);
        let style = ProgressStyle::with_template("{bar:30} {pos}/{len} rounds  {elapsed}  {wide_msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        bar.set_position(committed);
        if visible {
            bar.enable_steady_tick(Duration::from_millis(250));
        }
        Self {
            bar,
            cohort: 0,
            counted: 0,
            result: String::new(),
            formatter: events::EventFormatter::default(),
            prints_rounds: !(visible && std::io::stdout().is_terminal()),
            filter: None,
        }
    }

    /// Adapts the printed lines to the kind and the length of the run.
    pub(crate) fn set_run(&mut self, run: &RunSummary) {
        self.formatter = events::EventFormatter::new(run);
        self.filter = EventFilter::new(run.rounds);
    }

    /// Prepares for an analysis, which has an unknown number of short rounds. Only the bar shows those.
    pub(crate) fn omit_routine_events(&mut self) {
        let style = ProgressStyle::with_template("{spinner} {pos} rounds  {elapsed}  {wide_msg}");
        self.bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        self.prints_rounds = false;
    }

    /// Advances the bar past the rounds that were already committed, and reports them.
    pub(crate) fn resume(&self, committed: u64, quiet: bool) {
        self.bar.set_position(committed);
        if committed > 0 && !quiet {
            self.note(&format!("resuming after {}", table::pluralise(committed as usize, "round")));
        }
    }

    /// Prints a line to stdout above the bar.
    pub(crate) fn line(&self, text: &str) -> Result<(), CommandError> {
        self.bar.suspend(|| output::line(text))
    }

    /// Prints a note to stderr above the bar.
    pub(crate) fn note(&self, text: &str) {
        self.bar.suspend(|| output::note(text));
    }

    /// Returns a function like [`Self::note`] that does not borrow the display.
    pub(crate) fn note_printer(&self) -> impl Fn(&str) + use<> {
        let bar = self.bar.clone();
        move |text| bar.suspend(|| output::note(text))
    }

    /// Updates the bar for an event.
    pub(crate) fn event(&mut self, event: &RunEvent) {
        self.update(event, None);
    }

    fn update(&mut self, event: &RunEvent, summary: Option<&EvaluationSummary>) {
        match event {
            RunEvent::RoundOpened { cohort, .. } => (self.cohort, self.counted) = (cohort.len(), 0),
            RunEvent::UpdateApplied { .. } => self.counted += 1,
            RunEvent::UpdateBuffered { buffered, buffer_size, .. } => {
                (self.counted, self.cohort) = (*buffered, *buffer_size);
            }
            RunEvent::RoundShort { substitutes, .. } => self.cohort += substitutes.len(),
            RunEvent::RoundCommitted { round, .. } => self.bar.set_position(round + 1),
            RunEvent::RoundMetrics { metrics } => {
                self.result = events::headline(metrics, summary).unwrap_or_default();
            }
            RunEvent::Waiting { .. } => return self.bar.set_message("waiting for workers"),
            RunEvent::Paused {} => return self.bar.set_message("paused"),
            _ => {}
        }
        // A private run may hide its cohort.
        let updates = (self.cohort > 0).then(|| format!("updates {}/{}  ", self.counted, self.cohort));
        self.bar.set_message(updates.unwrap_or_default() + &self.result);
    }

    /// Prints an event and updates the bar.
    pub(crate) fn show(&mut self, logged: &LoggedEvent) -> Result<(), CommandError> {
        if let Some(event) = &logged.event {
            self.update(event, read_summary(&logged.body["metrics"]).as_ref());
            let is_routine = matches!(
                event,
                RunEvent::RoundOpened { .. }
                    | RunEvent::UpdateApplied { .. }
                    | RunEvent::RoundCommitted { .. }
                    | RunEvent::RoundMetrics { .. }
                    | RunEvent::Finished { .. }
            );
            if is_routine && !self.prints_rounds {
                return Ok(());
            }
        }
        let text = logged
            .event
            .as_ref()
            .map_or_else(|| logged.line(), |event| self.formatter.line(event, &logged.body));
        // The formatter needs every event, because the last line refers to the best round.
        if self.filter.as_mut().is_none_or(|filter| filter.accepts(logged)) {
            self.line(&text)
        } else {
            Ok(())
        }
    }

    /// Returns false if the bar replaces the lines of ordinary rounds.
    pub(crate) fn prints_rounds(&self) -> bool {
        self.prints_rounds
    }

    /// Removes the bar, and counts the events that were left out.
    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
        self.filter.iter().filter_map(EventFilter::omitted).for_each(output::note);
    }
}

impl LoggedEvent {
    /// Describes the event in one line. Events of an unknown kind are shown as raw JSON.
    pub(crate) fn line(&self) -> String {
        self.event.as_ref().map_or_else(
            || self.body.to_string(),
            |event| events::EventFormatter::default().line(event, &self.body),
        )
    }
}
