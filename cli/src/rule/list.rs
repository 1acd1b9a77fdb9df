//! `starling rule list`: the table of algorithms, which `docs/reference/algorithms.md` repeats.
//!
//! No algorithm declares its row. Costs show in one client's round on a model of two weights, and what an algorithm does not
//! go with shows in the checks of run files.

use crate::{exit::Failure, output, table};
use algorithms::{
    Algorithm, MODEL, Params, Rule, Vectors, fresh_server,
    local::{LocalSteps, StepSize},
    rules::RULES,
};
use serde::Serialize;
use spec::RunSpec;
use std::{convert::Infallible, sync::Arc};

/// Weights of the model that is tried; a vector of another length is a single number.
const WEIGHTS: usize = 2;
const HEADING: [&str; 7] =
    ["kind", "keys and defaults", "down, up", "gradients", "kept", "not with", "paper"];
const COLUMNS: &str = "`d` is the number of parameters, and down is the most that a worker receives. Gradients are those\n\
                       of each local step. Kept is client state, which a worker stores between rounds; `!` marks state\n\
                       whose loss biases the run for good. Another `base` brings its own keys, costs and marks.";

/// Part of a run that some algorithms do not go with.
struct Feature {
    mark: char,
    /// Name in JSON.
    name: &'static str,
    meaning: &'static str,
    /// Lines of a run file that ask for it, below `[local]`.
    lines: &'static str,
    /// Mark of the feature whose refusal includes this one.
    within: Option<char>,
}

/// Feature that workers ask for, and no run file.
const OWN_LOOP: &str = "own_loop";

#[rustfmt::skip]
const FEATURES: [Feature; 13] = [
    Feature { mark: 'A', name: "fedbuff", meaning: "`[async]`", within: None, lines: "[async]\nkind='fedbuff'" },
    Feature { mark: 'a', name: "fedasync", meaning: "`[async]` of kind `fedasync`", within: Some('A'), lines: "[async]\nkind='fedasync'" },
    Feature { mark: 'R', name: "robust", meaning: "a robust `[combiner]`, such as `median`", within: None, lines: "[combiner]\nkind='median'" },
    Feature { mark: 'P', name: "central_noise", meaning: "`[privacy]` with noise on whole updates", within: None,
        lines: "[cohort]\npopulation=9\n[privacy]\nunit='client'\nadjacency='zero_out'\nmechanism='central_gaussian'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='everyone'}" },
    Feature { mark: 'N', name: "local_noise", meaning: "`[privacy]` with `local_gaussian`", within: Some('P'),
        lines: "[privacy]\nunit='client'\nadjacency='replace_one'\nmechanism='local_gaussian'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='everyone'}" },
    Feature { mark: 'D', name: "dp_sgd", meaning: "`[privacy]` with `dp_sgd`", within: None,
        lines: "[privacy]\nunit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\n\
                clip_norm=1.0\nepsilon=2.0\ndelta=1e-5\nsampling={kind='poisson',rate=0.1}" },
    Feature { mark: 'M', name: "secure", meaning: "`[secure]`", within: None, lines: "[cohort]\nmin_updates=3\n[secure]" },
    Feature { mark: 'C', name: "compression", meaning: "`[compression]`", within: None, lines: "[compression]\nkind='int8'" },
    Feature { mark: 'O', name: "momentum", meaning: "any `local.optimizer` but plain SGD", within: None,
        lines: "optimizer={kind='sgd',momentum=0.9}" },
    Feature { mark: 'o', name: "adam", meaning: "Adam and AdamW, and momentum in private runs", within: Some('O'),
        lines: "optimizer={kind='adam'}" },
    Feature { mark: 'S', name: "personal", meaning: "`[personal]`", within: None, lines: "[personal]\ntensors=['*.bias']" },
    Feature { mark: 'F', name: "partial_cohorts", meaning: "cohorts of a part of the workers", within: None,
        lines: "[cohort]\nfraction=0.5" },
    Feature { mark: 'L', name: OWN_LOOP, meaning: "a training loop of your own", within: None, lines: "" },
];

impl Feature {
    /// Tells whether a run with this feature and an algorithm is refused.
    fn refuses(&self, kind: &str) -> bool {
        let run = "name='r'\nrounds=5\nmodel={kind='linear'}\ndata={name='d'}";
        let text = format!("{run}\nalgorithm={{kind='{kind}'}}\n[local]\nsteps=3\n{}\n", self.lines);
        let Ok(spec) = RunSpec::from_toml(&text) else { return true };
        self.name == OWN_LOOP && spec.check_own_loop().is_err()
    }
}

/// Vectors of the model's length, and single numbers.
#[derive(Debug, Clone, Copy, Serialize)]
struct Volume {
    models: usize,
    numbers: usize,
}

impl Volume {
    fn of(lengths: impl Iterator<Item = usize>) -> Self {
        let (models, numbers): (Vec<usize>, Vec<usize>) = lengths.partition(|length| *length == WEIGHTS);
        Self { models: models.len(), numbers: numbers.into_iter().sum() }
    }
}

impl std::fmt::Display for Volume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.models {
            0 => f.write_str("–")?,
            1 => f.write_str("d")?,
            models => write!(f, "{models}d")?,
        }
        if self.numbers > 0 { write!(f, " + {}", self.numbers) } else { Ok(()) }
    }
}

/// Costs of a client's round.
#[derive(Debug, Serialize)]
struct Costs {
    /// Most that a worker receives.
    down: Volume,
    up: Volume,
    /// Gradients of a local step, with that of a personal model.
    gradients: u64,
    /// Marks an algorithm that measures the loss of all examples before the first step.
    start_loss: bool,
    kept: Volume,
    /// Marks client state that the server counts on.
    must_be_kept: bool,
}

impl Costs {
    fn of(algorithm: &dyn Algorithm) -> Self {
        let server = fresh_server(algorithm, Arc::new(vec![1.0; WEIGHTS]));
        let state = Vectors::new();
        let plan = algorithm.plan(&server, &state);
        let size = StepSize { lr: 0.1, weight_decay: 0.0, clip: None, compat: false };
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
            down: Volume::of(received.map(|name| server[*name].len())),
            up: Volume::of(algorithm.upload(WEIGHTS).into_iter().map(|(_, length)| length)),
            gradients: plan.probe.passes() + personal,
            start_loss: plan.start_loss,
            kept: Volume::of(algorithm.finish(run, &server, &state).next.values().map(|kept| kept.len())),
            must_be_kept: !(algorithm.mirrored().is_empty() && algorithm.recalled().is_empty()),
        }
    }
}

/// Facts of one algorithm with its default keys.
#[derive(Debug, Serialize)]
struct Row {
    kind: &'static str,
    keys: Params,
    #[serde(flatten)]
    costs: Costs,
    /// Names of the features that it does not go with.
    not_with: Vec<&'static str>,
    citation: &'static str,
}

impl Row {
    fn of(rule: &Rule) -> Result<Self, Failure> {
        let algorithm = (rule.make)(&Params::new()).map_err(Failure::internal)?;
        let refusing = FEATURES.iter().filter(|feature| feature.refuses(rule.name));
        Ok(Self {
            kind: rule.name,
            keys: (rule.defaults)(),
            costs: Costs::of(algorithm.as_ref()),
            not_with: refusing.map(|feature| feature.name).collect(),
            citation: rule.citation,
        })
    }

    /// Cells below [`HEADING`]; `quote` stands around what a run file says.
    fn cells(&self, quote: &str) -> Vec<String> {
        let Costs { down, up, gradients, start_loss, kept, must_be_kept } = self.costs;
        let keys = self.keys.iter().map(|(key, value)| match value {
            serde_json::Value::Null => format!("{quote}{key}{quote}"),
            value => format!("{quote}{key} = {value}{quote}"),
        });
        vec![
            format!("{quote}{}{quote}", self.kind),
            keys.collect::<Vec<_>>().join(", "),
            format!("{down}, {up}"),
            format!("{gradients}{}", if start_loss { " and a pass for the loss" } else { "" }),
            format!("{kept}{}", if must_be_kept { " !" } else { "" }),
            self.marks(),
            self.citation.to_owned(),
        ]
    }

    fn marks(&self) -> String {
        let refusing = || FEATURES.iter().filter(|feature| self.not_with.contains(&feature.name));
        let shown = refusing().filter(|feature| !refusing().any(|wider| feature.within == Some(wider.mark)));
        let marks: Vec<String> = shown.map(|feature| feature.mark.to_string()).collect();
        if marks.is_empty() { "–".to_owned() } else { marks.join(" ") }
    }

    fn markdown(&self) -> String {
        let mut cells = self.cells("`");
        if let Some((source, id)) = self.citation.split_once(", arXiv:") {
            cells[HEADING.len() - 1] = format!("[{source}](https://arxiv.org/abs/{id})");
        }
        format!("| {} |", cells.join(" | "))
    }
}

/// Lists the algorithms of runs with a coordinator: keys, traffic, state, and what they do not go with; JSON: an object
/// a line with kind, keys, down, up, gradients, start_loss, kept, must_be_kept, not_with, citation
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    /// Prints Markdown instead of text
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
}

pub(super) fn main(args: &Args) -> Result<(), Failure> {
    let rows: Vec<Row> = RULES.iter().map(Row::of).collect::<Result<_, _>>()?;
    if args.json {
        return rows.iter().try_for_each(|row| output::line(serde_json::json!(row)));
    }
    let table = if args.markdown {
        let rows: Vec<String> = rows.iter().map(Row::markdown).collect();
        format!("| {} |\n|{}\n{}", HEADING.join(" | "), "---|".repeat(HEADING.len()), rows.join("\n"))
    } else {
        table::table(&HEADING, &rows.iter().map(|row| row.cells("")).collect::<Vec<_>>())
    };
    let marks: Vec<String> =
        FEATURES.iter().map(|feature| format!("* {}: {}", feature.mark, feature.meaning)).collect();
    output::line(format!("{table}\n\n{COLUMNS}\n\nNot with:\n\n{}", marks.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keeps a mistake in a feature's lines from passing for a refusal.
    #[test]
    fn fedavg_goes_with_everything() {
        for feature in &FEATURES {
            assert!(!feature.refuses("fedavg"), "{}", feature.name);
        }
    }

    #[test]
    fn a_refusal_includes_those_within_it() {
        for rule in RULES {
            for feature in &FEATURES {
                let mut wider = FEATURES.iter().filter(|wider| feature.within == Some(wider.mark));
                let holds = !wider.any(|wider| wider.refuses(rule.name)) || feature.refuses(rule.name);
                assert!(holds, "{} and {}", rule.name, feature.name);
            }
        }
    }
}
