//! A Newton round of a private regression: the weighted score and information at one vector of coefficients.
//!
//! Clipping a row's score would depend on its outcome, and would bias the fit against the rarer outcome. Instead, a
//! row gets the largest weight up to 1 that keeps it within the bound for *every* outcome (a Mallows-type weight). The
//! weight depends only on the regressors, so the expected score is still zero at the true coefficients.

use std::f64::consts::SQRT_2;

use serde::{Deserialize, Serialize};

use super::{AVERAGED_ROUNDS, PrivateGlm, survey::Survey};
use crate::{
    cholesky::dot,
    eigen::{identity, multiply},
};

// The shares of a typical row's squared norm, and so of the budget.
const SCORE_SHARE: f64 = 0.7;
const INFORMATION_SHARE: f64 = 0.3;
/// Only linear regression needs the squared residuals.
const SQUARES_SHARE: f64 = 0.04;
/// The most by which the bound exceeds a typical row's squared norm. More would lose digits in the encoding.
const MAX_HEADROOM: f64 = 64.0;
/// A guess at a linear model's residual variance, in squared ranges. It only tunes the bound.
const TYPICAL_DISPERSION: f64 = 0.02;

/// An answer has the squared residuals, the score, and the lower triangle of the information.
pub(super) fn words(terms: usize) -> usize {
    1 + terms + terms * (terms + 1) / 2
}

/// One number for each part of an answer.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Parts {
    pub(super) squares: f64,
    pub(super) score: f64,
    pub(super) information: f64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NewtonQuery {
    /// A symmetric matrix that decorrelates the standardised terms. It leaves the intercept unchanged.
    pub(super) whitening: Vec<Vec<f64>>,
    /// The coefficients of the decorrelated terms.
    pub(super) coefficients: Vec<f64>,
    /// What each part is multiplied by before it is encoded.
    pub(super) factors: Parts,
}

/// The noised sums of one round.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Evaluation {
    pub(super) point: Vec<f64>,
    pub(super) squares: f64,
    pub(super) score: Vec<f64>,
    pub(super) information: Vec<Vec<f64>>,
}

/// Returns the coefficients of the model that predicts the mean for every row.
pub(super) fn null_model(model: &PrivateGlm, survey: &Survey) -> Vec<f64> {
    let (mean, mut coefficients) = (survey.mean_outcome(), vec![0.0; model.terms()]);
    coefficients[0] = if model.is_logistic() { libm::log(mean / (1.0 - mean)) } else { mean };
    coefficients
}

impl NewtonQuery {
    pub(super) fn new(model: &PrivateGlm, survey: &Survey) -> Self {
        let (terms, mean) = (model.terms() as f64, survey.mean_outcome());
        let residual = mean.max(1.0 - mean);
        let (curvature, dispersion) =
            if model.is_logistic() { (mean * (1.0 - mean), 1.0) } else { (1.0, TYPICAL_DISPERSION) };
        // Where the noise is small beside the sampling error, a wider bound lets more rows keep their whole weight.
        // The fit then approaches the ordinary one. With an exponent below 1, the noise in the information also falls.
        let sampling_error = libm::sqrt(survey.used().value * curvature * dispersion);
        let noise = model.noise_multiplier
            * residual
            * libm::sqrt(terms / (SCORE_SHARE * f64::from(AVERAGED_ROUNDS)));
        let headroom = 0.6 * libm::pow(sampling_error / noise, 2.0 / 3.0);
        let squared_norm = terms * headroom.clamp(0.8, MAX_HEADROOM);
        let factors = Parts {
            squares: libm::sqrt(SQUARES_SHARE) / (residual * residual),
            score: libm::sqrt(SCORE_SHARE / squared_norm) / residual,
            information: libm::sqrt(INFORMATION_SHARE) / (curvature * squared_norm),
        };
        Self { whitening: identity(model.terms()), coefficients: null_model(model, survey), factors }
    }

    pub(super) fn has_terms(&self, terms: usize) -> bool {
        let mut vectors = self.whitening.iter().chain([&self.coefficients]);
        self.whitening.len() == terms && vectors.all(|vector| vector.len() == terms)
    }

    /// Writes the values of a complete row with these standardised terms.
    pub(super) fn write_row(&self, model: &PrivateGlm, terms: &[f64], outcome: f64, values: &mut Vec<f64>) {
        let terms = multiply(&self.whitening, terms);
        let (predictor, squared_norm) = (dot(&terms, &self.coefficients), dot(&terms, &terms));
        let Parts { mut squares, score, mut information } = self.factors;
        let mut mean = predictor;
        if model.is_logistic() {
            mean = 1.0 / (1.0 + libm::exp(-predictor));
            information *= mean * (1.0 - mean);
            squares = 0.0;
        }
        let (residual, worst) = (outcome.clamp(0.0, 1.0) - mean, mean.max(1.0 - mean));
        let norms =
            [squares * worst * worst, score * worst * libm::sqrt(squared_norm), information * squared_norm];
        let weight = 1.0 / libm::sqrt(dot(&norms, &norms)).max(1.0);
        values.push(weight * squares * residual * residual);
        values.extend(terms.iter().map(|term| weight * score * residual * term));
        for (index, term) in terms.iter().enumerate() {
            // With √2, the triangle has the norm of the whole matrix.
            let factor = weight * information * term;
            values.extend(terms[..index].iter().map(|other| SQRT_2 * factor * other));
            values.push(factor * term);
        }
    }

    pub(super) fn read(&self, sum: &[f64]) -> Evaluation {
        let terms = self.coefficients.len();
        let (score, triangle) = sum[1..].split_at(terms);
        let element = |i: usize, j: usize| {
            let value = triangle[i.max(j) * (i.max(j) + 1) / 2 + i.min(j)] / self.factors.information;
            if i == j { value } else { value / SQRT_2 }
        };
        Evaluation {
            point: self.coefficients.clone(),
            squares: sum[0] / self.factors.squares,
            score: score.iter().map(|value| value / self.factors.score).collect(),
            information: (0..terms).map(|i| (0..terms).map(|j| element(i, j)).collect()).collect(),
        }
    }
}
