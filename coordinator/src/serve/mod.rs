//! Starts and stops the coordinator: opens the store, resumes every unfinished run, serves, and drains on
//! shutdown.

pub(crate) mod invitations;
#[cfg(feature = "connectors")]
mod leadership;

use crate::{
    Clock, Config, DashboardConfigError, ModelHost,
    access::{AccessControl, AccessLayer, SignIn, transport::incoming},
    aggregation::encrypted_file::remove_leftovers,
    fleet::{Fleet, last_seen::persist_last_seen},
    relay::{self, Relay, Upstream},
    run::RunContext,
    service::{
        CoordinatorService, FleetRoutes, LinkTester, enforce_retention, restart_run, sweep_deleted_vectors,
    },
    store::{
        Store, StoreError,
        audit::{AuditAction, AuditNote},
        audited, last_seen, load_verified_runs, misconfigured,
        reconciler::LedgerReconciler,
    },
    system::health::{Health, SERVICES},
    web,
};
use futures::{TryFutureExt, future::BoxFuture};
use identity::{AnyListener, Listen};
use proto::{
    limits,
    v1::{access_server::AccessServer, link_test_server::LinkTestServer, operator_server::OperatorServer},
};
use spec::names::WorkerName;
use std::{future::Future, net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::watch};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{
    service::Routes,
    transport::{Server, server::Router},
};
use tower::layer::util::{Identity as LayerIdentity, Stack};

/// The time that sessions and runs get to end during shutdown.
const GRACE: Duration = Duration::from_secs(10);

/// The maximum number of concurrent calls on one connection to the health port.
const HEALTH_CALLS: u32 = 16;

/// The delay between attempts to open a data directory that another process is using.
const PAUSE: Duration = Duration::from_secs(1);

/// An error that prevents the coordinator from starting or serving.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The data directory cannot be opened or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The certificate authority cannot be loaded.
    #[error("identity: {0}")]
    Identity(String),
    /// A stored run cannot be resumed.
    #[error("run `{run}` cannot be loaded: {detail}")]
    Run {
        /// The run's id.
        run: String,
        /// The cause.
        detail: String,
    },
    /// The gRPC server failed.
    #[error("the gRPC server failed: {0}")]
    Transport(#[from] tonic::transport::Error),
    /// The dashboard's configuration is not allowed.
    #[error(transparent)]
    Page(#[from] DashboardConfigError),
    /// The dashboard's address is in use or does not belong to this machine.
    #[error(
        "dashboard.listen: cannot listen on {listen} ({error}); choose a free address of this machine under [dashboard] or \
         with --dashboard"
    )]
    PageAddress {
        /// The address.
        listen: SocketAddr,
        /// The error from the operating system.
        error: std::io::Error,
    },
    /// The `health` address is in use or does not belong to this machine.
    #[error("health: cannot listen on {address}: {error}")]
    Health {
        /// The address.
        address: SocketAddr,
        /// The error from the operating system.
        error: std::io::Error,
    },
    /// A relay was given a data directory that contains a coordinator's runs.
    #[error("data_dir: {0} belongs to a coordinator, which has runs; give the relay a folder of its own")]
    Relay(String),
    /// The descriptors for gRPC reflection cannot be loaded.
    #[error("the descriptors for reflection are damaged: {0}")]
    Reflection(String),
}

/// Serves until `shutdown` completes, and then drains: rejects new work and ends all sessions. Persisted
/// state is kept.
///
/// The caller binds `listener` and the dashboard's `page` ([`bind_page`](crate::bind_page)), so that it knows
/// their addresses.
pub async fn run_coordinator(
    config: Config,
    host: Arc<dyn ModelHost>,
    listener: impl Listen,
    page: Option<TcpListener>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let options = ServeOptions { page, ..ServeOptions::default() };
    serve_as(config, host, AnyListener::new(listener), options, Box::pin(shutdown)).await
}

/// Serves the workers of a region as the relay `name`, until `shutdown` completes.
///
/// `joining` joins the upstream coordinator. It is started only once all ports and files are open, so that a
/// relay that cannot serve does not use up its join token. Until it completes, the relay rejects workers and
/// reports that it is not ready.
///
/// # Errors
/// Fails like [`run_coordinator`], and also if the data directory belongs to a coordinator.
pub async fn run_relay(
    mut config: Config,
    host: Arc<dyn ModelHost>,
    listener: impl Listen,
    name: WorkerName,
    joining: impl Future<Output = Option<Upstream>> + Send + 'static,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    config.workers_max = config.workers_max.min(relay::WORKERS_MAX);
    config.page = None;
    let above = RelayOptions { name, joining: Box::pin(joining) };
    let options = ServeOptions { above: Some(above), ..ServeOptions::default() };
    serve_as(config, host, AnyListener::new(listener), options, Box::pin(shutdown)).await
}

/// Startup options that are not part of the configuration.
#[derive(Default)]
pub(crate) struct ServeOptions {
    pub(crate) page: Option<TcpListener>,
    pub(crate) health: Option<TcpListener>,
    pub(crate) above: Option<RelayOptions>,
    /// Receives the failures of the components.
    pub(crate) status: Health,
    /// Stops all sessions and runs.
    pub(crate) stop: CancellationToken,
}

/// A relay's name, and the future that joins its upstream coordinator.
pub(crate) struct RelayOptions {
    name: WorkerName,
    joining: BoxFuture<'static, Option<Upstream>>,
}

/// Erases the generic types, so that the coordinator is not compiled again for each binary that starts one.
fn serve_as(
    config: Config,
    host: Arc<dyn ModelHost>,
    listener: AnyListener,
    options: ServeOptions,
    shutdown: BoxFuture<'_, ()>,
) -> BoxFuture<'_, Result<(), ServeError>> {
    Box::pin(serve_until(config, host, listener, options, shutdown))
}

/// Records the start in the audit log, and warns if the data directory was restored from a backup.
fn audit_start(store: &Store) -> Result<(), ServeError> {
    if let Some(made) = audited::begin_serving(store)? {
        tracing::warn!(
            made,
            "this data directory is a backup: rounds, revocations and private releases since then are unknown here; \
             the privacy ledgers are too low until the sites have reported those releases"
        );
    }
    Ok(())
}

async fn serve_until(
    config: Config,
    host: Arc<dyn ModelHost>,
    listener: AnyListener,
    options: ServeOptions,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), ServeError> {
    // An outage of the provider must not prevent the start.
    let _provider_check = config.oidc.is_some().then(|| {
        let config = config.clone();
        tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = crate::config::check_provider(&config).await {
                tracing::warn!(%error, "sign-ins through the provider will fail");
            }
        }))
    });
    match &config.store {
        None => {}
        Some(_) if options.above.is_some() => {
            return Err(misconfigured("a relay has no standby; remove [store]").into());
        }
        #[cfg(feature = "connectors")]
        Some(store) => {
            return leadership::serve(&config, store, host, listener, options.page, shutdown).await;
        }
        #[cfg(not(feature = "connectors"))]
        Some(_) => {
            return Err(crate::store::administration::missing_connectors().into());
        }
    }
    let store = tokio::select! {
        biased;
        () = &mut shutdown => return Ok(()),
        store = open(&config.data_dir) => store?,
    };
    let options = ServeOptions { health: bind_health(&config).await?, ..options };
    serve_store(config, store, host, listener, options, shutdown).await
}

/// Resumes the runs of an open store, and serves them until `shutdown` completes.
pub(crate) async fn serve_store(
    config: Config,
    store: Store,
    host: Arc<dyn ModelHost>,
    listener: AnyListener,
    options: ServeOptions,
    mut shutdown: BoxFuture<'_, ()>,
) -> Result<(), ServeError> {
    let ServeOptions { page, health: health_listener, above, status: health, stop } = options;
    let store = Arc::new(store.with_budgets(config.budgets.clone()));
    let clock = Clock::new();
    // If the caller drops this future, stop any commit that would otherwise retry forever.
    let _stopped_if_dropped = stop.clone().drop_guard();
    let mut seen = last_seen(&store)?;
    for revoked in store.access().former_workers()? {
        seen.remove(&revoked);
    }
    let fleet = Arc::new(Fleet::new(Arc::clone(&store), clock, store.quarantined()?, seen));
    let mut access = AccessControl::open(&config, Arc::clone(&store), clock).map_err(ServeError::Identity)?;
    access.is_relay = above.is_some();
    let page_address = page.as_ref().and_then(|page| page.local_addr().ok());
    access.sign_in = SignIn::new(&config, page_address, access.is_relay).map_err(ServeError::Identity)?;
    let access = Arc::new(access);
    let reconciler = Arc::new(LedgerReconciler::open(Arc::clone(&store), access.is_relay)?);
    audit_start(&store)?;
    let parts = RunContext {
        reconciler,
        store: Arc::clone(&store),
        fleet,
        host,
        health: health.clone(),
        access: Arc::clone(&access),
        clock,
        stop: stop.clone(),
        config: Arc::new(config),
    };
    let (relay, joining) = above.map(|above| (Relay::new(above.name, parts.clone()), above.joining)).unzip();
    let service = CoordinatorService {
        parts,
        tasks: TaskTracker::new(),
        submission: Arc::default(),
        arrivals: Arc::default(),
        compared: Arc::default(),
        checks: Arc::default(),
        code_uploads: Arc::default(),
        relay,
    };
    remove_leftovers(&service.parts.config.data_dir);
    resume_runs(&service)?;
    let (serving_sender, serving) = watch::channel(health.status().0);
    let health_service = proto::health::coordinator_server(&SERVICES, serving, true);
    if let Some(listener) = health_listener {
        let serving = Server::builder()
            .max_concurrent_streams(HEALTH_CALLS)
            .add_routes(reflection(&[])?)
            .add_service(health_service.clone())
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), stop.clone().cancelled_owned());
        service
            .tasks
            .spawn(serving.inspect_err(|error| tracing::error!(%error, "health is not served any more")));
    }
    let remembering = persist_last_seen(Arc::clone(service.fleet()), Arc::clone(&store), stop.clone());
    service.tasks.spawn(remembering);
    service.tasks.spawn(enforce_retention(service.clone()));
    service.tasks.spawn(Arc::clone(&access).renew_periodically(health.clone(), stop.clone()));
    if let Some(page) = page {
        service.tasks.spawn(web::serve(service.clone(), page, stop.clone()));
    }
    service.tasks.spawn(follow_health(health, serving_sender, stop.clone()));
    if let Some((relay, joining)) = service.relay.clone().zip(joining) {
        service.tasks.spawn(Arc::clone(&relay.link).follow(joining, service.parts.stop.clone()));
    }
    let incoming = incoming(listener, Arc::clone(&access), stop.clone());
    let closing = stop.clone();
    let serving = router(&service, AccessLayer(access))?
        .add_service(health_service)
        .serve_with_incoming_shutdown(incoming, async move { closing.cancelled().await });
    tokio::pin!(serving);
    tokio::select! {
        biased;
        result = &mut serving => return result.map_err(Into::into),
        () = &mut shutdown => tracing::info!("draining"),
    }
    stop.cancel();
    service.tasks.close();
    let drained = tokio::time::timeout(GRACE, async { tokio::join!(serving, service.tasks.wait()) }).await;
    if let Err(error) = store
        .access()
        .note(AuditNote::by_coordinator(AuditAction::Stopped, proto::build_info::version()), Clock::unix_ms())
    {
        tracing::error!(%error, "the audit log could not be written");
    }
    if let Ok((result, ())) = drained {
        return result.map_err(Into::into);
    }
    tracing::warn!("some connections did not end within {GRACE:?}");
    Ok(())
}

/// Starts the actors of the stored runs. A relay has none.
fn resume_runs(service: &CoordinatorService) -> Result<(), ServeError> {
    let RunContext { store, config, fleet, .. } = &service.parts;
    let records = load_verified_runs(store, Clock::unix_ms())?;
    if service.relay.is_some() && !records.is_empty() {
        return Err(ServeError::Relay(config.data_dir.display().to_string()));
    }
    // Protect all vectors before any run starts, because a running run deletes unreferenced ones.
    for record in &records {
        fleet.keep_vectors(&record.id, record.digests());
    }
    if let Err(error) = sweep_deleted_vectors(&service.parts) {
        tracing::warn!(%error, "the files of a deleted run cannot be removed");
    }
    for record in records {
        let run = record.id.clone();
        restart_run(service, record)
            .map_err(|status| ServeError::Run { run, detail: status.message().to_owned() })?;
    }
    Ok(())
}

/// Binds the plaintext health port, if one is configured.
pub(crate) async fn bind_health(config: &Config) -> Result<Option<TcpListener>, ServeError> {
    let Some(address) = config.health else { return Ok(None) };
    let listener = TcpListener::bind(address).await.map_err(|error| ServeError::Health { address, error })?;
    tracing::info!(%address, "health is served");
    Ok(Some(listener))
}

/// Opens the store, waiting for a previous coordinator that may still be draining.
async fn open(dir: &Path) -> Result<Store, ServeError> {
    let until = tokio::time::Instant::now() + GRACE + PAUSE;
    loop {
        match Store::open(dir) {
            Err(error @ StoreError::InUse { .. }) if tokio::time::Instant::now() < until => {
                tracing::warn!(%error, "waiting for it to stop");
                tokio::time::sleep(PAUSE).await;
            }
            opened => return opened.map_err(Into::into),
        }
    }
}

/// Builds the router with all gRPC services behind the access layer.
fn router(
    service: &CoordinatorService,
    guard: AccessLayer,
) -> Result<Router<Stack<AccessLayer, LayerIdentity>>, ServeError> {
    let mut served = vec!["starling.v1.Access", "starling.v1.Fleet", "starling.v1.LinkTest"];
    // A relay answers operators only to send them to its upstream coordinator.
    if service.relay.is_none() {
        served.push("starling.v1.Operator");
    }
    let access = AccessServer::new(service.clone())
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::MESSAGE_BYTES);
    let operator = OperatorServer::new(service.clone())
        .max_decoding_message_size(limits::MESSAGE_BYTES)
        .max_encoding_message_size(limits::OPERATOR_REPLY_BYTES);
    // The limit leaves room for the message's other bytes.
    let link_test = LinkTestServer::new(LinkTester::default())
        .max_decoding_message_size(proto::link::LINK_TEST_BYTES + 64);
    let window = service.parts.config.upload_window(service.relay.is_some());
    Ok(Server::builder()
        .initial_stream_window_size(window)
        // A connection's window is refilled only once half of it is used.
        .initial_connection_window_size(2 * window)
        .max_frame_size(limits::FRAME_BYTES)
        .max_concurrent_streams(limits::STREAMS_PER_CONNECTION)
        .http2_keepalive_interval(Some(limits::SILENCE))
        .http2_keepalive_timeout(Some(limits::PONG))
        .layer(guard)
        .add_routes(reflection(&served)?)
        .add_service(access)
        .add_service(FleetRoutes(service.clone()))
        .add_service(link_test)
        .add_service(operator))
}

fn reflection(services: &[&str]) -> Result<Routes, ServeError> {
    proto::reflection::routes(services).map_err(|error| ServeError::Reflection(error.to_string()))
}

/// Forwards each health change to the gRPC health service, and reports "not serving" on shutdown.
async fn follow_health(health: Health, serving_sender: watch::Sender<bool>, stop: CancellationToken) {
    let mut changes = health.watch();
    changes.mark_changed();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            changed = changes.changed() => if changed.is_err() { break },
        }
        serving_sender.send_replace(*changes.borrow_and_update());
    }
    serving_sender.send_replace(false);
}

/// Binds the dashboard's address, if one is configured.
///
/// # Errors
/// Fails if the configuration is not allowed, or the address is in use.
pub async fn bind_page(config: &Config) -> Result<Option<TcpListener>, ServeError> {
    let Some(page) = &config.page else { return Ok(None) };
    page.check(config.tls.is_some())?;
    let listener = TcpListener::bind(page.listen)
        .await
        .map_err(|error| ServeError::PageAddress { listen: page.listen, error })?;
    Ok(Some(listener))
}
