//! A site's part of an analysis: it holds the rows, applies the disclosure rules and answers questions, with noise if the
//! run is private. Workers and the simulator both use it.

use crate::{LocalNoise, TrainError};
use analyses::{AnalysisError, AnalysisSettings, Cache, Columns, Question, SiteRules};
use data::MemoryFootprint;
use spec::{PlannedAnalysis, RunSpec};
use std::sync::Arc;

/// Bytes per cell: its value, and its sort key or its bins.
const CELL_BYTES: u64 = 20;
/// Bytes per row for hashes, indices and a copy of one column.
const ROW_BYTES: u64 = 48;
/// Bytes per row for each class of a tree model or each gate: scores, gradients and positions.
const OUTPUT_BYTES: u64 = 32;
/// Bytes per word of an answer, which is held as computed, as pending, as stored and as masked.
const WORD_BYTES: u64 = 4 * 8;

/// Estimates the peak memory of an analysis at a site, in bytes. Without a schema, the table is only described.
pub(crate) fn estimate_memory(spec: &RunSpec, table: &MemoryFootprint) -> u64 {
    let Ok(PlannedAnalysis { context, analysis, .. }) = PlannedAnalysis::new(spec) else {
        return table.loading;
    };
    let outputs = match &spec.analysis {
        Some(AnalysisSettings::Trees(trees)) => context
            .find("outcome", &trees.outcome)
            .map_or(1, |index| context.columns[index].levels().len().max(1)),
        Some(AnalysisSettings::Thresholds(thresholds)) => thresholds.gates.len(),
        _ => 0,
    };
    let row = ROW_BYTES + CELL_BYTES * context.columns.len() as u64 + OUTPUT_BYTES * outputs as u64;
    let answer = WORD_BYTES * analysis.limits().answer_words as u64;
    table.records.saturating_mul(row).saturating_add(table.loading).saturating_add(answer)
}

/// One site's rows, ready to answer the questions of one analysis.
#[derive(Debug)]
pub struct SiteAnalysis {
    plan: Arc<PlannedAnalysis>,
    rows: Columns,
    cache: Cache,
}

impl SiteAnalysis {
    /// Takes the values of the plan's columns, in the form of [`data::TableColumns::values`].
    ///
    /// # Errors
    /// Fails if the rows do not fit the analysis, or if answering would break `rules`.
    pub fn new(
        plan: Arc<PlannedAnalysis>,
        values: Vec<Vec<f64>>,
        rules: &SiteRules,
    ) -> Result<Self, TrainError> {
        Self::with_people(plan, values, None, rules)
    }

    /// Like [`Self::new`], with the person of each row. The disclosure rules of an exact analysis then count people.
    ///
    /// # Errors
    /// The same as for [`Self::new`].
    pub fn with_people(
        plan: Arc<PlannedAnalysis>,
        values: Vec<Vec<f64>>,
        people: Option<Vec<u64>>,
        rules: &SiteRules,
    ) -> Result<Self, TrainError> {
        let mut rows = Columns::from_numbers(&plan.context.columns, values).map_err(failure)?;
        if let Some(people) = people.filter(|_| plan.context.privacy.is_none()) {
            rows = rows.with_people(people).map_err(failure)?;
        }
        plan.analysis.check_site(&rows, rules).map_err(failure)?;
        Ok(Self { plan, rows, cache: Cache::default() })
    }

    /// Returns the site's rows.
    pub fn rows(&self) -> &Columns {
        &self.rows
    }

    /// Describes the figures that the site's answers contain.
    ///
    /// # Errors
    /// Fails if the rows do not fit the analysis.
    pub fn figures(&self) -> Result<Vec<analyses::disclosure::Figure>, TrainError> {
        self.plan.analysis.figures(&self.rows).map_err(failure)
    }

    /// Returns the plan of the analysis.
    pub fn plan(&self) -> &PlannedAnalysis {
        &self.plan
    }

    /// Validates a question and answers it. A private run needs `noise` with a key that was never used before.
    ///
    /// # Errors
    /// Fails if the question does not fit the run file, or if the rows cannot be analysed.
    pub fn answer(
        &mut self,
        question: &Question,
        noise: Option<&LocalNoise>,
    ) -> Result<Vec<i64>, TrainError> {
        let analysis = &self.plan.analysis;
        let mut words = analysis.answer(question, &self.rows, &mut self.cache).map_err(failure)?;
        if self.plan.context.privacy.is_some() {
            let (Some(noise), Some(sensitivity)) = (noise, analysis.sensitivity(question)) else {
                return Err(TrainError::Model("the answer of a private analysis has no noise".to_owned()));
            };
            let multiplier = noise.plan().numbers().noise_multiplier;
            analyses::private::add_noise(&mut words, sensitivity, multiplier, &noise.key().release(0))
                .map_err(failure)?;
        }
        Ok(words)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failure(error: AnalysisError) -> TrainError {
    match error {
        AnalysisError::Setting { .. } | AnalysisError::Message(_) => TrainError::Model(error.to_string()),
        _ => TrainError::Data(error.to_string()),
    }
}
