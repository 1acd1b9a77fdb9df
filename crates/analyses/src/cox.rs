//! Cox proportional hazards regression, stratified by site, with Efron's method for tied times.
//!
//! Each site is a stratum, so every risk set lies within one site and only sums over all of a site's events
//! leave it. An unstratified model would need sums for each event time, which expose single rows.
//!
//! Efron, "The efficiency of Cox's likelihood function for censored data", JASA 1977.

use std::{cmp::Ordering, collections::BTreeMap};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Analysis, AnalysisError, AnalysisKind, Columns, Context, Report, SiteRules,
    cholesky::dot,
    disclosure::Figure,
    distributions::chi_squared_tail,
    regression::{
        Derivatives, Design, Fit, Inference, Likelihood, Point, Regression, Scale, SiteRows, Totals,
    },
    report::Cell,
    settings::{KindSettings, listed},
    variables::Survival,
};

/// Settings of `kind = "cox"`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CoxSettings {
    /// The column with the time to the event or to censoring. Times must not be negative.
    pub time: String,
    /// The column that is yes or 1 for an event, and no or 0 for a censored row.
    pub event: String,
    /// The value of `event` that marks an event, such as `"dead"`. Every other value then marks a censored row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_value: Option<String>,
    /// The explanatory columns. The default is all other columns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The reference level of each categorical column, such as `{ station = "north" }`. The default is the
    /// first level in the schema.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reference: BTreeMap<String, String>,
    /// The smallest count that the result may show. A site declines if its policy requires more.
    #[serde(default = "crate::settings::default_min_count")]
    pub min_count: u64,
}

impl KindSettings for CoxSettings {
    fn validate(&self) -> Result<(), AnalysisError> {
        Ok(())
    }

    fn named_columns(&self) -> Vec<(&'static str, &str)> {
        let survival = [("time", self.time.as_str()), ("event", self.event.as_str())];
        survival.into_iter().chain(listed(&self.columns)).collect()
    }

    fn categorical_columns(&self) -> Vec<&str> {
        self.reference.keys().map(String::as_str).collect()
    }

    fn uses_all_columns(&self) -> bool {
        self.columns.is_empty()
    }

    fn min_count(&self) -> u64 {
        self.min_count
    }

    fn needs_secure_aggregation(&self) -> bool {
        false
    }
}

pub(crate) fn build(settings: &CoxSettings, context: &Context) -> Result<Box<dyn Analysis>, AnalysisError> {
    let survival = Survival::new(context, &settings.time, &settings.event, settings.event_value.as_deref())?;
    let responses = vec![survival.event.clone(), survival.time.clone()];
    let design = Design::new(context, &settings.columns, &settings.reference, responses, false)?;
    Ok(Box::new(Regression {
        design,
        likelihood: PartialLikelihood(survival),
        min_count: settings.min_count,
    }))
}

/// Weighted sums of 1, z and the lower triangle of zzᵀ over a set of rows.
#[derive(Debug)]
struct Moments {
    values: Vec<f64>,
}

impl Moments {
    fn new(terms: usize) -> Self {
        Self { values: vec![0.0; 1 + terms + terms * (terms + 1) / 2] }
    }

    fn add(&mut self, z: &[f64], weight: f64) {
        self.values[0] += weight;
        let mut next = 1 + z.len();
        for (i, value) in z.iter().enumerate() {
            self.values[1 + i] += weight * value;
            for other in &z[..=i] {
                self.values[next] += weight * value * other;
                next += 1;
            }
        }
    }

    fn scale(&mut self, factor: f64) {
        for value in &mut self.values {
            *value *= factor;
        }
    }
}

#[derive(Debug)]
struct PartialLikelihood(Survival);

impl PartialLikelihood {
    fn is_event(&self, rows: &Columns, row: usize) -> bool {
        self.0.event.get(rows, row) > 0.0
    }
}

fn total_events(totals: &Totals) -> u64 {
    libm::round(totals.responses[0].centre * totals.used.rows() as f64) as u64
}

impl Likelihood for PartialLikelihood {
    /// Sorts the latest times first. Ties are ordered by their values, so that the order of the file does not
    /// affect the rounding of sums over a risk set.
    fn prepare(&self, design: &Design, rows: &Columns, complete: &mut [usize]) -> Result<(), AnalysisError> {
        self.0.validate(rows)?;
        let columns: Vec<usize> = design.terms.iter().filter_map(|term| term.column()).collect();
        complete.sort_unstable_by(|&a, &b| {
            let by_column =
                |&column: &usize| rows.values()[column].get(a).total_cmp(&rows.values()[column].get(b));
            let by_event = || self.is_event(rows, a).cmp(&self.is_event(rows, b));
            let by_values =
                || columns.iter().map(by_column).find(|order| order.is_ne()).unwrap_or(Ordering::Equal);
            self.0
                .time
                .get(rows, b)
                .total_cmp(&self.0.time.get(rows, a))
                .then_with(by_event)
                .then_with(by_values)
        });
        Ok(())
    }

    fn figures(&self, site: &SiteRows) -> Result<Vec<Figure>, AnalysisError> {
        let [events, censored] =
            [true, false].map(|wanted| site.people(|row| self.is_event(site.rows, row) == wanted));
        SiteRules::check_parameters(site.design.terms.len(), events, "events")?;
        // The pooled number of events does not tell how many people had them.
        let figure = if site.rows.has_repeated_people() { Figure::total } else { Figure::part };
        Ok(vec![figure("events", events), Figure::part("censored rows", censored)])
    }

    fn initialise(&self, totals: &Totals) -> Result<(f64, Scale), AnalysisError> {
        if total_events(totals) > 0 {
            return Ok((0.0, Scale::IDENTITY));
        }
        Err(AnalysisError::NoResult(format!(
            "no complete row has an event in column `{}`: check analysis.event and analysis.event_value",
            self.0.event.name
        )))
    }

    fn accumulate(&self, site: &SiteRows, point: &Point, sums: &mut Derivatives) {
        let terms = point.coefficients.len();
        let mut z = vec![0.0; terms];
        let (mut at_risk, mut tied, mut means) =
            (Moments::new(terms), Moments::new(terms), Moments::new(terms));
        // Weights are relative to the largest linear predictor so far, so that they cannot overflow.
        let mut largest = f64::NEG_INFINITY;
        let time = |row: &usize| self.0.time.get(site.rows, *row);
        for same_time in site.complete.chunk_by(|a, b| time(a) == time(b)) {
            tied.values.fill(0.0);
            let mut events = Vec::new();
            for &row in same_time {
                site.design.fill(site.rows, row, &point.scales, &mut z);
                let predictor = dot(&z, &point.coefficients);
                if predictor > largest {
                    at_risk.scale(libm::exp(largest - predictor));
                    tied.scale(libm::exp(largest - predictor));
                    largest = predictor;
                }
                let weight = libm::exp(predictor - largest);
                at_risk.add(&z, weight);
                if self.is_event(site.rows, row) {
                    tied.add(&z, weight);
                    events.push(row);
                }
            }
            for (rank, &row) in events.iter().enumerate() {
                let removed = rank as f64 / events.len() as f64;
                for (mean, (all, tied)) in
                    means.values.iter_mut().zip(at_risk.values.iter().zip(&tied.values))
                {
                    *mean = all - removed * tied;
                }
                let total = means.values[0];
                means.scale(1.0 / total);
                let (first, second) = means.values[1..].split_at(terms);
                site.design.fill(site.rows, row, &point.scales, &mut z);
                let log_likelihood = dot(&z, &point.coefficients) - largest - libm::log(total);
                let information = |i: usize, j: usize| second[i * (i + 1) / 2 + j] - first[i] * first[j];
                sums.add(log_likelihood, 0.0, |i| z[i] - first[i], information);
            }
        }
    }

    fn report(&self, fit: &Fit) -> Report {
        let events = total_events(fit.totals);
        let is_small = |count| crate::disclosure::is_small(count, fit.min_count);
        let is_hidden = is_small(events) || is_small(fit.totals.used.rows().saturating_sub(events));
        let ratio = 2.0 * (fit.log_likelihood - fit.initial_log_likelihood);
        let statistics = vec![
            ("events", if is_hidden { Cell::Hidden } else { Cell::Count(events) }),
            ("log_likelihood", fit.log_likelihood.into()),
            ("likelihood_ratio", ratio.into()),
            ("p_value", chi_squared_tail(ratio, fit.design.terms.len()).into()),
        ];
        let title = format!("Cox regression of {}, stratified by site", self.0.event.name);
        let coefficients = fit.coefficient_table(&fit.estimates(1.0), Inference::Ratio("hazard_ratio"));
        fit.report(AnalysisKind::Cox, title, coefficients, statistics)
    }
}
