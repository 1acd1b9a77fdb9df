//! The site layer: the owner's controls on what a job may read and send, and the site's own records.
//!
//! It has no connection to a coordinator or a peer. The crates `worker` and `peer` both run their jobs through it.
//! A job is admitted by `gateway` and charged by `privacy_account`. It gives `gateway` a `description` of its result,
//! which is checked against the policy and written to `disclosures` before the result can be sent.

#![allow(missing_docs, reason = "only Starling uses this crate, and a comment would repeat some names")]
#![allow(missing_debug_implementations, reason = "several types hold trainers or callbacks")]

pub mod admission;
pub mod analysed_rows;
pub mod budget;
pub mod catalogue;
pub mod cell_history;
pub mod check;
pub mod client_state;
pub mod code;
pub mod config;
pub mod consent;
pub mod data_description;
pub mod description;
pub mod disclosures;
pub mod disk;
pub mod error;
pub mod expressions;
pub mod facts;
pub mod gateway;
mod job_error;
pub mod jobs;
pub mod json_lines;
pub mod ledger;
pub mod ledger_loss;
pub mod left_out;
pub mod limits;
pub mod message;
pub(crate) mod model_states;
pub mod noised_scales;
pub mod noised_scores;
pub mod one_stage_fits;
pub mod people;
pub mod planned_jobs;
pub mod pretrained;
pub mod privacy_account;
pub mod provider;
pub mod record_counting;
pub mod results;
pub mod scores;
pub mod secure;
mod settings;
pub mod snapshots;
pub mod trainers;

pub use config::{Config, ConfigError, DataShard};
pub use error::WorkerError;
pub use job_error::{JobError, spec_error};
pub use trainers::{ParentProcess, Trainers};

use std::time::SystemTime;

/// Returns the seconds since 1970.
pub fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
