//! Loads tables for training and inference: as data sets in a run's schema, or as raw cells and records.

pub(super) mod encode;
pub mod folds;
pub(super) mod load;
pub(super) mod numeric;
pub(super) mod people;
pub(super) mod predictions;
pub(super) mod provenance;
pub mod raw;
pub(crate) mod record_file;
pub(super) mod schema_mapping;
pub mod splits;
pub mod text_patterns;
pub(super) mod tolerant;
