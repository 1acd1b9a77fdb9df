//! `starling peer`: runs a peer of a decentralised run, or queries running peers.

pub(crate) mod client;
pub(crate) mod fleet;
mod observe;

use crate::{
    config::ConfigLayers,
    daemon::DaemonArgs,
    exit::{CommandError, FailureCode},
    lifecycle, missing_data, output, run,
    run_file::{locate, read_spec},
    systemd, table,
    worker::parent,
};
use ::worker::{Trainers, peer as node};
use clap::Subcommand;
use client::{PeerQueryClient, PeerTarget};
use proto::v1::PeerStatusReply;
use serde_json::{Value, json};
use spec::plan::{RunPlan, Target};
use std::path::PathBuf;
use tokio_util::sync::CancellationToken;

/// Runs a peer of a decentralised run, or queries running peers.
///
/// Without a subcommand, the peer runs until it receives SIGTERM or SIGINT. A restarted peer resumes from its
/// stored state. Flags override environment variables (`STARLING__KEY`, `STARLING__SECTION__KEY`), which
/// override the configuration file.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct PeerArgs {
    #[command(subcommand)]
    ask: Option<PeerCommand>,
    #[command(flatten)]
    serve: PeerDaemonArgs,
}

#[derive(Debug, clap::Args)]
struct PeerDaemonArgs {
    /// Run file (TOML)
    #[arg(long, value_name = "FILE")]
    run: Option<PathBuf>,
    /// Address to listen on; port 0 selects a free port
    #[arg(long, value_name = "ADDR")]
    listen: Option<std::net::SocketAddr>,
    /// Initial model weights (safetensors); must be identical on all peers
    #[arg(long, value_name = "FILE")]
    weights: Option<PathBuf>,
    /// Name of the model that the parent process trains [default: any model]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Exits when all peers have finished all rounds
    #[arg(long)]
    until_done: bool,
    /// Writes the peer's last model to this file when it exits through --until-done
    #[arg(long, value_name = "FILE")]
    final_model: Option<PathBuf>,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Subcommand)]
enum PeerCommand {
    /// Shows a peer's round, members, push-sum mass and consensus distance.
    ///
    /// JSON fields: name, run, phase, round, rounds, epoch, incarnation, members, w, holding, account,
    /// balanced, metrics, topology.
    Status {
        #[command(flatten)]
        who: PeerTarget,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Monitors all peers of a run until they finish, without taking part.
    ///
    /// Shows each peer's state, round, mass, consensus distance and traffic.
    ///
    /// JSON fields (one object per poll): run, time_ms, ignored, peers. Each peer has name, address,
    /// incarnation, state, suspected_by, last_heard_s, trouble, phase, round, rounds, epoch, w, holding,
    /// account, balanced, consensus_distance, consensus_predicted, mass, mass_published, bytes_sent,
    /// bytes_received and epsilon.
    Observe(observe::ObserveArgs),
    /// Exports a peer's de-biased model z = x/w as safetensors.
    ///
    /// JSON fields: run, peer, round, digest, parameters, average, best, file.
    Export(PeerExportArgs),
    /// Exports the consensus model Σ x / Σ w of all reachable peers as safetensors.
    ///
    /// JSON fields: run, round, digest, parameters, average, best, untrained, file, peers, mass.
    Consensus(PeerExportArgs),
    /// Asks a peer to hand over its mass and leave the run permanently.
    ///
    /// JSON fields: peer, leaving.
    Leave {
        #[command(flatten)]
        who: PeerTarget,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, clap::Args)]
struct PeerExportArgs {
    #[command(flatten)]
    who: PeerTarget,
    /// Output file
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrites the output file if it exists
    #[arg(long)]
    force: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs a peer or the selected subcommand.
pub(crate) fn main(args: PeerArgs) -> Result<(), CommandError> {
    match args.ask {
        Some(ask) => lifecycle::runtime()?.block_on(run_subcommand(ask)),
        None => serve(&args.serve),
    }
}

/// Extracts and validates a peer's configuration.
pub(crate) fn configure(layers: &ConfigLayers) -> Result<node::Settings, CommandError> {
    let config: node::Settings = layers.extract()?;
    config.check().map_err(CommandError::usage)?;
    Ok(config)
}

fn serve(args: &PeerDaemonArgs) -> Result<(), CommandError> {
    let layers = args.daemon.layers()?.flag("run", args.run.as_ref()).flag("listen", args.listen);
    let layers = layers.flag("weights", args.weights.as_ref()).flag("final_model", args.final_model.as_ref());
    let layers = layers.flag("until_done", args.until_done.then_some(true));
    let config = configure(&layers)?;
    let (_, spec) = read_spec(&config.run)?;
    RunPlan::compile(spec.clone(), Target::Peer)
        .map_err(|error| locate(&config.run, CommandError::usage(error)))?;
    missing_data::warn(&config.datasets);
    let stop = CancellationToken::new();
    let parent = parent::find(args.model.as_ref(), &stop)?;
    let first = config.weights.as_deref().map(run::weights::read).transpose()?.map(|given| given.model);
    let trainers = Trainers::for_peer(&config, parent, first)
        .map_err(|error| CommandError::new(FailureCode::Unavailable, error.to_string()))?;
    lifecycle::runtime()?.block_on(async {
        let cannot = |error| {
            CommandError::new(
                FailureCode::Unavailable,
                format!("cannot listen on {}: {error}", config.listen),
            )
        };
        let listener = tokio::net::TcpListener::bind(config.listen).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        tracing::info!(name = %config.name, run = spec.name, %address, "starting");
        systemd::ready();
        let (stopping, file) = (stop.clone(), config.run.clone());
        let folder = config.state_dir.clone();
        let work =
            async { node::run_peer(config, spec, listener, Box::new(trainers), stopping).await.map(drop) };
        lifecycle::supervise(args.daemon.life, stop, Box::pin(work))
            .await
            .map_err(|error| crate::permissions::explain(locate(&file, error), &folder))
    })
}

async fn run_subcommand(ask: PeerCommand) -> Result<(), CommandError> {
    match ask {
        PeerCommand::Status { who, json } => {
            let status = PeerQueryClient::new(&who)?.status(&who.peer).await?;
            output::line(if json { status_json(&status).to_string() } else { status_text(&status) })
        }
        PeerCommand::Observe(args) => observe::main(&args).await,
        PeerCommand::Leave { who, json } => {
            PeerQueryClient::new(&who)?.leave(&who.peer).await?;
            if json {
                return output::line(json!({ "peer": who.peer, "leaving": true }));
            }
            output::line(format!("{} is leaving", who.peer))
        }
        PeerCommand::Export(PeerExportArgs { who, to, force, json }) => {
            output::refuse_existing(&to, force)?;
            let (header, model) = PeerQueryClient::new(&who)?.model(&who.peer).await?;
            let peer = header.name.clone();
            let exported = client::write(&header, &model, &to, force)?;
            if !json {
                return output::line(exported.text(&to));
            }
            let mut object = exported.json(&to);
            object["peer"] = peer.into();
            output::line(object)
        }
        PeerCommand::Consensus(PeerExportArgs { who, to, force, json }) => {
            output::refuse_existing(&to, force)?;
            let found = PeerQueryClient::new(&who)?.consensus(&who.peer).await?;
            let exported = client::write(&found.header, &found.model, &to, force)?;
            if json {
                let mut object = exported.json(&to);
                (object["peers"], object["mass"]) = (json!(found.peers), json!(found.mass));
                return output::line(object);
            }
            let text =
                format!("{}; mean of {}, mass {}", exported.text(&to), found.peers.join(", "), found.mass);
            output::line(text)
        }
    }
}

/// Converts a peer's status to its `--json` form.
pub(crate) fn status_json(status: &PeerStatusReply) -> Value {
    let parsed = |text: &str| serde_json::from_str::<Value>(text).unwrap_or(Value::Null);
    let members: Vec<Value> = status
        .members
        .iter()
        .map(|peer| {
            let incarnation = peer.member.map(|member| member.incarnation);
            json!({
                "name": peer.name, "address": peer.address, "incarnation": incarnation, "live": peer.live,
                "reachable": peer.reachable,
            })
        })
        .collect();
    json!({
        "name": status.name, "run": status.run, "phase": status.phase, "round": status.round,
        "rounds": status.rounds, "epoch": status.epoch, "incarnation": status.member.map(|member| member.incarnation),
        "members": members, "w": status.w, "holding": status.holding, "account": status.account,
        "balanced": status.balanced, "metrics": parsed(&status.metrics), "topology": parsed(&status.topology),
    })
}

fn status_text(status: &PeerStatusReply) -> String {
    let value = status_json(status);
    let metrics = &value["metrics"];
    let number =
        |key: &str| metrics[key].as_f64().map_or_else(|| "–".to_owned(), |value| format!("{value:.4e}"));
    let pairs = [
        ("peer", format!("{} of {}", status.name, status.run)),
        ("phase", status.phase.clone()),
        ("round", format!("{} of {}", status.round, status.rounds)),
        ("mass", format!("w {:.6}, holding {:.6}, account {:.6}", status.w, status.holding, status.account)),
        ("mass balance", if status.balanced { "correct" } else { "WRONG" }.to_owned()),
        (
            "consensus distance",
            format!("{} (predicted {})", number("consensus_distance"), number("consensus_predicted")),
        ),
    ];
    let rows: Vec<Vec<String>> = status
        .members
        .iter()
        .map(|peer| {
            let state = match (peer.live, peer.reachable) {
                (true, true) => "live",
                (true, false) => "unreachable",
                (false, _) => "gone",
            };
            vec![peer.name.clone(), state.to_owned(), peer.address.clone()]
        })
        .collect();
    format!("{}\n\n{}", table::pairs(&pairs), table::table(&["member", "state", "address"], &rows))
}
