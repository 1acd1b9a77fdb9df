//! A converged regression: estimates on the original scale, and the parts of the report that all models share.

use super::{Design, Point, Scale, ScoreProducts, StandardErrors, Term, Totals};
use crate::{
    AnalysisKind, Report,
    cholesky::{Cholesky, dot},
    disclosure::is_small,
    distributions::{NORMAL_975, normal_two_sided, student_975, student_two_sided},
    report::{Cell, Table},
};

/// With fewer clusters, the report warns that the intervals may be too narrow.
pub(super) const FEW_CLUSTERS: u64 = 30;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Fit<'a> {
    pub(crate) design: &'a Design,
    pub(crate) totals: &'a Totals,
    pub(crate) point: &'a Point,
    pub(crate) information: &'a Cholesky,
    pub(crate) log_likelihood: f64,
    /// The log-likelihood of the model without regressors.
    pub(crate) initial_log_likelihood: f64,
    pub(crate) pearson: f64,
    pub(crate) min_count: u64,
    pub(crate) score_products: Option<&'a ScoreProducts>,
    pub(crate) residuals: Option<Residuals>,
    /// The number of linearly independent terms.
    pub(crate) rank: usize,
}

/// The residuals of a linear model, in the unit of its standardised outcome.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Residuals {
    pub(crate) variance: f64,
    /// The degrees of freedom of t and F tests.
    pub(crate) degrees: f64,
}

/// A coefficient in the units of its column.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Estimate {
    pub(crate) value: f64,
    pub(crate) std_error: f64,
}

/// How estimates are tested and presented.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Inference {
    /// t tests with these degrees of freedom.
    Student(f64),
    /// Wald tests. The exponential of a coefficient is a ratio with this column name.
    Ratio(&'static str),
}

impl Fit<'_> {
    /// Returns the design's columns with their pooled scales. Only a column that is a term of its own has one.
    pub(crate) fn scaled_columns(&self) -> Vec<crate::Column> {
        use crate::model_schema::{UNKNOWN_SCALE, rounded_scale, with_scale};
        let scaled = |(index, column)| {
            let mut terms = self.design.terms.iter().zip(&self.totals.scales);
            let found = terms.find(|(term, _)| **term == Term::Number(index));
            with_scale(
                column,
                found.map_or(UNKNOWN_SCALE, |(_, scale)| rounded_scale(scale.centre, scale.spread)),
            )
        };
        self.design.columns.iter().enumerate().map(scaled).collect()
    }

    /// Undoes the standardisation. `dispersion` multiplies the inverse of the information.
    pub(crate) fn estimates(&self, dispersion: f64) -> Vec<Estimate> {
        let outcome = self.design.applied(self.point.outcome);
        let estimate = |index: usize| {
            let weights = self.contrast(index);
            let variance = match self.score_products {
                Some(_) => dot(&weights, &self.covariance_times(&weights)),
                None => dispersion * self.information.inverse_form(&weights),
            };
            Estimate {
                value: self.design.coefficient(self.point, index),
                std_error: outcome.spread * libm::sqrt(variance),
            }
        };
        (0..self.design.terms.len()).map(estimate).collect()
    }

    /// Returns whether a coefficient describes so few rows that it is not published.
    pub(crate) fn hides_a_term(&self) -> bool {
        self.totals.term_rows.iter().any(|&rows| is_small(rows, self.min_count))
    }

    /// Creates a report with the row counts, the table of coefficients and a table of `statistics`.
    pub(crate) fn report(
        &self,
        kind: AnalysisKind,
        title: String,
        coefficients: Table,
        mut statistics: Vec<(&str, Cell)>,
    ) -> Report {
        let people = self.clusters().filter(|_| self.design.errors == StandardErrors::Person);
        statistics.extend(people.map(|people| ("people", Cell::count(people, self.min_count))));
        let mut report = Report::new(kind, title);
        report.rows_used = self.totals.used.cell(self.min_count);
        report.rows_left_out = self.totals.left_out.cell(self.min_count);
        if self.totals.used.repeats() > 0 && self.clusters().is_none() {
            report.note_repeated_people();
        }
        let ratio = coefficients.columns.iter().find(|name| name.ends_with("_ratio"));
        let curves = self.spline_curves(ratio.map(String::as_str));
        report.tables = vec![coefficients, Table::single_row("fit", "Fit", statistics)];
        report.tables.extend(Some(self.joint_tests()).filter(|table| !table.rows.is_empty()));
        report.tables.extend(curves);
        self.design.note_terms(&mut report);
        report.notes.extend(self.partial_curve_notes());
        self.note_method(&mut report);
        match self.covariance_table() {
            Ok(table) => report.tables.push(table),
            Err(reason) => report.notes.push(format!("The covariance matrix is left out, because {reason}.")),
        }
        if self.totals.left_out.rows() > 0 {
            report
                .notes
                .push("Rows with a missing value in any column of the model are left out.".to_owned());
        }
        if self.totals.unlisted > 0 {
            report.note_unlisted_values();
        }
        report
    }

    fn note_method(&self, report: &mut Report) {
        self.design.note_offsets_and_weights(report);
        if !self.design.sizes.is_empty() && self.totals.left_out.rows() > 0 {
            report.notes.push("Rows with a weight or total of 0 are left out.".to_owned());
        }
        let clusters = self.clusters().unwrap_or(0);
        report.notes.extend(self.design.errors_note(clusters));
        if (1..FEW_CLUSTERS).contains(&clusters) {
            warn_of_few_clusters(report);
        }
        if !self.point.refinement.basis.is_identity() {
            report.notes.push(
                "Some terms are nearly collinear, so their separate coefficients are unstable.".to_owned(),
            );
        }
    }

    /// Returns the table of coefficients, and hides those that describe few rows.
    pub(crate) fn coefficient_table(&self, estimates: &[Estimate], inference: Inference) -> Table {
        let mut table = self.design.coefficient_table(estimates, inference);
        for (cells, &rows) in table.rows.iter_mut().zip(&self.totals.term_rows) {
            if is_small(rows, self.min_count) {
                cells[1..].fill(Cell::Hidden);
            }
        }
        table
    }
}

pub(crate) fn warn_of_few_clusters(report: &mut Report) {
    report.warn(format!("with fewer than {FEW_CLUSTERS} clusters, the intervals may be too narrow."));
}

impl Design {
    /// Returns the estimator for rows with these totals.
    pub(super) fn errors_for(&self, totals: &Totals) -> &StandardErrors {
        if totals.used.repeats() > 0 { &self.errors } else { self.errors_without_repeats() }
    }

    pub(super) fn errors_without_repeats(&self) -> &StandardErrors {
        match &self.errors {
            StandardErrors::Person if self.has_sampling_weights => &StandardErrors::Robust,
            StandardErrors::Person => &StandardErrors::Model,
            errors => errors,
        }
    }

    pub(super) fn note_offsets_and_weights(&self, report: &mut Report) {
        report.notes.extend(self.offsets.iter().map(|offset| format!("Offset: {}.", offset.name)));
        report.notes.extend(self.weights.map(|index| format!("Weights: {}.", self.responses[index].name)));
    }

    pub(super) fn errors_note(&self, clusters: u64) -> Option<String> {
        match if clusters > 0 { &self.errors } else { self.errors_without_repeats() } {
            StandardErrors::Person => Some(format!(
                "Some people have several rows, so standard errors are clustered by person ({clusters} people). Other \
                 counts are of rows. A site whose owner names no `person` column counts each row as one person."
            )),
            StandardErrors::Model => self.weights.map(|_| {
                "The standard errors are not valid for sampling weights, which need `errors = \"robust\"`.".to_owned()
            }),
            StandardErrors::Robust => Some("Standard errors are robust (sandwich estimator).".to_owned()),
            StandardErrors::Cluster(name) => Some(format!(
                "Standard errors are clustered by {name} ({clusters} clusters). Rows at different sites are never in one cluster."
            )),
        }
    }

    /// Creates a report whose table of coefficients has only the right terms and columns.
    pub(crate) fn outline(&self, kind: AnalysisKind, title: String, inference: Inference) -> Report {
        let estimates = vec![Estimate { value: 0.0, std_error: 1.0 }; self.terms.len()];
        Report { tables: vec![self.coefficient_table(&estimates, inference)], ..Report::new(kind, title) }
    }

    /// Returns a term's coefficient at a point, in the units of its column.
    pub(super) fn coefficient(&self, point: &Point, term: usize) -> f64 {
        let outcome = self.applied(point.outcome);
        let weights = point.refinement.basis.apply(self.unscaling_weights(term, &point.scales));
        let offset = if self.terms[term] == Term::Intercept { outcome.centre } else { 0.0 };
        offset + outcome.spread * dot(&weights, &point.coefficients)
    }

    /// Returns a term's original coefficient as a linear combination of the standardised ones.
    pub(crate) fn unscaling_weights(&self, term: usize, scales: &[Scale]) -> Vec<f64> {
        let mut weights = vec![0.0; scales.len()];
        if self.terms[term] == Term::Intercept {
            weights = scales.iter().map(|scale| -scale.centre / scale.spread).collect();
        }
        weights[term] = 1.0 / self.applied(scales[term]).spread;
        weights
    }

    /// Notes the formula, the reference values and the units, and adds the table of references for the forest plot.
    pub(crate) fn note_terms(&self, report: &mut Report) {
        let mut table = Table::new("references", "Reference values", &["term", "before"]);
        for effect in &self.effects {
            let Some((level, name)) = &effect.reference else { continue };
            // The levels keep their order, but a last level that is the reference comes first.
            let next = effect.terms.clone().nth(*level).unwrap_or(effect.terms.start);
            table.rows.push(vec![name.as_str().into(), Cell::Text(self.term_name(next))]);
        }
        report.tables.extend(Some(table).filter(|table| !table.rows.is_empty()));
        report.notes.extend(self.formula.iter().map(|formula| format!("Formula: {formula}")));
        let references = self.references.iter().map(|(&column, &code)| {
            let column = &self.columns[column];
            format!("{} = {}", column.name, column.levels()[code])
        });
        let references: Vec<String> = references.collect();
        if !references.is_empty() {
            report.notes.push(format!("Reference values: {}.", references.join(", ")));
        }
        let columns = self.input_columns().into_iter();
        report.note_units(columns.map(|column| &self.columns[column]));
    }

    pub(crate) fn coefficient_table(&self, estimates: &[Estimate], inference: Inference) -> Table {
        let columns = ["term", "estimate", "std_error", "lower", "upper", "statistic", "p_value"];
        let mut table = Table::new("coefficients", "Coefficients", &columns);
        let critical = match inference {
            Inference::Student(degrees) => student_975(degrees),
            Inference::Ratio(name) => {
                table.columns.extend([name.to_owned(), format!("{name}_lower"), format!("{name}_upper")]);
                NORMAL_975
            }
        };
        for (term, estimate) in estimates.iter().enumerate() {
            let Estimate { value, std_error } = *estimate;
            let (lower, upper) = (value - critical * std_error, value + critical * std_error);
            let statistic = value / std_error;
            let mut numbers = vec![value, std_error, lower, upper, statistic];
            match inference {
                Inference::Student(degrees) => numbers.push(student_two_sided(statistic, degrees)),
                Inference::Ratio(_) => {
                    numbers.push(normal_two_sided(statistic));
                    numbers.extend([value, lower, upper].map(libm::exp));
                }
            }
            let cells = numbers.into_iter().map(Cell::from);
            table.rows.push([Cell::Text(self.term_name(term))].into_iter().chain(cells).collect());
        }
        table
    }
}
