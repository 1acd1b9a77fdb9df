//! The coordinator: the round state machine, its durable store, and the gRPC service around them.
//!
//! ```text
//! service ──events──▶ run::Actor ──▶ machine (pure) ──actions──▶ run::Actor ──▶ fleet, store, blocking threads
//! ```
//!
//! Suggested reading order:
//!
//! * [`machine`] makes all decisions about a run, without I/O.
//! * [`private`] enforces differential privacy.
//! * `run::actor` performs the machine's actions, and `aggregation` aggregates the updates.
//! * [`closing`] turns a round's aggregate into the next model.
//! * `service` implements the gRPC services.
//! * [`store`] persists runs and models.

pub mod access;
mod aggregation;
mod config;
mod fleet;
pub mod machine;
pub mod private;
mod projects;
mod relay;
mod run;
mod serve;
mod service;
pub mod store;
mod system;
mod web;

use system::clock::Clock;

pub use aggregation::{
    aggregator::{AnswerSum, LocalAggregator, LocalAggregatorError},
    asynchronous::asynchrony,
    closing,
    combine::{centre_name, keep_centres},
    masked::{MaskMismatch, MaskedUpdateError, MaskedUploads, unmask},
    numerics::{accumulate, accumulate_vector},
    spool::{SpoolError, UpdateSpool},
    traffic,
    validation::validate_upload,
};
pub use config::check_provider;
pub use config::{Config, DashboardConfig, DashboardConfigError, TlsConfig, store::StoreSettings};
pub use identity::Listen;
pub use relay::Upstream;
pub use run::joining::schema_negotiation::adopt_schema;
pub use serve::invitations::create_tokens_offline;
pub use serve::{ServeError, bind_page, run_coordinator, run_relay};
pub use store::StoreError;
pub use store::analysis::complete_report;
pub use system::disk::check_writable;
pub use system::{
    disk::is_full as is_disk_full,
    host::{EvaluationTotals, HostError, HostedModel, ModelEvaluation, ModelHost},
};

/// JSON encoding of a run's state machine and record, for crates that embed them in their own files.
pub mod json {
    pub use crate::store::json::*;
}
