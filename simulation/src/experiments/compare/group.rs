//! Groups runs into the rows of a comparison, labels the rows and computes statistics across seeds.
//!
//! Runs share a row if they differ only in their seed. Runs on different data get separate rows. Repeated
//! runs of one seed are averaged and count once.

use super::{
    read::{self, FinishedRun, RoundRecord},
    theory::{CommonBudget, TheoreticalBound, format_rankings},
};
use crate::experiments::Notify;
use causes::CommandError;
use page::table;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

/// Number of digest characters shown in a label.
const DIGEST: usize = 8;

/// Runs with the same settings and the same data.
#[derive(Debug)]
pub(super) struct ComparisonRow {
    pub(super) label: String,
    /// The settings, by dotted key path.
    pub(super) settings: BTreeMap<String, String>,
    pub(super) runs: Vec<FinishedRun>,
}

/// A set of finished runs, grouped by their settings.
#[derive(Debug)]
pub struct Comparison {
    pub(super) rows: Vec<ComparisonRow>,
}

/// Mean and standard deviation of a value across seeds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SeedStatistics {
    /// Number of seeds that have a value.
    pub(super) n: usize,
    pub(crate) mean: f64,
    /// Sample standard deviation, or `None` for a single seed.
    pub(crate) sd: Option<f64>,
}

impl SeedStatistics {
    /// Computes the statistics, or returns `None` if `values` is empty.
    pub(crate) fn from_values(values: &[f64]) -> Option<Self> {
        let n = values.len();
        let mean = values.iter().sum::<f64>() / n as f64;
        let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
        let sd = (n > 1).then(|| (squares / (n as f64 - 1.0)).sqrt());
        (n > 0).then_some(Self { n, mean, sd })
    }

    pub(crate) fn text(self, show: impl Fn(f64) -> String) -> String {
        self.sd.map_or_else(|| show(self.mean), |sd| format!("{} ± {}", show(self.mean), show(sd)))
    }

    pub(super) fn json(self) -> Value {
        json!({"mean": self.mean, "sd": self.sd, "n": self.n})
    }
}

/// Returns the rounds, bytes and seconds needed to first reach the `target` accuracy. Simulations report
/// virtual seconds.
pub(super) fn cost_to_target(lines: &[RoundRecord], target: f64) -> Option<[f64; 3]> {
    let at = lines.iter().position(|line| line.eval_accuracy.is_some_and(|accuracy| accuracy >= target))?;
    let bytes: u64 = lines[..=at].iter().map(|line| line.bytes).sum();
    let seconds = lines[..=at].iter().map(|line| line.seconds).sum();
    Some([at as f64 + 1.0, bytes as f64, seconds])
}

impl ComparisonRow {
    pub(super) fn theory(&self) -> Option<&TheoreticalBound> {
        self.runs.first()?.theory.as_ref()
    }

    /// Returns `value` for each seed that has one. Repeated runs of a seed are averaged.
    pub(super) fn by_seed(&self, value: impl Fn(&FinishedRun) -> Option<f64>) -> BTreeMap<u64, f64> {
        let mut found: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
        for run in &self.runs {
            if let Some(value) = value(run) {
                found.entry(run.seed).or_default().push(value);
            }
        }
        let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
        found.into_iter().map(|(seed, values)| (seed, mean(&values))).collect()
    }

    pub(super) fn statistics(&self, value: impl Fn(&[RoundRecord]) -> Option<f64>) -> Option<SeedStatistics> {
        let values = self.by_seed(|run| value(&run.lines));
        SeedStatistics::from_values(&values.into_values().collect::<Vec<_>>())
    }

    pub(super) fn seeds(&self) -> BTreeSet<u64> {
        self.runs.iter().map(|run| run.seed).collect()
    }

    /// Returns a warning for each seed that was run twice with different results, which suggests different
    /// data, binaries or noise.
    fn warnings(&self) -> Vec<String> {
        let results = |run: &FinishedRun| -> Vec<(u64, Option<f64>, BTreeMap<String, f64>)> {
            run.lines.iter().map(|line| (line.round, line.eval_accuracy, line.named.clone())).collect()
        };
        let differs = |seed: &u64| {
            let mut runs = self.runs.iter().filter(|run| run.seed == *seed);
            let first = runs.next()?;
            let other = runs.find(|run| results(run) != results(first))?;
            Some(format!(
                "warning: {} and {} are runs of seed {seed} of `{}` with different results: it counts once, with their \
                 mean",
                first.folder.display(),
                other.folder.display(),
                self.label
            ))
        };
        self.seeds().iter().filter_map(differs).collect()
    }
}

/// The runs collected for one row.
#[derive(Debug)]
struct RunGroup {
    settings: Value,
    /// Data digests reported by any of the runs.
    data: BTreeMap<String, String>,
    runs: Vec<FinishedRun>,
}

impl RunGroup {
    fn fits(&self, run: &FinishedRun) -> bool {
        let differs =
            |(name, digest): (&String, &String)| self.data.get(name).is_some_and(|own| own != digest);
        self.settings == run.settings && !run.data.iter().any(differs)
    }
}

impl Comparison {
    /// Reads every run in the folders.
    pub fn read(folders: &[PathBuf], notify: Notify) -> Result<Self, CommandError> {
        Ok(Self::from_runs(read::read_runs(folders, notify)?))
    }

    pub(super) fn from_runs(runs: Vec<FinishedRun>) -> Self {
        let mut groups: Vec<RunGroup> = Vec::new();
        for run in runs {
            if let Some(group) = groups.iter_mut().find(|group| group.fits(&run)) {
                group.data.extend(run.data.clone());
                group.runs.push(run);
            } else {
                groups.push(RunGroup {
                    settings: run.settings.clone(),
                    data: run.data.clone(),
                    runs: vec![run],
                });
            }
        }
        let of_group = |group: &RunGroup| {
            let mut settings = flatten(&group.settings);
            if let Some(schema) = group.settings["data"].get("schema") {
                // Show the schema as a digest, because the full schema is too long for a label.
                settings.retain(|key, _| !key.starts_with("data.schema."));
                let digest = blake3::hash(schema.to_string().as_bytes()).to_string();
                settings.insert("data.schema".into(), digest.chars().take(DIGEST).collect());
            }
            // If rows differ only in their data, label them with the data digests.
            let alike = groups.iter().filter(|other| other.settings == group.settings).count();
            if alike > 1 {
                let short = |digest: &String| digest.chars().take(DIGEST).collect();
                settings.extend(group.data.iter().map(|(name, digest)| (name.clone(), short(digest))));
            }
            settings
        };
        let settings: Vec<BTreeMap<String, String>> = groups.iter().map(of_group).collect();
        let names: Option<Vec<String>> = groups.iter().map(|group| name_of(&group.runs)).collect();
        let are_unique = |names: &Vec<String>| names.iter().collect::<BTreeSet<_>>().len() == groups.len();
        let labels = names.filter(are_unique).unwrap_or_else(|| labels(&settings));
        let rows = groups.into_iter().zip(labels).zip(settings);
        let rows = rows.map(|((group, label), settings)| ComparisonRow { label, settings, runs: group.runs });
        Self { rows: rows.collect() }
    }

    /// Returns warnings about repeated seeds with inconsistent results.
    pub fn warnings(&self) -> Vec<String> {
        self.rows.iter().flat_map(ComparisonRow::warnings).collect()
    }

    /// Formats a table of accuracies at equal rounds and at equal bytes, followed by the theoretical
    /// predictions. The shortest run sets both limits.
    pub fn equal_budget_table(&self) -> String {
        let budget = CommonBudget::from_rows(&self.rows);
        let rounds = format!("at {} rounds, %", budget.rounds);
        let bytes = format!("at {:.1} MB, %", budget.bytes as f64 * 1e-6);
        let row = |row: &ComparisonRow| {
            let percent = |share: f64| format!("{:.2}", share * 100.0);
            let cell = |over: Option<SeedStatistics>| table::or_dash(over, |over| over.text(percent));
            vec![
                row.label.clone(),
                cell(row.statistics(|lines| budget.by_rounds(lines))),
                cell(row.statistics(|lines| budget.by_bytes(lines))),
            ]
        };
        let rows: Vec<Vec<String>> = self.rows.iter().map(row).collect();
        let table = table::table(&["settings", &rounds, &bytes], &rows);
        format!("{table}\n\n{}", format_rankings(&self.rows, budget)).trim_end().to_owned()
    }
}

/// Returns the name of a group if all its runs are named. If a sweep has two labels for the same settings,
/// returns `a = b`.
fn name_of(runs: &[FinishedRun]) -> Option<String> {
    let names: Option<BTreeSet<&str>> = runs.iter().map(|run| run.name.as_deref()).collect();
    Some(Vec::from_iter(names?).join(" = "))
}

/// Flattens nested settings into dotted key paths and values.
fn flatten(value: &Value) -> BTreeMap<String, String> {
    fn walk(value: &Value, path: &str, out: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(map) => {
                for (key, inner) in map {
                    let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                    walk(inner, &path, out);
                }
            }
            Value::Null => {}
            Value::String(text) => drop(out.insert(path.to_owned(), text.clone())),
            // Show 1.0 as 1, as most users write it.
            Value::Number(number) => {
                let text = number.to_string();
                out.insert(path.to_owned(), text.strip_suffix(".0").unwrap_or(&text).to_owned());
            }
            other => drop(out.insert(path.to_owned(), other.to_string())),
        }
    }
    let mut out = BTreeMap::new();
    walk(value, "", &mut out);
    out
}

/// Builds a distinguishing label for each row: the algorithm, followed by the settings that differ. Algorithm
/// parameters are included only if the labels would otherwise be ambiguous.
fn labels(settings: &[BTreeMap<String, String>]) -> Vec<String> {
    const KIND: &str = "algorithm.kind";
    // When federated and decentralised runs are mixed, ignore keys that only one mode has.
    const APART: [&str; 2] = ["cohort.", "vetting."];
    let mixed = settings.iter().any(|s| s.get("mode") != settings[0].get("mode"));
    let apart = |path: &str| {
        mixed
            && (path == "mode"
                || APART.iter().any(|part| path.starts_with(part))
                || is_topology_parameter(path))
    };
    let paths: BTreeSet<&String> = settings.iter().flat_map(BTreeMap::keys).collect();
    let differs =
        |path: &&String| !apart(path) && settings.iter().any(|s| s.get(*path) != settings[0].get(*path));
    let differing: Vec<&String> = paths.into_iter().filter(differs).collect();
    let named = differing.iter().any(|path| *path == KIND);
    let own = |path: &str| named && path != KIND && path.starts_with("algorithm.");
    let label = |settings: &BTreeMap<String, String>, brief: bool| {
        let kind = settings.get(KIND).filter(|_| named || differing.is_empty()).cloned();
        let shown = differing.iter().filter(|path| **path != KIND && !(brief && own(path)));
        let others = shown.filter_map(|path| {
            let parts: Vec<&str> = path.split('.').collect();
            let key = match parts.as_slice() {
                [.., above, "kind"] => above,
                [.., last] => last,
                [] => "",
            };
            Some(format!("{key}={}", settings.get(*path)?))
        });
        let label = kind.into_iter().chain(others).collect::<Vec<_>>().join(" ");
        // This row uses the defaults for every key that differs.
        if label.is_empty() { "default".to_owned() } else { label }
    };
    let brief: Vec<String> = settings.iter().map(|settings| label(settings, true)).collect();
    if brief.iter().collect::<BTreeSet<_>>().len() == brief.len() {
        return brief;
    }
    settings.iter().map(|settings| label(settings, false)).collect()
}

/// Returns true for topology keys other than `topology.kind`.
fn is_topology_parameter(path: &str) -> bool {
    path.starts_with("topology.") && path != "topology.kind"
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::training;
    use proto::{digest::Digest, event::RoundMetrics};

    fn metrics(round: u64, accuracy: f64) -> RoundMetrics {
        RoundMetrics {
            seconds: 12.34,
            participants: 4,
            rejected: 1,
            train_loss: Some(0.5),
            eval_loss: Some(1.0 - accuracy),
            eval_accuracy: Some(accuracy),
            bytes_down: 1_740_000,
            bytes_up: 999,
            ..RoundMetrics::new(round, Digest::hash(b"m"))
        }
    }

    /// Builds a run with the given accuracy in each round.
    pub(in crate::experiments::compare) fn run(
        kind: &str,
        prox: f64,
        alpha: f64,
        seed: u64,
        accuracies: &[f64],
    ) -> FinishedRun {
        let line = |(round, accuracy): (u64, &f64)| {
            training::SimulatedRoundMetrics::new(metrics(round, *accuracy)).into()
        };
        let lines = (0..).zip(accuracies).map(line).collect();
        let settings =
            json!({"algorithm": {"kind": kind, "prox": prox}, "data": {"partition": {"alpha": alpha}}});
        let folder = format!("{kind}{seed}").into();
        FinishedRun {
            folder,
            settings,
            data: BTreeMap::new(),
            seed,
            name: None,
            lines,
            theory: None,
            classes: Vec::new(),
            clients: BTreeMap::new(),
        }
    }

    #[test]
    fn a_seed_counts_once() {
        let runs = || vec![run("a", 0.1, 1.0, 0, &[0.2]), run("a", 0.1, 1.0, 1, &[0.4])];
        let once = Comparison::from_runs(runs());
        let twice = Comparison::from_runs([runs(), runs()].concat());
        let over =
            |compared: &Comparison| compared.rows[0].statistics(|lines| lines[0].eval_accuracy).unwrap();
        assert_eq!((twice.rows.len(), over(&twice)), (1, over(&once)));
        assert_eq!(twice.warnings(), Vec::<String>::new(), "a copy tells nothing new");
        let other = Comparison::from_runs([runs(), vec![run("a", 0.1, 1.0, 1, &[0.6])]].concat());
        assert_eq!((over(&other).n, over(&other).mean), (2, 0.2_f64.midpoint(0.5)));
        let doubts = other.warnings();
        assert!(
            doubts.len() == 1 && doubts[0].contains("seed 1 of `a` with different results"),
            "{doubts:?}"
        );
    }

    #[test]
    fn runs_on_different_data_are_grouped_separately() {
        let on = |seed: u64, digest: Option<&str>, examples: u64| {
            let mut run = run("a", 0.1, 1.0, seed, &[0.2]);
            run.settings["examples"] = json!(examples);
            FinishedRun {
                data: digest.map(|digest| ("data".to_owned(), digest.to_owned())).into_iter().collect(),
                ..run
            }
        };
        let label = |runs: Vec<FinishedRun>| -> Vec<(String, usize)> {
            Comparison::from_runs(runs).rows.into_iter().map(|row| (row.label, row.runs.len())).collect()
        };
        let digests = vec![on(0, Some("0123456789"), 9), on(0, Some("abcdefghij"), 9), on(1, None, 9)];
        assert_eq!(label(digests), [("data=01234567".into(), 2), ("data=abcdefgh".into(), 1)]);
        let sizes = vec![on(0, None, 1000), on(0, None, 4000)];
        assert_eq!(label(sizes), [("examples=1000".into(), 1), ("examples=4000".into(), 1)]);
    }

    #[test]
    fn runs_with_and_without_a_coordinator_differ_in_their_graph() {
        let settings = |value: Value| flatten(&value);
        let found = labels(&[
            settings(json!({"mode": "federated", "algorithm": {"kind": "fedavg"}, "model": {"kind": "mlp"},
                "cohort": {"min_workers": 8}})),
            settings(json!({"mode": "decentralised", "algorithm": {"kind": "sgp"}, "model": {"kind": "mlp"},
                "topology": {"kind": "ring", "nodes": 8, "retry_ms": 2000}})),
            settings(
                json!({"mode": "decentralised", "algorithm": {"kind": "sgp"}, "model": {"kind": "linear"},
                "topology": {"kind": "ring", "nodes": 8, "retry_ms": 2000}}),
            ),
        ]);
        assert_eq!(
            found,
            ["fedavg model=mlp", "sgp model=mlp topology=ring", "sgp model=linear topology=ring"]
        );
    }

    #[test]
    fn groups_are_labelled_by_their_sweep_names_if_unique() {
        let called = |kind: &str, name: &str| FinishedRun {
            name: Some(name.into()),
            ..run(kind, 0.1, 1.0, 0, &[0.1])
        };
        let label = |runs: Vec<FinishedRun>| {
            Comparison::from_runs(runs).rows.into_iter().map(|row| row.label).collect::<Vec<_>>()
        };
        assert_eq!(label(vec![called("a", "small"), called("b", "large")]), ["small", "large"]);
        let twice = vec![called("a", "small"), called("a", "base"), called("b", "large")];
        assert_eq!(label(twice), ["base = small", "large"]);
        // Names are not used if they are duplicated or one is missing.
        assert_eq!(label(vec![called("a", "small"), called("b", "small")]), ["a", "b"]);
        assert_eq!(label(vec![called("a", "small"), run("b", 0.1, 1.0, 0, &[0.1])]), ["a", "b"]);
    }

    #[test]
    fn labels_show_the_differing_settings() {
        let label = |runs: Vec<FinishedRun>| {
            Comparison::from_runs(runs).rows.into_iter().map(|row| row.label).collect::<Vec<_>>()
        };
        assert_eq!(label(vec![run("a", 0.1, 1.0, 0, &[0.1])]), ["a"]);
        let two = vec![run("a", 0.1, 1.0, 0, &[0.1]), run("a", 0.1, 0.5, 0, &[0.1])];
        assert_eq!(label(two), ["alpha=1", "alpha=0.5"]);
        let mut clipped = run("a", 0.1, 1.0, 0, &[0.1]);
        clipped.settings["local"] = json!({"clip": 10});
        assert_eq!(label(vec![run("a", 0.1, 1.0, 0, &[0.1]), clipped]), ["default", "clip=10"]);
        let own =
            vec![run("a", 0.1, 1.0, 0, &[0.1]), run("b", 0.1, 1.0, 0, &[0.1]), run("b", 0.3, 1.0, 0, &[0.1])];
        assert_eq!(label(own), ["a prox=0.1", "b prox=0.1", "b prox=0.3"]);
    }
}
