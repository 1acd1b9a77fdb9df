//! An observer's view of the peers in a decentralised run, as JSON, metrics or a table. The HTML version is
//! [`html::peers`](crate::html::peers).

use crate::{
    metrics::{MetricKind, MetricSeries, text},
    table::{bytes, or_dash, table},
};
use platform::system::ResourceUsage;
use serde::Serialize;

/// Liveness of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerLiveness {
    /// The peer responds, and all other responding peers can reach it.
    Alive,
    /// The observer or a responding peer cannot reach the peer.
    Suspect,
    /// The peer left or was evicted.
    Left,
}

impl PeerLiveness {
    const ALL: [Self; 3] = [Self::Alive, Self::Suspect, Self::Left];

    /// Returns the name used in JSON.
    pub fn label(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Left => "left",
        }
    }
}

/// Status of one peer. Its identity and address come from the membership list, and its progress from its last
/// report.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PeerStatus {
    /// Name of the peer.
    pub name: String,
    /// Network address of the peer.
    pub address: String,
    /// Incarnation number, which the peer itself increments.
    pub incarnation: u64,
    /// Liveness of the peer.
    pub state: PeerLiveness,
    /// Names of the responding peers that cannot reach this peer.
    pub suspected_by: Vec<String>,
    /// Seconds since the peer last responded, or `None` if it never has.
    pub last_heard_s: Option<f64>,
    /// The reason why the peer does not respond.
    pub trouble: Option<String>,
    /// Last report of the peer.
    #[serde(flatten)]
    pub said: PeerReport,
}

/// A peer's own report. Field names match its `status` output and `metrics.jsonl`.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct PeerReport {
    /// One of `meeting`, `training`, `waiting`, `leaving`, `over` or `finished`.
    pub phase: Option<String>,
    /// Number of completed training rounds.
    pub round: Option<u64>,
    /// Total number of training rounds in the run.
    pub rounds: Option<u64>,
    /// Latest membership epoch known to the peer.
    pub epoch: Option<u64>,
    /// Push-sum weight by which the peer divides its vector.
    pub w: Option<f64>,
    /// Push-sum weight that the peer holds, including shares not yet mixed in.
    pub holding: Option<f64>,
    /// Push-sum weight that the peer is accountable for.
    pub account: Option<f64>,
    /// Whether the peer's weight accounting balances.
    pub balanced: Option<bool>,
    /// Consensus distance `(1/n) Σ‖z_i − z̄‖²` in the latest metrics record.
    pub consensus_distance: Option<f64>,
    /// Consensus distance predicted from the topology and recent updates.
    pub consensus_predicted: Option<f64>,
    /// Sum of the push-sum weights of the peers that reported to this peer.
    pub mass: Option<f64>,
    /// Total weight that those peers published.
    pub mass_published: Option<f64>,
    /// Bytes of vectors and weights sent in the latest recorded round.
    pub bytes_sent: Option<u64>,
    /// Bytes received in the latest recorded round.
    pub bytes_received: Option<u64>,
    /// Total ε of everything that the peer has sent, in a private run.
    pub epsilon: Option<f64>,
}

/// Status of all peers of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct PeersView {
    /// Name of the run, or `None` if no peer has responded yet.
    pub run: Option<String>,
    /// Time of the observation, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The peers, sorted by name.
    pub peers: Vec<PeerStatus>,
    /// Number of reported members that were ignored because of the size limit or an invalid name.
    pub ignored: usize,
}

impl PeersView {
    /// Returns the number of peers in `state`.
    pub fn count(&self, state: PeerLiveness) -> usize {
        self.peers.iter().filter(|peer| peer.state == state).count()
    }

    /// Returns true if at least one peer remains and all remaining peers have finished.
    pub fn finished(&self) -> bool {
        let mut there = self.peers.iter().filter(|peer| peer.state != PeerLiveness::Left).peekable();
        there.peek().is_some() && there.all(|peer| peer.said.phase.as_deref() == Some("finished"))
    }

    /// Returns a one-line summary of the peers' states.
    pub fn headline(&self) -> String {
        let run = self.run.as_deref().unwrap_or("no peer has answered yet");
        let ignored = if self.ignored > 0 { format!(", {} ignored", self.ignored) } else { String::new() };
        let [alive, suspect, left] = PeerLiveness::ALL.map(|state| self.count(state));
        format!("{run}: {alive} alive, {suspect} suspect, {left} left{ignored}")
    }

    /// Formats the summary and the peer table for a terminal.
    pub fn text(&self) -> String {
        let rows: Vec<Vec<String>> = self.peers.iter().map(PeerStatus::cells).collect();
        format!("{}\n\n{}", self.headline(), table(&HEADING, &rows))
    }

    /// Encodes the peers' Prometheus metrics.
    pub fn metrics(&self) -> String {
        let label = |peer: &PeerStatus| vec![("peer", peer.name.clone())];
        let states = PeerLiveness::ALL.into_iter().fold(
            MetricSeries::new("peers", MetricKind::Gauge, "Peers by state"),
            |series, state| {
                series.with(vec![("state", state.label().to_owned())], Some(self.count(state) as f64))
            },
        );
        let fields = FIELDS.iter().map(|(name, help, of)| {
            let series = MetricSeries::new(name, MetricKind::Gauge, help);
            self.peers.iter().fold(series, |series, peer| series.with(label(peer), of(peer)))
        });
        text(std::iter::once(states).chain(fields).collect(), &ResourceUsage::default())
    }
}

/// Column headings of the peer table.
pub(crate) const HEADING: [&str; 13] = [
    "peer",
    "state",
    "address",
    "incarnation",
    "phase",
    "round",
    "epoch",
    "w",
    "mass",
    "distance",
    "predicted",
    "bytes out, in",
    "heard",
];

impl PeerStatus {
    /// Returns this peer's table row.
    pub(crate) fn cells(&self) -> Vec<String> {
        let report = &self.said;
        let float = |value: Option<f64>| or_dash(value, |value| format!("{value:.4}"));
        let short = |value: Option<f64>| or_dash(value, |value| format!("{value:.3e}"));
        let mut state = self.state.label().to_owned();
        if !self.suspected_by.is_empty() {
            state = format!("{state}, not reached by {}", self.suspected_by.len());
        }
        if report.balanced == Some(false) {
            state = format!("{state}, weight accounting WRONG");
        }
        vec![
            self.name.clone(),
            state,
            self.address.clone(),
            self.incarnation.to_string(),
            or_dash(report.phase.clone(), |phase| phase),
            or_dash(report.round, |round| format!("{round} of {}", report.rounds.unwrap_or_default())),
            or_dash(report.epoch, |epoch| epoch.to_string()),
            float(report.w),
            float(report.mass),
            short(report.consensus_distance),
            short(report.consensus_predicted),
            or_dash(report.bytes_sent.zip(report.bytes_received), |(out, into)| {
                format!("{}, {}", bytes(out), bytes(into))
            }),
            or_dash(self.last_heard_s, |seconds| format!("{seconds:.1} s ago")),
        ]
    }
}

type PeerMetricFn = fn(&PeerStatus) -> Option<f64>;

/// Metrics with one sample per peer. `round`, `rounds` and `epsilon` clash with coordinator metrics that mean
/// something else, and are kept only for compatibility.
const FIELDS: &[(&str, &str, PeerMetricFn)] = &[
    ("peer_round", "Training rounds done", round),
    ("peer_rounds", "Training rounds of the run", rounds),
    ("peer_epsilon", "Total ε of everything that the peer has sent", |peer| peer.said.epsilon),
    ("round", "Old name of starling_peer_round", round),
    ("rounds", "Old name of starling_peer_rounds", rounds),
    ("epsilon", "Old name of starling_peer_epsilon", |peer| peer.said.epsilon),
    ("epoch", "Membership epoch known to the peer", |peer| peer.said.epoch.map(|epoch| epoch as f64)),
    ("incarnation", "Incarnation number of the peer", |peer| Some(peer.incarnation as f64)),
    ("w", "Push-sum weight that the peer divides by", |peer| peer.said.w),
    ("holding", "Push-sum weight that the peer holds", |peer| peer.said.holding),
    ("account", "Push-sum weight that the peer is accountable for", |peer| peer.said.account),
    ("mass", "Total weight of the peers that reported to this peer", |peer| peer.said.mass),
    ("mass_published", "Total weight that the reporting peers are accountable for", |peer| {
        peer.said.mass_published
    }),
    ("consensus_distance", "Mean squared distance of the models from their mean", |peer| {
        peer.said.consensus_distance
    }),
    ("consensus_predicted", "Consensus distance predicted from the topology", |peer| {
        peer.said.consensus_predicted
    }),
    ("bytes_sent", "Bytes sent in the latest recorded round", |peer| {
        peer.said.bytes_sent.map(|bytes| bytes as f64)
    }),
    ("bytes_received", "Bytes received in the latest recorded round", |peer| {
        peer.said.bytes_received.map(|bytes| bytes as f64)
    }),
    ("last_heard_s", "Seconds since the peer last answered", |peer| peer.last_heard_s),
];

fn round(peer: &PeerStatus) -> Option<f64> {
    peer.said.round.map(|round| round as f64)
}

fn rounds(peer: &PeerStatus) -> Option<f64> {
    peer.said.rounds.map(|rounds| rounds as f64)
}
