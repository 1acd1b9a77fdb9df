//! The rounds of a Kaplan-Meier analysis: an optional survey of the time scale, then counts on a grid.

use serde::{Deserialize, Serialize};

use super::{KaplanMeierSettings, MAX_INTERVALS, estimate};
use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Limits, Question, State, Step,
    analysis::{check_length, decode},
    count::Count,
    disclosure::Figure,
    exact_sum::SumReader,
    people::People,
    rounding::{compact, tidy},
    variables::{Groups, Survival, check_layout},
};

/// The survey counts the times up to each power of two from 2^-`SURVEY_OFFSET`.
const SURVEY_WORDS: usize = 96;
const SURVEY_OFFSET: i32 = 32;
/// The default step is the smallest power of ten that gives at most this many intervals.
const DEFAULT_INTERVALS: f64 = 10_000.0;

/// Slot 0 holds the time 0, slot k the times in ((k − 1)·`step`, k·`step`], and the last slot later times.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Grid {
    pub(super) step: f64,
    pub(super) end: f64,
}

impl Grid {
    /// Returns the slot of a time up to the end, and whether the time is a multiple of the step.
    pub(super) fn locate(self, time: f64) -> (usize, bool) {
        let position = time / self.step;
        let nearest = libm::round(position);
        // The tolerance covers times that were stored as `f32`.
        let is_multiple = (position - nearest).abs() <= 1e-7 * position;
        ((if is_multiple { nearest } else { libm::ceil(position) }) as usize, is_multiple)
    }

    pub(super) fn intervals(self) -> usize {
        self.locate(self.end).0
    }

    /// Returns the time at which a slot ends.
    pub(super) fn time(self, slot: usize) -> f64 {
        tidy(slot as f64 * self.step).min(self.end)
    }
}

/// The rows of one group whose time is in one slot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub(super) events: Count,
    pub(super) censored_at_end: Count,
    pub(super) censored_inside: Count,
}

/// The sum of the last round.
#[derive(Debug)]
pub(super) struct Counts {
    pub(super) left_out: Count,
    pub(super) unlisted: u64,
    /// Rows whose time is not on the grid.
    pub(super) rounded: u64,
    /// By group.
    pub(super) slots: Vec<Vec<Slot>>,
}

const HEADER_WORDS: usize = 3;
const SLOT_WORDS: usize = 3;

#[derive(Debug)]
pub(super) struct KaplanMeier {
    pub(super) settings: KaplanMeierSettings,
    pub(super) columns: Vec<Column>,
    pub(super) survival: Survival,
    pub(super) groups: Groups,
}

impl KaplanMeier {
    fn fixed_grid(&self) -> Option<Grid> {
        Some(Grid { step: self.settings.step?, end: self.settings.until? })
    }

    /// Returns the grid, or `None` for the survey.
    fn parse(&self, question: &Question) -> Result<Option<Grid>, AnalysisError> {
        let grid: Option<Grid> = decode(&question.body)?;
        let is_allowed = grid.map_or(self.fixed_grid().is_none(), |grid| {
            [grid.step, grid.end].iter().all(|value| value.is_normal() && *value > 0.0)
                && grid.intervals() <= MAX_INTERVALS
                && self.settings.step.is_none_or(|step| step == grid.step)
                && self.settings.until.is_none_or(|until| until == grid.end)
        });
        if is_allowed && question.blocks.is_empty() {
            return Ok(grid);
        }
        Err(AnalysisError::Message("the settings do not allow this time grid".to_owned()))
    }

    fn grid_words(&self, intervals: usize) -> usize {
        HEADER_WORDS + self.groups.names.len() * (intervals + 2) * SLOT_WORDS
    }

    fn validate(&self, rows: &Columns) -> Result<(), AnalysisError> {
        check_layout(&self.columns, rows)?;
        self.survival.validate(rows)
    }

    /// Returns the group, the time and whether there was an event, if the row is complete.
    fn observation(&self, rows: &Columns, row: usize) -> Option<(usize, f64, bool)> {
        let (time, event) = (self.survival.time.get(rows, row), self.survival.event.get(rows, row));
        let group = self.groups.get(rows, row)?;
        (!time.is_nan() && !event.is_nan()).then_some((group, time, event > 0.0))
    }

    /// Marks the repeats in each group. A person's last event, or else last row, represents them. The number of people
    /// with events is then exact, and the number at risk is a lower bound.
    fn repeats(&self, grid: Grid, rows: &Columns) -> Vec<bool> {
        let mut repeats = vec![false; rows.rows()];
        for own in rows.people.iter().flat_map(People::rows) {
            let rank = |&row: &u32| {
                let (group, time, is_event) = self.observation(rows, row as usize)?;
                Some((group, is_event && time <= grid.end, time.to_bits(), row as usize))
            };
            let mut ranked: Vec<_> = own.iter().filter_map(rank).collect();
            ranked.sort_unstable();
            for pair in ranked.windows(2) {
                repeats[pair[0].3] = pair[0].0 == pair[1].0;
            }
        }
        repeats
    }

    fn survey(&self, rows: &Columns) -> Vec<i64> {
        let mut answer = vec![0; SURVEY_WORDS];
        for (_, time, _) in (0..rows.rows()).filter_map(|row| self.observation(rows, row)) {
            let exponent = if time > 0.0 { libm::frexp(time).1 + SURVEY_OFFSET } else { 0 };
            answer[exponent.clamp(0, SURVEY_WORDS as i32 - 1) as usize] += 1;
        }
        answer
    }

    fn count(&self, grid: Grid, rows: &Columns) -> Vec<i64> {
        let intervals = grid.intervals();
        let mut answer = vec![0; self.grid_words(intervals)];
        let read = [self.survival.time.index, self.survival.event.index];
        let read = || read.iter().chain(self.groups.by.iter().map(|(index, _)| index));
        let is_unlisted = |&row: &usize| read().any(|&index| rows.values()[index].is_unlisted(row));
        answer[0] = rows.count(|row| self.observation(rows, row).is_none()).word();
        answer[1] = (0..rows.rows()).filter(is_unlisted).count() as i64;
        for (row, is_repeat) in self.repeats(grid, rows).into_iter().enumerate() {
            let Some((group, time, is_event)) = self.observation(rows, row) else { continue };
            let (slot, is_on_grid) = if time > grid.end { (intervals + 1, true) } else { grid.locate(time) };
            let is_on_grid = is_on_grid || time == grid.end;
            let word = if is_event && time <= grid.end { 0 } else { 2 - usize::from(is_on_grid) };
            answer[HEADER_WORDS + (group * (intervals + 2) + slot) * SLOT_WORDS + word] +=
                Count::one(is_repeat).word();
            answer[2] += i64::from(!is_on_grid);
        }
        answer
    }

    fn choose_grid(&self, survey: &[i64]) -> Result<Grid, AnalysisError> {
        let last = survey.iter().rposition(|&count| count > 0).unwrap_or(0);
        let covering = libm::scalbn(1.0, last as i32 - SURVEY_OFFSET);
        let end = self.settings.until.unwrap_or(covering);
        let finest = || tidy(libm::exp10(libm::ceil(libm::log10(end / DEFAULT_INTERVALS))));
        let step = self.settings.step.unwrap_or_else(finest);
        let grid = Grid { step, end: self.settings.until.unwrap_or(libm::ceil(covering / step) * step) };
        if grid.intervals() <= MAX_INTERVALS {
            return Ok(grid);
        }
        Err(AnalysisError::NoResult(format!(
            "a step of {} needs more than {MAX_INTERVALS} intervals to cover `{}`: raise analysis.step, or set \
             analysis.until",
            compact(step),
            self.survival.time.name
        )))
    }
}

impl Analysis for KaplanMeier {
    fn limits(&self) -> Limits {
        let intervals = self.fixed_grid().map_or(MAX_INTERVALS, Grid::intervals);
        let rounds = if self.fixed_grid().is_some() { 1 } else { 2 };
        Limits { rounds, answer_words: self.grid_words(intervals), question_bytes: 32 }
    }

    fn start(&self) -> State {
        State { question: Question::new(&self.fixed_grid()), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.parse(question)?.map_or(SURVEY_WORDS, |grid| self.grid_words(grid.intervals())))
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        self.validate(rows)?;
        let events = rows.count(|row| self.observation(rows, row).is_some_and(|(_, _, is_event)| is_event));
        let usable = rows.count(|row| self.observation(rows, row).is_some());
        Ok(vec![Figure::total("usable rows", usable.people()), Figure::part("events", events.people())])
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        (0..rows.rows()).map(|row| self.observation(rows, row).is_some()).collect()
    }

    fn answer(&self, question: &Question, rows: &Columns, _: &mut Cache) -> Result<Vec<i64>, AnalysisError> {
        let grid = self.parse(question)?;
        self.validate(rows)?;
        Ok(grid.map_or_else(|| self.survey(rows), |grid| self.count(grid, rows)))
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let Some(grid) = self.parse(&state.question)? else {
            let question = Question::new(&Some(self.choose_grid(sum)?));
            return Ok(Step::Ask(State { question, retained: Vec::new() }));
        };
        let mut reader = SumReader(sum);
        let (left_out, unlisted, rounded) = (reader.tally(), reader.count(), reader.count());
        let mut read_slot = |_| Slot {
            events: reader.tally(),
            censored_at_end: reader.tally(),
            censored_inside: reader.tally(),
        };
        let slots = self.groups.names.iter().map(|_| (0..grid.intervals() + 2).map(&mut read_slot).collect());
        let counts = Counts { left_out, unlisted, rounded, slots: slots.collect() };
        Ok(Step::Done(Box::new(estimate::report(self, grid, &counts)?)))
    }
}
