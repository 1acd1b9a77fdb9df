//! The likelihood of each family, and the report of a fitted model.

use super::{Family, GlmModel, GlmSettings};
use crate::{
    AnalysisError, AnalysisKind, Columns, Context, Report, SiteRules,
    cholesky::dot,
    disclosure::Figure,
    regression::{Derivatives, Design, Fit, Inference, Likelihood, Point, Scale, SiteRows, Totals},
    report::{Cell, Model},
    settings::quoted_list,
    variables::{Variable, find_level},
};

/// Above this Pearson dispersion, the report warns that Poisson intervals are too narrow.
const OVERDISPERSION: f64 = 1.5;

#[derive(Debug)]
pub(super) struct GlmLikelihood {
    pub(super) family: Family,
    pub(super) outcome: Variable,
    pub(super) exposure: Option<Variable>,
    /// For logistic regression, the names of the outcomes 0 and 1.
    pub(super) classes: Vec<String>,
}

/// One row's log-likelihood, and its first and negated second derivative by the linear predictor.
struct RowTerms {
    log_likelihood: f64,
    residual: f64,
    weight: f64,
}

impl GlmLikelihood {
    /// `reference` is the outcome's entry in the setting of that name.
    pub(super) fn new(
        settings: &GlmSettings,
        context: &Context,
        reference: Option<&str>,
    ) -> Result<Self, AnalysisError> {
        let name = &settings.outcome;
        let index = context.find("outcome", name)?;
        let levels = context.columns[index].levels();
        let exposure = settings.exposure.as_ref().map(|name| Variable::numeric(context, "exposure", name));
        let (outcome, classes) = match (settings.family, levels.len(), reference) {
            (Family::Logistic, 0, None) => (Variable::numeric(context, "outcome", name)?, vec!["0", "1"]),
            (Family::Logistic, 0 | 2, _) => {
                let zero = reference.map_or(Ok(0), |level| find_level(context, "reference", index, level))?;
                (Variable::indicator(context, index, 1 - zero), vec![levels[zero], levels[1 - zero]])
            }
            (Family::Logistic, ..) => {
                let values = quoted_list(&levels);
                let problem =
                    format!("column `{name}` has the values {values}, but logistic regression needs two");
                return Err(AnalysisError::setting("outcome", problem));
            }
            (_, _, None) => (Variable::numeric(context, "outcome", name)?, Vec::new()),
            (_, _, Some(_)) => {
                let problem =
                    format!("the outcome `{name}` has a reference only in logistic regression: remove it");
                return Err(AnalysisError::setting("reference", problem));
            }
        };
        let classes = classes.into_iter().map(str::to_owned).collect();
        Ok(Self { family: settings.family, outcome, exposure: exposure.transpose()?, classes })
    }

    fn row_terms(&self, outcome: f64, predictor: f64) -> RowTerms {
        match self.family {
            Family::Linear => {
                let residual = outcome - predictor;
                RowTerms { log_likelihood: -residual * residual / 2.0, residual, weight: 1.0 }
            }
            Family::Logistic => {
                // This form keeps the relative precision of probabilities near 0 and 1.
                let sign = 2.0 * outcome - 1.0;
                let (margin, odds) = (sign * predictor, libm::exp(-predictor.abs()));
                let miss = if margin > 0.0 { odds } else { 1.0 } / (1.0 + odds);
                RowTerms {
                    log_likelihood: margin.min(0.0) - libm::log1p(odds),
                    residual: sign * miss,
                    weight: odds / ((1.0 + odds) * (1.0 + odds)),
                }
            }
            Family::Poisson => {
                let mean = libm::exp(predictor);
                let log_likelihood = outcome * predictor - mean - libm::lgamma(outcome + 1.0);
                RowTerms { log_likelihood, residual: outcome - mean, weight: mean }
            }
        }
    }
}

impl Likelihood for GlmLikelihood {
    fn prepare(&self, _: &Design, rows: &Columns, _: &mut [usize]) -> Result<(), AnalysisError> {
        if let Some(exposure) = &self.exposure {
            exposure.require(rows, |time| time > 0.0, "exposures above 0")?;
        }
        match self.family {
            Family::Linear => Ok(()),
            Family::Logistic => self.outcome.require(rows, |y| y == 0.0 || y == 1.0, "0 or 1"),
            Family::Poisson => self.outcome.require(rows, |count| count >= 0.0, "counts of at least 0"),
        }
    }

    fn figures(&self, site: &SiteRows) -> Result<Vec<Figure>, AnalysisError> {
        let unit = if site.rows.people().is_some() { "people with complete rows" } else { "complete rows" };
        SiteRules::check_parameters(site.design.terms.len(), site.people(|_| true), unit)?;
        let figure = |is_positive: bool| {
            let people = site.people(|row| (self.outcome.get(site.rows, row) > 0.0) == is_positive);
            Figure::part(format!("rows for a value of `{}`", self.outcome.name), people)
        };
        Ok(match self.family {
            Family::Linear => Vec::new(),
            Family::Logistic => vec![figure(true), figure(false)],
            Family::Poisson => vec![figure(true)],
        })
    }

    fn initialise(&self, totals: &Totals) -> Result<(f64, Scale), AnalysisError> {
        let outcome = totals.responses[0];
        let mean = outcome.centre;
        let exposure = totals.responses.get(1).map_or(1.0, |exposure| exposure.centre);
        let (intercept, scale) = match self.family {
            Family::Linear => (0.0, outcome),
            Family::Logistic => (libm::log(mean / (1.0 - mean)), Scale::IDENTITY),
            Family::Poisson => (libm::log(mean / exposure), Scale::IDENTITY),
        };
        if intercept.is_finite() && scale.spread > 0.0 {
            return Ok((intercept, scale));
        }
        Err(AnalysisError::NoResult(format!(
            "the outcome `{}` has the same value in every complete row: check analysis.outcome",
            self.outcome.name
        )))
    }

    fn accumulate(&self, site: &SiteRows, point: &Point, sums: &mut Derivatives) {
        let mut z = vec![0.0; point.coefficients.len()];
        for &row in site.complete {
            site.design.fill(site.rows, row, &point.scales, &mut z);
            let offset =
                self.exposure.as_ref().map_or(0.0, |exposure| libm::log(exposure.get(site.rows, row)));
            let outcome = point.outcome.apply(self.outcome.get(site.rows, row));
            let RowTerms { log_likelihood, residual, weight } =
                self.row_terms(outcome, offset + dot(&z, &point.coefficients));
            let is_poisson = self.family == Family::Poisson && weight > 0.0;
            let pearson = if is_poisson { residual * residual / weight } else { 0.0 };
            sums.add(log_likelihood, pearson, |i| z[i] * residual, |i, j| z[i] * weight * z[j]);
        }
    }

    fn report(&self, fit: &Fit) -> Report {
        let (rows, terms) = (fit.totals.used.rows() as f64, fit.design.terms.len() as f64);
        let degrees = (rows - terms).max(1.0);
        let name = &self.outcome.name;
        let (mut log_likelihood, mut dispersion) = (fit.log_likelihood, 1.0);
        let mut statistics: Vec<(&str, Cell)> = Vec::new();
        let (title, inference) = match self.family {
            Family::Linear => {
                let (squares, spread) = (-2.0 * fit.log_likelihood, fit.point.outcome.spread);
                dispersion = squares / degrees;
                let variance = squares / rows * spread * spread;
                log_likelihood = -rows / 2.0 * (libm::log(std::f64::consts::TAU * variance) + 1.0);
                statistics
                    .push(("r_squared", (1.0 - fit.log_likelihood / fit.initial_log_likelihood).into()));
                statistics.push(("residual_sd", (spread * libm::sqrt(dispersion)).into()));
                (format!("Linear regression of {name}"), Inference::Student(degrees))
            }
            Family::Logistic => (
                format!("Logistic regression of {name} = {}", self.classes[1]),
                Inference::Ratio("odds_ratio"),
            ),
            Family::Poisson => {
                statistics.push(("dispersion", (fit.pearson / degrees).into()));
                (format!("Poisson regression of {name}"), Inference::Ratio("rate_ratio"))
            }
        };
        statistics.push(("log_likelihood", log_likelihood.into()));
        statistics.push(("aic", (2.0 * terms - 2.0 * log_likelihood).into()));
        let estimates = fit.estimates(dispersion);
        let coefficients = fit.coefficient_table(&estimates, inference);
        let mut report = fit.report(AnalysisKind::Glm, title, coefficients, statistics);
        if fit.pearson / degrees > OVERDISPERSION {
            let note = "The counts vary more than a Poisson model assumes, so the intervals are too narrow. \
                        Multiply the standard errors by the square root of the dispersion.";
            report.notes.push(note.to_owned());
        }
        if fit.hides_a_term() {
            report
                .notes
                .push("The model is not exported, because it contains a hidden coefficient.".to_owned());
        } else {
            report.model = Some(Model::Glm(GlmModel::new(self, fit.design, &estimates).to_json()));
        }
        report
    }
}
