//! Life tables from pooled counts, and the parts of a report that all kinds of curve share.

use super::grid::{Counts, CurveAnalysis, Slot};
use crate::{AnalysisError, Report, count::Count, report::Cell, rounding::compact, time_grid::Grid};

/// The life table of one group.
#[derive(Debug)]
pub(crate) struct LifeTable<'a> {
    pub(crate) name: &'a str,
    pub(crate) slots: &'a [Slot],
    /// The number of rows that enter each slot.
    entering: Vec<Count>,
    /// The last slot within the grid that at least `min_count` people enter. The curve ends there.
    pub(crate) last_slot: usize,
}

impl<'a> LifeTable<'a> {
    fn new(name: &'a str, slots: &'a [Slot], min_count: u64) -> Self {
        let mut entering = vec![Count::default(); slots.len() + 1];
        for (index, slot) in slots.iter().enumerate().rev() {
            entering[index] = entering[index + 1] + slot.events + slot.censored_at_end + slot.censored_inside;
        }
        let last_slot =
            entering[..slots.len() - 1].iter().rposition(|count| count.people() >= min_count).unwrap_or(0);
        Self { name, slots, entering, last_slot }
    }

    pub(crate) fn size(&self) -> Count {
        self.entering[0]
    }

    pub(crate) fn censored(&self) -> Count {
        self.slots.iter().map(|slot| slot.censored_at_end + slot.censored_inside).sum()
    }

    /// A row that is censored inside an interval counts as at risk for half of it.
    pub(crate) fn at_risk(&self, slot: usize) -> f64 {
        let Slot { events, censored_inside, .. } = self.slots[slot];
        // The counts of a damaged sum can saturate, which would leave more events than rows.
        (self.entering[slot].rows() as f64 - censored_inside.rows() as f64 / 2.0).max(events.rows() as f64)
    }

    /// Returns the first and the last slot of the curve, and those between them that have an event.
    pub(crate) fn curve_slots(&self) -> impl Iterator<Item = usize> {
        (0..=self.last_slot)
            .filter(|&slot| slot == 0 || slot == self.last_slot || self.slots[slot].events.rows() > 0)
    }
}

#[derive(Debug)]
pub(crate) struct LifeTables<'a> {
    analysis: &'a CurveAnalysis,
    grid: Grid,
    counts: &'a Counts,
    /// The groups that are large enough to show.
    pub(crate) groups: Vec<LifeTable<'a>>,
    left_out: Count,
    pub(crate) has_repeats: bool,
    has_rounded_events: bool,
}

impl<'a> LifeTables<'a> {
    pub(crate) fn new(
        analysis: &'a CurveAnalysis,
        grid: Grid,
        counts: &'a Counts,
    ) -> Result<Self, AnalysisError> {
        let min_count = analysis.settings.min_count;
        let named = analysis.groups.names.iter().zip(&counts.slots);
        let mut groups: Vec<LifeTable> =
            named.map(|(name, slots)| LifeTable::new(name, slots, min_count)).collect();
        let sizes: Vec<Count> = groups.iter().map(LifeTable::size).collect();
        let people: Vec<u64> = sizes.iter().map(|size| size.people()).collect();
        analysis.groups.large_enough(&people, min_count)?;
        groups.retain(|table| table.size().people() >= min_count);

        let has_repeats = sizes.iter().chain([&counts.left_out]).any(|size| size.repeats() > 0);
        let small_groups = sizes.into_iter().filter(|size| size.is_small(min_count));
        let left_out = Count::union(small_groups.chain([counts.left_out]), has_repeats);
        let censored_inside: Count = counts.slots.iter().flatten().map(|slot| slot.censored_inside).sum();
        let has_rounded_events = counts.rounded > censored_inside.rows();
        Ok(Self { analysis, grid, counts, groups, left_out, has_repeats, has_rounded_events })
    }

    /// Counts the rows whose time is at least `time`.
    fn number_at_risk(&self, table: &LifeTable, time: f64) -> Count {
        if time > self.grid.end {
            return Count::default();
        }
        let (slot, is_on_grid) = self.grid.locate(time);
        if slot == 0 || !(is_on_grid || time == self.grid.end) {
            return table.entering[slot];
        }
        // The counts do not distinguish an event at the end of an interval from one inside it.
        let events = if self.has_rounded_events { Count::default() } else { table.slots[slot].events };
        table.entering[slot + 1] + table.slots[slot].censored_at_end + events
    }

    /// Returns a row for each table time: `labels`, the time, the number at risk, and the estimate with its bounds.
    /// Each of `points` has a time, an estimate and its bounds.
    pub(crate) fn rows_at_times(
        &self,
        table: &LifeTable,
        labels: &[Cell],
        points: &[[f64; 4]],
    ) -> Vec<Vec<Cell>> {
        let last = self.groups.iter().map(|table| table.last_slot).max().unwrap_or(0);
        let row = |time: f64| {
            let point = points
                .iter()
                .rfind(|point| point[0] <= time)
                .filter(|_| time <= self.grid.time(table.last_slot));
            let at_risk = self.number_at_risk(table, time).cell(self.analysis.settings.min_count);
            [labels, &[time.into(), at_risk], &point.unwrap_or(&[f64::NAN; 4]).map(Cell::from)[1..]].concat()
        };
        self.analysis.times.resolve(self.grid, last).into_iter().map(row).collect()
    }

    /// Sets a report's row counts, and notes which rows are left out or rounded.
    pub(crate) fn describe_rows(&self, report: &mut Report) {
        let min_count = self.analysis.settings.min_count;
        report.rows_used = Cell::Count(self.groups.iter().map(|table| table.size().rows()).sum());
        report.rows_left_out = self.left_out.cell(min_count);
        if self.has_repeats {
            report.note_repeated_people();
        }
        report.notes.extend(self.analysis.survival.event_note.clone());
        if min_count > 1 {
            report.notes.push(format!("A curve ends when fewer than {min_count} rows enter an interval."));
        }
        if self.counts.rounded > 0 {
            report.notes.push(format!("Times are rounded up to multiples of {}.", compact(self.grid.step)));
        }
        if self.has_rounded_events {
            report
                .notes
                .push("After time 0, a number at risk omits any events at exactly that time.".to_owned());
        }
        self.analysis.groups.note_left_out(report, self.left_out.rows(), min_count);
        if self.counts.unlisted > 0 {
            report.note_unlisted_values();
        }
    }
}
