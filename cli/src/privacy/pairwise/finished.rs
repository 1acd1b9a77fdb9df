//! Computes pairwise privacy for a finished run, from each peer's receipts of incoming vectors and its
//! ledger.

use super::{EpsilonMatrix, PairwiseArgs, SHOWN, every_pair, heat_map};
use crate::{privacy::accounting_args::format_epsilon, table, terminal::output};
use causes::{CommandError, FailureCode};
use gossip::machine::RoundBarrier;
use peer::{ReceiptEntry, SEEN, run_folder, run_id};
use privacy::{
    PrivacyJournal, PrivacyLedger,
    accountants::report,
    journal::JournalEntry,
    pairwise::{GossipTrace, ReceivedVector},
};
use proto::peers::peer_id;
use serde_json::{Value, json};
use site::{disclosures::DisclosureLog, ledger::PrivacyLedgers};
use spec::{MixingSpec, RunSpec};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// The records in one peer's state folder.
struct PeerRecords {
    name: String,
    seen: Vec<ReceiptEntry>,
    ledger: PrivacyJournal,
    /// The run's id in the ledger. Older releases use its name.
    run: String,
    /// The ids of the peers that have downloaded a model from this one, each with the model's round.
    downloads: Vec<(u64, u64)>,
}

/// The pairwise privacy report of a finished run.
struct FinishedRunReport {
    name: String,
    delta: f64,
    peers: Vec<String>,
    trained: Vec<u64>,
    each: Vec<f64>,
    matrix: EpsilonMatrix,
    planned: Option<EpsilonMatrix>,
    as_planned: bool,
}

/// Reads the peers' records and prints the report.
pub(super) fn main(
    args: &PairwiseArgs,
    spec: &RunSpec,
    mixing: &MixingSpec,
    delta: f64,
) -> Result<(), CommandError> {
    let learned = build_report(&args.peers, spec, mixing, delta)?;
    if let Some(file) = &args.svg {
        output::write_file(file, args.force, &[learned.svg().as_bytes()])?;
    }
    if args.json { output::line(learned.json(args.svg.as_deref())) } else { learned.print() }
}

fn build_report(
    places: &[PathBuf],
    spec: &RunSpec,
    mixing: &MixingSpec,
    delta: f64,
) -> Result<FinishedRunReport, CommandError> {
    let mut peers = peers(places, spec)?;
    // Number the peers in the same order as the topology does.
    peers.sort_by_key(|peer| peer_id(&peer.name));
    let number: BTreeMap<u64, usize> =
        peers.iter().enumerate().map(|(at, peer)| (peer_id(&peer.name), at)).collect();
    let trained: Vec<u64> = peers.iter().map(|peer| rounds(&peer.ledger, &peer.run)).collect();
    let mut arrivals = Vec::new();
    for (by, peer) in peers.iter().enumerate() {
        // A download with `peer export` leaves no receipt at the receiver.
        let from = Some(by);
        let download = |(to, round): &(u64, u64)| {
            let at = (round + 1) * mixing.repeats;
            Some(ReceivedVector { by: *number.get(to)?, at, from, step: Some(at) })
        };
        arrivals.extend(peer.downloads.iter().filter_map(download));
        for seen in &peer.seen {
            let ReceiptEntry::Vector { from, step, at } = seen else { continue };
            let from = from.map(|id| number.get(&id).copied().ok_or(id)).transpose().map_err(|id| {
                let text = format!(
                    "`{}` has vectors of a peer with id {id:016x}, whose directory is not among --peers",
                    peer.name
                );
                CommandError::new(FailureCode::Data, text)
            })?;
            arrivals.push(ReceivedVector { by, at: *at, from, step: *step });
        }
    }
    let in_step = mixing.config.barrier == RoundBarrier::Synchronous;
    let trace = GossipTrace { trained: trained.clone(), repeats: mixing.repeats, in_step, arrivals };
    let reached = trace.reached().map_err(|error| CommandError::new(FailureCode::Data, error))?;
    let costs: Vec<Vec<f64>> =
        peers.iter().map(|peer| costs(&peer.ledger, &peer.run, delta)).collect::<Result<_, _>>()?;
    let cell = |(u, count): (usize, &Option<u64>)| {
        count.map(|count| costs[u].get(count as usize).or(costs[u].last()).copied().unwrap_or(0.0))
    };
    let rows = |counts: &[Vec<Option<u64>>]| {
        EpsilonMatrix(counts.iter().map(|row| row.iter().enumerate().map(cell).collect()).collect())
    };
    // The final model carries every round to every member.
    let planned = (peers.len() == mixing.nodes).then(|| every_pair(peers.len(), spec.rounds));
    Ok(FinishedRunReport {
        name: spec.name.clone(),
        delta,
        each: costs.iter().map(|costs| costs.last().copied().unwrap_or(0.0)).collect(),
        as_planned: planned.as_ref() == Some(&reached),
        matrix: rows(&reached),
        planned: planned.map(|planned| rows(&planned)),
        peers: peers.into_iter().map(|peer| peer.name).collect(),
        trained,
    })
}

/// Reads the run's peer folders from `places` and their direct subfolders.
fn peers(places: &[PathBuf], spec: &RunSpec) -> Result<Vec<PeerRecords>, CommandError> {
    let mut peers: Vec<PeerRecords> = Vec::new();
    for place in places {
        let mut folders = vec![place.clone()];
        let below = std::fs::read_dir(place).map_err(|error| {
            CommandError::new(FailureCode::NotFound, format!("{}: {error}", place.display()))
        })?;
        folders.extend(below.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()));
        for folder in folders.iter().filter(|folder| receipts_file(folder, spec).is_file()) {
            let peer = read(folder, spec)?;
            if peers.iter().any(|known| known.name == peer.name) {
                return Err(CommandError::usage(format!("peer `{}` is listed twice", peer.name)));
            }
            peers.push(peer);
        }
    }
    if peers.is_empty() {
        let text = format!("no peer of a private run has written a `{SEEN}` there");
        return Err(CommandError::new(FailureCode::NotFound, text));
    }
    Ok(peers)
}

/// Returns the run's receipt log, which is in the run's own folder if the peer has gone on to another run.
fn receipts_file(state_dir: &Path, spec: &RunSpec) -> PathBuf {
    let archived = run_folder(state_dir, &run_id(spec)).join(SEEN);
    if archived.is_file() { archived } else { state_dir.join(SEEN) }
}

fn read(folder: &Path, spec: &RunSpec) -> Result<PeerRecords, CommandError> {
    let file = receipts_file(folder, spec);
    let wrong = |text: String| CommandError::new(FailureCode::Data, format!("{}: {text}", file.display()));
    let text = output::read_text(&file)?;
    // Drop an unterminated last line. The peer that wrote it died before using the vector.
    let whole = text.rfind('\n').map_or("", |end| &text[..=end]);
    let lines = whole.lines().map(serde_json::from_str::<ReceiptEntry>);
    let seen: Vec<ReceiptEntry> =
        lines.collect::<Result<_, _>>().map_err(|error| wrong(error.to_string()))?;
    let Some(ReceiptEntry::Started { peer, run, ledgers }) = seen.first() else {
        return Err(wrong("its first line does not identify the peer".to_owned()));
    };
    if *run != spec.name {
        return Err(wrong(format!("it belongs to run `{run}`, but the run file is for `{}`", spec.name)));
    }
    // The folder may have been copied from another machine, so also look for the ledger inside it.
    let place = if ledgers.join("ledger").is_dir() { ledgers } else { folder };
    let ledgers = PrivacyLedgers::open(place).map_err(|error| CommandError::new(FailureCode::Data, error))?;
    let id = run_id(spec).to_string();
    let charged = |run: &String| {
        Some((run.clone(), ledgers.journals().find(|journal| rounds(journal, run) > 0)?.clone()))
    };
    let (run, ledger) = [&id, &spec.name].into_iter().find_map(charged).ok_or_else(|| {
        wrong(format!("cannot find run {id} in the recorded ledger folder or in this one; give the exact run file that the peers used"))
    })?;
    let sent = DisclosureLog::new(folder).read().and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let sent = sent.map_err(|error| wrong(format!("the disclosure record next to it: {error}")))?;
    let downloads = sent
        .iter()
        .filter(|entry| entry.run == id)
        // Allowed text match: a field of a peer's ledger.
        .filter_map(|entry| Some((peer_id(entry.coordinator.strip_prefix("peer ")?), entry.round?)))
        .collect();
    Ok(PeerRecords { name: peer.clone(), seen, ledger, run, downloads })
}

/// Returns a run's releases with their round numbers, which start at 1.
fn releases<'a>(
    journal: &'a PrivacyJournal,
    run: &'a str,
) -> impl Iterator<Item = (u64, &'a privacy::PrivacyEvent)> + 'a {
    journal.entries().iter().filter_map(move |entry| match entry {
        JournalEntry::Released { run: of, round, event, .. } if of == run => Some((*round, event)),
        _ => None,
    })
}

fn rounds(journal: &PrivacyJournal, run: &str) -> u64 {
    releases(journal, run).map(|(round, _)| round).max().unwrap_or(0)
}

/// Returns the cumulative ε after each number of rounds, including the releases of repeated rounds.
fn costs(journal: &PrivacyJournal, run: &str, delta: f64) -> Result<Vec<f64>, CommandError> {
    let unit = journal.ledger().unit();
    let adjacency = journal.ledger().adjacency();
    let of = |count: u64| {
        let mut ledger = PrivacyLedger::new(unit, adjacency);
        for (_, event) in releases(journal, run).filter(|(round, _)| *round <= count) {
            ledger.record(event.clone()).map_err(CommandError::internal)?;
        }
        Ok(if count == 0 { 0.0 } else { report::epsilon(&ledger, delta, 1).epsilon })
    };
    (0..=rounds(journal, run)).map(of).collect()
}

impl FinishedRunReport {
    fn everybody(&self) -> f64 {
        self.each.iter().copied().fold(0.0, f64::max)
    }

    fn json(&self, drawing: Option<&Path>) -> Value {
        let planned = self
            .planned
            .as_ref()
            .map(|planned| json!({ "epsilon": planned.0, "most": planned.most(), "mean": planned.mean() }));
        json!({
            "run": self.name, "peers": self.peers, "nodes": self.peers.len(), "trained": self.trained,
            "delta": self.delta, "everybody": self.everybody(), "each": self.each, "epsilon": self.matrix.0,
            "most": self.matrix.most(), "mean": self.matrix.mean(), "planned": planned,
            "as_planned": self.as_planned, "drawing": drawing,
        })
    }

    fn svg(&self) -> String {
        let done = (format!("{}: epsilon at delta {:e}", self.name, self.delta), &self.matrix.0[..]);
        let planned = self.planned.as_ref().filter(|_| !self.as_planned);
        let planned = planned.map(|planned| ("as it was planned".to_owned(), &planned.0[..]));
        heat_map::svg(&std::iter::once(done).chain(planned).collect::<Vec<_>>(), self.everybody())
    }

    fn print(&self) -> Result<(), CommandError> {
        if self.peers.len() <= SHOWN {
            let name = |(at, name): (usize, &String)| {
                vec![
                    at.to_string(),
                    name.clone(),
                    self.trained[at].to_string(),
                    format_epsilon(self.each[at]),
                ]
            };
            let names: Vec<Vec<String>> = self.peers.iter().enumerate().map(name).collect();
            let heading = ["", "peer", "rounds", "epsilon (all messages)"];
            output::line(format!("{}\n\n{}\n", table::table(&heading, &names), self.matrix.text()))?;
        }
        let planned = match &self.planned {
            Some(_) if self.as_planned => ", as planned".to_owned(),
            Some(planned) => format!(
                "; the plan gave at most {}, {} on average",
                format_epsilon(planned.most()),
                format_epsilon(planned.mean())
            ),
            None => "; the plan has another number of peers".to_owned(),
        };
        output::line(format!(
            "epsilon at delta {:e}: {} against an adversary who saw all messages\n  between two peers: at \
             most {}, {} on average{planned}",
            self.delta,
            format_epsilon(self.everybody()),
            format_epsilon(self.matrix.most()),
            format_epsilon(self.matrix.mean())
        ))
    }
}
