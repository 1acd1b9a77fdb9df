//! Applies a site's variable mappings, and then a run's derived variables and filters, to a table.
//!
//! `binding` attaches the run to a source, and `plan` resolves all names against a header. `by_column` carries out a plan
//! for the strict reader, and `by_record` for the tolerant one. Everything after that sees ordinary columns.

mod binding;
mod by_column;
mod by_record;
mod cohort_rows;
mod hidden_variables;
mod input_reports;
mod inputs;
mod mapping;
mod plan;
mod suspect_rows;

pub(crate) use binding::RunBinding;
pub use binding::with_cohort;
pub(super) use by_column::{ComputedColumns, apply, remove_rows};
pub(super) use by_record::{COMPUTED_NUMBER, RecordOutcome, RecordProgram};
pub use cohort_rows::CohortRows;
pub use hidden_variables::hidden_variables_warning;
pub(super) use input_reports::disclose_inputs;
pub(super) use mapping::lists_spellings;
pub(crate) use mapping::{SiteOptions, VariableMappings};
pub(super) use plan::{check_site_names, definitions, input_names};

use super::TableReadError;
use spec::schema::normalise_name;

fn is_same(one: &str, other: &str) -> bool {
    normalise_name(one) == normalise_name(other)
}

/// Creates an error whose text quotes no cell, and so may leave the site.
fn public_error(key: &'static str, text: &str) -> TableReadError {
    TableReadError::new(key, text).with_public_message(text)
}
