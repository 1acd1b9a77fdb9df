//! `starling coordinator`: configures the coordinator process, runs it and shuts it down cleanly.

use crate::{
    client::sign_in::COORDINATOR_FILE,
    inputs::{missing_data, model_host::EngineHost},
    runtime::{
        config::ConfigLayers,
        daemon::usual_file,
        lifecycle::{self, ShutdownArgs},
        log::{self, LogArgs},
        permissions,
    },
    terminal::output,
};
use causes::{CommandError, FailureCode};
use data::{DataInfo, DataSource};
use identity::Listen;
use schemars::JsonSchema;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use training::objective::ProcessCommand;

/// Runs a coordinator until it receives SIGTERM or SIGINT.
///
/// Flags override environment variables (`STARLING__KEY`, `STARLING__SECTION__KEY`), which override the
/// configuration file.
#[derive(Debug, clap::Args)]
pub(crate) struct CoordinatorArgs {
    /// Configuration file (TOML); see deploy/samples/coordinator.toml [default: coordinator.toml]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Address to listen on; port 0 selects a free port
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// Folder that stores runs and models
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Serves without encryption or authentication; allowed on loopback only
    #[arg(long)]
    plaintext: bool,
    /// Allows --plaintext on an address that other machines can reach
    #[arg(long)]
    insecure: bool,
    /// Writes the bound address to this file once the coordinator is listening
    #[arg(long, value_name = "FILE")]
    address_file: Option<PathBuf>,
    /// Serves the dashboard and Prometheus metrics on this address (`dashboard.listen`)
    #[arg(long = "dashboard", visible_alias = "page", value_name = "ADDR")]
    page: Option<SocketAddr>,
    /// Writes the dashboard's bound address to this file once it is listening
    #[arg(long = "dashboard-address-file", visible_alias = "page-address-file", value_name = "FILE")]
    page_address_file: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    life: ShutdownArgs,
}

/// Process-level configuration keys. All other keys belong to `::coordinator::Config`.
#[derive(Debug, Clone, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct CoordinatorSettings {
    /// Address to listen on. Default: `127.0.0.1:7077`.
    #[schemars(extend("format" = "socket-address"))]
    pub(crate) listen: SocketAddr,
    /// Serves without encryption or authentication. Default: false.
    pub(crate) plaintext: bool,
    /// Allows `plaintext` on an address that other machines can reach. Default: false.
    pub(crate) insecure: bool,
    /// Number of threads for evaluation on held-out data. The default, 0, uses one per core.
    pub(crate) threads: usize,
    /// Data sets on this machine whose held-out split is used for evaluation, by name.
    pub(crate) data: BTreeMap<String, DataSource>,
    /// Input shapes of data sets that only the workers have, by name.
    pub(crate) shapes: BTreeMap<String, DataInfo>,
    /// Commands that compute the server step of custom algorithms that cannot be expressed as formulas, by
    /// algorithm name.
    pub(crate) rules: BTreeMap<String, ProcessCommand>,
}

impl Default for CoordinatorSettings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7077)),
            plaintext: false,
            insecure: false,
            threads: 0,
            data: BTreeMap::new(),
            shapes: BTreeMap::new(),
            rules: BTreeMap::new(),
        }
    }
}

impl CoordinatorSettings {
    pub(crate) fn check(&self, has_tls: bool) -> Result<(), CommandError> {
        match (self.plaintext, has_tls) {
            (false, true) => Ok(()),
            (true, true) => {
                Err(CommandError::usage("`plaintext` and [tls] exclude each other; remove one of them"))
            }
            (false, false) => Err(CommandError::usage(
                "there is no [tls] section: make a certificate authority with `starling ca init --dir ca` and \
                 name its file as `authority` under [tls], or serve without encryption on loopback with \
                 `plaintext = true` or --plaintext",
            )),
            (true, false) if self.insecure || self.listen.ip().is_loopback() => Ok(()),
            (true, false) => Err(CommandError::usage(format!(
                "listen: {} can be reached from other machines, and `plaintext` is set: anyone on the \
                 network path could read and change models. Use [tls], listen on 127.0.0.1, or accept that with \
                 `insecure = true` or --insecure on a network that you trust",
                self.listen
            ))),
        }
    }
}

/// Extracts and validates the coordinator's configuration.
pub(crate) fn configure(
    layers: &ConfigLayers,
) -> Result<(CoordinatorSettings, ::coordinator::Config), CommandError> {
    let (settings, config): (CoordinatorSettings, ::coordinator::Config) = layers.extract_server()?;
    let has_tls = config.tls.is_some();
    settings.check(has_tls)?;
    config.page.as_ref().map_or(Ok(()), |page| page.check(has_tls)).map_err(CommandError::usage)?;
    Ok((settings, config))
}

/// Fails if the authority's file is absent. Opening the store first would create an empty one at a folder's old path.
pub(crate) fn check_authority(config: &::coordinator::Config, file: &Path) -> Result<(), CommandError> {
    let absent = config.tls.as_ref().filter(|tls| matches!(tls.authority.try_exists(), Ok(false)));
    let Some(tls) = absent else { return Ok(()) };
    Err(CommandError::new(
        FailureCode::NotFound,
        format!(
            "`tls.authority` is {}, which does not exist; if its folder was moved or renamed, correct this path and \
             `data_dir` in {}, and otherwise create an authority with `starling ca init`",
            tls.authority.display(),
            file.display()
        ),
    ))
}

/// Extracts the configuration for a command that does not listen, and so needs neither TLS nor `plaintext`.
pub(crate) fn service_settings(layers: &ConfigLayers) -> Result<::coordinator::Config, CommandError> {
    layers.extract_server::<CoordinatorSettings>().map(|(_, config)| config)
}

/// A listener that notifies systemd of readiness on the first `accept`. By then the store is open and its
/// runs have been resumed.
pub(crate) struct NotifyingListener {
    listener: TcpListener,
    is_told: bool,
}

impl NotifyingListener {
    pub(crate) fn new(listener: TcpListener) -> Self {
        Self { listener, is_told: false }
    }
}

impl Listen for NotifyingListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        if !std::mem::replace(&mut self.is_told, true) {
            platform::service::ready();
        }
        Listen::accept(&mut self.listener).await
    }
}

/// Runs the coordinator until it is asked to stop.
pub(crate) fn main(args: &CoordinatorArgs) -> Result<(), CommandError> {
    log::init(&args.log)?;
    let file = args.config.clone().map_or_else(|| usual_file(COORDINATOR_FILE), Ok)?;
    let layers = ConfigLayers::read(&file)?
        .flag("listen", args.listen)
        .flag("data_dir", args.data_dir.as_ref())
        .flag("plaintext", args.plaintext.then_some(true))
        .flag("insecure", args.insecure.then_some(true))
        .flag("page.listen", args.page);
    let (settings, config) = configure(&layers)?;
    check_authority(&config, &file)?;
    super::tls_hosts::warn(settings.listen, config.tls.as_ref());
    if settings.plaintext {
        tracing::warn!(listen = %settings.listen, "plaintext: anyone who can reach this address can read \
            and change models");
    }
    let threads = match settings.threads {
        0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        given => given,
    };
    missing_data::warn(&settings.data);
    let host = Arc::new(EngineHost::new(settings.data, settings.shapes, threads).with_rules(settings.rules));
    lifecycle::warn_if_memory_is_unknown();
    let open_files = platform::system::raise_file_limit();
    lifecycle::runtime()?.block_on(async {
        let cannot = |error| {
            CommandError::new(
                FailureCode::Unavailable,
                format!("cannot listen on {}: {error}", settings.listen),
            )
        };
        let listener = TcpListener::bind(settings.listen).await.map_err(cannot)?;
        let address = listener.local_addr().map_err(cannot)?;
        tracing::info!(%address, data_dir = %config.data_dir.display(), open_files, "listening");
        if let Some(file) = &args.address_file {
            output::write_file(file, true, &[address.to_string().as_bytes()])?;
        }
        let page = ::coordinator::bind_page(&config).await;
        let page = page.map_err(|error| CommandError::new(FailureCode::Unavailable, error))?;
        if let (Some(file), Some(page)) = (&args.page_address_file, &page) {
            let address = page.local_addr().map_err(CommandError::internal)?;
            output::write_file(file, true, &[address.to_string().as_bytes()])?;
        }
        let stop = CancellationToken::new();
        let shutdown = stop.clone().cancelled_owned();
        let listener = NotifyingListener::new(listener);
        let folder = config.data_dir.clone();
        let work = ::coordinator::run_coordinator(config, host, listener, page, shutdown);
        lifecycle::supervise(args.life, stop, work)
            .await
            .map_err(|error| permissions::explain(error, &folder))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_on_a_public_address_requires_the_insecure_flag() {
        let secret = CoordinatorSettings::default();
        secret.check(true).unwrap();
        let failure = secret.check(false).unwrap_err();
        assert!(failure.message.contains("starling ca init"), "{failure}");
        let local = CoordinatorSettings { plaintext: true, ..secret };
        local.check(false).unwrap();
        local.check(true).unwrap_err();
        let open = CoordinatorSettings { listen: SocketAddr::from(([0, 0, 0, 0], 7077)), ..local };
        let failure = open.check(false).unwrap_err();
        assert_eq!(failure.code, FailureCode::Usage);
        assert!(failure.message.contains("--insecure") && failure.message.contains("[tls]"), "{failure}");
        CoordinatorSettings { insecure: true, ..open }.check(false).unwrap();
    }
}
