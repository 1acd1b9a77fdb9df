//! Maximum likelihood by Newton's method, shared by generalised linear models and Cox regression.
//!
//! The first round counts the complete rows and finds each column's scale. The second looks for dominant values.
//! Each later round sums the
//! log-likelihood, the score and the information matrix at one vector of coefficients. A step that lowers the
//! likelihood or overflows is halved.

mod design;
mod fit;

use std::fmt::Debug;

use serde::{Deserialize, Serialize};

pub(crate) use design::{Design, Scale, Term, Totals};
pub(crate) use fit::{Estimate, Fit, Inference};

use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, Report, SiteRules, State, Step,
    analysis::{check_length, decode, encode},
    cholesky::{Cholesky, Dependence},
    disclosure::{Figure, Spread},
    exact_sum::{NarrowSum, SumReader},
    settings::quoted_list,
};

const MAX_ITERATIONS: u32 = 40;
/// The fit has converged when no standardised coefficient changes by more than this, relative to 1 + its size.
const TOLERANCE: f64 = 1e-8;
/// A step below this size is accepted without comparing likelihoods, whose difference may be rounding error.
const SAFE_STEP: f64 = 1e-4;

/// What distinguishes one regression model from another.
pub(crate) trait Likelihood: Debug + Send + Sync {
    /// Validates the response variables, and puts the complete rows in the order that `accumulate` needs.
    fn prepare(&self, design: &Design, rows: &Columns, complete: &mut [usize]) -> Result<(), AnalysisError>;

    /// Describes the counts of the response variables. Fails if the site has too few rows for the number of parameters.
    fn figures(&self, site: &SiteRows) -> Result<Vec<Figure>, AnalysisError>;

    /// Returns the first coefficient's starting value and the scale of the outcome. Fails if the responses
    /// have no fit.
    fn initialise(&self, totals: &Totals) -> Result<(f64, Scale), AnalysisError>;

    fn accumulate(&self, site: &SiteRows, point: &Point, sums: &mut Derivatives);

    fn report(&self, fit: &Fit) -> Report;
}

/// The complete rows of one site.
#[derive(Debug)]
pub(crate) struct SiteRows<'a> {
    pub(crate) design: &'a Design,
    pub(crate) rows: &'a Columns,
    pub(crate) complete: &'a [usize],
}

impl SiteRows<'_> {
    /// Counts the people who have a complete row that matches.
    pub(crate) fn people(&self, matches: impl Fn(usize) -> bool) -> u64 {
        let is_complete = self.rows.mask(self.complete.iter().copied());
        self.rows.count(|row| is_complete[row] && matches(row)).people()
    }
}

/// The body of a question.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Totals,
    Derivatives(Point),
    /// The counts that detect nearly constant columns and dominant values, at the starting point.
    Screening(Point, Vec<Spread>),
}

/// Where the sites evaluate the likelihood.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) scales: Vec<Scale>,
    pub(crate) outcome: Scale,
    /// The coefficients of the standardised terms.
    pub(crate) coefficients: Vec<f64>,
}

/// One site's sums at one point.
#[derive(Debug)]
pub(crate) struct Derivatives {
    /// The log-likelihood, the Pearson statistic, the score, and the lower triangle of the information.
    sums: Vec<NarrowSum>,
    terms: usize,
    overflowed: bool,
}

impl Derivatives {
    fn sums(terms: usize) -> usize {
        2 + terms + terms * (terms + 1) / 2
    }

    /// Adds the contribution of one row or event. `information(i, j)` is called for `j <= i`.
    pub(crate) fn add(
        &mut self,
        log_likelihood: f64,
        pearson: f64,
        score: impl Fn(usize) -> f64,
        information: impl Fn(usize, usize) -> f64,
    ) {
        let mut fits = self.sums[0].add(log_likelihood);
        // This statistic is only a diagnostic, so a huge term must not reject the step.
        self.sums[1].add(pearson.min(1e18));
        let mut next = 2 + self.terms;
        for i in 0..self.terms {
            fits &= self.sums[2 + i].add(score(i));
            for j in 0..=i {
                fits &= self.sums[next].add(information(i, j));
                next += 1;
            }
        }
        self.overflowed |= !fits;
    }

    fn into_answer(self) -> Vec<i64> {
        let mut answer = vec![i64::from(self.overflowed)];
        // After an overflow the sums would cover a subset of the rows, so they are not sent.
        for sum in &self.sums {
            (if self.overflowed { &NarrowSum::ZERO } else { sum }).write(&mut answer);
        }
        answer
    }
}

/// What the coordinator retains between Newton steps.
#[derive(Debug, Serialize, Deserialize)]
struct Progress {
    totals: Totals,
    iterations: u32,
    /// The last accepted coefficients and their log-likelihood.
    accepted: Option<(Vec<f64>, f64)>,
    initial_log_likelihood: f64,
}

/// The rows that a site has validated and ordered.
struct PreparedRows(Result<Vec<usize>, AnalysisError>);

#[derive(Debug)]
pub(crate) struct Regression<L> {
    pub(crate) design: Design,
    pub(crate) likelihood: L,
    pub(crate) min_count: u64,
}

impl<L: Likelihood> Regression<L> {
    fn parse(&self, question: &Question) -> Result<Request, AnalysisError> {
        let request: Request = decode(&question.body)?;
        let terms = self.design.terms.len();
        let is_valid = |point: &Point| {
            let is_scale = |scale: &Scale| scale.centre.is_finite() && scale.spread.is_normal();
            point.scales.len() == terms
                && point.coefficients.len() == terms
                && point.scales.iter().chain([&point.outcome]).all(is_scale)
                && point.coefficients.iter().all(|coefficient| coefficient.is_finite())
        };
        let fits = match &request {
            Request::Totals => true,
            Request::Derivatives(point) => is_valid(point),
            Request::Screening(point, spreads) => {
                is_valid(point) && spreads.len() == self.design.screened_count()
            }
        };
        if question.blocks.is_empty() && fits {
            return Ok(request);
        }
        Err(AnalysisError::Message(format!("expected {terms} finite coefficients and scales")))
    }

    fn prepare(&self, rows: &Columns) -> Result<Vec<usize>, AnalysisError> {
        let mut complete = self.design.complete_rows(rows)?;
        self.likelihood.prepare(&self.design, rows, &mut complete)?;
        Ok(complete)
    }

    fn derivatives_length(&self) -> usize {
        1 + NarrowSum::WORDS * Derivatives::sums(self.design.terms.len()) + self.design.exceptions_length()
    }

    fn first_step(&self, sum: &[i64]) -> Result<Step, AnalysisError> {
        let totals = self.design.read_totals(sum, self.min_count)?;
        let (first, outcome) = self.likelihood.initialise(&totals)?;
        let mut coefficients = vec![0.0; self.design.terms.len()];
        coefficients[0] = first;
        let point = Point { scales: totals.scales.clone(), outcome, coefficients };
        let spreads = self.design.spreads(&point, &totals);
        let request = if self.min_count > 1 && !spreads.is_empty() {
            Request::Screening(point, spreads)
        } else {
            Request::Derivatives(point)
        };
        Ok(ask(&request, &Progress { totals, iterations: 0, accepted: None, initial_log_likelihood: 0.0 }))
    }

    fn newton_step(
        &self,
        mut point: Point,
        mut progress: Progress,
        sum: &[i64],
    ) -> Result<Step, AnalysisError> {
        let terms = self.design.terms.len();
        let mut reader = SumReader(sum);
        let (overflowed, log_likelihood, pearson) = (reader.count() > 0, reader.narrow(), reader.narrow());
        let score: Vec<f64> = (0..terms).map(|_| reader.narrow()).collect();
        let information: Vec<Vec<f64>> =
            (0..terms).map(|i| (0..=i).map(|_| reader.narrow()).collect()).collect();
        self.design.read_exceptions(&mut reader, &point, &mut progress.totals, self.min_count)?;
        progress.iterations = progress.iterations.saturating_add(1);

        let mut last_step = Vec::new();
        if let Some((accepted, best)) = &progress.accepted {
            last_step = point.coefficients.iter().zip(accepted).map(|(new, old)| new - old).collect();
            let fell = log_likelihood < *best && last_step.iter().any(|change| change.abs() > SAFE_STEP);
            if progress.iterations >= MAX_ITERATIONS {
                return Err(self.separation(&last_step));
            }
            if overflowed || fell {
                point.coefficients =
                    accepted.iter().zip(&last_step).map(|(old, step)| old + step / 2.0).collect();
                return Ok(ask(&Request::Derivatives(point), &progress));
            }
        } else if overflowed {
            let problem = "the outcome is too large to fit: divide it by a power of ten";
            return Err(AnalysisError::NoResult(problem.to_owned()));
        } else {
            progress.initial_log_likelihood = log_likelihood;
        }

        // At the start all rows have similar weights, so a singular matrix is a property of the columns. Later
        // it means that the weights of some rows have vanished.
        let floor = 1e-9 + 1e-14 * progress.totals.used.rows() as f64;
        let factor = Cholesky::new(&information, floor).map_err(|dependence| match progress.accepted {
            None => self.collinearity(&dependence),
            Some(_) => self.separation(&last_step),
        })?;
        let step = factor.solve(&score);
        let is_negligible = |(step, value): (&f64, &f64)| step.abs() < TOLERANCE * (1.0 + value.abs());
        let converged = step.iter().zip(&point.coefficients).all(is_negligible);
        progress.accepted = Some((point.coefficients.clone(), log_likelihood));
        for (coefficient, step) in point.coefficients.iter_mut().zip(step) {
            *coefficient += step;
        }
        if !converged {
            return Ok(ask(&Request::Derivatives(point), &progress));
        }
        let fit = Fit {
            design: &self.design,
            totals: &progress.totals,
            point: &point,
            information: &factor,
            log_likelihood,
            initial_log_likelihood: progress.initial_log_likelihood,
            pearson,
            min_count: self.min_count,
        };
        Ok(Step::Done(Box::new(self.likelihood.report(&fit))))
    }

    /// Returns the distinct names of the columns of some terms.
    fn column_names(&self, terms: impl IntoIterator<Item = usize>) -> Vec<&str> {
        let columns = terms.into_iter().filter_map(|term| self.design.terms[term].column());
        let mut names: Vec<&str> = columns.map(|column| self.design.columns[column].name.as_str()).collect();
        names.dedup();
        names
    }

    fn collinearity(&self, dependence: &Dependence) -> AnalysisError {
        let name = self.column_names([dependence.column]).pop().unwrap_or("intercept");
        let mut others = self.column_names(dependence.on.iter().copied());
        others.retain(|&other| other != name);
        AnalysisError::NoResult(if others.is_empty() {
            format!(
                "column `{name}` does not vary among the rows that the model compares, such as the rows of \
                 one site: leave it out of analysis.columns"
            )
        } else {
            let others = quoted_list(others);
            format!("column `{name}` is collinear with {others}: leave one of them out of analysis.columns")
        })
    }

    /// Names the columns whose coefficients were still growing fastest.
    fn separation(&self, last_step: &[f64]) -> AnalysisError {
        let regressors = || (0..last_step.len()).filter(|&term| self.design.terms[term] != Term::Intercept);
        let largest = regressors().map(|term| last_step[term].abs()).fold(0.0, f64::max);
        let names = self.column_names(regressors().filter(|&term| last_step[term].abs() >= largest / 2.0));
        AnalysisError::NoResult(format!(
            "the fit does not converge, because the outcome is predicted perfectly for some rows (separation) \
             by {}: leave the column out of analysis.columns, or merge its rare values",
            quoted_list(names)
        ))
    }
}

fn ask(request: &Request, progress: &Progress) -> Step {
    Step::Ask(State { question: Question::new(request), retained: encode(progress) })
}

impl<L: Likelihood> Analysis for Regression<L> {
    fn limits(&self) -> Limits {
        Limits {
            rounds: 2 + MAX_ITERATIONS,
            answer_words: self.design.totals_length().max(self.derivatives_length()),
            question_bytes: 64 + 48 * self.design.terms.len(),
        }
    }

    fn start(&self) -> State {
        State { question: Question::new(&Request::Totals), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(match self.parse(question)? {
            Request::Totals => self.design.totals_length(),
            Request::Derivatives(_) => self.derivatives_length(),
            Request::Screening(_, spreads) => self.design.exceptions_length() + spreads.len(),
        })
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        let (complete, has_people) = (self.prepare(rows)?, rows.people().is_some());
        // This comes first, because fewer parameters do not help a site that is below the minimum.
        rules.check_all(&self.design.figures(rows, &complete), has_people)?;
        rules.check_all(
            &self.likelihood.figures(&SiteRows { design: &self.design, rows, complete: &complete })?,
            has_people,
        )
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let complete = self.prepare(rows)?;
        let responses =
            self.likelihood.figures(&SiteRows { design: &self.design, rows, complete: &complete })?;
        Ok([self.design.figures(rows, &complete), responses].concat())
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        rows.mask(self.design.complete_rows(rows).unwrap_or_default())
    }

    fn is_screening(&self, question: &Question) -> bool {
        matches!(self.parse(question), Ok(Request::Screening(..)))
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let request = self.parse(question)?;
        let prepared = cache.get_or_insert_with(|| PreparedRows(self.prepare(rows)));
        let complete = prepared.0.as_ref().map_err(Clone::clone)?;
        let point = match request {
            Request::Totals => return Ok(self.design.answer_totals(rows, complete)),
            Request::Screening(point, spreads) => {
                let exceptions = self.design.answer_exceptions(rows, complete, &point, self.min_count);
                return Ok(
                    [exceptions, self.design.answer_dominance(rows, complete, &point, &spreads)].concat()
                );
            }
            Request::Derivatives(point) => point,
        };
        let terms = self.design.terms.len();
        let mut sums =
            Derivatives { sums: vec![NarrowSum::ZERO; Derivatives::sums(terms)], terms, overflowed: false };
        self.likelihood.accumulate(&SiteRows { design: &self.design, rows, complete }, &point, &mut sums);
        Ok([sums.into_answer(), self.design.answer_exceptions(rows, complete, &point, self.min_count)]
            .concat())
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let (Request::Derivatives(point) | Request::Screening(point, _)) = self.parse(&state.question)?
        else {
            return self.first_step(sum);
        };
        let mut progress: Progress = decode(&state.retained)?;
        if !self.design.matches(&progress.totals) {
            return Err(AnalysisError::Message("the stored state belongs to another model".to_owned()));
        }
        if self.is_screening(&state.question) {
            let mut reader = SumReader(sum);
            self.design.read_exceptions(&mut reader, &point, &mut progress.totals, self.min_count)?;
            self.design.read_dominance(&mut reader, &point, &mut progress.totals)?;
            return Ok(ask(&Request::Derivatives(point), &progress));
        }
        self.newton_step(point, progress, sum)
    }
}
