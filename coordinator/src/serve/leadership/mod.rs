//! Alternates between standing by and leading, for a coordinator with a shared store. Each term starts like a new process.

mod standby;

use crate::{
    Config, ModelHost, ServeError,
    config::store::StoreSettings,
    serve::{ServeOptions, bind_health, serve_store},
    store::{
        Store, StoreError,
        shared::{Candidate, LocalState, Term, clear_cache, lock_cache_folder},
    },
    system::health::{Health, HealthComponent},
};
use futures::{FutureExt, future::BoxFuture};
use identity::{AnyListener, Listen};
use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::TcpListener,
    runtime::{Handle, RuntimeFlavor},
    sync::{Mutex, watch},
};
use tokio_util::task::AbortOnDropHandle;

/// The interval at which a standby looks at the lease.
const POLL: Duration = Duration::from_millis(250);
/// The pause after a failed takeover, in which another standby can try.
const RETRY: Duration = Duration::from_secs(1);
/// The longest interval between two checks of the disk and the data sets.
const LOCAL_CHECK: Duration = Duration::from_secs(8);
/// The number of lease durations with failed writes after which the leader hands over.
const FAILING_LEASES: u32 = 3;

/// A listener that outlives each term.
#[derive(Clone)]
struct SharedListener(Arc<Mutex<AnyListener>>);

impl Listen for SharedListener {
    type Io = <AnyListener as Listen>::Io;

    async fn accept(&mut self) -> io::Result<(Self::Io, SocketAddr)> {
        self.0.lock().await.accept().await
    }
}

fn duplicate(listener: Option<&TcpListener>) -> Result<Option<TcpListener>, StoreError> {
    let copy =
        listener.map(|listener| TcpListener::from_std(platform::channel::duplicate_listener(listener)?));
    Ok(copy.transpose().map_err(redb::Error::Io)?)
}

pub(crate) async fn serve(
    config: &Config,
    store: &StoreSettings,
    host: Arc<dyn ModelHost>,
    listener: AnyListener,
    page: Option<TcpListener>,
    shutdown: BoxFuture<'_, ()>,
) -> Result<(), ServeError> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Err(crate::store::misconfigured("[store] needs Tokio's multi-thread runtime").into());
    }
    let (local_sender, local) = watch::channel(LocalState::Unchecked);
    let candidate =
        Candidate::new(store)?.with_config(config, Some(&host.data_sets())).with_local_state(local);
    let candidate = Arc::new(Mutex::new(candidate));
    let _folder_lock = lock_cache_folder(&config.data_dir)?;
    let interval = Duration::from_secs(store.lease_s).min(LOCAL_CHECK);
    let checking = check_locally(config.data_dir.clone(), Arc::clone(&host), interval, local_sender);
    let _checking = AbortOnDropHandle::new(tokio::spawn(checking));
    let (listener, health) = (SharedListener(Arc::new(Mutex::new(listener))), bind_health(config).await?);
    let shutdown = shutdown.shared();
    let mut delay = Duration::ZERO;
    loop {
        let (readiness, obstacle) = watch::channel("it has not checked the store yet");
        let (store, term) = tokio::select! {
            biased;
            () = shutdown.clone() => return Ok(()),
            elected = await_lease(&candidate, &config.data_dir, delay, &readiness) => elected?,
            Err(error) = standby::serve(config, &listener, health.as_ref(), page.as_ref(), &obstacle) => return Err(error),
        };
        tracing::info!(epoch = store.epoch(), "this coordinator is the leader");
        let status = Health::new();
        let options = ServeOptions {
            status: status.clone(),
            page: duplicate(page.as_ref())?,
            health: duplicate(health.as_ref())?,
            stop: term.ended(),
            above: None,
        };
        let listener = AnyListener::new(listener.clone());
        let served = serve_store(
            config.clone(),
            store,
            Arc::clone(&host),
            listener,
            options,
            shutdown.clone().boxed(),
        );
        let ended = term.ended();
        delay = tokio::select! {
            biased;
            () = ended.cancelled() => Duration::ZERO,
            result = Box::pin(served) => if ended.is_cancelled() { Duration::ZERO } else { return result },
            // The delay lets the standby take the lease first.
            () = await_lasting_failure(&status, &term) => term.lease_duration(),
        };
    }
}

/// Publishes the state of this machine's disk and data sets, until the future is dropped.
async fn check_locally(
    folder: PathBuf,
    host: Arc<dyn ModelHost>,
    interval: Duration,
    state: watch::Sender<LocalState>,
) {
    loop {
        let (folder, host) = (folder.clone(), Arc::clone(&host));
        if let Ok(found) = tokio::task::spawn_blocking(move || LocalState::check(&folder, &*host)).await
            && state.send_replace(found.clone()) != found
            && let LocalState::Faulty(obstacle) = found
        {
            tracing::warn!("this coordinator cannot serve in full: {}", obstacle.detail);
        }
        tokio::time::sleep(interval).await;
    }
}

/// Completes once writes have failed for [`FAILING_LEASES`] while a standby exists. The cause may be this machine's disk or
/// network. A leader without a standby stays, so that operators can still list and delete runs.
async fn await_lasting_failure(status: &Health, term: &Term) {
    let mut failing = 0;
    while failing < FAILING_LEASES {
        let errors = status.store_errors();
        tokio::time::sleep(term.lease_duration()).await;
        let has_failed = status.store_errors() > errors || !status.is_working(HealthComponent::Store);
        failing = if has_failed && term.has_standby() { failing + 1 } else { 0 };
    }
    tracing::warn!("this coordinator stops leading: its writes keep failing, and a standby is available");
}

/// Publishes on `readiness` why this coordinator could not lead, or an empty text.
async fn await_lease(
    candidate: &Arc<Mutex<Candidate>>,
    folder: &Path,
    delay: Duration,
    readiness: &watch::Sender<&'static str>,
) -> Result<(Store, Term), StoreError> {
    tokio::time::sleep(delay).await;
    tokio::task::block_in_place(|| clear_cache(folder));
    let mut logged = String::new();
    loop {
        let mut locked = Arc::clone(candidate).lock_owned().await;
        let (is_checked, folder) = (locked.is_checked(), folder.to_owned());
        let attempt =
            tokio::task::spawn_blocking(move || (locked.try_lead(&folder), locked.obstacle())).await;
        let (attempt, obstacle) = attempt.map_err(|error| redb::Error::Io(error.into()))?;
        readiness.send_replace(attempt.as_ref().err().map(|fault| fault.summary).or(obstacle).unwrap_or(""));
        let (reason, pause) = match attempt.map_err(|fault| fault.error) {
            Ok(Some(elected)) => return Ok(elected),
            Ok(None) => ("another coordinator holds the lease".to_owned(), POLL),
            Err(error @ StoreError::Database(_)) if is_checked || !error.is_misconfiguration() => {
                (error.to_string(), RETRY)
            }
            Err(error) => return Err(error),
        };
        if reason != logged {
            if pause == POLL {
                tracing::info!("this coordinator is a standby: {reason}");
            } else {
                tracing::warn!("this coordinator is a standby, and cannot take over: {reason}");
            }
            logged = reason;
        }
        tokio::time::sleep(pause).await;
    }
}
