//! The questions that a Cox model adds to those of a regression, and a site's answers to them.

use serde::{Deserialize, Serialize};

use super::{
    concordance,
    follow_up::{Observation, Strata},
    intervals::{Intervals, count_events},
    likelihood::PartialLikelihood,
    method::{Baseline, TimeTransform},
    pooled_risk_sets,
    proportional_hazards::{TestSums, TimeFunction, life_table, life_table_words},
    residuals::{HazardStep, score_residuals},
};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, State, Step,
    analysis::{check_length, decode, encode},
    disclosure::Figure,
    regression::{Point, Regression, ScoreProducts, SiteRows, StandardErrors},
    time_grid::{self, Grid, MAX_INTERVALS, SURVEY_WORDS},
};

/// The first byte of a [`Request`]. No question of a regression starts with it.
const PREFIX: u8 = 100;
/// With a common baseline: the most strata, the most intervals, and the most words for all intervals.
const MAX_COMMON_STRATA: usize = 50;
const MAX_RISK_SETS: usize = 500;
const MAX_RISK_SET_WORDS: usize = 1 << 21;
/// Fewer intervals for each stratum would discard most of the information in the times.
const MIN_RISK_SETS: usize = 5;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Survey,
    EventCounts(Grid),
    /// Replaces a Newton round if the baseline is common.
    RiskSets(Intervals, Point),
    /// Replaces the round for robust errors if the baseline is common.
    ScoreProducts(Intervals, Point, Vec<HazardStep>),
    /// The counts for the transform `km`. There are no intervals unless the baseline is common.
    LifeTable(Intervals),
    /// The concordance and the test of proportional hazards.
    Diagnostics(Option<Intervals>, Point, TimeFunction),
}

impl Request {
    pub(super) fn ask(&self, retained: &impl Serialize) -> Step {
        Step::Ask(State { question: Question::new(&(PREFIX, self)), retained: encode(retained) })
    }
}

#[derive(Debug)]
pub(super) struct Cox {
    pub(super) regression: Regression<PartialLikelihood>,
    pub(super) transform: TimeTransform,
    pub(super) step: Option<f64>,
}

impl Cox {
    pub(super) fn new(
        regression: Regression<PartialLikelihood>,
        transform: TimeTransform,
        step: Option<f64>,
    ) -> Result<Self, AnalysisError> {
        let cox = Self { regression, transform, step };
        let (terms, strata) = (cox.terms(), cox.strata().count);
        if cox.has_common_baseline() && strata > MAX_COMMON_STRATA.min(cox.max_risk_sets() / MIN_RISK_SETS) {
            let problem = format!(
                "{terms} coefficients in {strata} strata are too many for a common baseline: use fewer, or remove this key"
            );
            return Err(AnalysisError::setting("baseline", problem));
        }
        Ok(cox)
    }

    pub(super) fn terms(&self) -> usize {
        self.regression.design.terms.len()
    }

    pub(super) fn strata(&self) -> &Strata {
        &self.regression.likelihood.follow_up.strata
    }

    pub(super) fn has_common_baseline(&self) -> bool {
        self.regression.likelihood.baseline == Baseline::Common
    }

    pub(super) fn max_risk_sets(&self) -> usize {
        let most = MAX_RISK_SETS.min(MAX_RISK_SET_WORDS / pooled_risk_sets::words(self.terms(), 1));
        if self.has_common_baseline() { most } else { 0 }
    }

    /// Returns `None` for a question of the regression.
    fn parse(&self, question: &Question) -> Result<Option<Request>, AnalysisError> {
        let Some(body) = question.body.strip_prefix(&[PREFIX]) else { return Ok(None) };
        let request = decode(body)?;
        let (is_common, needs_curve) = (self.has_common_baseline(), self.transform == TimeTransform::Km);
        let is_grid = |grid: Grid| grid.is_allowed(self.step, None);
        let are_valid = |intervals: &Intervals| {
            is_grid(intervals.grid)
                && intervals.list.len() <= self.max_risk_sets()
                && intervals.is_valid(self.strata().count)
        };
        let fit = |intervals: Option<&Intervals>, point| {
            intervals.is_some() == is_common
                && intervals.is_none_or(are_valid)
                && self.regression.is_valid(point)
        };
        let is_allowed = match &request {
            Request::Survey => is_common || needs_curve,
            Request::EventCounts(grid) => is_common && is_grid(*grid),
            Request::RiskSets(intervals, point) => fit(Some(intervals), point),
            Request::ScoreProducts(intervals, point, steps) => {
                fit(Some(intervals), point)
                    && self.regression.design.errors != StandardErrors::Model
                    && steps.len() == intervals.list.len()
                    && steps.iter().all(|step| step.has_terms(self.terms()))
            }
            Request::LifeTable(intervals) => needs_curve && are_valid(intervals),
            Request::Diagnostics(intervals, point, function) => {
                fit(intervals.as_ref(), point)
                    && function
                        .survival
                        .as_ref()
                        .map_or(!needs_curve, |(grid, _)| needs_curve && is_grid(*grid))
            }
        };
        if is_allowed && question.blocks.is_empty() {
            return Ok(Some(request));
        }
        Err(AnalysisError::Message("the settings of this Cox model do not allow the question".to_owned()))
    }

    fn diagnostics_words(&self, risk_sets: usize) -> usize {
        let test = if self.has_common_baseline() {
            pooled_risk_sets::words(self.terms(), risk_sets)
        } else {
            TestSums::words(self.terms())
        };
        1 + concordance::WORDS + test
    }

    /// The answer starts with the number of rows, so that its sum differs from that of a skipped round.
    fn answer_diagnostics(
        &self,
        site: &SiteRows,
        intervals: Option<&Intervals>,
        point: &Point,
        function: &TimeFunction,
    ) -> Result<Vec<i64>, AnalysisError> {
        let mut rows = self.regression.likelihood.scored(site, point);
        let clusters = site.design.errors.identifiers(site.rows)?;
        let mut answer = vec![site.complete.len() as i64];
        concordance::write(&rows, &|row| clusters.map_or(row as u64, |clusters| clusters[row]), &mut answer);
        let function = |time| function.apply(self.transform, time);
        answer.extend(match intervals {
            None => TestSums::answer(&rows, &function),
            Some(intervals) => {
                intervals.coarsen(&mut rows.observations);
                pooled_risk_sets::answer(&rows, intervals, &function)
            }
        });
        Ok(answer)
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the regression")]
impl Analysis for Cox {
    crate::forward_analysis!(self => self.regression; start, figures, rows_used, parts, check_site, fitted_models, sensitivity);

    fn limits(&self) -> Limits {
        let (mut limits, risk_sets) = (self.regression.limits(), self.max_risk_sets());
        let mut words = self.diagnostics_words(risk_sets);
        limits.rounds += 1;
        limits.question_bytes += 128 + risk_sets * (48 + 24 * self.terms());
        if self.has_common_baseline() {
            limits.rounds += 2;
            words = words.max(self.strata().count * (MAX_INTERVALS + 1));
        }
        if self.transform == TimeTransform::Km {
            limits.rounds += 2;
            limits.question_bytes += 11 * (MAX_INTERVALS + 2);
            words = words.max(life_table_words(MAX_INTERVALS));
        }
        Limits { answer_words: limits.answer_words.max(words), ..limits }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        let Some(request) = self.parse(question)? else { return self.regression.answer_length(question) };
        Ok(match request {
            Request::Survey => SURVEY_WORDS,
            Request::EventCounts(grid) => self.strata().count * (grid.intervals() + 1),
            Request::RiskSets(intervals, _) => pooled_risk_sets::words(self.terms(), intervals.list.len()),
            Request::ScoreProducts(..) => ScoreProducts::words(self.terms()),
            Request::LifeTable(intervals) => life_table_words(intervals.grid.intervals()),
            Request::Diagnostics(intervals, ..) => {
                self.diagnostics_words(intervals.map_or(0, |intervals| intervals.list.len()))
            }
        })
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        match self.parse(question) {
            Ok(None) => self.regression.question_figures(question, rows, cache),
            _ => Ok(Vec::new()),
        }
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let Some(request) = self.parse(question)? else {
            return self.regression.answer(question, rows, cache);
        };
        let (site, likelihood) = (self.regression.site(rows, cache)?, &self.regression.likelihood);
        let observations = || -> Vec<Observation> { likelihood.follow_up.observations(&site) };
        let coarsened = |intervals: &Intervals, point| {
            let mut rows = likelihood.scored(&site, point);
            intervals.coarsen(&mut rows.observations);
            rows
        };
        Ok(match &request {
            Request::Survey => time_grid::survey(observations().iter().map(|row| row.time)),
            Request::EventCounts(grid) => count_events(*grid, self.strata().count, rows, &observations()),
            Request::RiskSets(intervals, point) => {
                pooled_risk_sets::answer(&coarsened(intervals, point), intervals, &|_| 1.0)
            }
            Request::ScoreProducts(intervals, point, steps) => ScoreProducts::answer(&site, &|add| {
                let rows = coarsened(intervals, point);
                for stratum in rows.strata() {
                    score_residuals(&rows, stratum, &steps[intervals.in_stratum(stratum[0].stratum)], add);
                }
            })?,
            Request::LifeTable(intervals) => {
                let mut observations = observations();
                intervals.coarsen(&mut observations);
                life_table(intervals.grid, &observations)
            }
            Request::Diagnostics(intervals, point, function) => {
                self.answer_diagnostics(&site, intervals.as_ref(), point, function)?
            }
        })
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        match self.parse(&state.question)? {
            None => self.after_regression_round(state, sum),
            Some(request) => self.after_request(request, &state.retained, sum),
        }
    }
}
