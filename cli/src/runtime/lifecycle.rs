//! Process lifecycle: the async runtime, signal handling and graceful shutdown.

use causes::{CommandError, FailureCode};
use platform::{service, shutdown::ShutdownRequests};
use std::{
    error::Error,
    future::Future,
    pin::{Pin, pin},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// Time allowed for a graceful shutdown. It exceeds the 10 s that the coordinator gives its connections.
const GRACE: Duration = Duration::from_secs(12);

/// Flags for stopping a process by other means than signals.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ShutdownArgs {
    /// Stops when stdin is closed, so that the process does not outlive its parent
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
}

/// Runs `work` until it finishes or a signal arrives, then gives it a grace period to drain.
///
/// `work` must watch `stop`. The systemd watchdog is notified throughout. A second signal or the end of the
/// grace period causes an unclean exit.
pub(crate) async fn supervise<E: Into<Box<dyn Error>>>(
    args: ShutdownArgs,
    stop: CancellationToken,
    work: impl Future<Output = Result<(), E>>,
) -> Result<(), CommandError> {
    let failed = |error: E| {
        let error: Box<dyn Error> = error.into();
        CommandError::new(code(error.as_ref()), crate::terminal::exit::error_chain(error.as_ref()))
            .with_key(error.downcast_ref().and_then(site::WorkerError::key))
    };
    let _hooks = HookGuard;
    let mut signals = ShutdownSignals::new(args)?;
    let mut work = pin!(work);
    let mut alive = pin!(service::keep_alive());
    let why = tokio::select! {
        biased;
        done = &mut work => {
            service::stopping();
            return done.map_err(failed);
        }
        why = signals.next() => why,
        never = &mut alive => match never {},
    };
    tracing::info!("{why}: draining, at most {} s", GRACE.as_secs());
    service::stopping();
    stop.cancel();
    tokio::select! {
        biased;
        done = tokio::time::timeout(GRACE, &mut work) => match done {
            Ok(done) => done.map_err(failed)?,
            Err(_) => return Err(CommandError::internal(format!("not drained after {} s", GRACE.as_secs()))),
        },
        why = signals.next() => return Err(CommandError::internal(format!("not drained: {why} again"))),
        never = &mut alive => match never {},
    }
    tracing::info!("stopped cleanly");
    Ok(())
}

/// Lets queued `hook` commands run when a daemon stops.
struct HookGuard;

impl Drop for HookGuard {
    fn drop(&mut self) {
        proto::hook::flush();
    }
}

/// Returns the exit code for a daemon's error. The code lets a service manager skip restarts that cannot
/// help.
fn code(error: &(dyn Error + 'static)) -> FailureCode {
    use coordinator::{ServeError, StoreError};
    use site::{ledger::LedgerError, secure::SecureAggregationError};
    match error.downcast_ref::<ServeError>() {
        Some(ServeError::Store(StoreError::InUse { .. }) | ServeError::Relay(_)) => {
            return FailureCode::Usage;
        }
        Some(ServeError::Store(error)) if error.is_misconfiguration() => return FailureCode::Usage,
        Some(ServeError::Store(StoreError::DatabaseLost { .. })) => return FailureCode::Data,
        _ => {}
    }
    match error.downcast_ref::<site::WorkerError>() {
        Some(site::WorkerError::StateDirInUse { .. } | site::WorkerError::Identity { .. }) => {
            FailureCode::Usage
        }
        Some(site::WorkerError::Denied { .. }) => FailureCode::Denied,
        Some(site::WorkerError::Ledger(LedgerError::Incomplete { .. } | LedgerError::Damaged { .. })) => {
            FailureCode::Data
        }
        Some(site::WorkerError::Secure(SecureAggregationError::Disk(error))) if error.is_damage() => {
            FailureCode::Data
        }
        _ => FailureCode::Internal,
    }
}

struct ShutdownSignals {
    requests: ShutdownRequests,
    orphaned: Option<tokio::sync::oneshot::Receiver<()>>,
}

impl ShutdownSignals {
    fn new(args: ShutdownArgs) -> Result<Self, CommandError> {
        let failed = |error| CommandError::internal(format!("cannot listen for signals: {error}"));
        Ok(Self {
            requests: ShutdownRequests::new().map_err(failed)?,
            orphaned: args.until_stdin_closes.then(stdin_closed),
        })
    }

    async fn next(&mut self) -> &'static str {
        let orphaned = async {
            match self.orphaned.take() {
                Some(closed) => drop(closed.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            name = self.requests.next() => name,
            () = orphaned => "stdin closed",
        }
    }
}

/// Returns a receiver that completes when stdin closes. Uses a thread, because a pending read of tokio's
/// stdin blocks runtime shutdown.
fn stdin_closed() -> tokio::sync::oneshot::Receiver<()> {
    let (closed, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        // Input is discarded, and a read error counts as end of file.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = closed.send(());
    });
    receiver
}

/// Warns if the checks of a model's size cannot work.
pub(crate) fn warn_if_memory_is_unknown() {
    if platform::system::memory_limit().is_none() {
        tracing::warn!(
            "the system does not report its memory, so a model that is too large cannot be refused"
        );
    }
}

/// The tokio runtime of a command.
pub(crate) struct CommandRuntime(tokio::runtime::Runtime);

/// Starts the runtime of a command.
pub(crate) fn runtime() -> Result<CommandRuntime, CommandError> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map(CommandRuntime)
        .map_err(|error| CommandError::internal(format!("cannot start the runtime: {error}")))
}

impl CommandRuntime {
    /// Runs `work` to completion. The future is boxed, because tokio's schedulers and everything that it
    /// awaits would otherwise be compiled four times per command.
    pub(crate) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let work: Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(work);
        self.0.block_on(work)
    }

    /// Like [`Self::block_on`], but does not wait for a blocking thread that is stuck once `work` has ended.
    pub(crate) fn block_on_and_abandon<T>(self, work: impl Future<Output = T>) -> T {
        let done = self.block_on(work);
        self.0.shutdown_timeout(Duration::from_secs(2));
        done
    }
}

/// Calls `first` with the signal's name on the first SIGINT or SIGTERM, for synchronous work. A second signal
/// exits the process.
pub(crate) fn on_signal(first: impl FnOnce(&'static str) + Send + 'static) -> Result<(), CommandError> {
    let failed =
        |error: std::io::Error| CommandError::internal(format!("cannot listen for signals: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let mut signals = {
        let _inside = runtime.enter();
        ShutdownSignals::new(ShutdownArgs { until_stdin_closes: false })?
    };
    let listen = move || {
        runtime.block_on(async move {
            first(signals.next().await);
            signals.next().await;
            std::process::exit(FailureCode::Interrupted as i32);
        })
    };
    std::thread::Builder::new().name("signals".to_owned()).spawn(listen).map_err(failed)?;
    Ok(())
}

/// Runs `work` unless SIGINT or SIGTERM comes first.
pub(crate) async fn interruptible<T>(
    work: impl Future<Output = Result<T, CommandError>>,
) -> Result<T, CommandError> {
    let mut signals = ShutdownSignals::new(ShutdownArgs { until_stdin_closes: false })?;
    tokio::select! {
        biased;
        done = work => done,
        why = signals.next() => Err(CommandError::new(FailureCode::Interrupted, format!("{why}: interrupted"))),
    }
}
