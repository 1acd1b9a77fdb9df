//! Compares finished runs. Runs that differ only in their seed form one row, with a mean, a standard deviation and paired
//! significance tests.

mod against;
mod draw;
mod group;
mod measure;
mod read;
mod report;
mod sheet;
mod theory;

pub use draw::{AccuracyCurve, svg};
pub use group::Comparison;
pub use report::{Question, Report};
pub use sheet::{Sheet, csv};
