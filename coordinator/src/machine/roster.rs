//! The workers of a run: who is there, who is quarantined, and who was counted when.
//!
//! A worker that lost its connection a moment ago still counts as there: a restart of a few seconds
//! must not change the cohort, or an interrupted run would train another model than an undisturbed
//! one. Only after `rejoin_ms` is it given up.

use super::{Action, Millis, Restored, Rules, Token, sampling::Observations};
use proto::event::RunEvent;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Connection of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Presence {
    /// The worker's session is alive.
    Connected,
    /// Lost at this time, and waited for.
    LostAt(Millis),
    /// Lost for too long.
    Gone,
}

/// Workers of a run, with everything about them that outlives a round.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Roster {
    /// Workers that ever were in a cohort's draw.
    pub(super) members: BTreeSet<String>,
    /// Number of members when the last round was committed.
    pub(super) population_before: usize,
    presence: BTreeMap<String, Presence>,
    /// The last round in which each worker's update was counted and committed.
    pub(super) committed: BTreeMap<String, u64>,
    /// Rounds that counted each worker.
    pub(super) participations: BTreeMap<String, u64>,
    /// Faulty updates of each worker since its last good one.
    strikes: BTreeMap<String, u32>,
    /// Workers that an operator has to release before they are asked.
    quarantined: BTreeSet<String>,
    /// Workers whose model or program cannot train the run, until they connect anew; never in a simulation.
    #[serde(skip)]
    unable: BTreeSet<String>,
    /// Members whose keys for masks were not stored; never in a simulation.
    #[serde(skip)]
    pub(super) keyless: BTreeSet<String>,
    #[serde(flatten)]
    pub(super) observations: Observations,
    /// The last published `Waiting`, so that it is said once.
    said_waiting: Option<(usize, usize)>,
}

impl Roster {
    /// Restores the workers from a run's stored facts; nobody is connected yet.
    pub(super) fn restore(restored: &Restored) -> Self {
        Self {
            members: restored.members.clone(),
            population_before: restored.population_before,
            committed: restored.committed.clone(),
            participations: restored.participations.clone(),
            observations: Observations { profiles: restored.profiles.clone(), ..Observations::default() },
            keyless: restored.keyless.clone(),
            ..Self::default()
        }
    }

    /// Tells whether a worker's session is alive.
    pub(super) fn is_connected(&self, worker: &str) -> bool {
        self.presence.get(worker) == Some(&Presence::Connected)
    }

    /// Connected workers, in name order.
    pub(super) fn connected(&self) -> impl Iterator<Item = &String> {
        self.with(|presence| presence == Presence::Connected)
    }

    /// Connected workers that are not quarantined, in name order.
    pub(super) fn available(&self) -> impl Iterator<Item = &String> {
        self.connected().filter(move |worker| !self.is_quarantined(worker))
    }

    /// Workers that are lost and waited for, in name order.
    pub(super) fn lost(&self) -> impl Iterator<Item = &String> {
        self.with(|presence| matches!(presence, Presence::LostAt(_)))
    }

    /// Workers that are connected or waited for, in name order.
    pub(super) fn expected(&self) -> impl Iterator<Item = &String> {
        self.with(|presence| presence != Presence::Gone)
    }

    fn with(&self, is_wanted: impl Fn(Presence) -> bool) -> impl Iterator<Item = &String> {
        self.presence.iter().filter(move |(_, presence)| is_wanted(**presence)).map(|(worker, _)| worker)
    }

    /// Notes a worker's connection; tells whether the worker had been lost.
    pub(super) fn connect(&mut self, worker: &str) -> bool {
        self.unable.remove(worker);
        let before = self.presence.insert(worker.to_owned(), Presence::Connected);
        before.is_some_and(|before| before != Presence::Connected)
    }

    /// Notes that a worker is lost, and waits `rejoin_ms` for it.
    pub(super) fn lose(&mut self, worker: &str, now: Millis, rejoin_ms: Millis, out: &mut Vec<Action>) {
        self.presence.insert(worker.to_owned(), Presence::LostAt(now));
        let token = Token::Rejoin { worker: worker.to_owned(), since: now };
        out.push(Action::Arm { token, at: now + rejoin_ms });
    }

    /// Tells whether a worker was lost at that time and has not been back.
    pub(super) fn is_lost_since(&self, worker: &str, since: Millis) -> bool {
        self.presence.get(worker) == Some(&Presence::LostAt(since))
    }

    /// Stops waiting for a lost worker.
    pub(super) fn give_up(&mut self, worker: &str) {
        self.presence.insert(worker.to_owned(), Presence::Gone);
    }

    /// Tells whether an operator has to release a worker before it is asked.
    pub(super) fn is_quarantined(&self, worker: &str) -> bool {
        self.quarantined.contains(worker)
    }

    /// Keeps a worker out of the run.
    pub(super) fn quarantine(&mut self, worker: &str) {
        self.quarantined.insert(worker.to_owned());
    }

    /// Lets a quarantined worker in, without its strikes; tells whether it was quarantined.
    pub(super) fn release(&mut self, worker: &str) -> bool {
        let was_quarantined = self.quarantined.remove(worker);
        if was_quarantined {
            self.forgive(worker);
        }
        was_quarantined
    }

    /// Forgets a worker's strikes.
    pub(super) fn forgive(&mut self, worker: &str) {
        self.strikes.remove(worker);
    }

    /// Counts a faulty update; after `most` of them in a row the worker is quarantined, with 0 never.
    pub(super) fn strike(&mut self, worker: &str, most: u32, out: &mut Vec<Action>) {
        let strikes = self.strikes.entry(worker.to_owned()).or_default();
        *strikes += 1;
        let rejections = *strikes;
        if most > 0 && rejections >= most {
            self.quarantine(worker);
            out.push(Action::Publish(RunEvent::Quarantined { worker: worker.to_owned(), rejections }));
            out.push(Action::Quarantine { worker: worker.to_owned() });
        }
    }

    /// Notes that a worker's model or program cannot train the run.
    pub(super) fn note_unable(&mut self, worker: &str) {
        self.unable.insert(worker.to_owned());
    }

    /// Tells whether a worker can train the run, as far as it has said.
    pub(super) fn is_able(&self, worker: &str) -> bool {
        !self.unable.contains(worker)
    }

    /// Workers that may be in the cohort of a round, in name order.
    pub(super) fn eligible(&self, round: u64, rules: &Rules) -> Vec<&str> {
        let mut eligible = self.allowed(round, rules);
        eligible.retain(|worker| self.is_able(worker));
        eligible
    }

    /// Workers that may be in the cohort of a round that needs so many. If too few are able, the others are asked once
    /// more: they were mended, or the run ends with their reason.
    pub(super) fn eligible_for(&self, round: u64, needed: usize, rules: &Rules) -> Vec<&str> {
        let eligible = self.eligible(round, rules);
        if eligible.len() < needed { self.allowed(round, rules) } else { eligible }
    }

    fn allowed(&self, round: u64, rules: &Rules) -> Vec<&str> {
        self.expected()
            .filter(|worker| !self.is_quarantined(worker) && self.has_rounds_left(worker, round, rules))
            .map(String::as_str)
            .collect()
    }

    /// Tells whether the cap on a worker's rounds lets it take part in that round.
    fn has_rounds_left(&self, worker: &str, round: u64, rules: &Rules) -> bool {
        let Some((most, separation)) = rules.cap else { return true };
        let taken = self.participations.get(worker).copied().unwrap_or(0);
        let far = self.committed.get(worker).is_none_or(|last| round - last >= separation);
        taken < most && far
    }

    /// Notes that a committed round has counted a worker.
    pub(super) fn count(&mut self, worker: &str, round: u64) {
        self.committed.insert(worker.to_owned(), round);
        *self.participations.entry(worker.to_owned()).or_default() += 1;
    }

    /// Publishes that too few workers are there, unless that was the last thing said.
    pub(super) fn say_waiting(&mut self, eligible: usize, needed: usize, out: &mut Vec<Action>) {
        if self.said_waiting != Some((eligible, needed)) {
            self.said_waiting = Some((eligible, needed));
            out.push(Action::Publish(RunEvent::Waiting { eligible, needed }));
        }
    }

    /// Notes that enough workers are there: the next shortage is published, even if it is like the last one.
    pub(super) fn end_waiting(&mut self) {
        self.said_waiting = None;
    }
}
