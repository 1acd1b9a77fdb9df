//! Follows a run's events to learn which sites contributed, and why the others did not.

use causes::{Code, PublicMessage};
use proto::{event::RunEvent, v1::RejectReason};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What one site did in the committed rounds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SiteRecord {
    pub(crate) asked: u64,
    pub(crate) contributed: u64,
    pub(crate) last_round: Option<u64>,
    /// The examples of its latest update.
    pub(crate) examples: u64,
    /// The latest reason why it sent no update.
    pub(crate) cause: Option<PublicMessage>,
    /// Whether no round could have sampled it.
    #[serde(default)]
    pub(crate) never_joined: bool,
}

/// What a member of a decentralised run has done. Peers have no common event log.
#[derive(Debug, Clone, Copy)]
pub struct PeerRecord {
    /// The rounds in which it trained.
    pub trained: u64,
    /// The rounds among those whose update failed validation.
    pub rejected: u64,
    /// Whether it is known to have trained in the last round.
    pub trained_last: bool,
    /// Whether its trainer was stuck at the end.
    pub is_stuck: bool,
    /// Whether a robust mean has left its model out.
    pub is_outlier: bool,
}

/// The part that each site took in a run. Events of a round that is already counted change nothing, so a run may repeat
/// rounds after a restart.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Participation {
    pub(crate) sites: BTreeMap<String, SiteRecord>,
    /// The number of committed rounds that were not void.
    pub(crate) rounds: u64,
    /// The last of those.
    pub(crate) last_round: Option<u64>,
    pub(crate) void_rounds: u64,
    pub(crate) void_reason: String,
    /// A round whose number of updates differs from the events about them.
    pub(crate) miscounted_round: Option<u64>,
    /// The sites whose data were compared when the schema was negotiated. It is empty if they are unknown.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub compared: BTreeSet<String>,
    next_round: u64,
    asked: BTreeSet<String>,
    /// The examples of each accepted update in the open round.
    accepted: BTreeMap<String, u64>,
    is_void: bool,
    is_buffered: bool,
}

impl Participation {
    /// Records the next event.
    pub fn observe(&mut self, event: &RunEvent) {
        match event {
            RunEvent::RoundOpened { round, cohort, .. } if *round >= self.next_round && !self.is_buffered => {
                self.asked = cohort.iter().cloned().collect();
                self.accepted.clear();
            }
            RunEvent::UpdateApplied { round, worker, examples, .. }
            | RunEvent::UpdateBuffered { round, worker, examples, .. }
                if *round >= self.next_round =>
            {
                self.is_buffered = matches!(event, RunEvent::UpdateBuffered { .. });
                self.accepted.insert(worker.clone(), *examples);
            }
            RunEvent::RoundVoid { round, reason } if *round >= self.next_round => {
                self.is_void = true;
                self.void_reason.clone_from(reason);
            }
            RunEvent::RoundCommitted { round, participants, .. } if *round >= self.next_round => {
                self.commit(*round, *participants);
            }
            RunEvent::UpdateRejected { worker, reason, detail, .. } => self.reject(worker, reason, detail),
            RunEvent::WorkerDeclined { worker, detail, cause, .. } => {
                let cause = cause.clone().unwrap_or(Code::TrainingFailed.into());
                self.explain(worker, PublicMessage { text: format!("declined: {detail}"), cause });
            }
            RunEvent::SchemaAgreed { sites, .. } => self.compared = sites.iter().cloned().collect(),
            RunEvent::ApprovalPending { worker } => {
                self.explain(worker, PublicMessage::new(Code::ApprovalPending, "no approval in time"));
            }
            RunEvent::RunRefused { worker, detail, .. } => {
                self.explain(
                    worker,
                    PublicMessage::new(Code::RunRefused, format!("refused the run: {detail}")),
                );
            }
            RunEvent::RunAccepted { worker } => {
                // A late approval still explains the rounds that the site has missed.
                let is_in_time = self.next_round == 0 && self.asked.is_empty();
                let site = self.sites.entry(worker.clone()).or_default();
                site.cause.take_if(|known| {
                    known.cause.is(Code::RunRefused) || (is_in_time && known.cause.is(Code::ApprovalPending))
                });
            }
            RunEvent::WorkerLost { worker, .. } => self.explain(worker, not_connected()),
            RunEvent::Late { workers, .. } => {
                for worker in workers {
                    self.exceed_limit(worker, "cohort.timeout_s");
                }
            }
            RunEvent::Quarantined { worker, .. } => self.add_cause(worker, quarantined()),
            _ => {}
        }
    }

    fn reject(&mut self, worker: &str, reason: &str, detail: &str) {
        // The coordinator also reports this for the task of a site that has disconnected, and the data is not the cause.
        if reason == RejectReason::TooStale.label() {
            return self.exceed_limit(worker, "async.max_staleness");
        }
        // An outlier is rejected after it was accepted.
        if reason == RejectReason::Range.label() && !self.is_buffered {
            self.accepted.remove(worker);
        }
        let message = PublicMessage::new(Code::UpdateRejected, format!("update rejected: {detail}"));
        let follows_from_another =
            [RejectReason::StaleRound, RejectReason::NotAssigned, RejectReason::Quarantined];
        if !follows_from_another.iter().any(|other| other.label() == reason) {
            self.explain(worker, message);
        }
    }

    fn exceed_limit(&mut self, worker: &str, key: &str) {
        let site = self.sites.entry(worker.to_owned()).or_default();
        if site.cause.as_ref().is_none_or(|known| !known.cause.is(Code::NotConnected)) {
            site.cause = Some(PublicMessage::new(Code::Late, format!("too slow for `{key}`")));
        }
    }

    fn commit(&mut self, round: u64, participants: usize) {
        self.next_round = round + 1;
        let (mut asked, accepted) = (std::mem::take(&mut self.asked), std::mem::take(&mut self.accepted));
        if self.is_buffered {
            // Their updates go into later rounds.
            asked.clear();
        }
        if std::mem::take(&mut self.is_void) {
            self.void_rounds += 1;
            return;
        }
        if !self.is_buffered && participants != accepted.len() {
            self.miscounted_round = Some(round);
        }
        (self.rounds, self.last_round) = (self.rounds + 1, Some(round));
        for worker in asked.into_iter().filter(|worker| !accepted.contains_key(worker)) {
            self.sites.entry(worker).or_default().asked += 1;
        }
        for (worker, examples) in accepted {
            let site = self.sites.entry(worker).or_default();
            (site.asked, site.contributed) = (site.asked + 1, site.contributed + 1);
            (site.last_round, site.examples) = (Some(round), examples);
        }
    }

    /// Records a round of an exact sum between peers. Every site that is known was asked, and `accepted` contributed.
    pub fn record_round<'a>(&mut self, round: u64, accepted: impl Iterator<Item = &'a String>) {
        self.asked = self.sites.keys().cloned().collect();
        self.accepted = accepted.map(|site| (site.clone(), 0)).collect();
        self.commit(round, self.accepted.len());
    }

    /// Adds a site that should contribute.
    pub fn expect(&mut self, site: &str) {
        self.sites.entry(site.to_owned()).or_default();
    }

    /// Adds an expected site with the reason why it cannot contribute.
    pub fn explain(&mut self, site: &str, why: PublicMessage) {
        self.sites.entry(site.to_owned()).or_default().cause = Some(why);
    }

    fn add_cause(&mut self, site: &str, why: PublicMessage) {
        self.sites.entry(site.to_owned()).or_default().cause.get_or_insert(why);
    }

    /// Adds an expected site that was not connected for some or all of the run, unless it has another cause.
    pub fn expect_disconnected(&mut self, site: &str) {
        self.add_cause(site, not_connected());
    }

    /// Adds an expected site that never joined the run.
    pub fn expect_absent(&mut self, site: &str) {
        self.expect_disconnected(site);
        self.sites.entry(site.to_owned()).or_default().never_joined = true;
    }

    /// Adds an expected site that has an invitation, but has never connected.
    pub fn expect_invited(&mut self, site: &str) {
        self.explain(site, PublicMessage::new(Code::NotConnected, "invited, but not joined yet"));
        self.expect_absent(site);
    }

    /// Gives the sites the names that `name` returns.
    pub fn rename(&mut self, name: impl Fn(&str) -> String) {
        self.sites =
            std::mem::take(&mut self.sites).into_iter().map(|(old, site)| (name(&old), site)).collect();
    }

    /// In an asynchronous run, returns whether a site has been silent for the last quarter of the rounds, although an
    /// average site sent several updates in that time, or because it declined.
    pub(crate) fn has_fallen_silent(&self, site: &SiteRecord, updates_per_site: f64) -> bool {
        let last = self.last_round.unwrap_or_default();
        let silence = site.last_round.map_or(1.0, |own| (last - own) as f64 / self.rounds as f64);
        let is_slow = |why: &PublicMessage| {
            [Code::Late, Code::NotConnected, Code::ApprovalPending].into_iter().any(|code| why.cause.is(code))
        };
        let has_declined = site.cause.as_ref().is_some_and(|why| !is_slow(why));
        self.is_buffered && silence > 0.25 && (has_declined || silence * updates_per_site >= 5.0)
    }

    pub(crate) fn updates_per_site(&self) -> f64 {
        self.sites.values().map(|site| site.contributed).sum::<u64>() as f64 / self.sites.len().max(1) as f64
    }

    /// Adds an expected site that is quarantined, unless it has another cause.
    pub fn expect_quarantined(&mut self, site: &str) {
        self.add_cause(site, quarantined());
    }

    /// Records what a site did in a run without an event log: it trained in `contributed` of `rounds`.
    pub fn record(&mut self, site: &str, contributed: u64, rounds: u64) {
        (self.rounds, self.last_round) = (rounds, rounds.checked_sub(1));
        let site = self.sites.entry(site.to_owned()).or_default();
        (site.asked, site.contributed) = (rounds, contributed);
        site.last_round = self.last_round.filter(|_| contributed > 0);
    }

    /// Records what a peer did in a run of `rounds` rounds.
    pub fn record_peer(&mut self, site: &str, peer: PeerRecord, rounds: u64) {
        let accepted = if peer.is_outlier { 0 } else { peer.trained.saturating_sub(peer.rejected) };
        self.record(site, accepted.min(rounds), rounds);
        let PeerRecord { trained, rejected, .. } = peer;
        let (code, text) = if peer.is_outlier {
            (
                Code::UpdateRejected,
                format!(
                    "the final model leaves out `{site}`, whose model is far from the others; check its data"
                ),
            )
        } else if rejected > 0 {
            (
                Code::UpdateRejected,
                format!(
                    "`[update_validation]` rejected {rejected} of the {trained} updates of `{site}`; check that site's data"
                ),
            )
        } else if peer.is_stuck {
            (Code::Late, format!("the training of `{site}` got stuck after {trained} of the {rounds} rounds"))
        } else {
            (
                Code::Late,
                format!(
                    "`{site}` trained in only {trained} of the {rounds} rounds: it was absent, failing, out of privacy budget, or not \
                 waited for, see `topology.timeout_s` and `topology.barrier`"
                ),
            )
        };
        let site = self.sites.entry(site.to_owned()).or_default();
        site.cause = (accepted < rounds).then(|| PublicMessage::new(code, text));
        site.last_round = site.last_round.filter(|_| peer.trained_last || trained >= rounds);
    }

    /// Returns the sites that contributed, each with the examples of its latest update.
    pub fn contributors(&self) -> impl Iterator<Item = (&str, u64)> {
        self.sites
            .iter()
            .filter(|(_, site)| site.contributed > 0)
            .map(|(name, site)| (name.as_str(), site.examples))
    }

    /// Returns whether a site has declined without naming the cause.
    pub(crate) fn has_hidden_decline(&self) -> bool {
        self.sites.values().filter_map(|site| site.cause.as_ref()).any(|why| why.cause.is(Code::Hidden))
    }
}

fn not_connected() -> PublicMessage {
    PublicMessage::new(Code::NotConnected, "not connected")
}

fn quarantined() -> PublicMessage {
    PublicMessage::new(Code::Quarantined, "quarantined")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_task_is_explained_by_the_speed_or_the_connection_of_its_site() {
        let mut run = Participation::default();
        run.expect_disconnected("lost");
        for (site, code) in [("lost", Code::NotConnected), ("slow", Code::Late)] {
            run.reject(site, RejectReason::TooStale.label(), "101 versions behind");
            assert!(run.sites[site].cause.as_ref().unwrap().cause.is(code), "{site}");
        }
    }

    #[test]
    fn a_site_that_declines_the_end_of_a_short_asynchronous_run_has_fallen_silent() {
        let run =
            Participation { rounds: 10, last_round: Some(9), is_buffered: true, ..Participation::default() };
        for (code, is_silent) in [(Code::SiteDiskFull, true), (Code::Late, false)] {
            let site = SiteRecord {
                last_round: Some(3),
                cause: Some(PublicMessage::new(code, "")),
                ..SiteRecord::default()
            };
            assert_eq!(run.has_fallen_silent(&site, 6.0), is_silent);
        }
    }
}
