//! `starling algorithm`: lists the built-in algorithms, and inspects, tests and allows custom algorithms written
//! in Python.

mod allow;
mod list;

use crate::{
    client::{OperatorConnection, RemoteArgs},
    inputs::run_file::read_spec,
    runtime::lifecycle,
    terminal::output,
};
use ::site::config::custom_algorithms::{digest, peer_digest};
use algorithms::custom::{self, AlgorithmProgram, PeerProgram};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use proto::digest::Digest;
use serde_json::json;
use simulation::experiments::custom_algorithm::{CustomAlgorithmLoader, rust, toy_problem};
use spec::RunSpec;
use std::path::{Path, PathBuf};

/// Lists built-in algorithms, and shows, checks or allows custom ones.
#[derive(Debug, clap::Args)]
pub(crate) struct RuleArgs {
    #[command(subcommand)]
    what: RuleCommand,
}

#[derive(Debug, Subcommand)]
enum RuleCommand {
    List(list::RuleListArgs),
    /// Shows a custom algorithm's formulas and the digest that site owners use to allow it.
    ///
    /// JSON fields: digest, program.
    Show {
        /// The algorithm as FILE.py:CLASS, or a run file that names it or contains its formulas
        #[arg(value_name = "RULE", required_unless_present = "run")]
        rule: Option<String>,
        /// Shows the algorithm of this submitted run instead
        #[arg(long, value_name = "RUN", conflicts_with = "rule")]
        run: Option<String>,
        #[command(flatten)]
        remote: RemoteArgs,
    },
    /// Tests a custom algorithm for 60 rounds on a small problem with four clients.
    ///
    /// JSON fields: start, end and fedavg (distances to the optimum), findings.
    Check {
        /// The algorithm, as FILE.py:CLASS
        rule: String,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Translates a custom algorithm into a Rust file for `crates/algorithms/src/rules`.
    Rust {
        /// The algorithm, as FILE.py:CLASS
        rule: String,
    },
    /// Allows a worker to run a custom algorithm from its next start.
    ///
    /// JSON fields: config, digest, changed (false if the algorithm was already allowed).
    Allow {
        /// Digest printed by `starling algorithm show`
        digest: Digest,
        /// Worker configuration file (TOML), in which `algorithms.custom` is updated
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

/// Runs the selected `starling algorithm` subcommand.
pub(crate) fn main(args: RuleArgs) -> Result<(), CommandError> {
    match args.what {
        RuleCommand::List(args) => list::main(&args),
        RuleCommand::Show { rule, run, remote } => {
            let written = match (rule, run) {
                (Some(rule), _) => CustomAlgorithmSource::read(&rule)?,
                (None, run) => {
                    let program =
                        lifecycle::runtime()?.block_on(program_of_run(&run.unwrap_or_default(), &remote))?;
                    CustomAlgorithmSource::Rule(Box::new(program))
                }
            };
            written.show(remote.json)
        }
        RuleCommand::Check { rule, json } => {
            let report = toy_problem::run(&read(&rule)?).map_err(CommandError::usage)?;
            if json { output::line(json!(report)) } else { output::line(report) }
        }
        RuleCommand::Rust { rule } => {
            output::line(rust::generate(&read(&rule)?).map_err(CommandError::usage)?.trim_end())
        }
        RuleCommand::Allow { digest, config, json } => {
            let print = |changed: bool, text: String| {
                if json {
                    output::line(json!({ "config": config, "digest": digest, "changed": changed }))
                } else {
                    output::line(text)
                }
            };
            let text = output::read_text(&config)?;
            let wrong = |error: String| CommandError::usage(format!("{}: {error}", config.display()));
            let Some(changed) = allow::allow(&text, digest).map_err(wrong)? else {
                return print(false, format!("{} allows it already", config.display()));
            };
            allow::replace(&config, &changed).map_err(|error| {
                CommandError::new(FailureCode::Create, format!("cannot write {}: {error}", config.display()))
            })?;
            print(true, format!("{} allows {digest}; start the worker again", config.display()))
        }
    }
}

/// A user-defined algorithm.
enum CustomAlgorithmSource {
    /// An algorithm for federated runs.
    Rule(Box<AlgorithmProgram>),
    /// An algorithm for decentralised runs.
    Peers(PeerProgram),
}

impl CustomAlgorithmSource {
    /// Loads the algorithm from a Python class or a run file.
    fn read(rule: &str) -> Result<Self, CommandError> {
        let wrong = |error: String| CommandError::usage(format!("{rule}: {error}"));
        if Path::new(rule).extension().is_some_and(|ending| ending == "toml") {
            let (_, spec) = read_spec(Path::new(rule))?;
            let program = spec.algorithm.program().map(Box::new).map(Self::Rule);
            let program = program.or_else(|| spec.algorithm.peer_program().map(Self::Peers));
            let kind = &spec.algorithm.kind;
            return program.ok_or_else(|| wrong(format!("it uses `{kind}`, which is a built-in algorithm")));
        }
        let value = CustomAlgorithmLoader::default().program(rule)?;
        if custom::is_for_peers(&value) {
            return PeerProgram::read(&value).map(Self::Peers).map_err(|error| wrong(error.to_string()));
        }
        AlgorithmProgram::read(&value).map(Box::new).map(Self::Rule).map_err(|error| wrong(error.to_string()))
    }

    fn show(&self, json: bool) -> Result<(), CommandError> {
        let (digest, program, text) = match self {
            Self::Rule(program) => (digest(program), json!(program), program.to_string()),
            Self::Peers(program) => (peer_digest(program), json!(program), program.to_string()),
        };
        if json {
            return output::line(json!({ "digest": digest, "program": program }));
        }
        output::line(format!("{text}digest {digest}"))
    }
}

/// Loads the formulas of a Python class that defines a federated algorithm.
pub(crate) fn read(rule: &str) -> Result<AlgorithmProgram, CommandError> {
    let value = CustomAlgorithmLoader::default().program(rule)?;
    let wrong = |error: String| CommandError::usage(format!("{rule}: {error}"));
    let program = AlgorithmProgram::read(&value).map_err(|error| wrong(error.to_string()))?;
    if program.has_external_step() {
        return Err(wrong("its server step is not a formula; test it with `starling simulate`".into()));
    }
    Ok(program)
}

async fn program_of_run(run: &str, remote: &RemoteArgs) -> Result<AlgorithmProgram, CommandError> {
    let detail = OperatorConnection::connect(&remote.target).await?.show(run).await?;
    let spec = RunSpec::from_json(&detail.spec).map_err(CommandError::internal)?;
    let kind = &spec.algorithm.kind;
    let program = spec.algorithm.program();
    program.ok_or_else(|| {
        CommandError::usage(format!(
            "{run} uses `{kind}`, which is built into every \
        worker"
        ))
    })
}
