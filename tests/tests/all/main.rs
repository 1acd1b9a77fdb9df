//! Tests of whole federations, in one binary so that the services are compiled and linked only once.
//! `bad_peers` is a separate binary because it measures its process's memory.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod approval;
mod client_state_reset;
mod conformance;
mod crash_recovery;
mod custom_algorithms;
mod custom_models;
mod decentralised;
mod decoders;
mod federation;
mod identity;
mod impostors;
mod masked_large_groups;
mod masked_noise;
mod masked_runs;
mod masked_sums;
mod observers;
mod private;
mod projects;
mod protocol_version;
mod relay;
mod relay_fencing;
mod revoked_peers;
mod run_alerts;
mod run_panic;
mod selection;
mod simulate;
mod simulated_pipelines;
mod site_selection;
mod slow_connection;
mod status_page;
mod unlearning;
