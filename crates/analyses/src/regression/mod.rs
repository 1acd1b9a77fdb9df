//! Maximum likelihood by Newton's method, shared by generalised linear models and Cox regression.
//!
//! The first round counts the complete rows and finds each column's scale. The second looks for dominant values.
//! Each later round sums the log-likelihood, the score and the information matrix at one vector of coefficients. A step
//! that lowers the likelihood or overflows is halved. Robust standard errors take one more round.

mod basis;
mod cells;
mod covariance;
mod design;
mod fit;
mod linear_predictor;
mod local_fit;
mod messages;
mod newton;
mod sandwich;
mod spline_curves;
mod totals;

use std::fmt::Debug;

pub(crate) use design::{Design, Effect, Term};
pub(crate) use fit::{Estimate, Fit, Inference, Residuals, warn_of_few_clusters};
pub(crate) use linear_predictor::LinearPredictor;
pub(crate) use local_fit::{LocalFit, LocalModel, RELEASED_COLUMNS};
pub(crate) use messages::{Derivatives, Evaluation, Point, Refinement, RowBlock};
pub(crate) use newton::{Advance, Solution};
pub(crate) use sandwich::{ScoreProducts, StandardErrors};
pub(crate) use totals::{Scale, Totals};

use messages::Request;
use newton::MAX_ITERATIONS;

use crate::{
    Analysis, AnalysisError, Cache, Columns, Limits, Question, Report, State, Step, analysis::decode,
    disclosure::Figure,
};

/// What distinguishes one regression model from another.
pub(crate) trait Likelihood: Debug + Send + Sync {
    /// Validates the response variables, and puts the complete rows in the order that `accumulate` needs.
    fn prepare(&self, design: &Design, rows: &Columns, complete: &mut [usize]) -> Result<(), AnalysisError>;

    /// Describes the counts of the response variables, and the rows or events behind this many `parameters`.
    fn outcome_figures(&self, site: &SiteRows, parameters: usize) -> Result<Vec<Figure>, AnalysisError>;

    /// Describes the strata over which the model sums.
    fn stratum_figure(&self, _site: &SiteRows) -> Option<Figure> {
        None
    }

    /// Returns the first coefficient's starting value and the scale of the outcome. Fails if the responses
    /// have no fit.
    fn initialise(&self, totals: &Totals) -> Result<(f64, Scale), AnalysisError>;

    fn accumulate(&self, site: &SiteRows, point: &Point, sums: &mut Derivatives);

    /// Passes each complete row and its weighted score to `add`. Only robust standard errors need this.
    fn scores(&self, _site: &SiteRows, _point: &Point, _add: &mut dyn FnMut(usize, &[f64])) {}

    /// Returns whether one Newton step from any point reaches the solution.
    fn is_quadratic(&self) -> bool {
        false
    }

    /// Returns whether the outcome varies more than the standard errors assume.
    fn is_overdispersed(&self, _fit: &Fit) -> bool {
        false
    }

    /// Returns the part of a report that follows from the settings. The numbers in its table of coefficients mean nothing.
    fn outline(&self, design: &Design) -> Report;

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

/// What a site keeps between rounds.
struct PreparedRows {
    /// The rows that the site has validated and ordered.
    complete: Result<Vec<usize>, AnalysisError>,
    /// The counts that detect nearly constant columns, which every round repeats, and the centres that they are for.
    exceptions: Vec<i64>,
    centres: Vec<f64>,
}

#[derive(Debug)]
pub(crate) struct Regression<L> {
    pub(crate) design: Design,
    pub(crate) likelihood: L,
    pub(crate) min_count: u64,
}

impl<L: Likelihood> Regression<L> {
    /// Returns whether the point of a question fits this model.
    pub(crate) fn is_valid(&self, point: &Point) -> bool {
        let terms = self.design.terms.len();
        let is_scale = |scale: &Scale| scale.centre.is_finite() && scale.spread.is_normal();
        point.scales.len() == terms
            && point.coefficients.len() == terms
            && point.scales.iter().chain([&point.outcome]).all(is_scale)
            && point.coefficients.iter().all(|coefficient| coefficient.is_finite())
            && (self.design.allows_refinement || point.refinement == Refinement::default())
            && point.refinement.basis.is_valid(terms)
            && point.refinement.weight_unit.is_normal()
    }

    fn parse(&self, question: &Question) -> Result<Request, AnalysisError> {
        let request: Request = decode(&question.body)?;
        let terms = self.design.terms.len();
        let is_valid = |point| self.is_valid(point);
        let fits = match &request {
            Request::Totals => true,
            Request::Derivatives(point) | Request::RefinedDerivatives(point) => is_valid(point),
            Request::ScoreProducts(point) => is_valid(point) && self.design.errors != StandardErrors::Model,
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
        self.design.errors.identifiers(rows)?;
        let mut complete = self.design.complete_rows(rows)?;
        self.likelihood.prepare(&self.design, rows, &mut complete)?;
        Ok(complete)
    }

    fn derivatives_length(&self) -> usize {
        Derivatives::words(self.design.terms.len()) + self.design.exceptions_length()
    }

    /// Returns the point of a Newton round, or `None` for any other round.
    pub(crate) fn point(&self, question: &Question) -> Result<Option<Point>, AnalysisError> {
        Ok(match self.parse(question)? {
            Request::Derivatives(point) | Request::RefinedDerivatives(point) => Some(point),
            _ => None,
        })
    }

    fn prepared<'a>(&self, rows: &Columns, cache: &'a mut Cache) -> &'a mut PreparedRows {
        cache.get_or_insert_with(|| PreparedRows {
            complete: self.prepare(rows),
            exceptions: Vec::new(),
            centres: Vec::new(),
        })
    }

    pub(crate) fn site<'a>(
        &'a self,
        rows: &'a Columns,
        cache: &'a mut Cache,
    ) -> Result<SiteRows<'a>, AnalysisError> {
        let complete = self.prepared(rows, cache).complete.as_ref().map_err(Clone::clone)?;
        Ok(SiteRows { design: &self.design, rows, complete })
    }

    fn exceptions(&self, rows: &Columns, cache: &mut Cache, point: &Point) -> Vec<i64> {
        let prepared = self.prepared(rows, cache);
        let centres: Vec<f64> = self.design.screened(point).map(|(centre, _)| centre).collect();
        if let Ok(complete) = &prepared.complete
            && prepared.centres != centres
        {
            prepared.exceptions = self.design.answer_exceptions(rows, complete, point, self.min_count);
            prepared.centres = centres;
        }
        prepared.exceptions.clone()
    }
}

impl<L: Likelihood> Analysis for Regression<L> {
    fn limits(&self) -> Limits {
        let (terms, is_robust) = (self.design.terms.len(), self.design.errors != StandardErrors::Model);
        let refinement_bytes = if self.design.allows_refinement { 16 + 4 * terms * (terms + 2) } else { 0 };
        Limits {
            rounds: 2 + MAX_ITERATIONS + u32::from(is_robust),
            answer_words: self.design.totals_length().max(self.derivatives_length() + usize::from(is_robust)),
            question_bytes: 64 + 48 * terms + refinement_bytes,
        }
    }

    fn start(&self) -> State {
        State { question: Question::new(&Request::Totals), retained: Vec::new() }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(match self.parse(question)? {
            Request::Totals => self.design.totals_length(),
            Request::Derivatives(_) | Request::RefinedDerivatives(_) => self.derivatives_length(),
            Request::ScoreProducts(_) => ScoreProducts::words(self.design.terms.len()),
            Request::Screening(_, spreads) => self.design.exceptions_length() + spreads.len(),
        })
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let complete = self.prepare(rows)?;
        let site = SiteRows { design: &self.design, rows, complete: &complete };
        let mut figures = self.design.figures(rows, &complete);
        figures.extend(self.likelihood.outcome_figures(&site, self.design.terms.len())?);
        figures.extend(self.likelihood.stratum_figure(&site));
        Ok(figures)
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        rows.mask(self.design.complete_rows(rows).unwrap_or_default())
    }

    /// A site cannot know which Newton round is the last.
    fn fitted_models(&self, question: &Question) -> Vec<u64> {
        let Some(point) = self.point(question).ok().flatten().filter(|_| self.design.models_mean) else {
            return Vec::new();
        };
        let coefficients: Vec<f64> =
            (0..self.design.terms.len()).map(|term| self.design.coefficient(&point, term)).collect();
        vec![crate::fingerprint::from_parameters(&coefficients)]
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let request = self.parse(question)?;
        let site = self.site(rows, cache)?;
        Ok(match request {
            Request::Totals => self.design.answer_totals(rows, site.complete),
            Request::Screening(point, spreads) => {
                let dominance = self.design.answer_dominance(rows, site.complete, &point, &spreads);
                [self.exceptions(rows, cache, &point), dominance].concat()
            }
            Request::Derivatives(point) | Request::RefinedDerivatives(point) => {
                let mut sums = Derivatives::new(self.design.terms.len());
                self.likelihood.accumulate(&site, &point, &mut sums);
                [sums.into_answer(), self.exceptions(rows, cache, &point)].concat()
            }
            Request::ScoreProducts(point) => {
                ScoreProducts::answer(&site, &|add| self.likelihood.scores(&site, &point, add))?
            }
        })
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        Ok(match self.advance(state, sum)? {
            Advance::Ask(next) => Step::Ask(next),
            Advance::Converged(solution) => {
                Step::Done(Box::new(self.likelihood.report(&self.fit(&solution))))
            }
        })
    }
}
