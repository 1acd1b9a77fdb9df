//! Fault schedules: a whole federation in one process, on a virtual clock and a hostile virtual network. What does
//! the protocol do when messages are lost, processes die, disks fail and workers lie, and is the model still right
//! afterwards?
//!
//! The decisions are the real ones: the coordinator's [`coordinator::machine::Machine`], its vetting
//! ([`coordinator::vet`]) and its closing of a round ([`coordinator::closing`]), the worker's
//! [`worker::session::Session`] with its backoff, heartbeats and scheduler, the worker's client state
//! ([`worker::client_state::Durable`]) and the rules of [`algorithms`]. Sockets, disks and threads are replaced by one
//! queue of events in order of (time, sequence), and training by a few steps on a quadratic, so that hundreds of runs
//! under faults take seconds. Equal schedules give equal bytes.
//!
//! Not simulated: chunks of a transfer (an upload arrives whole or not at all), the collection of old vectors of a
//! run with rounds, and damaged bytes on a disk.
//!
//! Reading order: [`Schedule`] and [`PROFILES`] (what goes wrong), `federation` (the loop and its parts),
//! [`invariants`] (what must hold), [`TRAPS`] (proof that each can fail), [`lying`] (secure rounds, whose coordinator is the
//! one that lies).

mod dice;
mod faults;
mod federation;
pub mod invariants;
pub mod lying;
mod mutation;
mod noise_setting;
mod objective;
mod profiles;
mod queue;
mod report;
mod schedule;

pub use faults::{Faults, Vice};
pub use federation::run;
pub use mutation::{Mutation, TRAPS, Trap, spring};
pub use noise_setting::NoiseSetting;
pub use profiles::{PROFILES, Profile};
pub use report::{Committed, Incidents, Report, Violation};
pub use schedule::{Schedule, ScheduleError};

/// Milliseconds of virtual time.
pub type Millis = u64;

/// Names of the rules whose workers keep state between rounds, and that can do without some of the workers.
pub fn stateful() -> Vec<&'static str> {
    rules_with(|algorithm| algorithm.has_client_state())
}

/// Names of the [`stateful`] rules whose server holds the mean of what workers keep: there a state that is lost,
/// doubled or out of date shows as such, in the balance of both.
pub fn mirroring() -> Vec<&'static str> {
    rules_with(|algorithm| algorithm.has_client_state() && !algorithm.mirrored().is_empty())
}

fn rules_with(wanted: impl Fn(&dyn algorithms::Algorithm) -> bool) -> Vec<&'static str> {
    let meets = |rule: &&algorithms::Rule| {
        let made = (rule.make)(&(rule.defaults)());
        made.is_ok_and(|algorithm| wanted(algorithm.as_ref()) && !algorithm.needs_everyone())
    };
    algorithms::rules::RULES.iter().filter(meets).map(|rule| rule.name).collect()
}
