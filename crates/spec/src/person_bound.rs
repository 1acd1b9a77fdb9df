//! Turns a private analysis that protects one row into one that protects `privacy.rows_per_person` rows.
//!
//! An answer is a sum over rows, so `k` rows move it at most `k` times as far as one row does. The sites keep no more rows
//! of a person, and multiply their noise by `k`. Sites without a `person` column do the same, so that the coordinator
//! knows the noise in the sum.

use crate::{RunSpec, SpecError, check::require};
use analyses::{
    Analysis, AnalysisError, Context, Question, State, Step, forward_analysis,
    study::{Study, StudyError, checked::build_checked},
};

const KEY: &str = "privacy.rows_per_person";
const MAX_ROWS: u32 = 1_000;

/// Returns the most rows of one person that a site may use in a private analysis.
pub fn rows_per_person(spec: &RunSpec) -> u32 {
    spec.privacy.as_ref().and_then(privacy::PrivacySpec::rows_per_person).unwrap_or(1)
}

pub(crate) fn check(spec: &RunSpec) -> Result<(), SpecError> {
    let Some(rows) = spec.privacy.as_ref().and_then(privacy::PrivacySpec::rows_per_person) else {
        return Ok(());
    };
    require(spec.analysis.is_some(), KEY, || {
        "applies only to analyses, because training needs no limit on a person's rows; remove the key".into()
    })?;
    require((1..=MAX_ROWS).contains(&rows), KEY, || format!("is {rows}, expected 1 to {MAX_ROWS}"))
}

/// Builds an analysis. If it is private, the noise multiplier in `context` becomes relative to the sensitivity of one row.
pub(crate) fn build(
    study: &Study,
    context: &mut Context,
    rows: u32,
) -> Result<Box<dyn Analysis>, StudyError> {
    let Some(privacy) = &mut context.privacy else { return study.build(context) };
    privacy.noise_multiplier *= f64::from(rows);
    Ok(Box::new(PersonLevel { per_row: build_checked(study, context)?, rows }))
}

#[derive(Debug)]
struct PersonLevel {
    per_row: Box<dyn Analysis>,
    rows: u32,
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for PersonLevel {
    forward_analysis!(self => self.per_row;
        limits, parts, start, answer_length, check_site, figures, question_figures, rows_used, is_screening, fitted_models, answer,
    );

    fn sensitivity(&self, question: &Question) -> Option<f64> {
        Some(self.per_row.sensitivity(question)? * f64::from(self.rows))
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let mut step = self.per_row.step(state, sum)?;
        if let Step::Done(report) = &mut step {
            let sample = match self.rows {
                1 => "one random row".to_owned(),
                rows => format!("up to {rows} random rows"),
            };
            report.notes.push(format!(
                "Sites with a `person` column use {sample} of each person (`privacy.rows_per_person`), and their \
                 guarantee covers all of that person's rows."
            ));
        }
        Ok(step)
    }
}
