//! Recognises the table that a model was trained on: its own means and deviations are the scale in the model's schema.
//!
//! They follow from exact sums over all rows, so that no other table has them by chance.

use super::{Tables, fit::fit, load::columns};
use crate::DataError;
use spec::schema::{ColumnKind, LEAST, Moments, Schema};

impl Tables<'_> {
    /// Whether the scale of a schema was measured on exactly these tables. Those without a number cannot be told from
    /// others, nor can one of several sites' tables.
    pub(crate) fn gave_scale_of(&self, schema: &Schema) -> Result<bool, DataError> {
        let schema = columns(schema)?;
        let scales = schema.columns.iter().filter_map(|column| match &column.kind {
            ColumnKind::Number { mean, std, .. } => Some((*mean, *std)),
            ColumnKind::YesNo {} | ColumnKind::Category { .. } => None,
        });
        let scales: Vec<(f64, f64)> = scales.collect();
        let mut sums = vec![Moments::default(); scales.len()];
        for (path, sheet) in self.sheets() {
            let here = fit(sheet, schema, self.keys(), false).map_err(DataError::table(path))?.moments(sheet);
            sums.iter_mut().zip(&here).for_each(|(sum, more)| sum.merge(more));
        }
        // No sum is told of fewer.
        let mut told = sums.iter().zip(scales).filter(|(sum, _)| sum.count >= LEAST).peekable();
        let is_own = |(sum, scale): (&Moments, (f64, f64))| {
            let own = sum.mean_and_deviation();
            own.is_some_and(|own| is_same(own.0, scale.0) && is_same(own.1, scale.1))
        };
        Ok(told.peek().is_some() && told.all(is_own))
    }
}

/// Whether two numbers differ by no more than writing one of them down and reading it.
fn is_same(a: f64, b: f64) -> bool {
    (a - b).abs() <= 1e-12 * a.abs()
}
