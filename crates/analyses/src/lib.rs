//! Analyses of tables across sites: summary statistics, regression, survival analysis, boosted trees and
//! thresholds.
//!
//! Every analysis is the same loop. The coordinator sends a [`Question`], each site answers with integers, and
//! the coordinator passes their sum to [`Analysis::step`]. Each row's term is rounded before it is added, so
//! the result has the same bits however the rows are split between sites.
//!
//! [`AnalysisSettings::build`] creates an [`Analysis`], and [`run_locally`] shows the whole loop.

mod analysis;
mod cholesky;
pub mod cohort;
pub mod columns;
mod count;
pub mod cox;
mod cumulative_incidence;
pub mod describe;
pub mod disclosure;
mod distributions;
mod eigen;
mod error;
pub mod evaluation;
mod exact_sum;
pub mod fingerprint;
pub mod formula;
mod forward;
pub mod glm;
pub mod kaplan_meier;
mod meta_analysis;
mod model_schema;
pub mod model_structure;
mod nearly_constant;
mod noised;
mod people;
mod predictor;
pub mod private;
mod propensity;
mod refit;
mod regression;
pub mod report;
pub mod rounding;
mod section;
mod settings;
pub mod site_comparison;
pub mod study;
mod surveyed;
pub mod svg;
pub mod thresholds;
mod time_grid;
pub mod trees;
mod validation;
pub mod variables;

pub use analysis::{
    Analysis, Cache, Context, Limits, MAX_ANSWER_WORDS, MAX_ROWS, Question, ROW_BOUND, RecordPrivacy, State,
    Step, run_locally, word_bound,
};
pub use columns::{Column, ColumnKind, Columns, Identifiers, MISSING, UNLISTED, Values, name_symbols};
pub use disclosure::SiteRules;
pub use error::AnalysisError;
pub use predictor::{Predictor, RegressionErrors};
pub use report::Report;
pub use settings::{AnalysisKind, AnalysisSettings};
pub use surveyed::private_split;
