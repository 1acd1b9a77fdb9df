//! The questions of a regression, and the sums that answer a Newton round.

use serde::{Deserialize, Serialize};

use super::{Scale, basis::Basis};
use crate::{
    disclosure::Spread,
    exact_sum::{NarrowSum, SumReader},
};

/// The body of a question.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Totals,
    Derivatives(#[serde(with = "PlainPoint")] Point),
    /// The counts that detect nearly constant columns and dominant values, at the starting point.
    Screening(#[serde(with = "PlainPoint")] Point, Vec<Spread>),
    RefinedDerivatives(Point),
    /// The outer products of the scores at the solution.
    ScoreProducts(Point),
}

impl Request {
    pub(super) fn derivatives(point: Point) -> Self {
        if point.refinement == Refinement::default() {
            Self::Derivatives(point)
        } else {
            Self::RefinedDerivatives(point)
        }
    }
}

/// Where the sites evaluate the likelihood.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) scales: Vec<Scale>,
    pub(crate) outcome: Scale,
    /// The coefficients of the standardised terms.
    pub(crate) coefficients: Vec<f64>,
    pub(crate) refinement: Refinement,
}

/// The encoding of a point that workers of every release can read.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Point")]
struct PlainPoint {
    scales: Vec<Scale>,
    outcome: Scale,
    coefficients: Vec<f64>,
    #[serde(skip)]
    refinement: Refinement,
}

/// Numerical aids for a generalised linear model. None of them changes the solution.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Refinement {
    pub(crate) basis: Basis,
    /// The sites divide their weights by this, so that the sums stay within their range.
    pub(crate) weight_unit: f64,
    /// Whether each row is linearised at its own outcome, as in the first iteration of R's `glm`. An offset or the lack of
    /// an intercept can put any fixed starting point far from the solution.
    pub(crate) starts_at_outcomes: bool,
}

impl Default for Refinement {
    fn default() -> Self {
        Self { basis: Basis::default(), weight_unit: 1.0, starts_at_outcomes: false }
    }
}

/// The sum of all sites' [`Derivatives`].
#[derive(Debug)]
pub(crate) struct Evaluation {
    pub(crate) overflowed: bool,
    pub(crate) log_likelihood: f64,
    pub(crate) pearson: f64,
    pub(crate) score: Vec<f64>,
    /// The rows of the lower triangle.
    pub(crate) information: Vec<Vec<f64>>,
}

impl Evaluation {
    /// Multiplies the log-likelihood and its derivatives by `unit`.
    pub(crate) fn read(reader: &mut SumReader, terms: usize, unit: f64) -> Self {
        Self {
            overflowed: reader.count() > 0,
            log_likelihood: unit * reader.narrow(),
            pearson: reader.narrow(),
            score: (0..terms).map(|_| unit * reader.narrow()).collect(),
            information: (0..terms).map(|i| (0..=i).map(|_| unit * reader.narrow()).collect()).collect(),
        }
    }
}

/// A few hundred rows at one point. Each innermost vector has one value for each row.
#[derive(Debug, Default)]
pub(crate) struct RowBlock {
    pub(crate) terms: Vec<Vec<f64>>,
    pub(crate) log_likelihoods: Vec<f64>,
    pub(crate) pearson: Vec<f64>,
    pub(crate) residuals: Vec<f64>,
    pub(crate) curvatures: Vec<f64>,
}

/// One site's sums at one point.
#[derive(Debug)]
pub(crate) struct Derivatives {
    /// The log-likelihood, the Pearson statistic, the score, and the lower triangle of the information.
    sums: Vec<NarrowSum>,
    terms: usize,
    pub(super) overflowed: bool,
}

impl Derivatives {
    pub(crate) fn new(terms: usize) -> Self {
        Self { sums: vec![NarrowSum::ZERO; Self::sums(terms)], terms, overflowed: false }
    }

    pub(crate) fn words(terms: usize) -> usize {
        1 + NarrowSum::WORDS * Self::sums(terms)
    }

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

    /// Adds rows whose score is z × residual and whose information is zzᵀ × curvature.
    pub(crate) fn add_block(&mut self, block: &RowBlock) {
        let mut weighted = vec![1.0; block.residuals.len()];
        let mut fits = self.sums[0].add_products(&block.log_likelihoods, &weighted);
        self.sums[1].add_products(&block.pearson, &weighted);
        let mut next = 2 + self.terms;
        for (i, term) in block.terms.iter().enumerate() {
            fits &= self.sums[2 + i].add_products(term, &block.residuals);
            weighted.clear();
            weighted.extend(term.iter().zip(&block.curvatures).map(|(value, curvature)| value * curvature));
            for other in &block.terms[..=i] {
                fits &= self.sums[next].add_products(&weighted, other);
                next += 1;
            }
        }
        self.overflowed |= !fits;
    }

    pub(crate) fn into_answer(self) -> Vec<i64> {
        let mut answer = vec![i64::from(self.overflowed)];
        // After an overflow the sums would cover a subset of the rows, so they are not sent.
        for sum in &self.sums {
            (if self.overflowed { &NarrowSum::ZERO } else { sum }).write(&mut answer);
        }
        answer
    }
}
