//! The private analyses of a run with `privacy.survey`: a survey of the columns, the analysis, and a model's evaluation.
//!
//! Every round is charged alike, so a question that deserves more of the budget is repeated, and its sums are averaged.
//! Each kind of answer has a sensitivity that holds for any question, so the guarantee does not depend on their order.

mod evaluation;
mod split;

use privacy::survey::{self, Scale, Survey, Variable};
use serde::{Deserialize, Serialize};

pub(crate) use evaluation::{Predictions, Scorer};

use crate::{
    Analysis, AnalysisError, AnalysisSettings, Cache, Column, ColumnKind, Columns, Limits, Question,
    RecordPrivacy, Report, State, Step,
    analysis::{check_length, decode, encode},
    glm::GlmMethod,
    noised::{NoisedCount, RepeatedSums, add_clipped, clipped_noise, clipped_sensitivity, decode_sum},
    section::SectionContext,
    study::Method,
    variables::check_layout,
};
use split::SplitRows;
pub use split::private_split;

/// The most bytes that wrap the body of a question.
const FRAMING_BYTES: usize = 32;

/// How the rounds of an analysis are divided. It follows from the run file alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// How often each question of the survey is asked.
    survey_repeats: u32,
    /// The questions of the analysis itself.
    questions: u32,
    repeats: u32,
    /// How often the evaluation is asked. It is 0 if no rows are held out.
    evaluation_repeats: u32,
}

impl Schedule {
    /// Returns `None` for an analysis that does not depend on the scales of its columns.
    ///
    /// A model's survey gets about a sixth of the budget, and its evaluation a tenth.
    pub(crate) fn new(method: &dyn Method, holds_out: bool) -> Option<Self> {
        let (survey_repeats, questions, repeats) = match method.downcast() {
            Some(AnalysisSettings::Describe(_)) => (1, 1, 8),
            Some(AnalysisSettings::Trees(trees)) => (trees.count.div_ceil(25), trees.count, 1),
            _ => (1, GlmMethod::from_method(method)?.rounds_after_survey(), 1),
        };
        let evaluation_repeats = if holds_out { questions.div_ceil(8) } else { 0 };
        Some(Self { survey_repeats, questions, repeats, evaluation_repeats })
    }

    pub(crate) fn survey_rounds(self) -> u32 {
        survey::ROUNDS * self.survey_repeats
    }

    pub(crate) fn rounds(self) -> u32 {
        self.survey_rounds()
            .saturating_add(self.questions * self.repeats)
            .saturating_add(self.evaluation_repeats)
    }

    pub(crate) fn is_evaluated(self) -> bool {
        self.evaluation_repeats > 0
    }

    /// Returns the noise in the averaged sums that the analysis itself receives.
    pub(crate) fn averaged(self, privacy: RecordPrivacy) -> RecordPrivacy {
        RecordPrivacy { noise_multiplier: privacy.noise_multiplier / libm::sqrt(f64::from(self.repeats)) }
    }
}

/// A private analysis whose questions carry what it has learned from a survey.
pub(crate) trait AfterSurvey: Analysis {
    /// Returns the indices of the columns to survey.
    fn surveyed_columns(&self) -> Vec<usize>;

    /// Replaces [`Analysis::start`].
    fn start_after(&self, findings: &Findings) -> State;

    fn scorer(&self) -> Option<&dyn Scorer> {
        None
    }
}

/// What the survey has found so far. Methods take the index of a surveyed column in the context.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Findings {
    columns: Vec<usize>,
    survey: Survey,
}

fn variable(column: &Column) -> Variable {
    match (column.declared_range(), &column.kind) {
        (Some(range), _) => Variable::Number(range),
        (None, ColumnKind::YesNo) => Variable::Indicator,
        (None, _) => Variable::Category(column.levels().len()),
    }
}

impl Findings {
    /// Returns what the declarations alone imply.
    pub(crate) fn new(all: &[Column], columns: Vec<usize>) -> Self {
        let variables: Vec<Variable> = columns.iter().map(|&column| variable(&all[column])).collect();
        Self { columns, survey: Survey::new(&variables) }
    }

    fn index(&self, column: usize) -> usize {
        self.columns
            .iter()
            .position(|&surveyed| surveyed == column)
            .expect("the analysis has listed the column")
    }

    pub(crate) fn rows(&self) -> f64 {
        self.survey.rows().max(1.0)
    }

    /// Returns the numbers of rows with and without a value.
    pub(crate) fn present_and_missing(&self, column: usize) -> [NoisedCount; 2] {
        let noise = self.survey.rows_noise();
        let missing = NoisedCount { value: self.survey.missing(self.index(column)), noise };
        let present = self.survey.rows() - missing.detected().unwrap_or(0) as f64;
        [NoisedCount { value: present.max(1.0), noise }, missing]
    }

    pub(crate) fn scale(&self, column: usize) -> Scale {
        self.survey.scales()[self.index(column)]
    }

    pub(crate) fn shares(&self, column: usize) -> Vec<f64> {
        self.survey.shares(self.index(column))
    }

    pub(crate) fn quantile(&self, column: usize, share: f64) -> f64 {
        self.survey.quantile(self.index(column), share)
    }

    /// See [`Survey::bounds`].
    pub(crate) fn bounds(&self, column: usize, stretch: f64) -> [f64; 2] {
        self.survey.bounds(self.index(column), stretch)
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// The window of each surveyed column.
    Survey(Vec<Scale>),
    /// The body of the analysis's own question.
    Analysis(Vec<u8>),
    /// The scale of a numeric outcome. The only block is the model.
    Evaluation(Scale),
}

/// What the coordinator retains between rounds.
#[derive(Serialize, Deserialize)]
struct Progress {
    sums: RepeatedSums,
    findings: Findings,
    /// What the analysis retains, and later its report.
    retained: Vec<u8>,
}

impl Progress {
    fn ask(&self, request: &Request, blocks: Vec<std::sync::Arc<[u8]>>) -> State {
        State { question: Question { blocks, body: encode(request) }, retained: encode(self) }
    }

    fn ask_survey(&self) -> State {
        self.ask(&Request::Survey(self.findings.survey.windows().to_vec()), Vec::new())
    }

    fn ask_analysis(mut self, State { question, retained }: State) -> State {
        self.retained = retained;
        self.ask(&Request::Analysis(question.body), question.blocks)
    }
}

#[derive(Debug)]
struct WithSurvey {
    inner: Box<dyn AfterSurvey>,
    columns: Vec<Column>,
    surveyed: Vec<usize>,
    variables: Vec<Variable>,
    schedule: Schedule,
    noise_multiplier: f64,
}

/// Puts a survey before `inner`, and an evaluation after it if the schedule has one.
pub(crate) fn with_survey(
    inner: impl AfterSurvey + 'static,
    context: &SectionContext,
    schedule: Schedule,
    RecordPrivacy { noise_multiplier }: RecordPrivacy,
) -> Box<dyn Analysis> {
    let (columns, surveyed) = (context.columns.clone(), inner.surveyed_columns());
    let variables = surveyed.iter().map(|&column| variable(&columns[column])).collect();
    Box::new(WithSurvey { inner: Box::new(inner), columns, surveyed, variables, schedule, noise_multiplier })
}

fn own_question(question: &Question, body: Vec<u8>) -> Question {
    Question { blocks: question.blocks.clone(), body }
}

impl WithSurvey {
    fn scorer(&self) -> Result<&dyn Scorer, AnalysisError> {
        let scorer = self.inner.scorer().filter(|_| self.schedule.is_evaluated());
        scorer.ok_or_else(|| AnalysisError::Message("the run file asks for no evaluation".to_owned()))
    }

    fn answer_survey(&self, windows: &[Scale], rows: &Columns) -> Vec<i64> {
        let (mut answer, mut cells, mut values) =
            (vec![0; survey::words(&self.variables)], Vec::new(), Vec::new());
        for row in 0..rows.rows() {
            cells.clear();
            cells.extend(self.surveyed.iter().map(|&column| rows.values()[column].get(row)));
            values.clear();
            survey::write_row(&self.variables, windows, &cells, &mut values);
            add_clipped(&mut answer, &values);
        }
        answer
    }

    fn after_analysis(&self, mut progress: Progress, mut report: Report) -> Step {
        let Ok(scorer) = self.scorer() else { return Step::Done(Box::new(report)) };
        let Some(block) = scorer.block(&report) else {
            evaluation::add_failure(&mut report, "it was not exported");
            return Step::Done(Box::new(report));
        };
        let scale =
            scorer.numeric_outcome().map_or(Scale::IDENTITY, |column| progress.findings.scale(column));
        progress.retained = report.to_bytes();
        Step::Ask(progress.ask(&Request::Evaluation(scale), vec![block.into()]))
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for WithSurvey {
    crate::forward_analysis!(self => self.inner;
        parts, check_site, figures, question_figures, rows_used, is_screening, fitted_models,
    );

    fn limits(&self) -> Limits {
        let (inner, scorer) = (self.inner.limits(), self.scorer().ok());
        let words = survey::words(&self.variables).max(scorer.map_or(0, evaluation::words));
        let bytes = (16 * self.variables.len()).max(scorer.map_or(0, Scorer::block_bytes));
        Limits {
            rounds: self.schedule.rounds(),
            answer_words: inner.answer_words.max(words),
            question_bytes: inner.question_bytes.max(bytes) + FRAMING_BYTES,
        }
    }

    fn start(&self) -> State {
        let findings = Findings::new(&self.columns, self.surveyed.clone());
        Progress { sums: RepeatedSums::default(), findings, retained: Vec::new() }.ask_survey()
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        match (decode(&question.body)?, question.blocks.len()) {
            (Request::Survey(windows), 0) if windows.len() == self.variables.len() => {
                Ok(survey::words(&self.variables))
            }
            (Request::Analysis(body), _) => self.inner.answer_length(&own_question(question, body)),
            (Request::Evaluation(_), 1) => self.scorer().map(evaluation::words),
            _ => Err(AnalysisError::Message("the question does not fit the survey".to_owned())),
        }
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        self.answer_length(question)?;
        check_layout(&self.columns, rows)?;
        let (split, cache) = cache.get_or_insert_with(|| {
            (self.schedule.is_evaluated().then(|| SplitRows::new(rows)), Cache::default())
        });
        let training = split.as_ref().map_or(rows, |split| &split.training);
        match (decode(&question.body)?, split.as_ref()) {
            (Request::Survey(windows), _) => Ok(self.answer_survey(&windows, training)),
            (Request::Analysis(body), _) => self.inner.answer(&own_question(question, body), training, cache),
            (Request::Evaluation(scale), split) => {
                let parts = split.into_iter().flat_map(|split| [&split.training, &split.held_out]);
                let answer = |rows| evaluation::answer(self.scorer()?, &question.blocks[0], scale, rows);
                Ok(parts.map(answer).collect::<Result<Vec<_>, _>>()?.concat())
            }
        }
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let (request, mut progress): (Request, Progress) =
            (decode(&state.question.body)?, decode(&state.retained)?);
        let repeats = match request {
            Request::Survey(_) => self.schedule.survey_repeats,
            Request::Analysis(_) => self.schedule.repeats,
            Request::Evaluation(_) => self.schedule.evaluation_repeats,
        };
        let Some(sum) = progress.sums.add(sum, repeats, 1.0) else {
            return Ok(Step::Ask(progress.ask(&request, state.question.blocks.clone())));
        };
        let noise = clipped_noise(self.noise_multiplier / libm::sqrt(f64::from(repeats)), sum.len());
        let retained = std::mem::take(&mut progress.retained);
        match request {
            Request::Survey(_) => {
                progress.findings.survey.add_round(&decode_sum(&sum), noise);
                if progress.findings.survey.rounds() < survey::ROUNDS {
                    return Ok(Step::Ask(progress.ask_survey()));
                }
                let first = self.inner.start_after(&progress.findings);
                Ok(Step::Ask(progress.ask_analysis(first)))
            }
            Request::Analysis(body) => {
                let own = State { question: own_question(&state.question, body), retained };
                Ok(match self.inner.step(&own, &sum)? {
                    Step::Ask(next) => Step::Ask(progress.ask_analysis(next)),
                    Step::Done(report) => self.after_analysis(progress, *report),
                })
            }
            Request::Evaluation(scale) => {
                let (scorer, mut report) = (self.scorer()?, Report::from_bytes(&retained)?);
                let sums = evaluation::NoisedSums::new(scorer, scale, decode_sum(&sum), noise);
                sums.add_to(&mut report, scorer, scorer.degrees_of_freedom(&progress.findings));
                Ok(Step::Done(Box::new(report)))
            }
        }
    }

    fn sensitivity(&self, question: &Question) -> Option<f64> {
        match decode(&question.body).ok()? {
            Request::Analysis(body) => self.inner.sensitivity(&own_question(question, body)),
            Request::Survey(_) | Request::Evaluation(_) => {
                self.answer_length(question).ok().map(clipped_sensitivity)
            }
        }
    }
}
