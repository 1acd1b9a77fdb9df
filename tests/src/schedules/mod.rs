//! Deterministic fault simulation of a whole federation, on a virtual clock and network. It tests that the
//! model stays correct when messages are lost, processes crash, disks fail and workers misbehave.
//!
//! All decisions are made by production code: the coordinator's [`coordinator::machine::Machine`], its update
//! validation ([`coordinator::vet`]) and round closing ([`coordinator::closing`]), the worker's
//! [`worker::session::Session`] with its backoff, heartbeats and scheduler, the client state
//! ([`site::client_state::DurableClientState`]) and the [`algorithms`]. One event queue, ordered by time and sequence,
//! replaces sockets, disks and threads. A few steps on a quadratic replace training, so hundreds of runs take
//! seconds. The same schedule always gives the same result.
//!
//! Chunked transfers (an upload arrives whole or not at all), garbage collection of vectors in synchronous
//! runs, and disk corruption are not simulated.
//!
//! Start with [`Schedule`] and [`PROFILES`] (the faults). Then read `federation` (the event loop),
//! [`invariants`], [`PLANTED_DEFECTS`] (planted defects that show each invariant can fail) and [`malicious_coordinator`] (secure
//! aggregation with a malicious coordinator).

mod faults;
mod federation;
pub mod invariants;
pub mod malicious_coordinator;
mod mutation;
mod noise_setting;
mod objective;
mod profiles;
mod queue;
mod report;
mod rng;
mod schedule;

pub use faults::{ByzantineBehaviour, FaultRates};
pub use federation::run;
pub use mutation::{Mutation, PLANTED_DEFECTS, PlantedDefect, detect_defect};
pub use noise_setting::NoiseSetting;
pub use profiles::{FaultProfile, PROFILES};
pub use report::{CommittedRound, Incidents, ScheduleReport, Violation};
pub use schedule::{Schedule, ScheduleError};

/// Milliseconds of virtual time.
pub type Millis = u64;

/// Returns the names of the algorithms that have client state and allow partial participation.
pub fn stateful_algorithms() -> Vec<&'static str> {
    rules_with(|algorithm| algorithm.has_client_state())
}

/// Returns the [`stateful_algorithms`] algorithms whose server holds the mean of the client states. For these, a lost,
/// duplicated or stale state shows up as a mismatch between the two.
pub fn mirrored_state_algorithms() -> Vec<&'static str> {
    rules_with(|algorithm| algorithm.has_client_state() && !algorithm.mirrored().is_empty())
}

fn rules_with(wanted: impl Fn(&dyn algorithms::Algorithm) -> bool) -> Vec<&'static str> {
    let meets = |rule: &&algorithms::Rule| {
        let made = (rule.make)(&(rule.defaults)());
        made.is_ok_and(|algorithm| wanted(algorithm.as_ref()) && !algorithm.needs_everyone())
    };
    algorithms::rules::RULES.iter().filter(meets).map(|rule| rule.name).collect()
}
