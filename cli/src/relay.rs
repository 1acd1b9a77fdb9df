//! `starling relay`: one process that stands for a region's workers at the coordinator, and for the coordinator at them.

use crate::{
    config::Layers,
    coordinator::{self, Announced},
    exit::{Code, Failure},
    host::Host,
    life::{self, LifeArgs},
    log::{self, LogArgs},
    output,
};
use ::coordinator::Upstream;
use ::worker::access::{Membership, join_as};
use identity::{Outward, Role, Token};
use proto::names::WorkerName;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
};
use tokio::{net::TcpListener, sync::oneshot};
use tokio_util::sync::CancellationToken;

/// Runs a relay until SIGTERM or SIGINT: it fetches a model once for all workers of a region, and sends the sum of their
/// updates.
///
/// Flags win over environment variables (`STARLING__KEY`, `STARLING__SECTION__KEY`), those over the
/// file.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration (TOML); deploy/samples/relay.toml explains every key
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The coordinator
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    /// Address to listen on; port 0 takes any free port
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// Writes the address that is listened on to this file, once it is
    #[arg(long, value_name = "FILE")]
    address_file: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    life: LifeArgs,
}

/// The keys of the file that are not those of a coordinator (`::coordinator::Config`).
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Settings {
    /// Name of the relay at the coordinator; those of its workers begin with it and a dot.
    name: WorkerName,
    /// The coordinator above.
    coordinator: String,
    /// Key and certificate of the relay there.
    #[serde(default)]
    identity: Option<PathBuf>,
    /// A join token, for the first start.
    #[serde(default)]
    token: Option<Token>,
    /// File that holds one.
    #[serde(default)]
    token_file: Option<PathBuf>,
    /// Address to listen on.
    #[serde(default = "here")]
    listen: SocketAddr,
    /// Folder for certificates, tokens and the newest models.
    #[serde(default = "folder")]
    data_dir: PathBuf,
    /// Serves workers without encryption and without asking who calls.
    #[serde(default)]
    plaintext: bool,
    /// Must be true besides for plaintext from or to another machine.
    #[serde(default)]
    insecure: bool,
}

/// The keys of `Settings`.
pub(crate) const OWN: &[&str] = &[
    "name",
    "coordinator",
    "identity",
    "token",
    "token_file",
    "listen",
    "data_dir",
    "plaintext",
    "insecure",
];

fn here() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7078))
}

fn folder() -> PathBuf {
    PathBuf::from("starling-relay")
}

/// All layers of a relay's configuration: where it listens, how it reaches the coordinator, and how it serves.
pub(crate) fn configure(
    layers: &Layers,
) -> Result<(SocketAddr, ::worker::Config, ::coordinator::Config), Failure> {
    let (settings, config): (Settings, ::coordinator::Config) = layers.extract_split(OWN)?;
    if config.page.is_some() {
        return Err(Failure::usage(
            "a relay has no page: runs are shown by the coordinator above; remove [page]",
        ));
    }
    let Settings { name, identity, token, token_file, listen, data_dir, plaintext, insecure, .. } = settings;
    let serving = coordinator::Settings { listen, plaintext, insecure, ..coordinator::Settings::default() };
    serving.check(config.tls.is_some())?;
    let mut above = ::worker::Config {
        coordinator: settings.coordinator,
        insecure,
        identity,
        token,
        token_file,
        state_dir: data_dir.clone(),
        ..::worker::Config::new(name)
    };
    above.read_token().map_err(Failure::usage)?;
    above.check().map_err(Failure::usage)?;
    Ok((listen, above, ::coordinator::Config { data_dir: store_folder(&data_dir), ..config }))
}

/// Folder of the store. One with other files is refused, and `data_dir` holds the identity; a store that is there
/// already stays.
fn store_folder(data_dir: &Path) -> PathBuf {
    if data_dir.join("starling.redb").exists() { data_dir.to_owned() } else { data_dir.join("store") }
}

/// Runs until told to stop.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    log::init(&args.log)?;
    let layers = Layers::read(&args.config)?
        .flag("coordinator", args.coordinator.as_ref())
        .flag("listen", args.listen);
    let (listen, above, config) = configure(&layers)?;
    life::raise_file_limit();
    life::runtime()?.block_on(async {
        let cannot = |error| Failure::new(Code::Unavailable, format!("cannot listen on {listen}: {error}"));
        let listener = TcpListener::bind(listen).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        tracing::info!(name = %above.name, coordinator = above.coordinator, %address, "listening");
        if let Some(file) = &args.address_file {
            output::write_file(file, true, &[address.to_string().as_bytes()])?;
        }
        let folder = &config.data_dir;
        std::fs::create_dir_all(folder)
            .map_err(|error| Failure::new(Code::Create, format!("{}: {error}", folder.display())))?;
        // Ready once it is open, not once it has enrolled: a machine that starts without its coordinator must not wait
        // for it.
        let listener = Announced::new(listener);
        let stop = CancellationToken::new();
        let work = serve(above, config, listener, stop.clone());
        life::supervise(args.life, stop, Box::pin(work)).await
    })
}

/// Serves the region until `stop`, and joins the coordinator above once all ports are open.
async fn serve(
    above: ::worker::Config,
    config: ::coordinator::Config,
    listener: Announced,
    stop: CancellationToken,
) -> Result<(), Box<dyn Error>> {
    let (opened, is_open) = oneshot::channel();
    let (joined, upstream) = oneshot::channel();
    let joining = async move {
        let _ = opened.send(());
        upstream.await.ok()
    };
    // A relay never looks into a model.
    let host = Arc::new(Host::new(BTreeMap::new(), BTreeMap::new(), 1));
    let name = above.name.clone();
    let shutdown = stop.clone().cancelled_owned();
    let mut serving = pin!(::coordinator::serve_relay(config, host, listener, name, joining, shutdown));
    let refused = tokio::select! {
        biased;
        served = &mut serving => return served.map_err(Into::into),
        refused = join(above, is_open, joined) => refused,
    };
    stop.cancel();
    serving.await?;
    Err(refused)
}

/// Joins the coordinator above, and renews the certificate for as long as this is polled. Ends only if it is refused.
async fn join(
    above: ::worker::Config,
    is_open: oneshot::Receiver<()>,
    joined: oneshot::Sender<Upstream>,
) -> Box<dyn Error> {
    if is_open.await.is_err() {
        // The relay could not open its ports, and ends for that.
        return std::future::pending().await;
    }
    let membership = match join_as(Role::Relay, &above, Arc::new(Outward::from_environment())).await {
        Ok(membership) => membership,
        Err(error) => return error.into(),
    };
    let endpoint = match membership.route.endpoint() {
        Ok(endpoint) => endpoint,
        Err(error) => return error.into(),
    };
    let _ = joined.send(Upstream { endpoint, connector: membership.route.connector() });
    Membership::keep(membership).await;
    std::future::pending().await
}
