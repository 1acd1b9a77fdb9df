//! `starling worker`: the life of a worker process, and what the coordinator knows of its workers.

mod approval;
mod devices;
mod history;
pub(crate) mod parent;
mod secure;

use crate::{
    client::{Operator, Remote},
    config::Layers,
    daemon::Daemon,
    describe,
    exit::{Code, Failure},
    life, missing, notify, output, table,
};
use ::worker::{Train, Trainers};
use clap::Subcommand;
use proto::v1::WorkerSummary;
use tokio_util::sync::CancellationToken;

/// Runs a worker until SIGTERM or SIGINT, or asks the coordinator about its workers.
///
/// Flags win over environment variables (`STARLING__KEY`, `STARLING__SECTION__KEY`), those over the
/// file.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    ask: Option<Ask>,
    #[command(flatten)]
    serve: Serve,
}

#[derive(Debug, clap::Args)]
struct Serve {
    /// The coordinator
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    /// Name in run files of the model whose process has started this one; absent: any
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Ends when a run in which this worker took part is over and no other has work for it
    #[arg(long)]
    until_done: bool,
    #[command(flatten)]
    daemon: Daemon,
}

#[derive(Debug, Subcommand)]
enum Ask {
    /// Shows what a worker on this machine would compute with, and why; JSON: one object with used, why,
    /// threads, instructions, gpus (name, compute_capability, memory_bytes), vector_kernels, nvrtc and cublas
    /// (each found or missing, and a text)
    Devices {
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// The workers that the coordinator knows; JSON: one object a line, with name, connected, quarantined,
    /// program, datasets, silent_ms, applied, rejected, address, models (name, can)
    List {
        #[command(flatten)]
        remote: Remote,
    },
    History(history::Args),
    /// Lets a quarantined worker take part again; JSON: the worker as in `list`
    Release {
        /// The worker
        name: String,
        #[command(flatten)]
        remote: Remote,
    },
    /// Shows the runs that wait for your approval at the worker on this machine: what each would read, and what would
    /// leave the site; JSON: one object a line, with id, run, state, received, submitter, trains, reads, sends, spec
    Pending {
        /// Also shows the runs that were approved or refused
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        site: approval::Site,
    },
    /// Lets the worker on this machine take part in a run, without a restart; JSON: the run as in `pending`
    Approve {
        /// The request's id, as `pending` shows it
        id: String,
        #[command(flatten)]
        site: approval::Site,
    },
    /// Keeps the worker on this machine out of a run, even one that was approved; JSON: the run as in `pending`
    Refuse {
        /// The request's id, as `pending` shows it, or the run's id
        id: String,
        #[command(flatten)]
        site: approval::Site,
    },
    /// Draws the secret that the owners of all workers share for secure aggregation. Whoever runs the coordinator must
    /// not get it
    Secret,
    /// Shows the key by which other workers know the one on this machine
    Fingerprint {
        /// Shows by what owners compare their secrets instead: it does not tell them
        #[arg(long)]
        secret: bool,
        #[command(flatten)]
        place: secure::LocalWorker,
    },
    /// Lets the worker on this machine accept another one's new key, once its owner has confirmed it by telephone
    Trust {
        /// The other worker
        name: String,
        #[command(flatten)]
        place: secure::LocalWorker,
    },
}

/// Runs a worker until told to stop, or asks about workers.
pub(crate) fn main(args: Args) -> Result<(), Failure> {
    match args.ask {
        Some(Ask::Devices { json }) => devices::main(json),
        Some(Ask::History(args)) => history::main(&args),
        Some(Ask::Pending { all, site }) => approval::pending(&site, all),
        Some(Ask::Approve { id, site }) => approval::approve(&site, &id),
        Some(Ask::Refuse { id, site }) => approval::refuse(&site, &id),
        Some(Ask::Secret) => secure::secret(),
        Some(Ask::Fingerprint { secret, place }) => secure::show_fingerprint(&place, secret),
        Some(Ask::Trust { name, place }) => secure::trust(&place, &name),
        Some(Ask::List { remote }) => life::runtime()?.block_on(list(&remote)),
        Some(Ask::Release { name, remote }) => life::runtime()?.block_on(release(&name, &remote)),
        None => serve(&args.serve),
    }
}

/// All layers of a worker's configuration.
pub(crate) fn configure(layers: &Layers) -> Result<::worker::Config, Failure> {
    let mut config: ::worker::Config = layers.extract()?;
    config.read_token().map_err(Failure::usage)?;
    config.check().map_err(Failure::usage)?;
    Ok(config)
}

fn serve(args: &Serve) -> Result<(), Failure> {
    let layers = args.daemon.layers()?.flag("coordinator", args.coordinator.as_ref());
    let config = configure(&layers.flag("until_done", args.until_done.then_some(true)))?;
    tracing::info!(name = %config.name, coordinator = config.coordinator, "starting");
    missing::warn(&config.datasets);
    let stop = CancellationToken::new();
    let parent = parent::find(args.model.as_ref(), &stop)?;
    let trainers = Trainers::start(&config, parent)
        .map_err(|error| Failure::new(Code::Unavailable, error.to_string()))?;
    let offered: Vec<String> = trainers.offers().into_iter().map(|offer| offer.name).collect();
    let config = config.bind_models(&offered).map_err(Failure::usage)?;
    life::runtime()?.block_on(async {
        // Not once it is connected: a machine that starts without its coordinator must not wait for it, nor systemd
        // end a worker that does.
        notify::ready();
        let work = ::worker::run(config, Box::new(trainers), stop.clone().cancelled_owned());
        life::supervise(args.daemon.life, stop, work).await
    })
}

async fn list(remote: &Remote) -> Result<(), Failure> {
    let workers = Operator::connect(&remote.target).await?.workers().await?;
    if remote.json {
        return workers.iter().try_for_each(|worker| output::line(describe::worker_json(worker)));
    }
    output::line(if workers.is_empty() { "no workers yet".to_owned() } else { listing(&workers) })
}

async fn release(name: &str, remote: &Remote) -> Result<(), Failure> {
    let worker = Operator::connect(&remote.target).await?.release(name).await?;
    if remote.json {
        return output::line(describe::worker_json(&worker));
    }
    output::line(format!("{} may take part again", worker.name))
}

fn listing(workers: &[WorkerSummary]) -> String {
    let rows: Vec<Vec<String>> = workers
        .iter()
        .map(|worker| {
            let is_known = worker.connected || worker.silent_ms > 0;
            let seen = if is_known { table::ago(worker.silent_ms) } else { "–".into() };
            vec![
                worker.name.clone(),
                describe::worker_state(worker).into(),
                seen,
                worker.applied.to_string(),
                worker.rejected.to_string(),
                worker.datasets.join(", "),
                describe::worker_models(worker),
                worker.address.clone(),
                worker.program.clone(),
            ]
        })
        .collect();
    let columns = ["worker", "state", "seen", "applied", "rejected", "data", "models", "address", "program"];
    table::table(&columns, &rows)
}
