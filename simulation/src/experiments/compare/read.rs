//! Finds finished runs in folders and reads their results.

use super::theory::TheoreticalBound;
use crate::{
    evaluation::ConfusionMatrix,
    experiments::{
        Notify,
        by_class::{ClassReport, ONLY_PREDICTED_CLASS, by_class},
        storage,
        trial_files::{TUNED, UNSEEN, UNSEEN_TUNED, is_unfinished},
    },
    training,
};
use causes::{CommandError, FailureCode};
use page::single_class::single_class_warning;
use proto::digest::Digest;
use serde::Deserialize;
use serde_json::Value;
use site::config::custom_algorithms::{digest, peer_digest};
use spec::{RunMode, RunSpec, held_out::HeldOutRule};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Maximum depth of the folder search.
const DEPTH: usize = 4;
/// Maximum number of classes for which per-class metrics are computed.
const CLASSES: usize = 20;
/// Maximum number of unfinished simulations listed by name.
const NAMED: usize = 5;

/// The settings and results of a finished run.
#[derive(Debug, Clone)]
pub(super) struct FinishedRun {
    pub(super) folder: PathBuf,
    /// The run file without its name and seed, plus the numbers of clients and examples. Runs in the same row
    /// have equal settings.
    pub(super) settings: Value,
    /// Digests of the data, context and partition, where the folder records them.
    pub(super) data: BTreeMap<String, String>,
    pub(super) seed: u64,
    /// The user's label for these settings in the sweep, if any. It does not include the seed.
    pub(super) name: Option<String>,
    pub(super) lines: Vec<RoundRecord>,
    /// Theoretical prediction, for decentralised runs only.
    pub(super) theory: Option<TheoreticalBound>,
    /// Final per-class metrics. Empty if they were not recorded or there are too many classes.
    pub(super) classes: Vec<ClassReport>,
    /// Final accuracies of fine-tuned and unseen clients, by their key in the summary.
    pub(super) clients: BTreeMap<&'static str, f64>,
}

/// Metrics of one round.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RoundRecord {
    pub(super) round: u64,
    /// Accuracy of the model. In a decentralised run, the mean across peers.
    pub(super) eval_accuracy: Option<f64>,
    /// Bytes sent by all participants, including the coordinator.
    pub(super) bytes: u64,
    pub(super) seconds: f64,
    /// Accuracy of the global model on the clients' held-out data. The next field is the same for
    /// personalised models.
    pub(super) federated_accuracy: Option<f64>,
    pub(super) personal_accuracy: Option<f64>,
    /// Accuracy of the worst 10 % of clients. If clients did not measure it, it is estimated from their label
    /// distributions.
    pub(super) worst_accuracy: Option<f64>,
    /// Named metrics that the model reports.
    pub(super) named: BTreeMap<String, f64>,
    /// Each named metric for the 10 % of clients that score worst on it.
    pub(super) named_worst: BTreeMap<String, f64>,
}

impl From<training::SimulatedRoundMetrics> for RoundRecord {
    fn from(line: training::SimulatedRoundMetrics) -> Self {
        let metrics = line.metrics;
        let expected = line.client_accuracy_worst_decile;
        let clients = metrics.clients.as_ref();
        let personal = clients.and_then(|clients| clients.personal.as_ref());
        let worst = metrics.client_metrics.iter().map(|(name, spread)| (name.clone(), spread.worst_decile));
        Self {
            named_worst: worst.collect(),
            worst_accuracy: clients.map(|clients| clients.accuracy.worst_decile).or(expected),
            named: metrics.eval_metrics,
            round: metrics.round,
            eval_accuracy: metrics.eval_accuracy,
            bytes: metrics.bytes_down + metrics.bytes_up,
            seconds: metrics.seconds,
            federated_accuracy: metrics.federated_accuracy,
            personal_accuracy: personal.map(|personal| personal.mean_accuracy),
        }
    }
}

/// The fields of a peer's metrics record that a comparison uses.
#[derive(Debug, Deserialize)]
struct PeerRecord {
    round: u64,
    eval_accuracy: Option<f64>,
    #[serde(default)]
    eval_metrics: BTreeMap<String, f64>,
    bytes_sent: u64,
    seconds: f64,
}

/// Metrics of one round, collected from all peers.
#[derive(Debug, Default)]
struct PeerRoundTotals {
    accuracies: Vec<f64>,
    named: BTreeMap<String, Vec<f64>>,
    bytes: u64,
    /// Seconds of the slowest peer.
    seconds: f64,
}

/// The runs found in the searched folders.
#[derive(Debug, Default)]
struct SearchResults {
    runs: Vec<FinishedRun>,
    /// Folders of simulations that have started but not finished.
    unfinished: Vec<PathBuf>,
    /// The runs whose model predicts only one class, with that class.
    constant: Vec<(PathBuf, String)>,
}

/// Reads every finished run in `folders`, sorted by folder name. Reports skipped unfinished simulations
/// through `notify`.
pub(super) fn read_runs(folders: &[PathBuf], notify: Notify) -> Result<Vec<FinishedRun>, CommandError> {
    let mut found = SearchResults::default();
    let searched = folders.iter().try_for_each(|folder| {
        let before = found.runs.len();
        let unfinished = found.unfinished.len();
        search(folder, DEPTH, &mut found)?;
        if found.runs.len() == before {
            let expected =
                if found.unfinished.len() == unfinished { " (metrics.jsonl and run.toml)" } else { "" };
            let text = format!("{}: no finished run in it{expected}", folder.display());
            return Err(CommandError::new(FailureCode::NotFound, text));
        }
        Ok(())
    });
    if !found.unfinished.is_empty() {
        notify(left_out(&found.unfinished));
    }
    if let [(folder, class), others @ ..] = &found.constant[..] {
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        notify(format!("{} (in {}{more})", single_class_warning(class), folder.display()));
    }
    searched.map(|()| found.runs)
}

/// Formats the notice about skipped unfinished simulations.
fn left_out(unfinished: &[PathBuf]) -> String {
    let mut names: Vec<String> =
        unfinished.iter().take(NAMED).map(|folder| folder.display().to_string()).collect();
    if unfinished.len() > NAMED {
        names.push(format!("and {} more", unfinished.len() - NAMED));
    }
    format!(
        "unfinished simulations, left out (repeat their `starling simulate` to finish them; its `--list` also shows those that have not begun):\n  {}",
        names.join("\n  ")
    )
}

fn search(folder: &Path, depth: usize, found: &mut SearchResults) -> Result<(), CommandError> {
    let cannot = |error: std::io::Error| {
        CommandError::new(FailureCode::NotFound, format!("{}: {error}", folder.display()))
    };
    if is_unfinished(folder) {
        found.unfinished.push(folder.to_owned());
        return Ok(());
    }
    if folder.join("metrics.jsonl").is_file() && folder.join("run.toml").is_file() {
        found.runs.push(read(folder)?);
        let class = summary(folder)[ONLY_PREDICTED_CLASS].as_str().map(str::to_owned);
        found.constant.extend(class.map(|class| (folder.to_owned(), class)));
        return Ok(());
    }
    let mut inner = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(cannot)? {
        inner.push(entry.map_err(cannot)?.path());
    }
    inner.sort();
    for path in inner.into_iter().filter(|path| depth > 0 && path.is_dir()) {
        search(&path, depth - 1, found)?;
    }
    Ok(())
}

/// Leaves out the keys that Starling has written itself, so that only a user's choices tell runs apart.
fn without_new_defaults(spec: &RunSpec) -> RunSpec {
    let mut spec = spec.with_stored_defaults();
    spec.algorithm.params.retain(|key, value| key != "weighting" || value != "examples");
    spec.data.held_out.take_if(|rule| matches!(rule, HeldOutRule::Content | HeldOutRule::Position));
    if let Some(section) = &mut spec.topology {
        section.weighting.take_if(|weighting| *weighting == spec::PeerWeighting::Examples);
    }
    spec
}

fn read(folder: &Path) -> Result<FinishedRun, CommandError> {
    let damaged = |file: &str, error: &dyn std::fmt::Display| {
        CommandError::new(FailureCode::Data, format!("{}: {error}", folder.join(file).display()))
    };
    let spec = RunSpec::from_stored_toml(&storage::read_text(&folder.join("run.toml"))?)
        .map_err(|error| damaged("run.toml", &error))?;
    let alone = spec.mode == RunMode::Decentralised;
    // A decentralised simulation writes a single metrics file in the coordinator's format.
    let simulated = folder.join("point.json").is_file();
    let names = ::summary::class_names(&spec);
    let (lines, classes) = if alone && !simulated {
        (peers(folder)?, Vec::new())
    } else {
        let lines: Vec<training::SimulatedRoundMetrics> = metrics(folder)?.collect();
        let classes = classes(folder, &lines, &names);
        (lines.into_iter().map(RoundRecord::from).collect(), classes)
    };
    let summary = summary(folder);
    let known = |key: &'static str| Some((key, summary[key].as_f64()?));
    let clients = [TUNED, UNSEEN, UNSEEN_TUNED].into_iter().filter_map(known).collect();
    let seed = spec.seed;
    let mut name = None;
    let mut data = BTreeMap::new();
    // Convert through text, so that an `f32` such as 0.1 keeps its short decimal form.
    let text = serde_json::to_string(&without_new_defaults(&spec)).map_err(CommandError::internal)?;
    let mut settings: Value = serde_json::from_str(&text).map_err(CommandError::internal)?;
    if let Some(settings) = settings.as_object_mut() {
        settings.remove("name");
        settings.remove("seed");
        if let Some(program) = custom_algorithm_digest(&spec) {
            settings["algorithm"]["kind"] = spec.algorithm.label().into();
            if let Some(algorithm) = settings["algorithm"].as_object_mut() {
                algorithm.remove("program");
            }
            // If the Python class changed between two runs, they use different algorithms despite the shared
            // name.
            data.insert("program".to_owned(), program.to_string());
        }
        let point = storage::read_text(&folder.join("point.json")).ok();
        let point: Option<Value> = point.and_then(|text| serde_json::from_str(&text).ok());
        if let Some(point) = point {
            name = point["point"].as_str().and_then(|name| named(name, point["label"].as_str()));
            settings.insert("clients".into(), point["clients"].clone());
            settings.insert("examples".into(), point["examples"].clone());
            // A run that excludes a client is a different experiment.
            if !point["absent"].is_null() {
                settings.insert("absent".into(), point["absent"].clone());
            }
            for (key, name) in
                [("table", "data"), ("data", "data"), ("context", "context"), ("division", "division")]
            {
                data.extend(point[key].as_str().map(|digest| (name.to_owned(), digest.to_owned())));
            }
        }
        if alone {
            // Decentralised runs ignore these sections, so they must not show up as differences.
            settings.retain(|key, _| !["cohort", "vetting"].contains(&key.as_str()));
        }
    }
    let folder = folder.to_owned();
    let theory = TheoreticalBound::from_spec(&spec);
    Ok(FinishedRun { folder, settings, data, seed, name, lines, theory, classes, clients })
}

/// Returns the digest of the run's custom algorithm, if it has one.
fn custom_algorithm_digest(spec: &RunSpec) -> Option<Digest> {
    let of_peers = || spec.algorithm.peer_program().as_ref().map(peer_digest);
    spec.algorithm.program().as_ref().map(digest).or_else(of_peers)
}

fn summary(folder: &Path) -> Value {
    let text = storage::read_text(&folder.join("summary.json")).ok();
    text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

/// Returns the final per-class metrics from a simulation's held-out set, or else from the workers' detailed
/// evaluations.
fn classes(folder: &Path, lines: &[training::SimulatedRoundMetrics], names: &[String]) -> Vec<ClassReport> {
    let summary = summary(folder);
    let known: Vec<ClassReport> = serde_json::from_value(summary["by_class"].clone()).unwrap_or_default();
    if !known.is_empty() {
        return known;
    }
    // Older versions stored only the confusion matrix.
    let kept: Option<ConfusionMatrix> =
        serde_json::from_value(summary["evaluation"]["confusion"].clone()).ok();
    let mut clients = lines.iter().rev().filter_map(|line| line.metrics.clients.as_ref());
    let reported = clients.find_map(|clients| Some((clients.confusion.clone()?, clients.auc.clone())));
    let found = kept.map(|confusion| (confusion, Vec::new())).or(reported);
    let few = found.filter(|(confusion, _)| confusion.classes <= CLASSES);
    few.map_or_default(|(confusion, areas)| by_class(&confusion, names, &areas))
}

/// Derives a row name from a trial name: `fedavg,alpha=0.1,seed=3` becomes `fedavg alpha=0.1`. Returns `None`
/// if the trial has no label.
///
/// `typed` is the label as the user wrote it, if the trial name spells it differently.
fn named(point: &str, typed: Option<&str>) -> Option<String> {
    let mut parts: Vec<&str> = point.split(',').filter(|part| !part.starts_with("seed=")).collect();
    if let Some((first, typed)) = parts.first_mut().zip(typed) {
        *first = typed;
        return Some(parts.join(" "));
    }
    parts.first().filter(|first| !first.is_empty() && !first.contains('=')).map(|_| parts.join(" "))
}

fn metrics<T: serde::de::DeserializeOwned>(folder: &Path) -> Result<std::vec::IntoIter<T>, CommandError> {
    let file = folder.join("metrics.jsonl");
    let lines: Result<Vec<T>, _> = storage::read_text(&file)?.lines().map(serde_json::from_str).collect();
    let lines = lines
        .map_err(|error| CommandError::new(FailureCode::Data, format!("{}: {error}", file.display())))?;
    Ok(lines.into_iter())
}

/// Reads the rounds of a decentralised run from the folders of all its peers.
fn peers(folder: &Path) -> Result<Vec<RoundRecord>, CommandError> {
    let cannot = |error: std::io::Error| {
        CommandError::new(FailureCode::NotFound, format!("{}: {error}", folder.display()))
    };
    let mut rounds: BTreeMap<u64, PeerRoundTotals> = BTreeMap::new();
    for entry in std::fs::read_dir(folder).map_err(cannot)? {
        let path = entry.map_err(cannot)?.path();
        if !path.join("metrics.jsonl").is_file() {
            continue;
        }
        for line in metrics::<PeerRecord>(&path)? {
            let round = rounds.entry(line.round).or_default();
            round.accuracies.extend(line.eval_accuracy);
            for (name, value) in line.eval_metrics {
                round.named.entry(name).or_default().push(value);
            }
            round.bytes += line.bytes_sent;
            round.seconds = round.seconds.max(line.seconds);
        }
    }
    if rounds.is_empty() {
        let text = format!("{}: no peer's folder with a metrics.jsonl in it", folder.display());
        return Err(CommandError::new(FailureCode::NotFound, text));
    }
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let line = |(round, PeerRoundTotals { accuracies, named, bytes, seconds }): (u64, PeerRoundTotals)| {
        let eval_accuracy = (!accuracies.is_empty()).then(|| mean(&accuracies));
        let named = named.into_iter().map(|(name, values)| (name, mean(&values))).collect();
        RoundRecord { round, eval_accuracy, bytes, seconds, named, ..RoundRecord::default() }
    };
    Ok(rounds.into_iter().map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_is_named_by_its_label() {
        assert_eq!(named("fedavg,alpha=0.1,seed=3", None).as_deref(), Some("fedavg alpha=0.1"));
        assert_eq!(named("ring-16", None).as_deref(), Some("ring-16"));
        assert_eq!(
            ["", "seed=3", "algorithm=fedavg,seed=3"].map(|name| named(name, None)),
            [None, None, None]
        );
    }
}
