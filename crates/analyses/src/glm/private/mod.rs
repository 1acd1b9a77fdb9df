//! Linear and logistic regression under record-level differential privacy, by a noised Newton's method.
//!
//! The number of rounds is fixed, and each has the same share of the budget. The first rounds locate and scale the
//! columns. Pilot rounds then take the first Newton steps and measure the correlations, which are removed so that the
//! noise affects all directions alike. The remaining rounds are averaged into the estimate.
//!
//! Every question is computed from earlier noised sums. The guarantee does not depend on that, because each row
//! passes through [`add_clipped`].

mod derivatives;
mod estimate;
mod report;
mod survey;

use serde::{Deserialize, Serialize};

use derivatives::{Evaluation, NewtonQuery};
use estimate::AveragedFit;
use survey::Survey;

use super::{Family, likelihood::GlmLikelihood};
use crate::{
    Analysis, AnalysisError, Cache, Column, ColumnKind, Columns, Limits, Question, RecordPrivacy, SiteRules,
    State, Step,
    analysis::{check_length, decode, encode},
    noised::{UNIT, add_clipped, clipped_sensitivity, decode_sum},
    regression::{Design, Scale},
    variables::check_layout,
};

pub(super) const ROUNDS: u32 = SURVEY_ROUNDS + PILOT_ROUNDS + AVERAGED_ROUNDS;
const SURVEY_ROUNDS: u32 = 3;
const PILOT_ROUNDS: u32 = 2;
const AVERAGED_ROUNDS: u32 = 11;
/// The most coefficients. The rows needed to overcome the noise grow faster than their number.
const MAX_TERMS: usize = 100;

#[derive(Debug, Serialize, Deserialize)]
struct Query {
    /// The scale of each term.
    scales: Vec<Scale>,
    /// `None` in the survey.
    newton: Option<NewtonQuery>,
}

/// What the coordinator retains between rounds.
#[derive(Debug, Serialize, Deserialize)]
struct Progress {
    finished_rounds: u32,
    survey: Survey,
    /// The Newton rounds since the last change of coordinates.
    evaluations: Vec<Evaluation>,
}

#[derive(Debug)]
pub(super) struct PrivateGlm {
    design: Design,
    likelihood: GlmLikelihood,
    /// Maps each term's range to [−1, 1].
    windows: Vec<Scale>,
    needed_columns: Vec<usize>,
    /// Maps the outcome's range to [0, 1].
    outcome: Scale,
    min_count: u64,
    noise_multiplier: f64,
}

impl PrivateGlm {
    pub(super) fn new(
        design: Design,
        likelihood: GlmLikelihood,
        min_count: u64,
        privacy: RecordPrivacy,
    ) -> Result<Self, AnalysisError> {
        if design.terms.len() > MAX_TERMS {
            let problem = format!(
                "the model has {} coefficients, but the limit with [privacy] is {MAX_TERMS}: list fewer columns",
                design.terms.len()
            );
            return Err(AnalysisError::setting(design.key(), problem));
        }
        let column = likelihood.outcome.as_column().map(|outcome| &design.columns[outcome.index]);
        let is_binary = likelihood.family == Family::Logistic
            || column.is_some_and(|column| column.kind == ColumnKind::YesNo);
        let Some([low, high]) =
            (if is_binary { Some([0.0, 1.0]) } else { column.and_then(Column::declared_range) })
        else {
            let problem = format!(
                "a private linear regression needs the range of `{}`: declare it as a number in [data.schema]",
                likelihood.outcome.name
            );
            return Err(AnalysisError::setting("outcome", problem));
        };
        let (windows, needed_columns) = (survey::declared_windows(&design)?, design.needed_columns());
        let outcome = Scale { centre: low, spread: high - low };
        Ok(Self {
            design,
            likelihood,
            windows,
            needed_columns,
            outcome,
            min_count,
            noise_multiplier: privacy.noise_multiplier,
        })
    }

    fn terms(&self) -> usize {
        self.design.terms.len()
    }

    fn is_logistic(&self) -> bool {
        self.likelihood.family == Family::Logistic
    }

    /// Returns the standard deviation of the noise in each decoded value of a sum of this length.
    fn noise(&self, words: usize) -> f64 {
        self.noise_multiplier * clipped_sensitivity(words) / UNIT as f64
    }

    /// Checks the shape of a question. Its numbers may have any value.
    fn parse(&self, question: &Question) -> Result<Query, AnalysisError> {
        let (query, terms): (Query, _) = (decode(&question.body)?, self.terms());
        let fits = query.scales.len() == terms && query.newton.iter().all(|newton| newton.has_terms(terms));
        if fits && question.blocks.is_empty() {
            return Ok(query);
        }
        Err(AnalysisError::Message(format!("expected a question about {terms} coefficients")))
    }

    /// Returns a row's scaled outcome, or `None` if the row is left out. An invalid value is not an error, because
    /// the error would reveal it.
    fn usable_outcome(&self, rows: &Columns, row: usize, terms: &[f64]) -> Option<f64> {
        let outcome = self.outcome.apply(self.likelihood.outcome.get(rows, row));
        let is_valid = if self.is_logistic() { outcome == 0.0 || outcome == 1.0 } else { !outcome.is_nan() };
        let is_complete = self.needed_columns.iter().all(|&column| !rows.values()[column].get(row).is_nan());
        (is_valid && is_complete && terms.iter().all(|term| term.is_finite())).then_some(outcome)
    }
}

impl Analysis for PrivateGlm {
    fn limits(&self) -> Limits {
        let terms = self.terms();
        Limits {
            rounds: ROUNDS,
            answer_words: survey::words(terms).max(derivatives::words(terms)),
            question_bytes: 64 + 8 * terms * (terms + 4),
        }
    }

    fn start(&self) -> State {
        let progress = Progress { finished_rounds: 0, survey: Survey::new(self), evaluations: Vec::new() };
        let query = Query { scales: self.windows.clone(), newton: None };
        State { question: Question::new(&query), retained: encode(&progress) }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        let words = if self.parse(question)?.newton.is_some() { derivatives::words } else { survey::words };
        Ok(words(self.terms()))
    }

    fn check_site(&self, _: &Columns, _: &SiteRules) -> Result<(), AnalysisError> {
        Ok(())
    }

    fn answer(&self, question: &Question, rows: &Columns, _: &mut Cache) -> Result<Vec<i64>, AnalysisError> {
        let query = self.parse(question)?;
        check_layout(&self.design.columns, rows)?;
        let mut answer = vec![0; self.answer_length(question)?];
        let (mut terms, mut values) = (vec![0.0; self.terms()], Vec::new());
        let unscaled = vec![Scale::IDENTITY; self.terms()];
        for row in 0..rows.rows() {
            // `fill` would scale only the numbers, but indicators need centring too.
            self.design.fill(rows, row, &unscaled, &mut terms);
            let outcome = self.usable_outcome(rows, row, &terms);
            for (term, scale) in terms.iter_mut().zip(&query.scales) {
                *term = scale.apply(*term);
            }
            values.clear();
            match (&query.newton, outcome) {
                (None, outcome) => survey::write_row(&terms, outcome, &mut values),
                (Some(newton), Some(outcome)) => newton.write_row(self, &terms, outcome, &mut values),
                (Some(_), None) => continue,
            }
            add_clipped(&mut answer, &values);
        }
        Ok(answer)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let (mut query, sum) = (self.parse(&state.question)?, decode_sum(sum));
        let mut progress: Progress = decode(&state.retained)?;
        let Progress { finished_rounds, survey, evaluations } = &mut progress;
        if !survey.has_terms(self.terms()) || *finished_rounds >= ROUNDS {
            return Err(AnalysisError::Message("the stored state belongs to another model".to_owned()));
        }
        *finished_rounds += 1;
        if let Some(newton) = &mut query.newton {
            evaluations.push(newton.read(&sum));
            let fit = AveragedFit::new(self, survey, newton, evaluations);
            if *finished_rounds == ROUNDS {
                return Ok(Step::Done(Box::new(self.report(survey, &query.scales, newton, &fit))));
            }
            newton.coefficients = fit.next_point(&newton.coefficients);
            if *finished_rounds == SURVEY_ROUNDS + PILOT_ROUNDS {
                fit.decorrelate(newton);
                evaluations.clear();
            }
        } else {
            survey.add_round(self, &sum, &mut query.scales);
            if *finished_rounds == SURVEY_ROUNDS {
                survey.check_rows(self)?;
                query = Query { scales: survey.scales(self), newton: Some(NewtonQuery::new(self, survey)) };
            }
        }
        Ok(Step::Ask(State { question: Question::new(&query), retained: encode(&progress) }))
    }

    fn sensitivity(&self, question: &Question) -> Option<f64> {
        self.answer_length(question).ok().map(clipped_sensitivity)
    }
}
