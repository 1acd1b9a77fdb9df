//! The observer's view of a run: a pure state machine that records status replies and selects the peers to
//! poll next.
//!
//! Each peer is trusted about itself. Its reports about other peers are used to discover them, and are
//! otherwise shown as that peer's claims.

use page::peers::{PeerLiveness, PeerReport, PeerStatus, PeersView};
use proto::v1::{PeerStatusReply, PeerSummary};
use serde_json::Value;
use spec::names::WorkerName;
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

/// Maximum number of tracked peers, which limits the effect of fabricated members.
const MAX_PEERS: usize = 1_024;
/// Departed peers are polled once in this many polls, because they may return.
const SLOW_POLL_PERIOD: u64 = 10;
/// Maximum length of text from a peer, in characters.
const MAX_TEXT_CHARS: usize = 120;

/// The address of a peer to poll.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PeerAddress {
    /// HOST:PORT.
    pub(super) address: String,
    /// The name that the peer's certificate must have. `None` accepts any peer.
    pub(super) name: Option<String>,
}

/// The observer's knowledge of one peer.
#[derive(Debug, Clone, Default)]
struct KnownPeer {
    /// The address that the peer reported or, until it responds, the address that others reported.
    address: String,
    /// The latest incarnation that any peer reported. `gone` is true if that incarnation has left
    /// permanently.
    incarnation: u64,
    gone: bool,
    report: PeerReport,
    /// Time of the last reply, in Unix milliseconds.
    last_received: Option<u64>,
    answers: bool,
    trouble: Option<String>,
    /// The peers that this peer reports as unreachable or gone, with their incarnations.
    misses: BTreeMap<String, u64>,
}

/// The state of all peers of a run, built from their status replies.
#[derive(Debug, Clone, Default)]
pub(super) struct PeerView {
    bootstrap: Vec<PeerAddress>,
    run: Option<String>,
    peers: BTreeMap<String, KnownPeer>,
    ignored: BTreeSet<String>,
    looks: u64,
    now: u64,
}

impl PeerView {
    /// Creates a view that knows only the bootstrap addresses.
    pub(super) fn new(bootstrap: &[String]) -> Self {
        let place = |address: &String| PeerAddress { address: address.clone(), name: None };
        Self { bootstrap: bootstrap.iter().map(place).collect(), ..Self::default() }
    }

    /// Starts a poll and returns the bootstrap addresses to query.
    pub(super) fn start_poll(&mut self, now_ms: u64) -> Vec<PeerAddress> {
        self.looks += 1;
        self.now = now_ms;
        self.ignored.clear();
        // While known peers respond, query the bootstrap addresses only occasionally.
        let lost = self.peers.values().all(|known| !known.answers);
        if lost || self.looks.is_multiple_of(SLOW_POLL_PERIOD) { self.bootstrap.clone() } else { Vec::new() }
    }

    /// Returns the known peers to query in this poll.
    pub(super) fn members(&self) -> Vec<PeerAddress> {
        let due = |known: &&KnownPeer| {
            !known.address.is_empty()
                && (!known.gone || known.answers || self.looks.is_multiple_of(SLOW_POLL_PERIOD))
        };
        let place = |(name, known): (&String, &KnownPeer)| PeerAddress {
            address: known.address.clone(),
            name: Some(name.clone()),
        };
        self.peers.iter().filter(|(_, known)| due(known)).map(place).collect()
    }

    /// Records a peer's status reply.
    pub(super) fn record_reply(&mut self, from: &PeerAddress, reply: &PeerStatusReply) {
        let Some(name) = &from.name else {
            // This reply came from a bootstrap address. Its sender is queried again by name.
            for member in &reply.members {
                self.learn(member, None);
            }
            return;
        };
        if reply.name != *name {
            return self.record_failure(from, &format!("it calls itself `{}`", sanitise_text(&reply.name)));
        }
        if self.run.as_ref().is_some_and(|run| *run != reply.run) {
            return self.record_failure(
                from,
                &format!("it belongs to another run, `{}`", sanitise_text(&reply.run)),
            );
        }
        self.run.get_or_insert_with(|| sanitise_text(&reply.run));
        for member in &reply.members {
            self.learn(member, Some(name));
        }
        let missed = reply.members.iter().filter(|of| of.name != *name && !(of.live && of.reachable));
        let misses = missed.take(MAX_PEERS).map(|of| (of.name.clone(), incarnation_of(of))).collect();
        let Some(known) = self.peers.get_mut(name) else { return };
        known.misses = misses;
        known.report = reported_status(reply);
        if let Some(member) = reply.member {
            // A peer is the authority on its own incarnation.
            (known.incarnation, known.gone) = (member.incarnation, reply.phase == "over");
        }
        (known.last_received, known.answers, known.trouble) = (Some(self.now), true, None);
    }

    /// Records that a peer did not respond or sent an invalid reply.
    pub(super) fn record_failure(&mut self, from: &PeerAddress, why: &str) {
        let Some(known) = from.name.as_ref().and_then(|name| self.peers.get_mut(name)) else { return };
        known.answers = false;
        known.misses.clear();
        known.trouble = Some(sanitise_text(why));
    }

    /// Merges the report of peer `by` about a member. `by` is `None` for a bootstrap address.
    fn learn(&mut self, member: &PeerSummary, by: Option<&String>) {
        let name = &member.name;
        // A peer reports a member's ID in place of its name until it learns the name.
        if member.member.is_some_and(|of| *name == format!("{:016x}", of.id)) {
            return;
        }
        if name.parse::<WorkerName>().is_err()
            || (self.peers.len() >= MAX_PEERS && !self.peers.contains_key(name))
        {
            if self.ignored.len() < MAX_PEERS {
                self.ignored.insert(sanitise_text(name));
            }
            return;
        }
        let known = self.peers.entry(name.clone()).or_default();
        // Ignore second-hand reports about a peer that responds itself.
        if known.answers && by != Some(name) {
            return;
        }
        if !member.address.is_empty() {
            known.address = sanitise_text(&member.address);
        }
        match incarnation_of(member).cmp(&known.incarnation) {
            Ordering::Greater => (known.incarnation, known.gone) = (incarnation_of(member), !member.live),
            Ordering::Equal => known.gone |= !member.live,
            Ordering::Less => {}
        }
    }

    /// Returns a snapshot of the run's peers.
    pub(super) fn peers(&self) -> PeersView {
        let peer = |(name, known): (&String, &KnownPeer)| {
            let misses = |other: &KnownPeer| {
                other.misses.get(name).is_some_and(|incarnation| *incarnation >= known.incarnation)
            };
            let accusers =
                self.peers.iter().filter(|(_, other)| other.answers && !known.gone && misses(other));
            let suspected_by: Vec<String> = accusers.map(|(other, _)| other.clone()).collect();
            let state = match (known.answers, known.gone) {
                (_, true) => PeerLiveness::Left,
                (true, false) if suspected_by.is_empty() => PeerLiveness::Alive,
                _ => PeerLiveness::Suspect,
            };
            PeerStatus {
                name: name.clone(),
                address: known.address.clone(),
                incarnation: known.incarnation,
                state,
                suspected_by,
                last_heard_s: known.last_received.map(|at| self.now.saturating_sub(at) as f64 / 1_000.0),
                trouble: known.trouble.clone(),
                said: known.report.clone(),
            }
        };
        PeersView {
            run: self.run.clone(),
            time_ms: self.now,
            peers: self.peers.iter().map(peer).collect(),
            ignored: self.ignored.len(),
        }
    }
}

fn incarnation_of(member: &PeerSummary) -> u64 {
    member.member.map_or(0, |member| member.incarnation)
}

/// Removes control characters from untrusted text and truncates it for display.
fn sanitise_text(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect()
}

fn reported_status(reply: &PeerStatusReply) -> PeerReport {
    let line: Value = serde_json::from_str(&reply.metrics).unwrap_or_default();
    let float = |key: &str| line[key].as_f64();
    let finite = |value: f64| Some(value).filter(|value| value.is_finite());
    PeerReport {
        phase: Some(sanitise_text(&reply.phase)),
        round: Some(reply.round),
        rounds: Some(reply.rounds),
        epoch: Some(reply.epoch),
        w: finite(reply.w),
        holding: finite(reply.holding),
        account: finite(reply.account),
        balanced: Some(reply.balanced),
        consensus_distance: float("consensus_distance"),
        consensus_predicted: float("consensus_predicted"),
        mass: float("mass"),
        mass_published: float("mass_published"),
        bytes_sent: line["bytes_sent"].as_u64(),
        bytes_received: line["bytes_received"].as_u64(),
        epsilon: float("epsilon"),
    }
}

#[cfg(test)]
mod tests;
