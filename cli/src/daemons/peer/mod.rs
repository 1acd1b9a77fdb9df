//! `starling peer`: runs a peer of a decentralised run, or queries running peers.

pub(crate) mod client;
pub(crate) mod fleet;
mod init;
mod observe;
pub(crate) mod status;

use crate::{
    inputs::{
        missing_data,
        run_file::{invalid, locate, read_with_defaults},
    },
    models::pretrained::BaseModelArgs,
    run,
    runtime::{config::ConfigLayers, daemon::DaemonArgs, lifecycle, parent},
    terminal::output,
};
use ::peer as node;
use ::site::Trainers;
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use client::PeerAccess;
use proto::v1::ModelRequest;
use serde_json::json;
use spec::plan::{RunPlan, Target};
use status::{status_json, status_text};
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
    /// Exits when the members have the final model
    #[arg(long)]
    until_done: bool,
    /// Writes the final model to this file whenever a run finishes
    #[arg(long, value_name = "FILE")]
    final_model: Option<PathBuf>,
    /// Makes the final model readable at this new path, as a link if `final_model` is set; the Python package uses it
    #[arg(long, value_name = "FILE")]
    final_model_link: Option<PathBuf>,
    #[command(flatten)]
    daemon: DaemonArgs,
}

#[derive(Debug, Subcommand)]
enum PeerCommand {
    /// Creates this site's private key and peer.toml, and appends its public entry to the shared file.
    ///
    /// No certificate authority is needed, because the shared file pins each member's certificate.
    ///
    /// JSON fields: name, identity, members, entry, fingerprint, until.
    Init(Box<init::InitArgs>),
    /// Creates a pinned key for an observer, an operator or a peer's renewal, and appends its public entry.
    ///
    /// JSON fields: name, identity, members, entry, fingerprint, until.
    Key(init::KeyArgs),
    /// Proposes a further run to the other members, and approves it at this site.
    ///
    /// The run starts when the current one is over and `topology.nodes` owners have approved it. With
    /// `evaluation.only`, it evaluates the model of --from at every site without training it.
    ///
    /// JSON fields: run.
    Propose(ProposeArgs),
    /// Shows a peer's round, loss, accuracy, members and result, and what blocks its progress.
    ///
    /// JSON fields: name, run, phase, round, rounds, epoch, incarnation, members, w, holding, account,
    /// balanced, metrics, topology, run_id, blockers, warnings, result (digest, mass, members, missing, older, outliers
    /// and pooled; null until the run has a final model).
    #[allow(clippy::doc_markdown, reason = "the doc comments are help text")]
    Status {
        #[command(flatten)]
        who: PeerAccess,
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
    /// bytes_received, epsilon, train_loss, eval_loss, eval_accuracy, blockers and warnings.
    Observe(observe::ObserveArgs),
    /// Exports a peer's de-biased model z = x/w as safetensors or ONNX.
    ///
    /// JSON fields: run, peer, round, digest, parameters, average, best, file.
    Export(PeerExportArgs),
    /// Exports the final model, or during a run the mean Σ x / Σ w of all reachable peers, as safetensors or ONNX.
    ///
    /// JSON fields: run, round, digest, parameters, average, best, untrained, file, peers, mass, missing, final.
    Consensus(PeerExportArgs),
    /// Asks a peer to hand over its mass and leave the run, until it is started again.
    ///
    /// JSON fields: peer, leaving.
    Leave {
        #[command(flatten)]
        who: PeerAccess,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, clap::Args)]
struct PeerExportArgs {
    #[command(flatten)]
    who: PeerAccess,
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

#[derive(Debug, clap::Args)]
struct ProposeArgs {
    /// Run file (TOML)
    #[arg(value_name = "RUN.toml")]
    file: PathBuf,
    /// Configuration of this site's peer
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Starts from the final model and the schema of this finished run, given by its ID or name
    #[arg(long, value_name = "RUN")]
    from: Option<String>,
    /// Signs the run with this key, for sites that set `policy.submitters`
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,
    #[command(flatten)]
    terms: run::signature_terms::TermsArgs,
    /// Initial weights to sign; they are not sent, so each peer must start from them itself
    #[arg(long, value_name = "FILE", requires = "sign_weights")]
    weights: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Runs a peer or the selected subcommand.
pub(crate) fn main(mut args: PeerArgs) -> Result<(), CommandError> {
    match args.ask {
        Some(ask) => lifecycle::runtime()?.block_on(run_subcommand(ask)),
        None => args.serve.daemon.default_to("peer.toml").and_then(|()| serve(&args.serve)),
    }
}

/// Extracts and validates a peer's configuration.
pub(crate) fn configure(layers: &ConfigLayers) -> Result<node::Config, CommandError> {
    let config: node::Config = layers.extract()?;
    node::check_settings(&config).map_err(CommandError::usage)?;
    Ok(config)
}

/// Reads the configured run. One that this peer stored without today's defaults continues without them.
fn read_run(config: &node::Config) -> Result<spec::RunSpec, CommandError> {
    let (_, spec, defaults) = read_with_defaults(&config.run)?;
    let is_stored = |spec: &spec::RunSpec| node::is_stored(&config.state_dir, spec);
    if let Some(earlier) = defaults.earlier_runs().find(|earlier| is_stored(earlier) && !is_stored(&spec)) {
        return Ok(earlier.clone());
    }
    if !is_stored(&spec) {
        spec::private::check_real_delta(&spec).map_err(|error| invalid(&config.run, &error))?;
    }
    if let Some(note) = defaults.note() {
        output::note(note);
    }
    Ok(spec)
}

fn serve(args: &PeerDaemonArgs) -> Result<(), CommandError> {
    let layers = args.daemon.layers()?.flag("run", args.run.as_ref()).flag("listen", args.listen);
    let layers = layers.flag("weights", args.weights.as_ref()).flag("final_model", args.final_model.as_ref());
    let layers = layers.flag("until_done", args.until_done.then_some(true));
    let mut config = configure(&layers)?;
    super::worker::final_model_link::apply(args.final_model_link.as_deref(), &mut config.final_model)?;
    let spec = read_run(&config)?;
    RunPlan::compile(spec.clone(), Target::Peer).map_err(|error| invalid(&config.run, &error))?;
    missing_data::warn(&config.datasets);
    let state_dir = config.ledger_dir.clone().unwrap_or_else(|| config.state_dir.clone());
    let site = ::site::Config { state_dir, ..node::site_config(&config) };
    crate::runtime::worker_config::link_ledgers(args.daemon.config.as_deref(), &site)?;
    let stop = CancellationToken::new();
    let parent = parent::find(args.model.as_ref(), &stop)?;
    let sources = BaseModelArgs::for_site(config.pretrained.as_ref());
    let first = config
        .weights
        .as_deref()
        .map(|path| sources.initial_weights(path, &spec))
        .transpose()?
        .map(|given| given.model);
    let trainers = Trainers::start(&node::site_config(&config), parent)
        .map(|trainers| trainers.with_initial_weights(Some(spec.clone()), first))
        .map_err(|error| CommandError::new(FailureCode::Unavailable, error.to_string()))?;
    lifecycle::runtime()?.block_on_and_abandon(async {
        let cannot = |error| {
            CommandError::new(
                FailureCode::Unavailable,
                format!("cannot listen on {}: {error}", config.listen),
            )
        };
        let listener = tokio::net::TcpListener::bind(config.listen).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        tracing::info!(name = %config.name, run = spec.name, %address, "starting");
        platform::service::ready();
        let (stopping, file) = (stop.clone(), config.run.clone());
        let folder = config.state_dir.clone();
        let work =
            async { node::run_peer(config, spec, listener, Box::new(trainers), stopping).await.map(drop) };
        lifecycle::supervise(args.daemon.life, stop, Box::pin(work))
            .await
            .map_err(|error| crate::runtime::permissions::explain(locate(&file, error), &folder))
    })
}

async fn run_subcommand(ask: PeerCommand) -> Result<(), CommandError> {
    match ask {
        PeerCommand::Init(args) => init::init(&args),
        PeerCommand::Key(args) => init::key(&args),
        PeerCommand::Status { who, json } => {
            let (client, address) = who.connect()?;
            let status = client.status(&address).await?;
            output::line(if json { status_json(&status).to_string() } else { status_text(&status) })
        }
        PeerCommand::Propose(args) => propose(&args),
        PeerCommand::Observe(args) => observe::main(&args).await,
        PeerCommand::Leave { who, json } => {
            let (client, address) = who.connect()?;
            client.leave(&address).await?;
            if json {
                return output::line(json!({ "peer": address, "leaving": true }));
            }
            output::line(format!("{address} is leaving"))
        }
        PeerCommand::Export(PeerExportArgs { who, to, force, json }) => {
            output::refuse_existing(&to, force)?;
            let (client, address) = who.connect()?;
            let (header, model) = client.model(&address, None, ModelRequest::default()).await?;
            if client.status(&address).await.is_ok_and(|status| !status.result.is_empty()) {
                output::note(
                    "note: this is one peer's last model; `starling worker export` writes the run's final model",
                );
            }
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
            let (client, address) = who.connect()?;
            let found = client.consensus(&address).await?;
            let exported = client::write(&found.header, &found.model, &to, force)?;
            if !found.missing.is_empty() && !found.is_final {
                output::note(format!(
                    "warning: INCOMPLETE RESULT: the model lacks {}",
                    found.missing.join(", ")
                ));
            }
            if json {
                let mut object = exported.json(&to);
                (object["peers"], object["mass"]) = (json!(found.peers), json!(found.mass));
                (object["missing"], object["final"]) = (json!(found.missing), json!(found.is_final));
                return output::line(object);
            }
            let text =
                format!("{}; mean of {}, mass {}", exported.text(&to), found.peers.join(", "), found.mass);
            output::line(text)
        }
    }
}

fn refusal(file: &std::path::Path, error: &::site::WorkerError) -> CommandError {
    locate(file, CommandError::usage(error).with_key(error.key()))
}

/// Applies --from, and reports whether the run starts from the peer's `weights`.
fn with_start(
    args: &ProposeArgs,
    settings: &node::Config,
    spec: spec::RunSpec,
) -> Result<spec::RunSpec, CommandError> {
    if let Some(earlier) = args.from.clone().or_else(|| Some(spec::project::start_from(&spec)?.to_string())) {
        let (spec, warning) =
            node::continuing(settings, spec, &earlier).map_err(|error| refusal(&args.file, &error))?;
        if let Some(warning) = &warning {
            output::note(format!("warning: {}", spec::escape_control_characters(warning)));
        }
        return Ok(spec);
    }
    if settings.weights.is_none() && spec.pipeline().is_evaluation() {
        return Err(CommandError::usage("evaluation.only: the run has no model to evaluate; add --from RUN"));
    }
    if let Some(file) = &settings.weights {
        // The running peer may get its run from a flag. It then reports this itself.
        let configured = ConfigLayers::read(&args.config)
            .and_then(|layers| configure(&layers))
            .and_then(|own| read_with_defaults(&own.run));
        if let Ok((_, configured, _)) = configured {
            let unused = node::unused_weights_note(settings, &configured, &spec);
            output::note(format!(
                "note: {}",
                unused.unwrap_or_else(|| format!(
                    "the run starts from this peer's `weights`, {}",
                    file.display()
                ))
            ));
        }
    }
    Ok(spec)
}

fn propose(args: &ProposeArgs) -> Result<(), CommandError> {
    let settings = configure(&ConfigLayers::read(&args.config)?.flag("run", Some(&args.file)))?;
    let spec = with_start(args, &settings, read_run(&settings)?)?;
    spec::private::check_real_delta(&spec).map_err(|error| invalid(&args.file, &error))?;
    let plan = RunPlan::compile(spec.clone(), Target::Peer).map_err(|error| invalid(&args.file, &error))?;
    plan.warnings().iter().for_each(|unused| output::note(format!("warning: {unused}")));
    let key = args.signing_key.as_deref().map(run::signing::load_key).transpose()?;
    let base = BaseModelArgs::for_site(settings.pretrained.as_ref());
    let signature =
        key.map(|key| args.terms.sign_with_file(&key, &spec, args.weights.as_deref(), &base)).transpose()?;
    let id = node::propose(&settings, &spec, signature).map_err(|error| refusal(&args.file, &error))?;
    if args.json {
        return output::line(json!({ "run": id }));
    }
    output::line(format!(
        "proposed run {id}; while this peer runs, the other owners see it with `starling worker pending`"
    ))
}
