//! Tests that run the `starling` binary as real processes. They form one test binary, because separate ones
//! would each compile the harness and leave a core idle during their last test.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod approval;
mod arguments;
mod asynchronous;
mod begin;
mod clock;
mod crash;
mod crowds;
mod demo;
mod fleet;
mod forget;
mod help;
mod judged;
mod kill_points;
mod manual;
mod masked;
mod namespaces;
mod notify;
mod own_peers;
mod own_rules;
mod own_rules_peers;
mod peer_fleet;
mod peers;
mod privacy;
mod private;
mod private_workers;
mod provider;
mod refusals;
mod relayed;
mod research;
mod restore;
mod simulate;
mod site_policy;
mod store;
mod sweeps;
mod tables;
