//! What the analyses share that fit other analyses of the run file again: meta-analysis, validation and propensity
//! weighting.

mod grouping;
mod method;

pub(crate) use grouping::{Grouping, exposed_figures};
pub(crate) use method::{Procedure, RefitMethod};

use crate::{AnalysisError, Question, Report, State, analysis::encode};

/// The most bytes that a request adds to the question that it wraps, apart from coefficients.
pub(crate) const REQUEST_BYTES: usize = 128;

/// Implements the methods of `Analysis` that are the same for all of these analyses.
macro_rules! refit_methods {
    () => {
        /// The fitted models are not named analyses of the run.
        fn parts(&self) -> Vec<(&str, &dyn $crate::Analysis)> {
            Vec::new()
        }

        /// The analysis's own figures include those of its models.
        fn check_site(
            &self,
            rows: &$crate::Columns,
            rules: &$crate::SiteRules,
        ) -> Result<(), $crate::AnalysisError> {
            rules.check_all(&self.figures(rows)?, rows.people().is_some())
        }

        /// These analyses export no model whose loss they sum.
        fn fitted_models(&self, _: &$crate::Question) -> Vec<u64> {
            Vec::new()
        }

        /// These analyses refuse differential privacy.
        fn sensitivity(&self, _: &$crate::Question) -> Option<f64> {
            None
        }
    };
}
pub(crate) use refit_methods;

/// Returns the question of a wrapped analysis, whose blocks are passed on unchanged.
pub(crate) fn inner_question(outer: &Question, body: Vec<u8>) -> Question {
    Question { blocks: outer.blocks.clone(), body }
}

/// Embeds the state of a wrapped analysis. `request` wraps the body, and `own` is retained before the inner state.
pub(crate) fn outer_state<R: serde::Serialize>(
    inner: State,
    request: impl FnOnce(Vec<u8>) -> R,
    own: &impl serde::Serialize,
) -> State {
    let Question { blocks, body } = inner.question;
    State {
        question: Question { blocks, body: encode(&request(body)) },
        retained: encode(&(own, inner.retained)),
    }
}

/// Returns the coefficients of a regression, or the reason why they cannot be used.
pub(crate) fn coefficients(report: &Report) -> Result<Vec<f64>, String> {
    let table = report.table("coefficients").ok_or("the model has no coefficients")?;
    let estimate = |row| {
        table.cell(row, "estimate").number().ok_or_else(|| {
            let term = table.cell(row, "term").text().unwrap_or_default();
            format!(
                "the coefficient of `{term}` describes too few rows: merge rare values, or remove the term"
            )
        })
    };
    (0..table.rows.len()).map(estimate).collect()
}

/// Validates the coefficients in a question.
pub(crate) fn check_coefficients(coefficients: &[f64], terms: usize) -> Result<(), AnalysisError> {
    if coefficients.len() == terms && coefficients.iter().all(|value| value.is_finite()) {
        return Ok(());
    }
    Err(AnalysisError::Message(format!("expected {terms} finite coefficients")))
}

/// Returns the indices of the rows that a mask selects.
pub(crate) fn selected(mask: &[bool]) -> Vec<usize> {
    (0..mask.len()).filter(|&row| mask[row]).collect()
}
