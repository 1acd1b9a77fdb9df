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
//! * `run::actor` performs the machine's actions, and `run::aggregator` aggregates the updates.
//! * [`closing`] turns a round's aggregate into the next model.
//! * `service` implements the gRPC services.
//! * [`store`] persists runs and models.

pub mod access;
mod clock;
pub mod closing;
mod compat;
mod config;
mod disk;
mod fleet;
mod health;
mod host;
pub mod json;
#[cfg(feature = "connectors")]
mod leadership;
pub mod machine;
mod memory;
mod placeholder;
pub mod private;
mod projects;
mod reconciliation;
mod relay;
mod retrain;
mod run;
mod serve;
mod service;
mod spool;
mod status;
pub mod store;
pub mod traffic;
mod transport;
mod validation;
mod vector_references;
mod web;
mod worker_offers;

use clock::Clock;

pub use crate::compat::{in_root::*, in_serve::*};
pub use config::{AddedKeys, Config, DashboardConfig, DashboardConfigError, Settings, TlsConfig};
pub use disk::is_full as is_disk_full;
pub use host::{EvaluationTotals, HostError, HostedModel, ModelEvaluation, ModelHost};
pub use identity::Listen;
pub use relay::Upstream;
pub use run::{
    aggregator::{AnswerSum, LocalAggregator, LocalAggregatorError},
    asynchronous::asynchrony,
    combine::{centre_name, keep_centres},
    masked::{MaskMismatch, MaskedUpdateError, MaskedUploads, unmask},
    numerics::{accumulate, accumulate_vector},
    schema_negotiation::{adopt_schema, merge_descriptions},
};
pub use serve::{ServeError, run_coordinator, run_relay};
pub use spool::{SpoolError, UpdateSpool};
pub use store::StoreError;
pub use validation::{validate_local_upload, validate_upload};
pub use web::bind_page;
