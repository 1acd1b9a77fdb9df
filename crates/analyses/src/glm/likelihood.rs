//! The likelihood of each family, and the report of a fitted model.

use super::{Family, GlmModel, GlmSettings};
use crate::{
    AnalysisError, AnalysisKind, Columns, Context, Report,
    disclosure::Figure,
    formula::Quantity,
    regression::{
        Derivatives, Design, Fit, Inference, Likelihood, Point, Residuals, RowBlock, Scale, SiteRows, Totals,
    },
    report::{Cell, Model},
    section::{Section, SectionContext},
    settings::quoted_list,
    variables::{Variable, find_level},
};

/// Above this Pearson dispersion, the report warns that the intervals are too narrow.
const OVERDISPERSION: f64 = 1.5;
/// The rows that are summed together. Their terms stay in the processor's cache.
const BLOCK_ROWS: usize = 256;

#[derive(Debug)]
pub(crate) struct GlmLikelihood {
    pub(super) family: Family,
    pub(super) outcome: Quantity,
    /// For logistic regression, each row's number of trials. The outcome then counts the successes.
    totals: Option<Quantity>,
    pub(super) exposure: Option<Variable>,
    /// For logistic regression, the names of the outcomes 0 and 1.
    pub(super) classes: Vec<String>,
    section: Section,
}

/// One row's log-likelihood, and its first and negated second derivative by the linear predictor.
struct RowTerms {
    log_likelihood: f64,
    residual: f64,
    weight: f64,
}

impl GlmLikelihood {
    /// `reference` is the level of the outcome that counts as 0. `computed` replaces the outcome of the settings.
    pub(super) fn new(
        settings: &GlmSettings,
        context: &SectionContext,
        reference: Option<&str>,
        computed: Option<Quantity>,
        totals: Option<Quantity>,
    ) -> Result<Self, AnalysisError> {
        let family = settings.family;
        let exposure = settings
            .exposure
            .as_ref()
            .map(|name| Variable::numeric(context, "exposure", name))
            .transpose()?;
        let answers = if family == Family::Logistic { vec!["no", "yes"] } else { Vec::new() };
        let (outcome, classes) = match (computed, &totals, reference) {
            (Some(outcome), ..) => (outcome, answers),
            (None, Some(_), None) => {
                (Variable::numeric(context, "outcome", &settings.outcome)?.into(), answers)
            }
            (None, Some(_), Some(_)) => {
                return Err(AnalysisError::setting(
                    "reference",
                    "a count of successes has no reference: remove it",
                ));
            }
            (None, None, _) => Self::outcome_column(settings, context, reference)?,
        };
        Ok(Self {
            family,
            outcome,
            totals,
            exposure,
            classes: classes.into_iter().map(str::to_owned).collect(),
            section: context.section.clone(),
        })
    }

    /// Returns the outcome that the settings name, with its classes.
    fn outcome_column<'a>(
        settings: &GlmSettings,
        context: &'a Context,
        reference: Option<&str>,
    ) -> Result<(Quantity, Vec<&'a str>), AnalysisError> {
        let name = &settings.outcome;
        let index = context.find("outcome", name)?;
        let levels = context.columns[index].levels();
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
        Ok((outcome.into(), classes))
    }

    /// Returns the outcome, followed by the totals or the exposure.
    pub(super) fn responses(&self) -> Vec<Quantity> {
        [self.outcome.clone()]
            .into_iter()
            .chain(self.totals.clone())
            .chain(self.exposure.clone().map(Quantity::from))
            .collect()
    }

    pub(super) fn outcome_name(&self) -> String {
        let name = &self.outcome.name;
        self.totals.as_ref().map_or_else(|| name.clone(), |totals| format!("{name} out of {}", totals.name))
    }

    pub(crate) fn has_totals(&self) -> bool {
        self.totals.is_some()
    }

    fn trials(&self, rows: &Columns, row: usize) -> f64 {
        self.totals.as_ref().map_or(1.0, |totals| totals.get(rows, row))
    }

    /// Returns a complete row's outcome, or its share of successes.
    pub(crate) fn observed(&self, rows: &Columns, row: usize) -> f64 {
        self.outcome.get(rows, row) / self.trials(rows, row)
    }

    fn offset(&self, design: &Design, rows: &Columns, row: usize) -> f64 {
        design.offset(rows, row)
            + self.exposure.as_ref().map_or(0.0, |exposure| libm::log(exposure.get(rows, row)))
    }

    /// Evaluates the complete rows in blocks, and passes each block with its rows to `consume`.
    fn evaluate(&self, site: &SiteRows, point: &Point, consume: &mut dyn FnMut(&[usize], &RowBlock)) {
        let SiteRows { design, rows, complete } = *site;
        let (scale, refinement) = (design.applied(point.outcome), &point.refinement);
        let mut block = RowBlock { terms: vec![Vec::new(); design.terms.len()], ..RowBlock::default() };
        for selected in complete.chunks(BLOCK_ROWS) {
            let RowBlock { terms, log_likelihoods, pearson, residuals, curvatures } = &mut block;
            for values in terms.iter_mut().chain([&mut *log_likelihoods, pearson, residuals, curvatures]) {
                values.resize(selected.len(), 0.0);
            }
            for (term, values) in terms.iter_mut().enumerate() {
                design.fill_term(term, rows, selected, point.scales[term], values);
            }
            refinement.basis.apply_to_block(terms);
            let mut predictors = [0.0; BLOCK_ROWS];
            for (values, coefficient) in terms.iter().zip(&point.coefficients) {
                for (predictor, value) in predictors.iter_mut().zip(values) {
                    *predictor += value * coefficient;
                }
            }
            for (at, &row) in selected.iter().enumerate() {
                let predictor = self.offset(design, rows, row) / scale.spread + predictors[at];
                let (outcome, trials) = (scale.apply(self.outcome.get(rows, row)), self.trials(rows, row));
                let linearised_at = match self.family {
                    _ if !refinement.starts_at_outcomes => predictor,
                    Family::Logistic => libm::log((outcome + 0.5) / (trials - outcome + 0.5)),
                    _ => libm::log(outcome + 0.1),
                };
                let RowTerms { log_likelihood, residual, weight } = if trials == 1.0 {
                    self.row_terms(outcome, linearised_at)
                } else {
                    self.binomial_terms(outcome, trials, linearised_at)
                };
                let prior = design.weight(rows, row) / refinement.weight_unit;
                log_likelihoods[at] = prior * log_likelihood;
                residuals[at] = prior * (residual + weight * (linearised_at - predictor));
                curvatures[at] = prior * weight;
                pearson[at] = match self.family {
                    // A linear model needs no Pearson statistic, but its likelihood contains the weights.
                    Family::Linear if design.has_weights() => libm::log(design.weight(rows, row)),
                    _ if self.has_dispersion() && weight > 0.0 => {
                        (prior * residual * residual / weight).min(1e18)
                    }
                    _ => 0.0,
                };
            }
            consume(selected, &block);
        }
    }

    fn has_dispersion(&self) -> bool {
        self.family == Family::Poisson || self.has_totals()
    }

    /// Returns Pearson's dispersion, if the family fixes the variance of a count.
    fn dispersion(&self, fit: &Fit) -> Option<f64> {
        let degrees = (fit.totals.used.rows() as f64 - fit.rank as f64).max(1.0);
        self.has_dispersion().then(|| fit.point.refinement.weight_unit * fit.pearson / degrees)
    }

    /// Returns the title of a report, and the name of the exponential of a coefficient.
    fn heading(&self) -> (String, Option<&'static str>) {
        let name = self.outcome_name();
        match self.family {
            Family::Linear => (format!("Linear regression of {name}"), None),
            Family::Logistic if self.has_totals() => {
                (format!("Logistic regression of {name}"), Some("odds_ratio"))
            }
            Family::Logistic => {
                (format!("Logistic regression of {name} = {}", self.classes[1]), Some("odds_ratio"))
            }
            Family::Poisson => (format!("Poisson regression of {name}"), Some("rate_ratio")),
        }
    }

    fn binomial_terms(&self, successes: f64, trials: f64, predictor: f64) -> RowTerms {
        let (failures, [failure, success]) =
            (trials - successes, [0.0, 1.0].map(|outcome| self.row_terms(outcome, predictor)));
        let log_orders =
            libm::lgamma(trials + 1.0) - libm::lgamma(successes + 1.0) - libm::lgamma(failures + 1.0);
        RowTerms {
            log_likelihood: log_orders
                + successes * success.log_likelihood
                + failures * failure.log_likelihood,
            residual: successes * success.residual + failures * failure.residual,
            weight: trials * success.weight,
        }
    }

    #[inline]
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

impl GlmLikelihood {
    /// Returns a complete row's expected outcome. `coefficients` are those of the report.
    pub(crate) fn predict(&self, design: &Design, coefficients: &[f64], rows: &Columns, row: usize) -> f64 {
        let effects = (0..design.terms.len())
            .zip(coefficients)
            .map(|(term, coefficient)| coefficient * design.value(term, rows, row));
        self.family.mean(self.offset(design, rows, row) + effects.sum::<f64>())
    }
}

impl Likelihood for GlmLikelihood {
    fn prepare(&self, _: &Design, rows: &Columns, complete: &mut [usize]) -> Result<(), AnalysisError> {
        if let Some(exposure) = &self.exposure {
            exposure.require(rows, |time| time > 0.0, "exposures above 0")?;
        }
        if let Some(totals) = &self.totals {
            for counts in [&self.outcome, totals] {
                counts.require(
                    rows,
                    complete,
                    |count| count >= 0.0 && count.fract() == 0.0,
                    "whole numbers of at least 0",
                )?;
            }
            if (0..rows.rows()).any(|row| self.outcome.get(rows, row) > totals.get(rows, row)) {
                return Err(AnalysisError::Rows(format!(
                    "`{}` exceeds its total `{}` in some rows: correct or exclude them",
                    self.outcome.name, totals.name
                )));
            }
            return Ok(());
        }
        match self.family {
            Family::Linear => Ok(()),
            Family::Logistic => self.outcome.require(rows, complete, |y| y == 0.0 || y == 1.0, "0 or 1"),
            Family::Poisson => {
                self.outcome.require(rows, complete, |count| count >= 0.0, "counts of at least 0")
            }
        }
    }

    fn outcome_figures(&self, site: &SiteRows, parameters: usize) -> Result<Vec<Figure>, AnalysisError> {
        let parameters = Figure::parameters("complete rows", site.people(|_| true), parameters);
        let other_than = |value: f64| {
            let people = site.people(|row| self.observed(site.rows, row) != value);
            Figure::part(format!("rows for a value of `{}`", self.outcome.name), people)
        };
        Ok(match self.family {
            Family::Linear => vec![parameters],
            Family::Logistic => vec![parameters, other_than(0.0), other_than(1.0)],
            Family::Poisson => vec![parameters, other_than(0.0)],
        })
    }

    fn initialise(&self, totals: &Totals) -> Result<(f64, Scale), AnalysisError> {
        let outcome = totals.responses[0];
        let is_rate = self.exposure.is_some() || self.has_totals();
        let mean = outcome.centre / if is_rate { totals.responses[1].centre } else { 1.0 };
        let (intercept, scale) = match self.family {
            Family::Linear => (0.0, outcome),
            Family::Logistic => (libm::log(mean / (1.0 - mean)), Scale::IDENTITY),
            Family::Poisson => (libm::log(mean), Scale::IDENTITY),
        };
        if intercept.is_finite() && scale.spread > 0.0 {
            return Ok((intercept, scale));
        }
        Err(AnalysisError::NoResult(format!(
            "the outcome `{}` has the same value in every complete row: check {}.outcome",
            self.outcome.name, self.section
        )))
    }

    fn accumulate(&self, site: &SiteRows, point: &Point, sums: &mut Derivatives) {
        self.evaluate(site, point, &mut |_, block| sums.add_block(block));
    }

    fn scores(&self, site: &SiteRows, point: &Point, add: &mut dyn FnMut(usize, &[f64])) {
        let mut score = Vec::new();
        self.evaluate(site, point, &mut |selected, block| {
            for (at, &row) in selected.iter().enumerate() {
                score.clear();
                score.extend(block.terms.iter().map(|values| values[at] * block.residuals[at]));
                add(row, &score);
            }
        });
    }

    fn is_quadratic(&self) -> bool {
        self.family == Family::Linear
    }

    fn is_overdispersed(&self, fit: &Fit) -> bool {
        // Only counts of 0 and 1 have this variance. With person-time, their Pearson statistic is large although the
        // standard errors are right.
        let Scale { centre, spread } = fit.totals.responses[0];
        let excess = (spread * spread - centre * (1.0 - centre)) * fit.totals.used.rows() as f64;
        let is_incidence = self.family == Family::Poisson && excess.abs() < 1e-3;
        self.dispersion(fit) > Some(OVERDISPERSION) && fit.score_products.is_none() && !is_incidence
    }

    fn outline(&self, design: &Design) -> Report {
        let (title, ratio) = self.heading();
        design.outline(AnalysisKind::Glm, title, ratio.map_or(Inference::Student(1.0), Inference::Ratio))
    }

    fn report(&self, fit: &Fit) -> Report {
        let (rows, terms) = (fit.totals.used.rows() as f64, fit.rank as f64);
        let degrees = (rows - terms).max(1.0);
        let mut fit = *fit;
        let (mut log_likelihood, mut dispersion) = (fit.log_likelihood, 1.0);
        let mut statistics: Vec<(&str, Cell)> = Vec::new();
        let (title, ratio) = self.heading();
        let inference = match ratio {
            None => {
                let (squares, spread) =
                    (-2.0 * fit.log_likelihood, fit.design.applied(fit.point.outcome).spread);
                dispersion = squares / degrees;
                let variance = squares / rows * spread * spread;
                log_likelihood =
                    fit.pearson / 2.0 - rows / 2.0 * (libm::log(std::f64::consts::TAU * variance) + 1.0);
                statistics
                    .push(("r_squared", (1.0 - fit.log_likelihood / fit.initial_log_likelihood).into()));
                statistics.push(("residual_sd", (spread * libm::sqrt(dispersion)).into()));
                let degrees = fit.clusters().map_or(degrees, |clusters| (clusters - 1).max(1) as f64);
                fit.residuals = Some(Residuals { variance: dispersion, degrees });
                Inference::Student(degrees)
            }
            Some(name) => Inference::Ratio(name),
        };
        statistics.extend(self.dispersion(&fit).map(|pearson| ("dispersion", pearson.into())));
        statistics.push(("log_likelihood", log_likelihood.into()));
        statistics.push(("aic", (2.0 * terms - 2.0 * log_likelihood).into()));
        // A model is refused if its outcome is nearly constant, so this sum describes enough people.
        let events = fit.totals.responses[0].centre * rows;
        if self.family != Family::Linear && (events - libm::round(events)).abs() < 1e-3 {
            statistics.push(("events", Cell::count(libm::round(events) as u64, fit.min_count)));
        }
        let estimates = fit.estimates(dispersion);
        let coefficients = fit.coefficient_table(&estimates, inference);
        let mut report = fit.report(AnalysisKind::Glm, title, coefficients, statistics);
        if self.is_overdispersed(&fit) {
            report.notes.push(format!(
                "The counts vary more than a {} model assumes, so the intervals are too narrow. Set `errors = \"robust\"`.",
                if self.has_totals() { "binomial" } else { "Poisson" }
            ));
        }
        if fit.hides_a_term() {
            report
                .notes
                .push("The model is not exported, because it contains a hidden coefficient.".to_owned());
        } else if fit.design.input_columns().is_empty() && self.exposure.is_none() {
            report.notes.push("The model is not exported, because it reads no column.".to_owned());
        } else {
            let model = GlmModel::new(self, fit.design, &estimates).with_scales_of(&fit.scaled_columns());
            report.model = Some(Model::Glm(model.to_json()));
        }
        report
    }
}
