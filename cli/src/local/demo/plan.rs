//! Builds a demo's run file from defaults that suit the data and from the flags.

use super::{DemoArgs, ModeArg};
use causes::{CommandError, FailureCode};
use data::{self, DataInfo, DataSource, TextKey, TrainTestSplit};
use spec::{
    AlgorithmSpec, CohortSpec, DataSpec, EvaluationSpec, LocalSpec, ModelSpec, PartitionSpec, RunMode,
    RunSpec, TopologySpec, UpdateValidationSpec,
};
use std::str::FromStr;

/// The run and data set of a demo.
#[derive(Debug)]
pub(super) struct DemoPlan {
    /// The run specification.
    pub(super) spec: RunSpec,
    /// The data set's name and source.
    pub(super) data: (String, DataSource),
    /// A one-line summary of the loaded table or text.
    pub(super) read: Option<String>,
}

/// The parsed value of `--partition`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PartitionArg(PartitionSpec);

impl FromStr for PartitionArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "`{text}`: expected iid, natural, dirichlet:0.3, pathological:2 or size:1 (or other numbers)"
            )
        };
        let (kind, value) = text.split_once(':').unwrap_or((text, ""));
        let number = || value.parse::<f64>().map_err(|_| wrong());
        Ok(Self(match (kind, value) {
            ("iid", "") => PartitionSpec::Iid {},
            ("natural", "") => PartitionSpec::Natural {},
            ("dirichlet", _) => PartitionSpec::Dirichlet { alpha: number()?, replacement: false },
            ("pathological", _) => {
                PartitionSpec::Pathological { classes: value.parse().map_err(|_| wrong())? }
            }
            ("size", _) => PartitionSpec::Size { exponent: number()? },
            _ => return Err(wrong()),
        }))
    }
}

/// Hyper-parameters that train well on a kind of data.
pub(crate) struct DemoDefaults {
    pub(crate) model: ModelSpec,
    pub(crate) rounds: u64,
    partition: PartitionSpec,
    augment: bool,
    pub(crate) local: LocalSpec,
}

/// Returns defaults that were tuned on the data sets that `--data` recognises. They are small enough for two
/// cores.
pub(crate) fn defaults(info: &DataInfo, source: &DataSource) -> DemoDefaults {
    let skewed = PartitionSpec::Dirichlet { alpha: 0.5, replacement: false };
    let local = LocalSpec { batch: 32, lr: 0.05, ..LocalSpec::default() };
    match info {
        DataInfo::Images { channels: 1, .. } => DemoDefaults {
            model: ModelSpec::Lenet {},
            rounds: 10,
            partition: skewed,
            augment: false,
            // Real data sets have more examples, and so more steps, than the synthetic digits.
            local: if matches!(source, DataSource::Digits { .. }) {
                local
            } else {
                LocalSpec { lr: 0.1, ..local }
            },
        },
        DataInfo::Images { .. } => DemoDefaults {
            model: ModelSpec::Cnn {},
            rounds: 20,
            partition: skewed,
            augment: true,
            // An epoch of 50,000 colour images would take minutes.
            local: LocalSpec { steps: Some(50), batch: 50, clip: Some(10.0), weight_decay: 5e-4, ..local },
        },
        DataInfo::Features { .. } | DataInfo::Quantity { .. } => DemoDefaults {
            model: ModelSpec::Mlp { hidden: vec![64] },
            rounds: 10,
            // With a skewed partition of unbalanced classes, the model often predicts only the largest one.
            partition: PartitionSpec::Iid {},
            augment: false,
            local,
        },
        DataInfo::Text { .. } => DemoDefaults {
            model: ModelSpec::CharLstm { embedding: 8, hidden: 128, layers: 1 },
            rounds: 10,
            partition: match source {
                DataSource::Text { key: TextKey::None, .. } => PartitionSpec::Iid {},
                _ => PartitionSpec::Natural {},
            },
            augment: false,
            // Speakers' data sizes differ by orders of magnitude. A fixed step count keeps rounds short.
            local: LocalSpec { steps: Some(40), lr: 4.0, clip: Some(5.0), ..local },
        },
    }
}

/// Detects the data format and builds the run specification.
pub(super) fn plan(args: &DemoArgs) -> Result<DemoPlan, CommandError> {
    let (name, source) = if let Some(path) = &args.data {
        let path = path.canonicalize().map_err(|error| {
            CommandError::new(FailureCode::NotFound, format!("--data {}: {error}", path.display()))
        })?;
        let (name, source) =
            data::detect(&path).map_err(|error| CommandError::usage(format!("--data: {error}")))?;
        (name, source.with_keys(&args.reading.keys()?))
    } else {
        let train = args.examples as usize;
        let test = (train / 5).clamp(10, 2_000);
        ("digits".to_owned(), DataSource::Digits { train, test, seed: args.seed })
    };
    let data = (run_name(&name), source);
    let unreadable = |error: data::DataError| CommandError::usage(format!("data: {error}"));
    let mut read = None;
    let mut table_rows = None;
    let (info, schema) = if let DataSource::Table(_) | DataSource::Text { .. } = &data.1 {
        let run = DataSpec { sequence: SEQUENCE, ..DataSpec::default() };
        let TrainTestSplit { train, .. } = data.1.load_both(&run).map_err(unreadable)?;
        read = Some(data::notes::format_notes(train.notes()));
        table_rows = matches!(data.1, DataSource::Table(_)).then_some(train.len());
        (train.info().clone(), train.schema().cloned())
    } else {
        (data.1.info(SEQUENCE).map_err(unreadable)?, None)
    };
    let mut spec = spec(args, &data.0, &data.1, &info)?;
    if let Some(tuned) = table_rows.and_then(|rows| tune_for_table(&spec, args, rows)) {
        spec = tuned;
    }
    spec.data.schema = schema;
    Ok(DemoPlan { spec, data, read })
}

/// Adds local epochs until a worker takes about 100 steps per round, because one epoch of a small table is too short
/// to converge. Weight decay limits the overfitting that this invites. Returns `None` if `--epochs` is given or the
/// algorithm does not allow these settings.
fn tune_for_table(spec: &RunSpec, args: &DemoArgs, rows: usize) -> Option<RunSpec> {
    const STEPS: usize = 100;
    let steps_per_epoch = rows.div_ceil(usize::from(args.workers)).div_ceil(spec.local.batch.max(1)).max(1);
    let local = LocalSpec {
        epochs: STEPS.div_ceil(steps_per_epoch) as u32,
        weight_decay: 1e-3,
        ..spec.local.clone()
    };
    Some(RunSpec { local, ..spec.clone() }).filter(|tuned| args.epochs.is_none() && tuned.check().is_ok())
}

/// Characters in a training sequence (McMahan et al. 2017).
const SEQUENCE: usize = 80;

fn spec(
    args: &DemoArgs,
    dataset: &str,
    source: &DataSource,
    info: &DataInfo,
) -> Result<RunSpec, CommandError> {
    let DemoDefaults { model, rounds, partition, augment, local } = defaults(info, source);
    let partition = if let DataSource::Leaf { .. } = source { PartitionSpec::Natural {} } else { partition };
    let partition = match (args.alpha, &args.partition) {
        (Some(alpha), _) => PartitionSpec::Dirichlet { alpha, replacement: false },
        (None, Some(PartitionArg(given))) => given.clone(),
        (None, None) => partition,
    };
    let workers = usize::from(args.workers);
    let peers = args.mode == ModeArg::Decentralised;
    let kind = args.algorithm.clone().unwrap_or_else(|| if peers { "sgp" } else { "fedavg" }.to_owned());
    let spec = RunSpec {
        analysis: None,
        analyses: None,
        project: None,
        description: String::new(),
        purpose: String::new(),
        share_result: None,
        start_from: None,
        tags: Vec::new(),
        name: format!("demo-{dataset}"),
        mode: if peers { RunMode::Decentralised } else { RunMode::Federated },
        rounds: args.rounds.unwrap_or(rounds),
        seed: args.seed,
        model: args.model.as_deref().map_or(Ok(model), parse_model_kind)?,
        data: DataSpec {
            name: dataset.to_owned(),
            partition: Some(partition),
            augment,
            sequence: SEQUENCE,
            ..DataSpec::default()
        },
        asynchronous: None,
        stragglers: None,
        topology: peers.then(|| topology(args, &kind)),
        algorithm: AlgorithmSpec { kind, ..AlgorithmSpec::default() },
        local: LocalSpec {
            epochs: args.epochs.unwrap_or(local.epochs),
            steps: local.steps.filter(|_| args.epochs.is_none()),
            batch: args.batch.unwrap_or(local.batch),
            lr: args.lr.unwrap_or(local.lr),
            ..local
        },
        // All workers take part, but one with an empty shard must not block the others.
        cohort: CohortSpec {
            min_workers: workers,
            min_updates: workers.div_ceil(2),
            ..CohortSpec::default()
        },
        evaluation: EvaluationSpec::default(),
        average: None,
        history: None,
        secure: None,
        vetting: UpdateValidationSpec::default(),
        personal: None,
        compression: None,
        download: None,
        combiner: None,
        attack: None,
        privacy: None,
        prefer_secure: false,
    };
    let spec = spec.check().and_then(|()| spec.with_new_defaults());
    spec.map_err(|error| CommandError::usage(format!("this demo cannot work: {error}")))
}

/// Returns the topology given by `--topology`, or a default that suits the algorithm.
fn topology(args: &DemoArgs, algorithm: &str) -> TopologySpec {
    let symmetric = gossip::rules::RULES
        .iter()
        .any(|row| row.name == algorithm && row.mode == gossip::report::MixingMode::Symmetric);
    let kind = match &args.topology {
        Some(given) => given.as_str(),
        None if algorithm == "adpsgd" => "random-pair",
        // These algorithms need the same neighbours in every round.
        None if ["choco-sgd", "qdfedavgm"].contains(&algorithm) => "ring",
        None if algorithm == "relaysgd" => "path",
        None if symmetric => "base-graph",
        None if args.workers.is_power_of_two() => "one-peer-exponential",
        None => "static-exponential",
    };
    TopologySpec::new(kind, usize::from(args.workers))
}

/// Returns the model of the given kind with its default settings.
fn parse_model_kind(kind: &str) -> Result<ModelSpec, CommandError> {
    serde_json::from_value(serde_json::json!({ "kind": kind })).map_err(|error| {
        CommandError::usage(format!("--model: {}", spec::nearest::explain(&error.to_string())))
    })
}

/// Sanitises a data set name for use in a run file.
fn run_name(name: &str) -> String {
    let clean: String = name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || c == '-' || c == '_' { c } else { '-' })
        .take(32)
        .collect();
    if clean.is_empty() { "data".to_owned() } else { clean }
}

impl DemoPlan {
    /// Serialises the run file.
    pub(super) fn to_toml(&self) -> Result<String, CommandError> {
        toml::to_string(&self.spec.with_explicit_lr())
            .map_err(|error| CommandError::internal(format!("cannot write the run file: {error}")))
    }

    /// Returns the model kind as written in run files.
    pub(super) fn model_kind(&self) -> String {
        tag(&self.spec.model)
    }

    /// Returns a short description of the demo, printed before it starts.
    pub(super) fn describe(&self, count: u16, sites: &str) -> String {
        let RunSpec { rounds, seed, algorithm, data, .. } = &self.spec;
        let partition = match &data.partition {
            Some(PartitionSpec::Dirichlet { alpha, .. }) => format!("dirichlet {alpha}"),
            Some(other) => tag(other),
            None => "whole".into(),
        };
        let data = &data.name;
        let model = self.model_kind();
        let algorithm = &algorithm.kind;
        let read = self.read.as_ref().map_or_default(|read| format!("{read}\n"));
        format!(
            "{read}{count} {sites} share {data} ({partition}); {model}, {algorithm}, {rounds} rounds, seed {seed}"
        )
    }
}

fn tag(value: &impl serde::Serialize) -> String {
    let value = serde_json::to_value(value).unwrap_or_default();
    value["kind"].as_str().unwrap_or("unknown").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use data::formats::idx::IdxSource;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: DemoArgs,
    }

    fn args(line: &str) -> DemoArgs {
        Line::parse_from(std::iter::once("demo").chain(line.split_whitespace())).args
    }

    fn text_source(key: TextKey) -> DataSource {
        DataSource::Text { path: "plays.txt".into(), key, encoding: None }
    }

    #[test]
    fn defaults_are_runs_that_a_coordinator_accepts() {
        let digits = DataSource::default();
        let files = || DataSource::Idx(IdxSource { path: "files".into(), ..IdxSource::default() });
        let text = || DataInfo::Text { vocabulary: 65, sequence: 80 };
        let images = |channels, side| DataInfo::Images { channels, height: side, width: side, classes: 10 };
        let cases = [
            (images(1, 28), digits, "lenet", "dirichlet", 0.05),
            (images(1, 28), files(), "lenet", "dirichlet", 0.1),
            (images(3, 32), files(), "cnn", "dirichlet", 0.05),
            (DataInfo::Features { dimension: 4, classes: 3 }, files(), "mlp", "iid", 0.05),
            (text(), text_source(TextKey::Speaker), "char-lstm", "natural", 4.0),
            (text(), text_source(TextKey::None), "char-lstm", "iid", 4.0),
        ];
        for (info, source, model, partition, lr) in cases {
            let data = ("some-data".to_owned(), source);
            let planned =
                DemoPlan { spec: spec(&args(""), &data.0, &data.1, &info).unwrap(), data, read: None };
            assert_eq!(planned.spec.local.lr, lr);
            assert_eq!(planned.model_kind(), model);
            assert_eq!(planned.spec.data.partition.as_ref().map(tag).as_deref(), Some(partition));
            let read = RunSpec::from_toml(&planned.to_toml().unwrap()).unwrap();
            assert_eq!(read, planned.spec);
        }
    }

    #[test]
    fn a_small_table_gets_more_epochs_unless_they_are_given() {
        let info = DataInfo::Features { dimension: 4, classes: 2 };
        let epochs = |line: &str, rows: usize| {
            let spec = spec(&args(line), "ward", &DataSource::default(), &info).unwrap();
            tune_for_table(&spec, &args(line), rows).map(|tuned| tuned.local.epochs)
        };
        assert_eq!(
            [epochs("", 1_280), epochs("", 50_000), epochs("--epochs 2", 1_280)],
            [Some(10), Some(1), None]
        );
    }

    #[test]
    fn flags_win_over_defaults() {
        let line = "--workers 3 --rounds 2 --alpha 0.1 --model mlp --algorithm scaffold --lr 0.2 --epochs 4 --seed 9";
        let planned = plan(&args(&format!("{line} --examples 100"))).unwrap();
        let spec = &planned.spec;
        assert_eq!((spec.rounds, spec.seed, spec.local.epochs, spec.local.lr), (2, 9, 4, 0.2));
        assert_eq!(spec.cohort.min_workers, 3);
        assert_eq!(planned.data.1, DataSource::Digits { train: 100, test: 20, seed: 9 });
        assert_eq!(
            planned.describe(3, "workers"),
            "3 workers share digits (dirichlet 0.1); mlp, scaffold, 2 rounds, seed 9"
        );
    }

    #[test]
    fn mistakes_name_the_flag() {
        for (line, want) in [
            ("--model lenett", "did you mean `lenet`"),
            ("--algorithm scafold", "did you mean `scaffold`"),
            ("--alpha 0", "data.partition.alpha"),
            ("--mode decentralised --algorithm scaffold", "keeps state for each site"),
            ("--mode decentralised --topology rng", "did you mean `ring`"),
            ("--mode decentralised --algorithm dfedavg --topology directed-ring", "not symmetric"),
            ("--data no/such/folder", "no/such/folder"),
        ] {
            let error = plan(&args(line)).unwrap_err().message;
            assert!(error.contains(want), "{line}: {error}");
        }
    }

    #[test]
    fn partitions_are_parsed_by_name() {
        for (text, kind) in [("iid", "iid"), ("size:1.5", "size"), ("pathological:2", "pathological")] {
            assert_eq!(tag(&text.parse::<PartitionArg>().unwrap().0), kind);
        }
        for wrong in ["dirichlet", "dirichlet:x", "iid:3", "pathological:-1", ""] {
            assert!(wrong.parse::<PartitionArg>().is_err(), "{wrong}");
        }
        assert_eq!(run_name("tiny Shakespeare.v2"), "tiny-Shakespeare-v2");
    }
}
