//! Runs many real workers as tasks in this process.
//!
//! Each worker has its own connections, session, client state and TLS certificate. With one process per
//! worker, a large benchmark would measure the machine instead of the coordinator.

use crate::ClusterPlan;
use causes::{CommandError, FailureCode};
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use site::WorkerError;
use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

/// Lifetime of a worker certificate, in seconds.
const CERTIFICATE_S: u64 = 24 * 3600;
/// Timeout for all workers to shut down after the measurement.
const LEAVE: Duration = Duration::from_secs(20);

/// A set of in-process workers. Dropping the set aborts them.
#[derive(Debug)]
pub(crate) struct InProcessWorkers {
    url: String,
    folder: PathBuf,
    authority: Option<CertificateAuthority>,
    tasks: JoinSet<(String, Result<(), WorkerError>)>,
    members: BTreeMap<String, (CancellationToken, AbortHandle)>,
}

impl InProcessWorkers {
    /// Creates an empty set of workers for the coordinator at `url`.
    pub(crate) fn new(plan: &ClusterPlan, url: &str) -> Result<Self, CommandError> {
        let authority =
            plan.tls.then(|| CertificateAuthority::load(&plan.folder.join("ca").join("authority.pem")));
        Ok(Self {
            url: url.to_owned(),
            folder: plan.folder.join("crowd"),
            authority: authority.transpose().map_err(CommandError::internal)?,
            tasks: JoinSet::new(),
            members: BTreeMap::new(),
        })
    }

    /// Starts a worker. Reusing a name restarts that worker with its stored state.
    pub(crate) fn add(&mut self, name: &str) -> Result<(), CommandError> {
        let url = self.url.clone();
        self.add_to(name, &url)
    }

    /// Starts a worker that connects to the coordinator or relay at `url`.
    pub(crate) fn add_to(&mut self, name: &str, url: &str) -> Result<(), CommandError> {
        let parsed = name.parse().map_err(CommandError::internal)?;
        let config = site::Config {
            coordinator: url.to_owned(),
            state_dir: self.folder.join(name),
            threads: 1,
            policy: site::config::policy::SitePolicy::for_demo(),
            ..site::Config::new(parsed)
        };
        if let Some(authority) = &self.authority {
            let file = config.identity_file();
            std::fs::create_dir_all(&config.state_dir).map_err(CommandError::internal)?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let validity = ValidityPeriod::lasting(now, CERTIFICATE_S);
            let bundle = IdentityBundle::issue(authority, Role::Worker, name, &[], validity);
            bundle.map_err(CommandError::internal)?.save(&file).map_err(CommandError::internal)?;
        }
        let stop = CancellationToken::new();
        let who = name.to_owned();
        let stopped = stop.clone().cancelled_owned();
        let task = self.tasks.spawn(async move { (who, worker::run_with_engine(config, stopped).await) });
        self.members.insert(name.to_owned(), (stop, task));
        Ok(())
    }

    /// Asks a worker to shut down gracefully, as SIGTERM does.
    pub(crate) fn request_shutdown(&mut self, name: &str) {
        if let Some((stop, _)) = self.members.remove(name) {
            stop.cancel();
        }
    }

    /// Aborts a worker immediately.
    pub(crate) fn kill(&mut self, name: &str) {
        if let Some((_, task)) = self.members.remove(name) {
            task.abort();
        }
    }

    /// Waits until a worker exits unexpectedly, and returns the error.
    pub(crate) async fn wait_for_failure(&mut self) -> CommandError {
        loop {
            match self.tasks.join_next().await {
                Some(Ok((name, result))) if self.members.contains_key(&name) => {
                    let why =
                        result.err().map_or_else(|| "no error was reported".to_owned(), |e| e.to_string());
                    return CommandError::new(
                        FailureCode::Failed,
                        format!("{name} exited unexpectedly: {why}"),
                    );
                }
                Some(Err(error)) if error.is_panic() => return CommandError::internal(error),
                Some(_) => {}
                None => return std::future::pending().await,
            }
        }
    }

    /// Shuts down all workers gracefully and waits for them to exit.
    pub(crate) async fn shut_down(mut self) -> Result<(), CommandError> {
        self.members.values().for_each(|(stop, _)| stop.cancel());
        let all = async { while self.tasks.join_next().await.is_some() {} };
        tokio::time::timeout(LEAVE, all).await.map_err(|_| {
            CommandError::internal(format!("not all workers shut down within {} s", LEAVE.as_secs()))
        })
    }
}
