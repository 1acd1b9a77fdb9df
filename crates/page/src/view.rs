//! Data that pages, JSON and metrics show: plain values, collected by whoever serves them.

use crate::{History, history::Totals, plot::Point, process::Usage};
use identity::Identity;
use privacy::{Adjacency, Unit};
use proto::{
    event::Metrics,
    v1::{CohortMember, RunSummary, WorkerSummary},
};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// A coordinator.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// Version of the program.
    pub version: String,
    /// Whether the coordinator can do its work right now.
    pub serving: bool,
    /// Reasons why it cannot, or why it waits.
    pub trouble: Vec<String>,
    /// Workers.
    pub fleet: Census,
    /// Runs that it knows.
    pub runs: usize,
    /// Bytes free where it keeps runs and models; `None`: not known.
    pub free_bytes: Option<u64>,
}

/// Facts about a coordinator that only its metrics tell.
#[derive(Debug, Clone, Default)]
pub struct Operation {
    /// Certificates of the authority, the coordinator and workers.
    pub certificates: Vec<Certificate>,
    /// Time at which each worker was last seen, in milliseconds since 1970; 0: not known.
    pub seen_ms: BTreeMap<String, u64>,
    /// Writes that the disk did not take, since the coordinator started.
    pub store_errors: u64,
    /// Enrolments that were refused, since the coordinator started.
    pub enrolments_refused: u64,
    /// Resources of the process.
    pub usage: Usage,
}

/// A certificate and its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Role of the holder; `authority` for the one that issues the others.
    pub role: &'static str,
    /// Name of the holder.
    pub name: String,
    /// End of the certificate, in seconds since 1970.
    pub ends_s: u64,
}

impl From<Identity> for Certificate {
    fn from(holder: Identity) -> Self {
        Self { role: holder.role.label(), name: holder.name, ends_s: holder.not_after }
    }
}

/// A worker as its own metrics tell of it. Counts begin when the process starts.
#[derive(Debug, Clone, Default)]
pub struct Worker {
    /// Version of the program.
    pub version: String,
    /// Whether its session is up.
    pub connected: bool,
    /// Sessions that it has had.
    pub sessions: u64,
    /// Jobs that it has begun, by kind.
    pub jobs: Vec<(&'static str, u64)>,
    /// Orders that it has declined.
    pub declined: u64,
    /// Queries that runs which are not private have asked of each provider, in thousands.
    pub queries: Vec<(String, u64)>,
    /// Certificate, if it has one.
    pub certificate: Option<Certificate>,
    /// Resources of the process.
    pub usage: Usage,
}

/// Workers by state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Census {
    /// Workers seen since the coordinator started, or in quarantine.
    pub known: usize,
    /// Workers with a session.
    pub connected: usize,
    /// Workers that may not send updates.
    pub quarantined: usize,
}

/// A part of a list.
#[derive(Debug, Clone, Default)]
pub struct ListPage<T> {
    /// Elements of the part.
    pub items: Vec<T>,
    /// Number of the part, from 1.
    pub page: usize,
    /// How many parts there are, at least 1.
    pub pages: usize,
}

impl<T> ListPage<T> {
    /// Part `page` (from 1; the nearest there is) of `all`, `size` at a time.
    pub fn of(all: Vec<T>, page: usize, size: usize) -> Self {
        let pages = all.len().div_ceil(size).max(1);
        let page = page.clamp(1, pages);
        Self { items: all.into_iter().skip((page - 1) * size).take(size).collect(), page, pages }
    }

    /// Gives the same part of another list.
    pub fn with<U>(&self, items: Vec<U>) -> ListPage<U> {
        ListPage { items, page: self.page, pages: self.pages }
    }
}

/// A run.
#[derive(Debug, Clone, Default)]
pub struct Run {
    /// Summary in one line.
    pub summary: RunSummary,
    /// The newest line of metrics.
    pub last: Option<Metrics>,
    /// The curve.
    pub points: Vec<Point>,
    /// Sums over all lines.
    pub totals: Totals,
    /// The present round.
    pub cohort: Cohort,
    /// Updates that were rejected since the coordinator started, by reason.
    pub rejections: BTreeMap<String, u64>,
    /// Promise of a private run, and its cost so far.
    pub privacy: Option<Privacy>,
    /// Events in its log.
    pub events: u64,
    /// Seconds of its newest commit.
    pub commit_seconds: Option<f64>,
    /// Transfers that broke off, unless that would tell who takes part.
    pub broken: Option<BrokenTransfers>,
    /// Rounds that were committed without a change since the coordinator started, in a run with secure aggregation.
    pub void_rounds: Option<u64>,
}

/// Transfers that ended before all bytes were there, since the coordinator started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BrokenTransfers {
    /// Downloads of models.
    pub down: u64,
    /// Uploads of updates.
    pub up: u64,
}

impl Run {
    /// Takes over the curve, the sums and the newest line of its metrics.
    pub fn remember(&mut self, history: &History) {
        self.points = history.points().to_vec();
        self.totals = history.totals();
        self.last = history.last().cloned();
    }
}

/// Workers of the present round.
#[derive(Debug, Clone, Default)]
pub struct Cohort {
    /// Whether the cohort is a secret of a private run.
    pub hidden: bool,
    /// The round, from 0, if one is open.
    pub round: Option<u64>,
    /// Time at which it was opened, in milliseconds since 1970.
    pub opened_ms: Option<u64>,
    /// Time of its first deadline, in milliseconds since 1970: a round that is open later lacks updates.
    pub deadline_ms: Option<u64>,
    /// Number of members by state.
    pub states: BTreeMap<String, usize>,
    /// Some members.
    pub members: Vec<CohortMember>,
}

impl Cohort {
    /// Number of members.
    pub fn size(&self) -> usize {
        self.states.values().sum()
    }
}

/// The promise of a private run, and what was spent: of everything that was released from its data set.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Privacy {
    /// Data set whose ledger counts.
    pub dataset: String,
    /// Unit of privacy.
    pub unit: Unit,
    /// Change to the data that must not be noticed.
    pub adjacency: Adjacency,
    /// How noise is added, as in a run file.
    pub mechanism: String,
    /// Participants of a round, as in a run file.
    pub sampling: Value,
    /// Standard deviation of the noise over the sensitivity.
    pub noise_multiplier: f64,
    /// δ.
    pub delta: f64,
    /// ε that was spent, as the run counts it; absent: it is not finite.
    pub epsilon: Option<f64>,
    /// Accountant that counted.
    pub accountant: String,
    /// ε that must not be exceeded.
    pub budget: Option<f64>,
    /// Releases in the ledger, since its last reset.
    pub releases: u64,
    /// Number of times that an operator let it count anew.
    pub resets: u64,
}

/// One line of a log.
#[derive(Debug, Clone, PartialEq)]
pub struct Line {
    /// Sequence number.
    pub sequence: u64,
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// The event in words.
    pub text: String,
    /// The event as JSON.
    pub body: Value,
}

/// A run with its log.
#[derive(Debug, Clone, Default)]
pub struct Detail {
    /// The run.
    pub run: Run,
    /// Run file.
    pub spec: Value,
    /// The newest lines of metrics, in order.
    pub metrics: Vec<Metrics>,
    /// Part of its events, in order.
    pub events: Vec<Line>,
}

/// Workers, and how many of each kind there are.
#[derive(Debug, Clone, Default)]
pub struct Workers {
    /// Numbers of all workers, by state.
    pub census: Census,
    /// Some of the workers.
    pub part: ListPage<WorkerSummary>,
}
