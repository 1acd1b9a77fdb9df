//! Reads a table's columns for a federated analysis, and selects and groups its rows.

pub(super) mod columns;
mod description;
pub(super) mod groups;
mod retained;
pub(super) mod row_selection;
pub(super) mod survey_cells;
