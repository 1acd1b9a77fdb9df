//! `starling algorithm list`: prints the table of algorithms, which also appears in
//! `docs/reference/algorithms.md`.
//!
//! The table is derived, not declared. Costs are measured by running one client round on a model with two
//! weights. Incompatibilities are found by validating run files.

use crate::{table, terminal::output};
use algorithms::{
    Algorithm, MODEL, Params, Rule, Vectors, initial_server_state,
    local::{LocalSteps, StepSettings},
    rules::RULES,
};
use causes::CommandError;
use serde::Serialize;
use spec::RunSpec;
use std::{convert::Infallible, sync::Arc};

/// Size of the probe model. A vector of any other length counts as scalars.
const WEIGHTS: usize = 2;
const HEADING: [&str; 7] = [
    "kind",
    "keys and defaults",
    "download, upload",
    "gradients",
    "client state",
    "incompatible with",
    "paper",
];
const COLUMNS: &str = "`d` is the number of model parameters. Download (at most) and upload are per worker and\n\
                       round. Gradients are counted per local step. Client state is stored by a worker between\n\
                       rounds, and losing essential state biases the run permanently. A different `base` algorithm\n\
                       brings its own keys, costs and incompatibilities.";

/// A run feature that some algorithms do not support.
struct RunFeature {
    /// The feature's name in the table.
    label: &'static str,
    /// The feature's name in JSON output.
    name: &'static str,
    meaning: &'static str,
    /// Run file lines that enable the feature, appended after `[local]`.
    lines: &'static str,
    /// JSON name of the parent feature. An algorithm that does not support the parent does not support this
    /// feature either.
    within: Option<&'static str>,
}

/// The one feature that workers choose, rather than the run file.
const OWN_LOOP: &str = "own_loop";

#[rustfmt::skip]
const FEATURES: [RunFeature; 13] = [
    RunFeature { label: "async", name: "fedbuff", meaning: "any `[async]` section", within: None,
        lines: "[async]\nkind='fedbuff'" },
    RunFeature { label: "FedAsync", name: "fedasync", meaning: "`[async]` of kind `fedasync`", within: Some("fedbuff"),
        lines: "[async]\nkind='fedasync'" },
    RunFeature { label: "robust aggregation", name: "robust", meaning: "a robust `[combiner]`, such as `median`", within: None,
        lines: "[combiner]\nkind='median'" },
    RunFeature { label: "update-level DP", name: "central_noise", meaning: "`[privacy]` with noise on whole updates", within: None,
        lines: "[cohort]\npopulation=9\n[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='everyone'}" },
    RunFeature { label: "local DP", name: "local_noise", meaning: "`[privacy]` with `local_gaussian`", within: Some("central_noise"),
        lines: "[privacy]\nunit='client'\nadjacency='replace_one'\nmechanism='local_gaussian'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='everyone'}" },
    RunFeature { label: "DP-SGD", name: "dp_sgd", meaning: "`[privacy]` with `dp_sgd`", within: None,
        lines: "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}" },
    RunFeature { label: "secure aggregation", name: "secure", meaning: "`[secure]`", within: None,
        lines: "[cohort]\nmin_updates=3\n[secure]" },
    RunFeature { label: "compression", name: "compression", meaning: "`[compression]`", within: None,
        lines: "[compression]\nkind='int8'" },
    RunFeature { label: "local momentum", name: "momentum", meaning: "a `local.optimizer` of SGD with momentum", within: None,
        lines: "optimizer={kind='sgd',momentum=0.9}" },
    RunFeature { label: "Adam", name: "adam", meaning: "Adam and AdamW, and momentum in private runs", within: None,
        lines: "optimizer={kind='adam'}" },
    RunFeature { label: "personal layers", name: "personal", meaning: "`[personalisation]`", within: None,
        lines: "[personal]\ntensors=['*.bias']" },
    RunFeature { label: "partial participation", name: "partial_cohorts", meaning: "cohorts that contain only some of the workers", within: None,
        lines: "[cohort]\nfraction=0.5" },
    RunFeature { label: "custom loops", name: OWN_LOOP, meaning: "a user-defined training loop (Lightning and Hugging Face trainers also support FedProx and SCAFFOLD)", within: None,
        lines: "" },
];

impl RunFeature {
    /// Returns true if a run that combines this feature with the algorithm is rejected.
    fn refuses(&self, kind: &str) -> bool {
        let run = "name='r'\nrounds=5\nmodel={kind='linear'}\ndata={name='d'}";
        let text = format!("{run}\nalgorithm={{kind='{kind}'}}\n[local]\nsteps=3\n{}\n", self.lines);
        let Ok(spec) = RunSpec::from_toml(&text) else { return true };
        self.name == OWN_LOOP && spec.check_custom_loop().is_err()
    }
}

/// An amount of data, as a number of model-sized vectors plus a number of scalars.
#[derive(Debug, Clone, Copy, Serialize)]
struct DataVolume {
    models: usize,
    numbers: usize,
}

impl DataVolume {
    fn from_lengths(lengths: impl Iterator<Item = usize>) -> Self {
        let (models, numbers): (Vec<usize>, Vec<usize>) = lengths.partition(|length| *length == WEIGHTS);
        Self { models: models.len(), numbers: numbers.into_iter().sum() }
    }
}

impl std::fmt::Display for DataVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.models {
            0 => f.write_str("–")?,
            1 => f.write_str("d")?,
            models => write!(f, "{models}d")?,
        }
        if self.numbers > 0 { write!(f, " + {}", self.numbers) } else { Ok(()) }
    }
}

/// The costs of one round for one client.
#[derive(Debug, Serialize)]
struct RoundCosts {
    /// The most that a worker downloads.
    down: DataVolume,
    up: DataVolume,
    /// Gradient evaluations per local step, including those for a personalised model.
    gradients: u64,
    /// Whether the algorithm computes the loss on all examples before the first step.
    start_loss: bool,
    kept: DataVolume,
    /// Whether the server relies on the client state being kept.
    must_be_kept: bool,
}

impl RoundCosts {
    fn measure(algorithm: &dyn Algorithm) -> Self {
        let server = initial_server_state(algorithm, Arc::new(vec![1.0; WEIGHTS]));
        let state = Vectors::new();
        let plan = algorithm.plan(&server, &state);
        let size = StepSettings { lr: 0.1, weight_decay: 0.0, clip: None, compat: false };
        let mut steps = LocalSteps::new(&server[MODEL], &plan, size);
        let Ok(()) = steps.step(|weights, gradient| {
            gradient.copy_from_slice(weights);
            Ok::<_, Infallible>(())
        });
        let mut run = steps.finish();
        run.start_loss = plan.start_loss.then_some(1.0);
        let recalled = algorithm.recalled().iter().map(|(name, _)| name);
        let received = algorithm.down().iter().chain(recalled).chain([&MODEL]);
        let personal = algorithm.personal(&server, &state).map_or(0, |own| own.plan.probe.passes());
        Self {
            down: DataVolume::from_lengths(received.map(|name| server[*name].len())),
            up: DataVolume::from_lengths(algorithm.upload(WEIGHTS).into_iter().map(|(_, length)| length)),
            gradients: plan.probe.passes() + personal,
            start_loss: plan.start_loss,
            kept: DataVolume::from_lengths(
                algorithm.finish(run, &server, &state).next.values().map(|kept| kept.len()),
            ),
            must_be_kept: !(algorithm.mirrored().is_empty() && algorithm.recalled().is_empty()),
        }
    }
}

/// The properties of one algorithm with its default settings.
#[derive(Debug, Serialize)]
struct AlgorithmRow {
    kind: &'static str,
    keys: Params,
    #[serde(flatten)]
    costs: RoundCosts,
    /// The JSON names of the features that the algorithm does not support.
    not_with: Vec<&'static str>,
    citation: &'static str,
}

impl AlgorithmRow {
    fn new(rule: &Rule) -> Result<Self, CommandError> {
        let algorithm = (rule.make)(&Params::new()).map_err(CommandError::internal)?;
        let refusing = FEATURES.iter().filter(|feature| feature.refuses(rule.name));
        Ok(Self {
            kind: rule.name,
            keys: (rule.defaults)(),
            costs: RoundCosts::measure(algorithm.as_ref()),
            not_with: refusing.map(|feature| feature.name).collect(),
            citation: rule.citation,
        })
    }

    /// Returns the row's cells in the order of [`HEADING`]. `quote` surrounds run file syntax.
    fn cells(&self, quote: &str) -> Vec<String> {
        let RoundCosts { down, up, gradients, start_loss, kept, must_be_kept } = self.costs;
        let keys = self.keys.iter().map(|(key, value)| match value {
            serde_json::Value::Null => format!("{quote}{key}{quote}"),
            value => format!("{quote}{key} = {value}{quote}"),
        });
        vec![
            format!("{quote}{}{quote}", self.kind),
            keys.collect::<Vec<_>>().join(", "),
            format!("{down}, {up}"),
            format!("{gradients}{}", if start_loss { " + a loss pass" } else { "" }),
            format!("{kept}{}", if must_be_kept { " (essential)" } else { "" }),
            self.incompatibilities(),
            self.citation.to_owned(),
        ]
    }

    fn incompatibilities(&self) -> String {
        let refusing = || FEATURES.iter().filter(|feature| self.not_with.contains(&feature.name));
        let shown = refusing().filter(|feature| !refusing().any(|wider| feature.within == Some(wider.name)));
        let labels: Vec<&str> = shown.map(|feature| feature.label).collect();
        if labels.is_empty() { "–".to_owned() } else { labels.join(", ") }
    }

    fn markdown(&self) -> String {
        let mut cells = self.cells("`");
        // Allowed text match: a citation.
        if let Some((source, id)) = self.citation.split_once(", arXiv:") {
            cells[HEADING.len() - 1] = format!("[{source}](https://arxiv.org/abs/{id})");
        }
        format!("| {} |", cells.join(" | "))
    }
}

/// Lists the algorithms for federated runs, with their settings, costs and incompatibilities.
///
/// JSON fields (one object per algorithm): kind, keys, down, up, gradients, start_loss, kept, must_be_kept,
/// not_with, citation.
#[derive(Debug, clap::Args)]
pub(super) struct RuleListArgs {
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    /// Prints Markdown instead of text
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
}

pub(super) fn main(args: &RuleListArgs) -> Result<(), CommandError> {
    let rows: Vec<AlgorithmRow> = RULES.iter().map(AlgorithmRow::new).collect::<Result<_, _>>()?;
    if args.json {
        return rows.iter().try_for_each(|row| output::line(serde_json::json!(row)));
    }
    let table = if args.markdown {
        let rows: Vec<String> = rows.iter().map(AlgorithmRow::markdown).collect();
        format!("| {} |\n|{}\n{}", HEADING.join(" | "), "---|".repeat(HEADING.len()), rows.join("\n"))
    } else {
        table::table(&HEADING, &rows.iter().map(|row| row.cells("")).collect::<Vec<_>>())
    };
    let labels: Vec<String> =
        FEATURES.iter().map(|feature| format!("* {}: {}", feature.label, feature.meaning)).collect();
    output::line(format!("{table}\n\n{COLUMNS}\n\nThe incompatible features are:\n\n{}", labels.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ensures that a typo in a feature's run file lines is not mistaken for an incompatibility.
    #[test]
    fn fedavg_supports_every_feature() {
        for feature in &FEATURES {
            assert!(!feature.refuses("fedavg"), "{}", feature.name);
        }
    }

    #[test]
    fn refusing_a_feature_also_refuses_its_sub_features() {
        for rule in RULES {
            for feature in &FEATURES {
                let mut wider = FEATURES.iter().filter(|wider| feature.within == Some(wider.name));
                let holds = !wider.any(|wider| wider.refuses(rule.name)) || feature.refuses(rule.name);
                assert!(holds, "{} and {}", rule.name, feature.name);
            }
        }
    }
}
