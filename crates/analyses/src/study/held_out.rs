//! Keeps the rows that `data.held_out` marks out of a fit.
//!
//! Trees with early stopping need no wrapper, because they use those rows for validation.

use super::{Method, NamedAnalysis, Study, in_analysis};
use crate::{
    Analysis, AnalysisError, AnalysisSettings, Cache, Columns, Limits, Question, Report, SiteRules, State,
    Step,
    count::Count,
    disclosure::Figure,
    evaluation::{EvaluationTerms, given_model::GivenModel},
    glm::GlmMethod,
    report::{Cell, Table},
    trees::TreesSettings,
};

const TABLE: &str = "held_out";

/// Returns the number of held-out rows that a report counts neither as used nor as left out.
pub fn unfitted_rows(report: &Report) -> Option<&Cell> {
    Some(report.table(TABLE)?.cell(0, "rows"))
}

pub(crate) fn add_unfitted_rows(report: &mut Report, rows: Cell) {
    report.tables.push(Table::single_row(TABLE, "Held out from the fit", vec![("rows", rows)]));
}

fn trees(method: &dyn Method) -> Option<&TreesSettings> {
    if let Some(AnalysisSettings::Trees(settings)) = method.downcast() { Some(settings) } else { None }
}

fn is_glm(method: &dyn Method) -> bool {
    method.downcast::<GlmMethod>().is_some() || matches!(method.downcast(), Some(AnalysisSettings::Glm(_)))
}

fn is_given(method: &dyn Method) -> bool {
    method.downcast::<GivenModel>().is_some()
}

impl Study {
    /// Returns whether the sites score a model on their rows.
    pub fn is_evaluated(&self) -> bool {
        self.analyses.iter().any(|analysis| analysis.evaluation.holds_out || is_given(&*analysis.method))
    }

    /// Sets whether the sites mark held-out rows, and whether they mask their answers.
    #[must_use]
    pub fn with_held_out_rows(mut self, holds_out: bool, is_masked: bool) -> Self {
        for NamedAnalysis { method, skips_held_out, evaluation, .. } in &mut self.analyses {
            *evaluation = EvaluationTerms { holds_out, is_masked };
            *skips_held_out = holds_out
                && !is_given(&**method)
                && trees(&**method).is_none_or(|trees| trees.early_stopping.is_none());
        }
        self
    }

    /// Explains why the study cannot have `data.held_out`, or returns `None` if it can.
    pub fn held_out_refusal(&self) -> Option<String> {
        self.analyses.iter().find_map(|NamedAnalysis { name, kind_name, method, .. }| {
            let problem = match trees(&**method) {
                Some(TreesSettings { validation: Some(_), .. }) => {
                    "`validation` also chooses the held-out rows: remove one of the two keys".to_owned()
                }
                None if method.has_quantile_groups() => {
                    "`quantile_groups` use all rows: remove one of the two keys".to_owned()
                }
                None if !is_glm(&**method) && !is_given(&**method) => format!(
                    "this `{kind_name}` analysis uses all rows; only `trees`, and `glm` without propensity weights, hold \
                     out rows: remove the key, or move the analysis to another run"
                ),
                _ => return None,
            };
            Some(in_analysis(name, &problem))
        })
    }

    /// Returns the column that each model predicts. A formula names the column of a transformed outcome first.
    pub fn predicted_columns(&self) -> Vec<&str> {
        let outcomes = self
            .methods()
            .filter_map(|method| method.outcome().or_else(|| Some(method.named_columns().first()?.1)));
        super::distinct(outcomes)
    }
}

#[derive(Debug)]
pub(super) struct WithoutHeldOut {
    pub(super) inner: Box<dyn Analysis>,
    pub(super) min_count: u64,
}

/// A site's rows, divided for one analysis.
struct DividedRows {
    /// The rows that are not held out, with their indices. Incomplete rows stay, so that the fit counts them as left out.
    kept: Columns,
    indices: Vec<usize>,
    held_out: Count,
}

impl WithoutHeldOut {
    fn divide(&self, rows: &Columns) -> Result<DividedRows, AnalysisError> {
        let marks = rows.held_out().or((rows.rows() == 0).then_some(&[]));
        let marks =
            marks.ok_or_else(|| AnalysisError::Rows("the held-out rows were not chosen".to_owned()))?;
        let is_usable = self.inner.rows_used(rows);
        let is_held_out = |row: usize| marks[row] && is_usable[row];
        let indices: Vec<usize> = (0..rows.rows()).filter(|row| !is_held_out(*row)).collect();
        Ok(DividedRows { kept: rows.select_rows(&indices), indices, held_out: rows.count(is_held_out) })
    }

    fn cached<'a>(
        &self,
        rows: &Columns,
        cache: &'a mut Cache,
    ) -> Result<&'a mut (DividedRows, Cache), AnalysisError> {
        cache.get_or_try_insert_with(|| Ok((self.divide(rows)?, Cache::default())))
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the wrapped analysis")]
impl Analysis for WithoutHeldOut {
    crate::forward_analysis!(self => self.inner; start, is_screening, fitted_models, sensitivity);

    fn limits(&self) -> Limits {
        let limits = self.inner.limits();
        Limits { answer_words: limits.answer_words + 1, ..limits }
    }

    fn answer_length(&self, question: &Question) -> Result<usize, AnalysisError> {
        Ok(self.inner.answer_length(question)? + 1)
    }

    fn parts(&self) -> Vec<(&str, &dyn Analysis)> {
        Vec::new()
    }

    fn check_site(&self, rows: &Columns, rules: &SiteRules) -> Result<(), AnalysisError> {
        rules.check_all(&self.figures(rows)?, rows.people().is_some())
    }

    fn figures(&self, rows: &Columns) -> Result<Vec<Figure>, AnalysisError> {
        let DividedRows { kept, indices, held_out } = self.divide(rows)?;
        let figures = self.inner.figures(&kept)?.into_iter();
        let figures = figures.map(|figure| figure.in_whole_table(&indices, rows.rows()));
        Ok(figures.chain([Figure::part("held-out rows", held_out.people())]).collect())
    }

    fn question_figures(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<Figure>, AnalysisError> {
        let (rows, cache) = self.cached(rows, cache)?;
        self.inner.question_figures(question, &rows.kept, cache)
    }

    fn rows_used(&self, rows: &Columns) -> Vec<bool> {
        let mut is_used = self.inner.rows_used(rows);
        is_used.iter_mut().zip(rows.held_out().unwrap_or_default()).for_each(|(used, mark)| *used &= !mark);
        is_used
    }

    fn answer(
        &self,
        question: &Question,
        rows: &Columns,
        cache: &mut Cache,
    ) -> Result<Vec<i64>, AnalysisError> {
        let (rows, cache) = self.cached(rows, cache)?;
        let mut words = self.inner.answer(question, &rows.kept, cache)?;
        words.push(rows.held_out.word());
        Ok(words)
    }

    fn step(&self, state: &State, sum: &[i64]) -> Result<Step, AnalysisError> {
        let (held_out, sum) =
            sum.split_last().ok_or_else(|| AnalysisError::Message("the sum is empty".to_owned()))?;
        let mut step = self.inner.step(state, sum)?;
        if let Step::Done(report) = &mut step {
            add_unfitted_rows(report, Count::from_word(*held_out).cell(self.min_count));
        }
        Ok(step)
    }
}
