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
mod config;
mod disk;
mod fleet;
mod health;
mod host;
pub mod json;
pub mod machine;
mod memory;
pub mod private;
mod relay;
mod retrain;
mod run;
mod serve;
mod service;
mod spool;
pub mod store;
mod transport;
mod vetting;
mod view;
mod web;

use clock::Clock;

pub use config::{Config, Page, PageError, Tls};
pub use host::{Evaluation, HostError, HostedModel, Measured, ModelHost};
pub use identity::Listen;
pub use relay::Upstream;
pub use run::{
    aggregate::{fold, fold_vector},
    asynchronous::asynchrony,
    combine::{centre_name, keep_centres},
    masked::{MaskedUploads, Misfit, UnfitUpdate, unmask},
};
pub use serve::{ServeError, serve, serve_relay, serve_with_page};
pub use spool::{Spool, SpoolError};
pub use store::StoreError;
pub use vetting::{vet, vet_local};
pub use web::bind_page;
