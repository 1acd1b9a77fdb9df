//! Commands that describe data: local data sets, schemas and published catalogues.

pub(crate) mod catalogue;
pub(crate) mod dataset;
pub(crate) mod schema;
