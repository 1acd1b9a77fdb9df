//! Tests of whole federations, in one binary so that the services are compiled and linked only once.
//! `bad_peers` is a separate binary because it measures its process's memory.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod approval;
mod candle;
mod conformance;
mod decentralised;
mod decoders;
mod federation;
mod forget;
mod identity;
mod impostors;
mod masked_crowd;
mod masked_noise;
mod masked_runs;
mod masked_sums;
mod observers;
mod own_models;
mod own_rules;
mod page;
mod private;
mod relay;
mod reset;
mod revoked_peers;
mod selection;
mod simulate;
mod slow_line;
mod survival;
