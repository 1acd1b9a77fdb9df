//! The coordinator's side of a regression: Newton steps, convergence, and the diagnosis of a fit without a solution.

use serde::{Deserialize, Serialize};

use super::{
    Evaluation, Fit, Likelihood, Point, Refinement, Regression, Request, ScoreProducts, StandardErrors, Term,
    Totals,
};
use crate::{
    Analysis, AnalysisError, Question, State,
    analysis::{check_length, decode, encode},
    cholesky::{Cholesky, Dependence},
    exact_sum::SumReader,
    settings::quoted_list,
};

pub(super) const MAX_ITERATIONS: u32 = 40;
/// The fit has converged when no standardised coefficient changes by more than this, relative to 1 + its size.
const TOLERANCE: f64 = 1e-8;
/// A step below this size is accepted without comparing likelihoods, whose difference may be rounding error.
const SAFE_STEP: f64 = 1e-4;

/// What the coordinator retains between Newton steps.
#[derive(Debug, Serialize, Deserialize)]
struct Progress {
    totals: Totals,
    iterations: u32,
    /// The last accepted coefficients and their log-likelihood.
    accepted: Option<(Vec<f64>, f64)>,
    initial_log_likelihood: f64,
}

/// A converged fit.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Solution {
    pub(crate) point: Point,
    pub(crate) totals: Totals,
    information: Cholesky,
    log_likelihood: f64,
    initial_log_likelihood: f64,
    pearson: f64,
    score_products: Option<ScoreProducts>,
}

/// The outcome of a round.
#[derive(Debug)]
pub(crate) enum Advance {
    Ask(State),
    Converged(Box<Solution>),
}

impl<L: Likelihood> Regression<L> {
    /// Like [`Analysis::step`], but ends with the solution instead of its report.
    pub(crate) fn advance(&self, state: &State, sum: &[i64]) -> Result<Advance, AnalysisError> {
        check_length(sum, self.answer_length(&state.question)?)?;
        let mut reader = SumReader(sum);
        match self.parse(&state.question)? {
            Request::Totals => self.first_step(sum),
            Request::Screening(point, _) => {
                let mut progress = self.progress(state)?;
                self.design.read_exceptions(&mut reader, &point, &mut progress.totals, self.min_count)?;
                self.design.read_dominance(&mut reader, &point, &mut progress.totals)?;
                Ok(self.start_newton(point, &progress))
            }
            Request::Derivatives(point) | Request::RefinedDerivatives(point) => {
                let mut progress = self.progress(state)?;
                let evaluation =
                    Evaluation::read(&mut reader, self.design.terms.len(), point.refinement.weight_unit);
                self.design.read_exceptions(&mut reader, &point, &mut progress.totals, self.min_count)?;
                self.newton_step(point, progress, evaluation)
            }
            Request::ScoreProducts(point) => {
                let solution: Solution = decode(&state.retained)?;
                self.check_totals(&solution.totals)?;
                let score_products = Some(ScoreProducts::read(sum, &point)?);
                Ok(Advance::Converged(Box::new(Solution { point, score_products, ..solution })))
            }
        }
    }

    /// Takes a Newton step with derivatives that the caller has assembled from other sums.
    pub(crate) fn advance_with(
        &self,
        state: &State,
        evaluation: Evaluation,
    ) -> Result<Advance, AnalysisError> {
        let point = self.point(&state.question)?;
        let point = point.ok_or_else(|| AnalysisError::Message("expected a Newton round".to_owned()))?;
        self.newton_step(point, self.progress(state)?, evaluation)
    }

    pub(crate) fn fit<'a>(&'a self, solution: &'a Solution) -> Fit<'a> {
        Fit {
            design: &self.design,
            totals: &solution.totals,
            point: &solution.point,
            information: &solution.information,
            log_likelihood: solution.log_likelihood,
            initial_log_likelihood: solution.initial_log_likelihood,
            pearson: solution.pearson,
            min_count: self.min_count,
            score_products: solution.score_products.as_ref(),
            residuals: None,
            rank: self.design.terms.len(),
        }
    }

    fn progress(&self, state: &State) -> Result<Progress, AnalysisError> {
        let progress: Progress = decode(&state.retained)?;
        self.check_totals(&progress.totals).map(|()| progress)
    }

    fn check_totals(&self, totals: &Totals) -> Result<(), AnalysisError> {
        if self.design.matches(totals) {
            return Ok(());
        }
        Err(AnalysisError::Message("the stored state belongs to another model".to_owned()))
    }

    fn first_step(&self, sum: &[i64]) -> Result<Advance, AnalysisError> {
        let totals = self.design.read_totals(sum, self.min_count)?;
        let (first, outcome) = self.likelihood.initialise(&totals)?;
        let mut coefficients = vec![0.0; self.design.terms.len()];
        coefficients[0] = first;
        let point =
            Point { scales: totals.scales.clone(), outcome, coefficients, refinement: Refinement::default() };
        let spreads = self.design.spreads(&point, &totals);
        let progress = Progress { totals, iterations: 0, accepted: None, initial_log_likelihood: 0.0 };
        if self.min_count > 1 && !spreads.is_empty() {
            return Ok(ask(&Request::Screening(point, spreads), &progress));
        }
        Ok(self.start_newton(point, &progress))
    }

    fn start_newton(&self, mut point: Point, progress: &Progress) -> Advance {
        let design = &self.design;
        if design.allows_refinement {
            point.refinement.weight_unit =
                design.weights.map_or(1.0, |index| progress.totals.responses[index].centre);
            point.refinement.starts_at_outcomes =
                !self.likelihood.is_quadratic() && (design.has_offset() || !design.has_intercept());
        }
        ask(&Request::derivatives(point), progress)
    }

    fn newton_step(
        &self,
        mut point: Point,
        mut progress: Progress,
        evaluation: Evaluation,
    ) -> Result<Advance, AnalysisError> {
        let Evaluation { overflowed, log_likelihood, pearson, score, information } = evaluation;
        progress.iterations = progress.iterations.saturating_add(1);

        let mut last_step = Vec::new();
        if let Some((accepted, best)) = &progress.accepted {
            last_step = point.coefficients.iter().zip(accepted).map(|(new, old)| new - old).collect();
            let fell = log_likelihood < *best && last_step.iter().any(|change| change.abs() > SAFE_STEP);
            if progress.iterations >= MAX_ITERATIONS {
                return Err(self.separation(&point, &last_step));
            }
            if overflowed || fell {
                point.coefficients =
                    accepted.iter().zip(&last_step).map(|(old, step)| old + step / 2.0).collect();
                return Ok(ask(&Request::derivatives(point), &progress));
            }
        } else if overflowed {
            let problem = "the outcome is too large to fit: divide it by a power of ten";
            return Err(AnalysisError::NoResult(problem.to_owned()));
        } else {
            progress.initial_log_likelihood = log_likelihood;
            if self.design.allows_refinement {
                let improved = point.refinement.basis.improved(&information, &point.scales);
                if let Some(basis) = improved.map_err(|dependence| self.collinearity(&dependence))? {
                    point.refinement.basis = basis;
                    return Ok(ask(&Request::derivatives(point), &progress));
                }
                // With weights or an offset, the starting intercept is not the best one.
                if self.design.has_intercept() && self.likelihood.is_quadratic() {
                    progress.initial_log_likelihood += score[0] * score[0] / (2.0 * information[0][0]);
                }
            }
        }

        // At the start all rows have similar weights, so a singular matrix is a property of the columns. Later
        // it means that the weights of some rows have vanished.
        let floor = pivot_floor(progress.totals.used.rows(), point.refinement.weight_unit);
        let factor = Cholesky::new(&information, floor).map_err(|dependence| match progress.accepted {
            None => self.collinearity(&dependence),
            Some(_) => self.separation(&point, &last_step),
        })?;
        let step = factor.solve(&score);
        let is_negligible = |(step, value): (&f64, &f64)| step.abs() < TOLERANCE * (1.0 + value.abs());
        let is_exact = !std::mem::take(&mut point.refinement.starts_at_outcomes);
        let converged = is_exact && step.iter().zip(&point.coefficients).all(is_negligible);
        progress.accepted = is_exact.then(|| (point.coefficients.clone(), log_likelihood));
        for (coefficient, step) in point.coefficients.iter_mut().zip(step) {
            *coefficient += step;
        }
        if !converged {
            return Ok(ask(&Request::derivatives(point), &progress));
        }
        let Progress { totals, initial_log_likelihood, .. } = progress;
        let solution = Solution {
            point,
            totals,
            information: factor,
            log_likelihood,
            initial_log_likelihood,
            pearson,
            score_products: None,
        };
        Ok(match self.design.errors_for(&solution.totals) {
            StandardErrors::Model => Advance::Converged(Box::new(solution)),
            _ => ask(&Request::ScoreProducts(solution.point.clone()), &solution),
        })
    }

    /// Returns the distinct names of the effects of some terms.
    fn column_names(&self, terms: impl IntoIterator<Item = usize>) -> Vec<&str> {
        let effect = |term: usize| self.design.effects.iter().find(|effect| effect.terms.contains(&term));
        let mut names: Vec<&str> =
            terms.into_iter().filter_map(effect).map(|effect| effect.name.as_str()).collect();
        names.dedup();
        names
    }

    fn collinearity(&self, dependence: &Dependence) -> AnalysisError {
        let name = self.column_names([dependence.column]).pop().unwrap_or("intercept");
        let mut others = self.column_names(dependence.on.iter().copied());
        let section = &self.design.section;
        let (key, depends_on_itself) = (self.design.key(), others == [name]);
        others.retain(|&other| other != name);
        AnalysisError::NoResult(if depends_on_itself && self.design.formula.is_some() {
            format!(
                "the coefficients of `{name}` are collinear: add the main effects of an interaction, merge rare values, \
                 or use fewer knots or powers"
            )
        } else if others.is_empty() {
            format!(
                "column `{name}` does not vary among the rows that the model compares, such as the rows of \
                 one site: leave it out of {section}.{key}"
            )
        } else {
            let others = quoted_list(others);
            format!("column `{name}` is collinear with {others}: leave one of them out of {section}.{key}")
        })
    }

    /// Names the columns whose coefficients were still growing fastest.
    fn separation(&self, point: &Point, last_step: &[f64]) -> AnalysisError {
        let section = &self.design.section;
        let (key, last_step) = (self.design.key(), point.refinement.basis.apply_transposed(last_step));
        let regressors = || (0..last_step.len()).filter(|&term| self.design.terms[term] != Term::Intercept);
        let largest = regressors().map(|term| last_step[term].abs()).fold(0.0, f64::max);
        let names = self.column_names(regressors().filter(|&term| last_step[term].abs() >= largest / 2.0));
        AnalysisError::NoResult(format!(
            "the fit does not converge, because the outcome is predicted perfectly for some rows (separation) \
             by {}: leave the column out of {section}.{key}, or merge its rare values",
            quoted_list(names)
        ))
    }
}

/// Returns the largest pivot of an information matrix that counts as zero.
pub(super) fn pivot_floor(rows: u64, weight_unit: f64) -> f64 {
    (1e-9 + 1e-14 * rows as f64) * weight_unit
}

fn ask(request: &Request, retained: &impl Serialize) -> Advance {
    Advance::Ask(State { question: Question::new(request), retained: encode(retained) })
}
