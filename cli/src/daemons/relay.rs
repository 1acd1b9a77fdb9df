//! `starling relay`: acts as a coordinator towards a region's workers and represents them at the upstream
//! coordinator.

use super::coordinator::{self, NotifyingListener};
use crate::{
    inputs::model_host::EngineHost,
    runtime::{
        config::ConfigLayers,
        lifecycle::{self, ShutdownArgs},
        log::{self, LogArgs},
        permissions,
    },
    terminal::output,
};
use ::coordinator::Upstream;
use ::worker::{access::CoordinatorRoute, driver::maintain_relay_identity};
use causes::{CommandError, FailureCode};
use identity::{ProxyDialer, Token};
use schemars::JsonSchema;
use serde::Deserialize;
use spec::names::WorkerName;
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

/// Runs a relay that aggregates the updates of a region's workers.
///
/// The relay downloads each model once for all its workers and uploads the sum of their updates. It runs
/// until it receives SIGTERM or SIGINT. Flags override environment variables (`STARLING__KEY`,
/// `STARLING__SECTION__KEY`), which override the configuration file.
#[derive(Debug, clap::Args)]
pub(crate) struct RelayArgs {
    /// Configuration file (TOML); see deploy/samples/relay.toml
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// URL of the upstream coordinator, or several separated by commas
    #[arg(long, value_name = "URL")]
    coordinator: Option<String>,
    /// Address to listen on; port 0 selects a free port
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// Writes the bound address to this file once the relay is listening
    #[arg(long, value_name = "FILE")]
    address_file: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    life: ShutdownArgs,
}

/// Relay-specific configuration keys. All other keys belong to `::coordinator::Config`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RelaySettings {
    /// The relay's name at the coordinator. Its workers' names are prefixed with this name and a dot.
    name: WorkerName,
    /// URL of the upstream coordinator. With standby coordinators, list all URLs in an array or separate them with commas.
    #[serde(deserialize_with = "::site::config::addresses::deserialize")]
    #[schemars(with = "::site::config::addresses::AddressList")]
    coordinator: String,
    /// File with the relay's key and certificate for the upstream coordinator.
    #[serde(default)]
    #[schemars(extend("format" = "path"))]
    identity: Option<PathBuf>,
    /// Join token, needed only on the first start.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    token: Option<Token>,
    /// File that contains the join token.
    #[serde(default)]
    #[schemars(extend("format" = "path"))]
    token_file: Option<PathBuf>,
    /// Address to listen on.
    #[serde(default = "here")]
    #[schemars(extend("format" = "socket-address"))]
    listen: SocketAddr,
    /// Folder for certificates, tokens and the newest models.
    #[serde(default = "folder")]
    #[schemars(extend("format" = "path"))]
    data_dir: PathBuf,
    /// Serves workers without encryption or authentication. Default: false.
    #[serde(default)]
    plaintext: bool,
    /// Allows plaintext connections from or to other machines. Default: false.
    #[serde(default)]
    insecure: bool,
}

fn here() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7078))
}

fn folder() -> PathBuf {
    PathBuf::from("starling-relay")
}

/// Extracts and validates a relay's configuration. Returns the listen address, the upstream settings and the
/// settings for serving workers.
pub(crate) fn configure(
    layers: &ConfigLayers,
) -> Result<(SocketAddr, ::site::Config, ::coordinator::Config), CommandError> {
    let (settings, mut config): (RelaySettings, ::coordinator::Config) = layers.extract_server()?;
    if config.page.is_some() {
        return Err(CommandError::usage(
            "a relay has no dashboard, because its upstream coordinator shows the runs; remove [dashboard]",
        ));
    }
    if !config.hook.is_empty() {
        return Err(CommandError::usage("a relay has no runs of its own; move `hook` to the coordinator"));
    }
    if !config.budgets.is_empty() {
        return Err(CommandError::usage(
            "a relay keeps no privacy ledger; move [budgets] to the coordinator or the workers",
        ));
    }
    let RelaySettings { name, identity, token, token_file, listen, data_dir, plaintext, insecure, .. } =
        settings;
    let serving = coordinator::CoordinatorSettings {
        listen,
        plaintext,
        insecure,
        ..coordinator::CoordinatorSettings::default()
    };
    serving.check(config.tls.is_some())?;
    let mut above = ::site::Config {
        coordinator: settings.coordinator,
        insecure,
        identity,
        token,
        token_file,
        state_dir: data_dir.clone(),
        ..::site::Config::new(name)
    };
    above.read_token().map_err(CommandError::usage)?;
    above.check().map_err(CommandError::usage)?;
    config.data_dir = store_folder(&data_dir);
    Ok((listen, above, config))
}

/// Returns the store's folder. A store rejects a folder with other files and `data_dir` holds the identity,
/// so new stores use a subfolder. An existing store stays in place.
fn store_folder(data_dir: &Path) -> PathBuf {
    if data_dir.join("starling.redb").exists() { data_dir.to_owned() } else { data_dir.join("store") }
}

/// Runs the relay until it is asked to stop.
pub(crate) fn main(args: &RelayArgs) -> Result<(), CommandError> {
    log::init(&args.log)?;
    let layers = ConfigLayers::read(&args.config)?
        .flag("coordinator", args.coordinator.as_ref())
        .flag("listen", args.listen);
    let (listen, above, config) = configure(&layers)?;
    super::tls_hosts::warn(listen, config.tls.as_ref());
    lifecycle::warn_if_memory_is_unknown();
    platform::system::raise_file_limit();
    lifecycle::runtime()?.block_on(async {
        let cannot = |error| {
            CommandError::new(FailureCode::Unavailable, format!("cannot listen on {listen}: {error}"))
        };
        let listener = TcpListener::bind(listen).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        tracing::info!(name = %above.name, coordinator = above.coordinator, %address, "listening");
        if let Some(file) = &args.address_file {
            output::write_file(file, true, &[address.to_string().as_bytes()])?;
        }
        let folder = above.state_dir.clone();
        std::fs::create_dir_all(&config.data_dir).map_err(|error| {
            let text = format!("{}: {error}", config.data_dir.display());
            permissions::explain(CommandError::new(FailureCode::Create, text), &folder)
        })?;
        // Report readiness once the port is open, without waiting for enrolment. Booting a machine must not
        // block on an unreachable coordinator.
        let listener = NotifyingListener::new(listener);
        let stop = CancellationToken::new();
        let work = serve(above, config, listener, stop.clone());
        lifecycle::supervise(args.life, stop, Box::pin(work))
            .await
            .map_err(|error| permissions::explain(error, &folder))
    })
}

/// Serves the region until `stop` is cancelled, and joins the upstream coordinator once all ports are open.
async fn serve(
    above: ::site::Config,
    config: ::coordinator::Config,
    listener: NotifyingListener,
    stop: CancellationToken,
) -> Result<(), Box<dyn Error>> {
    let (opened, is_open) = oneshot::channel();
    let (joined, upstream) = oneshot::channel();
    let joining = async move {
        let _ = opened.send(());
        upstream.await.ok()
    };
    // A relay never interprets a model, so its host needs no data.
    let host = Arc::new(EngineHost::new(BTreeMap::new(), BTreeMap::new(), 1));
    let name = above.name.clone();
    let shutdown = stop.clone().cancelled_owned();
    let mut serving = pin!(::coordinator::run_relay(config, host, listener, name, joining, shutdown));
    let refused = tokio::select! {
        biased;
        served = &mut serving => return served.map_err(Into::into),
        refused = join(above, is_open, joined) => refused,
    };
    stop.cancel();
    serving.await?;
    Err(refused)
}

/// Joins the upstream coordinator and renews the certificate while this future is polled. Returns only if
/// joining fails or the certificate is rejected.
async fn join(
    above: ::site::Config,
    is_open: oneshot::Receiver<()>,
    joined: oneshot::Sender<Upstream>,
) -> Box<dyn Error> {
    if is_open.await.is_err() {
        // The relay could not open its ports and is exiting with that error.
        return std::future::pending().await;
    }
    let connect = |route: &CoordinatorRoute| {
        let _ = joined.send(Upstream { endpoint: route.endpoint()?, connector: route.connector() });
        Ok(())
    };
    let Err(error) =
        maintain_relay_identity(&above, Arc::new(ProxyDialer::from_environment()), connect).await;
    error.into()
}
