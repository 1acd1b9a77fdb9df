//! A coordinator process that can be restarted, and the timing of calls to it.

use super::{ScaleArgs, StepCost, wait_until};
use crate::{
    access::loopback,
    client::{CoordinatorTarget, OperatorConnection},
    runtime::process::{ChildProcess, cpu_seconds},
};
use causes::{CommandError, FailureCode};
use proto::{
    health::{HealthCheckRequest, HealthClient, is_serving},
    v1::{Page, RunState},
};
use std::{net::SocketAddr, path::PathBuf, time::Instant};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::transport::Endpoint;

/// The measured coordinator. Dropping it kills the process and removes its folder.
pub(super) struct MeasuredCoordinator {
    process: Option<ChildProcess>,
    pub(super) folder: TempDir,
    pub(super) program: PathBuf,
    pub(super) config: toml::Table,
    pub(super) target: CoordinatorTarget,
    dashboard: SocketAddr,
    repeats: u32,
    pub(super) steps: Vec<StepCost>,
}

/// The wall time and the coordinator's CPU time at the start of a step.
#[derive(Clone, Copy)]
pub(super) struct StepStart(Instant, f64);

impl MeasuredCoordinator {
    /// Prepares the folder and the configuration, without starting the process.
    pub(super) fn new(args: &ScaleArgs) -> Result<Self, CommandError> {
        let folder = tempfile::Builder::new().prefix("starling-bench-").tempdir();
        let folder = folder
            .map_err(|error| CommandError::new(FailureCode::Create, format!("temporary folder: {error}")))?;
        if let Some(file) = args.program.as_ref().filter(|file| !file.is_file()) {
            return Err(CommandError::new(
                FailureCode::NotFound,
                format!("--program {}: no such file", file.display()),
            ));
        }
        let program = args.program.as_ref().map_or_else(std::env::current_exe, std::path::absolute);
        let addresses = loopback::free_addresses(2).map_err(CommandError::internal)?;
        let config = toml::Table::from_iter([
            ("listen".into(), addresses[0].to_string().into()),
            ("plaintext".into(), true.into()),
            ("data_dir".into(), loopback::path_to_str(&folder.path().join("coordinator"))?.into()),
        ]);
        let target = CoordinatorTarget {
            coordinator: format!("http://{}", addresses[0]),
            identity: None,
            insecure: false,
        };
        Ok(Self {
            process: None,
            folder,
            program: program.map_err(CommandError::internal)?,
            config,
            target,
            dashboard: addresses[1],
            repeats: args.repeats,
            steps: Vec::new(),
        })
    }

    /// Starts the process, and connects once it serves calls.
    pub(super) async fn start(&mut self) -> Result<OperatorConnection, CommandError> {
        let more = ["--page", &self.dashboard.to_string()];
        let name = "coordinator";
        let process = loopback::start_program(
            &self.program,
            self.folder.path(),
            name,
            name,
            &self.config,
            &more,
            None,
        )?;
        wait_until_serving(self.process.insert(process), &self.target.coordinator).await?;
        OperatorConnection::connect(&self.target).await
    }

    pub(super) async fn stop(&mut self) -> Result<(), CommandError> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.ask_to_stop();
        process.wait().await
    }

    fn id(&self) -> Option<u32> {
        self.process.as_ref()?.id()
    }

    pub(super) fn now(&self) -> StepStart {
        StepStart(Instant::now(), self.id().and_then(cpu_seconds).unwrap_or(0.0))
    }

    /// Records a step that was performed `count` times since `start`.
    pub(super) fn record(&mut self, step: &'static str, start: StepStart, count: u32) {
        self.steps.push(StepCost {
            step,
            seconds: start.0.elapsed().as_secs_f64() / f64::from(count),
            cpu_seconds: (self.now().1 - start.1) / f64::from(count),
            resident_bytes: self.id().and_then(platform::system::resident_memory),
        });
    }

    /// Repeats a step and records its mean cost.
    pub(super) async fn repeat<T>(
        &mut self,
        step: &'static str,
        mut work: impl AsyncFnMut() -> Result<T, CommandError>,
    ) -> Result<Vec<T>, CommandError> {
        let (start, mut results) = (self.now(), Vec::new());
        for _ in 0..self.repeats {
            results.push(work().await?);
        }
        self.record(step, start, self.repeats);
        Ok(results)
    }

    /// Times the first request for a dashboard page. Later ones would come from a cache.
    pub(super) async fn view(&mut self, step: &'static str, path: &str) -> Result<(), CommandError> {
        let (start, address, mut reply) = (self.now(), self.dashboard, String::new());
        let get = async {
            let mut socket = TcpStream::connect(address).await?;
            let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
            socket.write_all(request.as_bytes()).await?;
            socket.read_to_string(&mut reply).await
        };
        get.await.map_err(|error| {
            CommandError::internal(format!("cannot read the dashboard's {path}: {error}"))
        })?;
        if !reply.starts_with("HTTP/1.1 200") {
            return Err(CommandError::internal(format!("the dashboard's {path} answered {reply:.200}")));
        }
        self.record(step, start, 1);
        Ok(())
    }
}

/// Waits until a coordinator or relay passes its health check.
pub(super) async fn wait_until_serving(process: &mut ChildProcess, url: &str) -> Result<(), CommandError> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(CommandError::internal)?;
    let is_ready = async || {
        let reply = HealthClient::new(endpoint.connect_lazy()).check(HealthCheckRequest::default()).await;
        Ok(reply.is_ok_and(|reply| is_serving(reply.get_ref())))
    };
    tokio::select! {
        biased;
        dead = process.wait_for_crash() => Err(dead),
        ready = wait_until("the start-up", is_ready) => ready,
    }
}

/// Waits until the newest run has committed this many rounds.
pub(super) async fn wait_for_rounds(
    operator: &mut OperatorConnection,
    rounds: u32,
) -> Result<(), CommandError> {
    let newest = Page { limit: 1, reverse: true, ..Page::default() };
    wait_until("a round", async || {
        let run = operator.run_list(&newest, None).await?.runs.pop().unwrap_or_default();
        if run.state() == RunState::Failed {
            return Err(CommandError::new(
                FailureCode::Failed,
                format!("run {} failed: {}", run.id, run.reason),
            ));
        }
        Ok(run.committed >= u64::from(rounds))
    })
    .await
}
