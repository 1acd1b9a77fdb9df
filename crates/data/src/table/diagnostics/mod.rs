//! Finds problems in a table, and reports them to the data owner with a summary of how the table was read.

pub(super) mod code_spellings;
pub mod column_facts;
pub(super) mod declarations;
pub mod header_check;
pub(super) mod missing_codes;
pub(super) mod owner_comparison;
pub(super) mod placeholder_dates;
pub(super) mod prediction_inputs;
pub mod problems;
pub mod record_numbers;
pub(super) mod repeated_identifiers;
pub(super) mod schema_fit;
pub(super) mod spellings;
pub(super) mod summary;
pub mod survey;
