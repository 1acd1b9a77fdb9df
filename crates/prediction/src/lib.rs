//! Applies an exported model to new data, and converts it to ONNX.
//!
//! The crate neither parses arguments nor prints.

pub mod analysis_model;
pub mod model_cohort;
pub mod network;
pub mod onnx;
pub mod output_table;
pub mod table_model;
pub mod threshold;

/// Receives a note or a warning for the user.
pub type Notify = fn(String);
