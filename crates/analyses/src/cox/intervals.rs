//! The coarse time intervals of a model whose baseline hazard is common to all sites.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::follow_up::Observation;
use crate::{Columns, count::Count, time_grid::Grid};

/// Consecutive slots of the grid whose events count as tied.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Interval {
    pub(super) stratum: usize,
    pub(super) first: usize,
    pub(super) last: usize,
}

/// Intervals that contain every event, by stratum and time. Slots without events may lie between them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Intervals {
    pub(super) grid: Grid,
    pub(super) list: Vec<Interval>,
}

/// Returns the slot of a time. No time is after the end of a grid that follows from the survey.
pub(super) fn slot(grid: Grid, time: f64) -> usize {
    grid.locate(time.min(grid.end)).0
}

/// Counts a site's events in each stratum and slot. One event represents each person, so the counts can be added.
pub(super) fn count_events(
    grid: Grid,
    strata: usize,
    rows: &Columns,
    observations: &[Observation],
) -> Vec<i64> {
    let events = || observations.iter().filter(|row| row.is_event);
    let mut event_strata = vec![None; rows.rows()];
    for event in events() {
        event_strata[event.row] = Some(event.stratum);
    }
    let repeats = rows.repeats(strata, |row| event_strata[row]);
    let slots = grid.intervals() + 1;
    let mut answer = vec![0; strata * slots];
    for event in events() {
        answer[event.stratum * slots + slot(grid, event.time)] += Count::one(repeats[event.row]).word();
    }
    answer
}

impl Intervals {
    /// Merges slots until each interval has the events of `min_count` people, or of more if there would otherwise be
    /// over `limit` intervals. `limit` must be at least the number of strata. The error is a stratum with too few events.
    pub(super) fn from_counts(
        grid: Grid,
        counts: &[Count],
        min_count: u64,
        limit: usize,
    ) -> Result<Self, usize> {
        let strata = || counts.chunks(grid.intervals() + 1);
        if let Some(small) =
            strata().position(|slots| slots.iter().copied().sum::<Count>().is_small(min_count))
        {
            return Err(small);
        }
        let mut needed = min_count;
        loop {
            let list: Vec<Interval> =
                strata().enumerate().flat_map(|(stratum, slots)| merge(stratum, slots, needed)).collect();
            if list.len() <= limit {
                return Ok(Self { grid, list });
            }
            needed += needed.div_ceil(8);
        }
    }

    pub(super) fn is_valid(&self, strata: usize) -> bool {
        let is_inside =
            |it: &Interval| it.stratum < strata && it.first <= it.last && it.last <= self.grid.intervals();
        self.list.iter().all(is_inside)
            && self.list.is_sorted_by(|a, b| (a.stratum, a.last) < (b.stratum, b.first))
    }

    /// Returns the time after which an interval starts, and the time at which it ends.
    pub(super) fn times(&self, interval: Interval) -> [f64; 2] {
        let start = interval.first.checked_sub(1).map_or(f64::NEG_INFINITY, |slot| self.grid.time(slot));
        [start, self.grid.time(interval.last)]
    }

    /// Returns the interval that contains a time, or the time's own slot if there is none.
    fn containing(&self, stratum: usize, time: f64) -> Interval {
        let slot = slot(self.grid, time);
        let next = self.list.get(self.list.partition_point(|it| (it.stratum, it.last) < (stratum, slot)));
        let found = next.filter(|it| it.stratum == stratum && it.first <= slot);
        found.copied().unwrap_or(Interval { stratum, first: slot, last: slot })
    }

    /// Rounds times up to the end of their interval. A person whose follow-up is split into several rows is then at risk
    /// once in each interval. If that would lose an event, the row enters at the start of the interval.
    pub(super) fn coarsen(&self, observations: &mut [Observation]) {
        for row in observations {
            let [start, end] = self.times(self.containing(row.stratum, row.time));
            row.time = end;
            if row.entry.is_finite() {
                let [_, entry] = self.times(self.containing(row.stratum, row.entry));
                row.entry = if entry == end && row.is_event { start } else { entry };
            }
        }
    }

    pub(super) fn in_stratum(&self, stratum: usize) -> Range<usize> {
        self.list.partition_point(|it| it.stratum < stratum)
            ..self.list.partition_point(|it| it.stratum <= stratum)
    }

    /// Returns the intervals in which a coarsened row is at risk.
    pub(super) fn at_risk(&self, row: &Observation) -> Range<usize> {
        let ended = |time: f64| {
            let key = (row.stratum, time.is_finite().then(|| slot(self.grid, time)));
            self.list.partition_point(|it| (it.stratum, Some(it.last)) <= key)
        };
        ended(row.entry)..ended(row.time)
    }
}

/// Returns the intervals of one stratum. The last one absorbs the remaining events.
fn merge(stratum: usize, slots: &[Count], needed: u64) -> Vec<Interval> {
    let mut merged: Vec<(Interval, Count)> = Vec::new();
    for (slot, &events) in slots.iter().enumerate().filter(|(_, events)| events.rows() > 0) {
        let open = merged.pop_if(|(_, events)| events.people() < needed);
        let (first, earlier) = open.map_or((slot, Count::default()), |(open, events)| (open.first, events));
        merged.push((Interval { stratum, first, last: slot }, earlier + events));
    }
    if let [.., (previous, _), (rest, events)] = &mut merged[..]
        && events.people() < needed
    {
        previous.last = rest.last;
        merged.pop();
    }
    merged.into_iter().map(|(interval, _)| interval).collect()
}
