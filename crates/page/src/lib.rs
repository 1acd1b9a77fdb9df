//! Presentation of runs, workers and peers: text and JSON for the command line, plots, the HTML dashboard,
//! Prometheus metrics and a small HTTP server.
//!
//! This crate does not query other services. The caller collects the data in the [`view`] types and passes it
//! to the pure functions in [`html`], [`metrics`] or [`json`]. The server in [`http`] is independent of the
//! pages that it serves.

pub mod alerts;
pub mod confusion;
pub mod console;
pub mod describe;
pub mod events;
mod figures;
mod history;
pub mod html;
pub mod http;
pub mod json;
mod metric_names;
pub mod metrics;
mod metrics_line;
pub mod peers;
pub mod plot;
pub mod round_selection;
mod rounds_csv;
mod scores;
mod series;
pub mod single_class;
pub mod table;
pub mod view;

pub use figures::RunEvaluations;
pub use history::MetricsHistory;
pub use metric_names::display_name;
pub use rounds_csv::rounds_csv;
