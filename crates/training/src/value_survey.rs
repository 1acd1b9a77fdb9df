//! A site's part in finding the categories of a private run, and in counting the rows that its declarations miss.

use crate::{TrainError, upload_privacy::privacy_error};
use analyses::columns::UNREADABLE;
use data::{DataSource, SurveyCells};
use privacy::{
    NoisePlan,
    sampler::NoiseKey,
    value_survey::{FoundValues, ValueCounts, find_values},
};
use spec::{
    RunSpec,
    schema::{Column, DeclaredVariable, DeclaredVariables},
    survey, surveyed_values,
};

/// The declared columns of a table, before any noise.
#[derive(Debug)]
pub struct SurveyTable {
    columns: Vec<Column>,
    ranges: Vec<Option<[f64; 2]>>,
    outcomes: Vec<bool>,
    /// The cells, and the site of each row.
    pub cells: SurveyCells,
}

impl SurveyTable {
    /// Reads a source that is bound to the run.
    ///
    /// # Errors
    /// Fails for a reason that does not depend on any cell.
    pub fn read(spec: &RunSpec, source: &DataSource) -> Result<Self, TrainError> {
        let (columns, declared) = (survey::columns(spec), DeclaredVariables::from_spec(spec));
        Ok(Self {
            cells: SurveyCells::read(source, &columns, !spec.pipeline().is_analysis())?,
            ranges: columns
                .iter()
                .map(|it| declared.get(&it.name).and_then(DeclaredVariable::range))
                .collect(),
            outcomes: columns.iter().map(|it| surveyed_values::is_outcome(spec, &it.name)).collect(),
            columns,
        })
    }

    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    /// Returns whether a cell is unreadable or outside its declaration.
    pub(crate) fn is_missed(&self, row: usize, column: usize) -> bool {
        let value = self.cells.values[column][row];
        value.to_bits() == UNREADABLE.to_bits()
            || self.ranges[column].is_some_and(|[low, high]| value < low || value > high)
    }

    /// Releases the frequent values of the columns that list none. `rows` has one row of each person.
    ///
    /// # Errors
    /// Fails if the plan does not pay for it.
    pub fn find_values(
        &self,
        rows: &[usize],
        plan: &NoisePlan,
        key: &NoiseKey,
    ) -> Result<Vec<FoundValues>, TrainError> {
        let count = |index: usize| {
            let mut counts = ValueCounts { is_outcome: self.outcomes[index], ..ValueCounts::default() };
            for number in rows.iter().map(|row| self.cells.values[index][*row]).filter(|it| !it.is_nan()) {
                *counts.people.entry(&self.cells.texts[index][number as usize]).or_default() += 1;
            }
            counts
        };
        let open = (0..self.width()).filter(|index| self.columns[*index].kind.is_unsurveyed());
        find_values(&open.map(count).collect::<Vec<_>>(), plan, key).map_err(privacy_error)
    }
}
