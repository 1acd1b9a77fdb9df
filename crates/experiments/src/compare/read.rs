//! Finds runs in folders and reads what they wrote.

use super::theory::Theory;
use crate::{
    ExperimentError, FailureKind, Notify,
    by_class::{Class, by_class},
    storage,
    trial_files::{TUNED, UNSEEN, UNSEEN_TUNED, is_unfinished},
};
use ::worker::rules::{digest, peer_digest};
use proto::{
    digest::Digest,
    spec::{Mode, RunSpec, schema::Schema},
};
use serde::Deserialize;
use serde_json::Value;
use simulation::{evaluation::Confusion, training};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Folders within folders are looked into so deep.
const DEPTH: usize = 4;
/// Most classes that are looked at one by one.
const CLASSES: usize = 20;
/// Most unfinished simulations that are named.
const NAMED: usize = 5;

/// A run that wrote its metrics.
#[derive(Debug, Clone)]
pub(super) struct Run {
    pub(super) folder: PathBuf,
    /// Run file, number of clients and of examples, without name and seed: equal for runs that are compared as one.
    pub(super) settings: Value,
    /// Digests of data, their context and their division, by these names, as far as the folder tells them.
    pub(super) data: BTreeMap<String, String>,
    pub(super) seed: u64,
    /// Name that the sweep gives these settings, whatever the seed, where somebody named them.
    pub(super) name: Option<String>,
    pub(super) lines: Vec<Line>,
    /// Prediction for a run without a coordinator.
    pub(super) theory: Option<Theory>,
    /// Rates of each class at the end, where the folder tells them and there are few.
    pub(super) classes: Vec<Class>,
    /// Accuracy of clients at the end, by its key in the summary: after fine-tuning, and of those that were never seen.
    pub(super) clients: BTreeMap<&'static str, f64>,
}

/// A round.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Line {
    pub(super) round: u64,
    /// Accuracy of the model; without a coordinator the mean over the peers.
    pub(super) eval_accuracy: Option<f64>,
    /// Bytes that all who take part sent, the coordinator included.
    pub(super) bytes: u64,
    pub(super) seconds: f64,
    /// Accuracy of the shared model on what clients hold out, and of their own models there.
    pub(super) federated_accuracy: Option<f64>,
    pub(super) personal_accuracy: Option<f64>,
    /// Accuracy for the tenth of the clients that fares worst: as they measured it, else to be expected on their labels.
    pub(super) worst_accuracy: Option<f64>,
    /// Metrics that the model names.
    pub(super) named: BTreeMap<String, f64>,
    /// Metrics that the model names, for the tenth of the clients that fares worst by each.
    pub(super) named_worst: BTreeMap<String, f64>,
}

impl From<training::Line> for Line {
    fn from(line: training::Line) -> Self {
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

/// Line that a peer writes, as far as it is compared.
#[derive(Debug, Deserialize)]
struct PeerLine {
    round: u64,
    eval_accuracy: Option<f64>,
    #[serde(default)]
    eval_metrics: BTreeMap<String, f64>,
    bytes_sent: u64,
    seconds: f64,
}

/// A round as all peers saw it.
#[derive(Debug, Default)]
struct Round {
    accuracies: Vec<f64>,
    named: BTreeMap<String, Vec<f64>>,
    bytes: u64,
    /// Seconds of the slowest peer.
    seconds: f64,
}

/// Content of the folders that are compared.
#[derive(Debug, Default)]
struct Found {
    runs: Vec<Run>,
    /// Folders of simulations that have begun and not ended.
    unfinished: Vec<PathBuf>,
}

/// Every finished run in the folders, in the order of the folders' names. Says which simulations are left out.
pub(super) fn runs(folders: &[PathBuf], notify: Notify) -> Result<Vec<Run>, ExperimentError> {
    let mut found = Found::default();
    let searched = folders.iter().try_for_each(|folder| {
        let before = found.runs.len();
        let unfinished = found.unfinished.len();
        search(folder, DEPTH, &mut found)?;
        if found.runs.len() == before {
            let expected =
                if found.unfinished.len() == unfinished { " (metrics.jsonl and run.toml)" } else { "" };
            let text = format!("{}: no finished run in it{expected}", folder.display());
            return Err(ExperimentError::new(FailureKind::NotFound, text));
        }
        Ok(())
    });
    if !found.unfinished.is_empty() {
        notify(left_out(&found.unfinished));
    }
    searched.map(|()| found.runs)
}

/// Note on simulations that are not finished.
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

fn search(folder: &Path, depth: usize, found: &mut Found) -> Result<(), ExperimentError> {
    let cannot = |error: std::io::Error| {
        ExperimentError::new(FailureKind::NotFound, format!("{}: {error}", folder.display()))
    };
    if is_unfinished(folder) {
        found.unfinished.push(folder.to_owned());
        return Ok(());
    }
    if folder.join("metrics.jsonl").is_file() && folder.join("run.toml").is_file() {
        found.runs.push(read(folder)?);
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

fn read(folder: &Path) -> Result<Run, ExperimentError> {
    let damaged = |file: &str, error: &dyn std::fmt::Display| {
        ExperimentError::new(FailureKind::Data, format!("{}: {error}", folder.join(file).display()))
    };
    let spec = RunSpec::from_toml(&storage::read_text(&folder.join("run.toml"))?)
        .map_err(|error| damaged("run.toml", &error))?;
    let alone = spec.mode == Mode::Decentralised;
    // Simulated peers have one file of lines, which are like a coordinator's.
    let simulated = folder.join("point.json").is_file();
    let names = spec.data.schema.as_ref().map(Schema::classes).unwrap_or_default();
    let (lines, classes) = if alone && !simulated {
        (peers(folder)?, Vec::new())
    } else {
        let lines: Vec<training::Line> = metrics(folder)?.collect();
        let classes = classes(folder, &lines, &names);
        (lines.into_iter().map(Line::from).collect(), classes)
    };
    let summary = summary(folder);
    let known = |key: &'static str| Some((key, summary[key].as_f64()?));
    let clients = [TUNED, UNSEEN, UNSEEN_TUNED].into_iter().filter_map(known).collect();
    let seed = spec.seed;
    let mut name = None;
    let mut data = BTreeMap::new();
    // Through text, in which 0.1 is what somebody typed, whatever its precision.
    let text = serde_json::to_string(&spec).map_err(ExperimentError::internal)?;
    let mut settings: Value = serde_json::from_str(&text).map_err(ExperimentError::internal)?;
    if let Some(settings) = settings.as_object_mut() {
        settings.remove("name");
        settings.remove("seed");
        if let Some(program) = own_digest(&spec) {
            settings["algorithm"]["kind"] = spec.algorithm.label().into();
            if let Some(algorithm) = settings["algorithm"].as_object_mut() {
                algorithm.remove("program");
            }
            // A class that was changed between two runs is another algorithm under the same name.
            data.insert("program".to_owned(), program.to_string());
        }
        let point = storage::read_text(&folder.join("point.json")).ok();
        let point: Option<Value> = point.and_then(|text| serde_json::from_str(&text).ok());
        if let Some(point) = point {
            name = point["point"].as_str().and_then(|name| named(name, point["label"].as_str()));
            settings.insert("clients".into(), point["clients"].clone());
            settings.insert("examples".into(), point["examples"].clone());
            // Without one of the clients it is another experiment.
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
            // Nobody reads these, and one that is compared with a run that does must not seem to differ in them.
            settings.retain(|key, _| !["cohort", "vetting"].contains(&key.as_str()));
        }
    }
    let folder = folder.to_owned();
    let theory = Theory::of(&spec);
    Ok(Run { folder, settings, data, seed, name, lines, theory, classes, clients })
}

/// Digest of an algorithm that somebody wrote for the run.
fn own_digest(spec: &RunSpec) -> Option<Digest> {
    let of_peers = || spec.algorithm.peer_program().as_ref().map(peer_digest);
    spec.algorithm.program().as_ref().map(digest).or_else(of_peers)
}

fn summary(folder: &Path) -> Value {
    let text = storage::read_text(&folder.join("summary.json")).ok();
    text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

/// Rates of each class at the end: on the held-out set of a simulation, else from what the workers told in detail.
fn classes(folder: &Path, lines: &[training::Line], names: &[String]) -> Vec<Class> {
    let summary = summary(folder);
    let known: Vec<Class> = serde_json::from_value(summary["by_class"].clone()).unwrap_or_default();
    if !known.is_empty() {
        return known;
    }
    // Earlier programs kept who was taken for whom.
    let kept: Option<Confusion> = serde_json::from_value(summary["evaluation"]["confusion"].clone()).ok();
    let mut clients = lines.iter().rev().filter_map(|line| line.metrics.clients.as_ref());
    let told = clients.find_map(|clients| Some((clients.confusion.clone()?, clients.auc.clone())));
    let found = kept.map(|confusion| (confusion, Vec::new())).or(told);
    let few = found.filter(|(confusion, _)| confusion.classes <= CLASSES);
    few.map(|(confusion, areas)| by_class(&confusion, names, &areas)).unwrap_or_default()
}

/// `fedavg,alpha=0.1,seed=3` is called `fedavg alpha=0.1`; what has no label of its own is called by what differs.
/// `typed` is the label, where the point's name spells it in another way.
fn named(point: &str, typed: Option<&str>) -> Option<String> {
    let mut parts: Vec<&str> = point.split(',').filter(|part| !part.starts_with("seed=")).collect();
    if let Some((first, typed)) = parts.first_mut().zip(typed) {
        *first = typed;
        return Some(parts.join(" "));
    }
    parts.first().filter(|first| !first.is_empty() && !first.contains('=')).map(|_| parts.join(" "))
}

fn metrics<T: serde::de::DeserializeOwned>(folder: &Path) -> Result<std::vec::IntoIter<T>, ExperimentError> {
    let file = folder.join("metrics.jsonl");
    let lines: Result<Vec<T>, _> = storage::read_text(&file)?.lines().map(serde_json::from_str).collect();
    let lines = lines
        .map_err(|error| ExperimentError::new(FailureKind::Data, format!("{}: {error}", file.display())))?;
    Ok(lines.into_iter())
}

/// The rounds of a run without a coordinator, from the folders of all its peers.
fn peers(folder: &Path) -> Result<Vec<Line>, ExperimentError> {
    let cannot = |error: std::io::Error| {
        ExperimentError::new(FailureKind::NotFound, format!("{}: {error}", folder.display()))
    };
    let mut rounds: BTreeMap<u64, Round> = BTreeMap::new();
    for entry in std::fs::read_dir(folder).map_err(cannot)? {
        let path = entry.map_err(cannot)?.path();
        if !path.join("metrics.jsonl").is_file() {
            continue;
        }
        for line in metrics::<PeerLine>(&path)? {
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
        return Err(ExperimentError::new(FailureKind::NotFound, text));
    }
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let line = |(round, Round { accuracies, named, bytes, seconds }): (u64, Round)| {
        let eval_accuracy = (!accuracies.is_empty()).then(|| mean(&accuracies));
        let named = named.into_iter().map(|(name, values)| (name, mean(&values))).collect();
        Line { round, eval_accuracy, bytes, seconds, named, ..Line::default() }
    };
    Ok(rounds.into_iter().map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_called_by_its_label() {
        assert_eq!(named("fedavg,alpha=0.1,seed=3", None).as_deref(), Some("fedavg alpha=0.1"));
        assert_eq!(named("ring-16", None).as_deref(), Some("ring-16"));
        assert_eq!(
            ["", "seed=3", "algorithm=fedavg,seed=3"].map(|name| named(name, None)),
            [None, None, None]
        );
    }
}
