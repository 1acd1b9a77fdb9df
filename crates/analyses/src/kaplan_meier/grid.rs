//! The rounds of Kaplan-Meier and cumulative incidence curves: an optional survey of the time scale, then counts
//! on a grid.

use std::fmt::Debug;

use super::{KaplanMeierSettings, TableTimes};
use crate::{
    Analysis, AnalysisError, Cache, Column, Columns, Limits, Question, Report, State, Step,
    analysis::{check_length, decode},
    count::Count,
    disclosure::Figure,
    exact_sum::SumReader,
    people::People,
    time_grid::{self, Grid, MAX_INTERVALS, SURVEY_WORDS},
    variables::{Groups, Survival, check_layout},
};

/// The rows of one group whose time is in one slot.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) events: Count,
    /// The events of each cause.
    pub(crate) by_cause: Vec<Count>,
    pub(crate) censored_at_end: Count,
    pub(crate) censored_inside: Count,
}

/// The sum of the last round.
#[derive(Debug)]
pub(crate) struct Counts {
    pub(crate) left_out: Count,
    pub(crate) unlisted: u64,
    /// Rows whose time is not on the grid.
    pub(crate) rounded: u64,
    /// By group.
    pub(crate) slots: Vec<Vec<Slot>>,
}

impl Counts {
    /// Moves the rows of the small groups to the largest, if together they are too few to be left out. Returns that group.
    fn merge_small_groups(&mut self, min_count: u64) -> Option<usize> {
        let size = |slots: &Vec<Slot>| {
            slots.iter().map(|slot| slot.events + slot.censored_at_end + slot.censored_inside).sum()
        };
        let sizes: Vec<Count> = self.slots.iter().map(size).collect();
        let small: Vec<usize> = (0..sizes.len()).filter(|&group| sizes[group].is_small(min_count)).collect();
        let together = Count::union(
            small.iter().map(|&group| sizes[group]),
            sizes.iter().any(|size| size.repeats() > 0),
        );
        let largest = (0..sizes.len()).max_by_key(|&group| sizes[group].people());
        let largest = largest.filter(|group| together.is_small(min_count) && !small.contains(group))?;
        for group in small {
            let [from, to] = self.slots.get_disjoint_mut([group, largest]).ok()?;
            for (from, to) in from.iter_mut().zip(to) {
                to.events += std::mem::take(&mut from.events);
                to.censored_at_end += std::mem::take(&mut from.censored_at_end);
                to.censored_inside += std::mem::take(&mut from.censored_inside);
                to.by_cause
                    .iter_mut()
                    .zip(&mut from.by_cause)
                    .for_each(|(to, from)| *to += std::mem::take(from));
            }
        }
        Some(largest)
    }
}

const HEADER_WORDS: usize = 3;

/// What distinguishes one kind of curve from another.
pub(crate) trait Estimator: Debug + Send + Sync {
    /// Returns the number of kinds of event.
    fn causes(&self) -> usize {
        1
    }

    /// Returns the cause of a row that has an event.
    fn cause(&self, _rows: &Columns, _row: usize) -> usize {
        0
    }

    fn report(&self, analysis: &CurveAnalysis, grid: Grid, counts: &Counts) -> Result<Report, AnalysisError>;
}

#[derive(Debug)]
pub(crate) struct CurveAnalysis {
    pub(crate) settings: KaplanMeierSettings,
    pub(crate) columns: Vec<Column>,
    pub(crate) survival: Survival,
    pub(crate) groups: Groups,
    pub(crate) times: TableTimes,
    pub(crate) estimator: Box<dyn Estimator>,
}

impl CurveAnalysis {
    fn fixed_grid(&self) -> Option<Grid> {
        Some(Grid { step: self.settings.step?, end: self.settings.until? })
    }

    /// Returns the grid, or `None` for the survey.
    fn parse(&self, question: &Question) -> Result<Option<Grid>, AnalysisError> {
        let grid: Option<Grid> = decode(&question.body)?;
        let is_allowed = grid.map_or(self.fixed_grid().is_none(), |grid| {
            grid.is_allowed(self.settings.step, self.settings.until)
        });
        if is_allowed && question.blocks.is_empty() {
            return Ok(grid);
        }
        Err(AnalysisError::Message("the settings do not allow this time grid".to_owned()))
    }

    fn grid_words(&self, intervals: usize) -> usize {
        HEADER_WORDS + self.groups.names.len() * (intervals + 2) * (self.estimator.causes() + 2)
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

    fn count(&self, grid: Grid, rows: &Columns) -> Vec<i64> {
        let (intervals, causes) = (grid.intervals(), self.estimator.causes());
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
            let word = if is_event && time <= grid.end {
                self.estimator.cause(rows, row)
            } else {
                causes + usize::from(!is_on_grid)
            };
            answer[HEADER_WORDS + (group * (intervals + 2) + slot) * (causes + 2) + word] +=
                Count::one(is_repeat).word();
            answer[2] += i64::from(!is_on_grid);
        }
        answer
    }
}

impl Analysis for CurveAnalysis {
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
        let times = (0..rows.rows()).filter_map(|row| Some(self.observation(rows, row)?.1));
        Ok(grid.map_or_else(|| time_grid::survey(times), |grid| self.count(grid, rows)))
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let Some(grid) = self.parse(&state.question)? else {
            let grid = Grid::from_survey(
                sum,
                self.settings.step,
                self.settings.until,
                &self.survival.time.name,
                &self.survival.section,
            )?;
            let question = Question::new(&Some(grid));
            return Ok(Step::Ask(State { question, retained: Vec::new() }));
        };
        let mut reader = SumReader(sum);
        let (left_out, unlisted, rounded) = (reader.tally(), reader.count(), reader.count());
        let mut read_slot = |_| {
            let by_cause = reader.tallies(self.estimator.causes());
            let events = by_cause.iter().copied().sum();
            Slot { events, by_cause, censored_at_end: reader.tally(), censored_inside: reader.tally() }
        };
        let slots = self.groups.names.iter().map(|_| (0..grid.intervals() + 2).map(&mut read_slot).collect());
        let mut counts = Counts { left_out, unlisted, rounded, slots: slots.collect() };
        let min_count = self.settings.min_count;
        let largest = counts.merge_small_groups(min_count);
        let mut report = self.estimator.report(self, grid, &counts)?;
        if let Some(largest) = largest {
            report.warn(format!(
                "groups with fewer than {min_count} rows are counted in `{}`, because a curve without `by` would otherwise \
                 reveal them.",
                self.groups.names[largest]
            ));
        }
        Ok(Step::Done(Box::new(report)))
    }
}
