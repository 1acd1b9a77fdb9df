//! Alternates between standing by and leading, for a coordinator with a shared store. Each term starts like a new process.

mod standby;

use crate::{
    ModelHost, ServeError, Settings,
    serve::{ServeOptions, bind_health, serve_store},
    store::{
        Store, StoreError, StoreSettings,
        shared::{Candidate, Term},
    },
};
use futures::{FutureExt, future::BoxFuture};
use identity::{AnyListener, Listen};
use std::{io, net::SocketAddr, os::fd::AsFd, sync::Arc, time::Duration};
use tokio::{
    net::TcpListener,
    runtime::{Handle, RuntimeFlavor},
    sync::Mutex,
};

/// The interval at which a standby looks at the lease.
const POLL: Duration = Duration::from_millis(250);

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
    let copy = listener.map(|listener| TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into()));
    Ok(copy.transpose().map_err(redb::Error::Io)?)
}

pub(crate) async fn serve(
    config: &Settings,
    store: &StoreSettings,
    host: Arc<dyn ModelHost>,
    listener: AnyListener,
    page: Option<TcpListener>,
    shutdown: BoxFuture<'_, ()>,
) -> Result<(), ServeError> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Err(crate::store::misconfigured("[store] needs Tokio's multi-thread runtime").into());
    }
    let candidate = Arc::new(Mutex::new(Candidate::new(store, &config.data_dir)?));
    let (listener, health) = (SharedListener(Arc::new(Mutex::new(listener))), bind_health(config).await?);
    let shutdown = shutdown.shared();
    loop {
        let (store, term) = tokio::select! {
            biased;
            () = shutdown.clone() => return Ok(()),
            elected = await_lease(&candidate) => elected?,
            Err(error) = standby::serve(config, &listener, health.as_ref(), page.as_ref()) => return Err(error),
        };
        tracing::info!(epoch = store.epoch(), "this coordinator is the leader");
        let options = ServeOptions {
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
        match ended.run_until_cancelled(Box::pin(served)).await {
            Some(result) if !ended.is_cancelled() => return result,
            _ => {}
        }
    }
}

async fn await_lease(candidate: &Arc<Mutex<Candidate>>) -> Result<(Store, Term), StoreError> {
    let mut logged = String::new();
    loop {
        let mut locked = Arc::clone(candidate).lock_owned().await;
        let is_checked = locked.is_checked();
        let attempt = tokio::task::spawn_blocking(move || locked.try_lead()).await;
        let reason = match attempt.map_err(|error| redb::Error::Io(error.into()))? {
            Ok(Some(elected)) => return Ok(elected),
            Ok(None) => "another coordinator holds the lease".to_owned(),
            Err(error @ StoreError::Database(_)) if is_checked || !error.is_misconfiguration() => {
                error.to_string()
            }
            Err(error) => return Err(error),
        };
        if reason != logged {
            tracing::info!("this coordinator is a standby: {reason}");
            logged = reason;
        }
        tokio::time::sleep(POLL).await;
    }
}
