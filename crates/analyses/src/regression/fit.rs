//! A converged regression: estimates on the original scale, and the parts of the report that all models share.

use super::{Design, Point, Scale, Term, Totals};
use crate::{
    AnalysisKind, Report,
    cholesky::{Cholesky, dot},
    disclosure::is_small,
    distributions::{NORMAL_975, normal_two_sided, student_975, student_two_sided},
    report::{Cell, Table},
};

#[derive(Debug)]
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
    /// Undoes the standardisation. `dispersion` multiplies the inverse of the information.
    pub(crate) fn estimates(&self, dispersion: f64) -> Vec<Estimate> {
        let Point { scales, outcome, coefficients } = self.point;
        let estimate = |(index, term): (usize, &Term)| {
            let weights = self.design.unscaling_weights(index, scales);
            let offset = if *term == Term::Intercept { outcome.centre } else { 0.0 };
            Estimate {
                value: offset + outcome.spread * dot(&weights, coefficients),
                std_error: outcome.spread * libm::sqrt(dispersion * self.information.inverse_form(&weights)),
            }
        };
        self.design.terms.iter().enumerate().map(estimate).collect()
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
        statistics: Vec<(&str, Cell)>,
    ) -> Report {
        let mut report = Report::new(kind, title);
        report.rows_used = self.totals.used.cell(self.min_count);
        report.rows_left_out = self.totals.left_out.cell(self.min_count);
        if self.totals.used.repeats() > 0 {
            report.note_repeated_people();
        }
        report.tables = vec![coefficients, Table::single_row("fit", "Fit", statistics)];
        self.design.note_terms(&mut report);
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

impl Design {
    /// Returns a term's original coefficient as a linear combination of the standardised ones.
    pub(crate) fn unscaling_weights(&self, term: usize, scales: &[Scale]) -> Vec<f64> {
        let mut weights = vec![0.0; scales.len()];
        if self.terms[term] == Term::Intercept {
            weights = scales.iter().map(|scale| -scale.centre / scale.spread).collect();
        }
        weights[term] = 1.0 / scales[term].spread;
        weights
    }

    /// Notes the reference values and the units.
    pub(crate) fn note_terms(&self, report: &mut Report) {
        let references = self.references.iter().map(|(&column, &code)| {
            let column = &self.columns[column];
            format!("{} = {}", column.name, column.levels()[code])
        });
        let references: Vec<String> = references.collect();
        if !references.is_empty() {
            report.notes.push(format!("Reference values: {}.", references.join(", ")));
        }
        let columns = self.terms.iter().filter_map(|term| term.column());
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
        for (&term, estimate) in self.terms.iter().zip(estimates) {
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

    pub(crate) fn term_name(&self, term: Term) -> String {
        match term {
            Term::Intercept => crate::report::INTERCEPT.to_owned(),
            Term::Number(column) => self.columns[column].name.clone(),
            Term::Level { column, code } => {
                let column = &self.columns[column];
                format!("{} = {}", column.name, column.levels()[code])
            }
        }
    }
}
