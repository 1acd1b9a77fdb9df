//! The named analyses of a run, as one analysis with one report.

use std::borrow::Cow;

use super::{Parallel, Progress, Study, in_analysis, one_stage::asked_figure, parallel::SKIPPED};
use crate::{
    Analysis, AnalysisError, Cache, Columns, Context, Limits, Question, SiteRules, State, Step,
    disclosure::Figure, settings::quoted_list,
};

/// The last block of the first question of a run that earlier releases computed differently, such as one with a
/// meta-analysis. A stored analysis without it continues in that earlier form.
pub const LOCAL_FITS_MARKER: &[u8] = b"local fits";
/// The last block of every later question, unless the first marker was removed.
const LATER_MARKER: &[u8] = b"local fits: later";
/// The block that a site appends to a question if it has answered a one-stage fit of a meta-analysis's model.
pub(super) const EARLIER_FIT_MARKER: &[u8] = b"earlier one-stage fit";

#[derive(Debug)]
pub(super) struct Combined {
    names: Vec<String>,
    rounds: Parallel,
    is_private: bool,
    /// The form for questions without a marker, if it differs from `rounds`.
    pub(super) released: Option<Parallel>,
    /// The form for questions with [`EARLIER_FIT_MARKER`], in a run with a meta-analysis.
    pub(super) covering: Option<Parallel>,
}

impl Combined {
    pub(super) fn new(study: &Study, rounds: Parallel, context: &Context) -> Self {
        Self {
            names: study.analyses.iter().map(|analysis| analysis.name.clone()).collect(),
            rounds,
            is_private: context.privacy.is_some(),
            released: None,
            covering: None,
        }
    }

    /// Returns the form that a question asks for, and the question without markers.
    fn resolve<'a>(&self, question: &'a Question) -> (&Parallel, Cow<'a, Question>) {
        let Some(released) = &self.released else { return (&self.rounds, Cow::Borrowed(question)) };
        let mut question = question.clone();
        let mut remove = |marker: &[u8]| question.blocks.pop_if(|last| **last == *marker).is_some();
        let is_covering = remove(EARLIER_FIT_MARKER);
        let current = self.covering.as_ref().filter(|_| is_covering).unwrap_or(&self.rounds);
        if remove(LOCAL_FITS_MARKER) {
            return (current, Cow::Owned(self.rounds.start().question));
        }
        (if remove(LATER_MARKER) { current } else { released }, Cow::Owned(question))
    }
}

pub(crate) fn locate(name: &str, error: AnalysisError) -> AnalysisError {
    match error {
        AnalysisError::Rows(problem) => AnalysisError::Rows(in_analysis(name, &problem)),
        AnalysisError::Disclosure(problem) => AnalysisError::Disclosure(in_analysis(name, &problem)),
        other => other,
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the analyses")]
impl Analysis for Combined {
    fn limits(&self) -> Limits {
        let limits = self.rounds.limits();
        let marker = if self.released.is_some() { 2 * LATER_MARKER.len() } else { 0 };
        Limits { question_bytes: limits.question_bytes.saturating_add(marker), ..limits }
    }

    fn start(&self) -> State {
        let Some(released) = &self.released else { return self.rounds.start() };
        let mut start = released.start();
        start.question.blocks.push(LOCAL_FITS_MARKER.into());
        start
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        let (rounds, question) = self.resolve(question);
        rounds.answer_length(&question)
    }

    fn parts(&self) -> Vec<(&str, &dyn Analysis)> {
        self.names.iter().zip(&self.rounds.parts).map(|(name, part)| (name.as_str(), &**part)).collect()
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        self.parts()
            .into_iter()
            .try_for_each(|(name, part)| part.check_site(rows, rules).map_err(|error| locate(name, error)))
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let mut figures = Vec::new();
        for (name, part) in self.parts() {
            figures.extend(part.figures(rows).map_err(|error| locate(name, error))?);
        }
        Ok(figures)
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        let (rounds, question) = self.resolve(question);
        let mut figures = rounds.question_figures(&question, &|_| rows, cache)?;
        if self.covering.is_some() {
            figures.extend(rounds.split(&question)?.iter().map(|(part, _)| asked_figure(&self.names[*part])));
        }
        Ok(figures)
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        let mut used = vec![false; rows.rows()];
        for part in &self.rounds.parts {
            used.iter_mut().zip(part.rows_used(rows)).for_each(|(used, by_part)| *used |= by_part);
        }
        used
    }

    fn fitted_models(&self, question: &Question) -> Vec<u64> {
        let (rounds, question) = self.resolve(question);
        let asked = rounds.split(&question).unwrap_or_default();
        asked.iter().flat_map(|(part, question)| rounds.parts[*part].fitted_models(question)).collect()
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (rounds, question) = self.resolve(question);
        rounds.answer(&question, &|_| rows, cache)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (rounds, question) = self.resolve(&state.question);
        let is_marked = self.released.as_ref().is_some_and(|released| !std::ptr::eq(released, rounds));
        let progress = if !is_marked {
            rounds.step(state, sum)
        } else if state.question.blocks.last().is_some_and(|last| **last == *LOCAL_FITS_MARKER) {
            rounds.step(&rounds.start(), sum)
        } else {
            rounds.step(&State { question: question.into_owned(), retained: state.retained.clone() }, sum)
        };
        let outcomes = match progress? {
            Progress::Ask(mut next) => {
                if is_marked {
                    next.question.blocks.push(LATER_MARKER.into());
                }
                return Ok(Step::Ask(next));
            }
            Progress::Done(outcomes) => outcomes,
        };
        let (mut reports, mut failures, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
        for (part, (name, outcome)) in self.names.iter().zip(outcomes).enumerate() {
            match outcome {
                Ok(report) => reports.push((name.clone(), report)),
                Err(_) if rounds.is_closed(part) => {}
                Err(reason) if reason == SKIPPED => skipped.push(name),
                Err(reason) => failures.push(in_analysis(name, &reason)),
            }
        }
        // A private run has spent its budget, so it keeps the results that it has.
        if reports.is_empty() || !(failures.is_empty() || self.is_private) {
            return Err(AnalysisError::NoResult(failures.join("; ")));
        }
        let mut report = crate::report::combine(&reports);
        for failure in &failures {
            report.warn(format!("one analysis has no result: {failure}."));
        }
        if !skipped.is_empty() {
            report.warn(format!(
                "there is no result for {}. A regression of the pooled rows would reveal the terms that a site withholds \
                 from the meta-analysis.",
                quoted_list(skipped)
            ));
        }
        Ok(Step::Done(Box::new(report)))
    }

    fn sensitivity(&self, question: &Question) -> Option<f64> {
        if !self.is_private {
            return None;
        }
        let [(part, question), ..] = &self.rounds.split(question).ok()?[..] else { return None };
        // The parts that can share a round have equal sensitivities. Counting the finished ones too keeps the noise of the
        // others at what their estimates assume.
        Some(self.rounds.parts[*part].sensitivity(question)? * libm::sqrt(self.rounds.most_at_once() as f64))
    }
}
