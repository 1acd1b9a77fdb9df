//! Compares finished runs. Runs that differ only in their seed form one row, with a mean, a standard deviation and paired
//! significance tests.

mod final_metrics;
mod group;
mod plot;
mod read;
mod report;
mod results_table;
mod significance;
mod theory;

pub use group::Comparison;
pub(crate) use group::SeedStatistics;
pub use plot::{AccuracyCurve, svg};
pub use report::{ComparisonOptions, ComparisonReport};
pub use results_table::{ResultsTable, csv};
