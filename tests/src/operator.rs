//! An operator client for tests, which submits runs, waits for events and exports models.

use proto::{
    chunk::{ChunkAssembler, bytes_of, chunks},
    digest::Digest,
    event::{RoundMetrics, RunEvent},
    model::InitialModelData,
    v1::{
        self, export_message::Body, operator_client::OperatorClient, submit_run_from_request::First,
        upload_reply::Body as Reply, upload_request::Body as UploadBody,
    },
};
use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, transport::Channel};

/// Default timeout for anything that a test waits for.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// An operator client that reconnects after a coordinator restart.
#[derive(Debug, Clone)]
pub struct TestOperator {
    client: OperatorClient<Channel>,
}

/// Returns a channel that connects lazily to `address`.
pub fn channel(address: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{address}")).expect("an address makes a URL").connect_lazy()
}

impl TestOperator {
    /// Creates a client for the coordinator at `address`.
    pub fn new(address: SocketAddr) -> Self {
        Self::from_channel(channel(address))
    }

    /// Creates a client on an existing channel.
    pub fn from_channel(channel: Channel) -> Self {
        Self { client: OperatorClient::new(channel) }
    }

    /// Whether the coordinator answers.
    pub async fn is_up(&mut self) -> bool {
        self.client.list_runs(v1::ListRunsRequest::default()).await.is_ok()
    }

    /// Submits a run file and returns the run's id.
    pub async fn submit(&mut self, spec: &str) -> String {
        let request = v1::SubmitRunRequest { spec: spec.to_owned() };
        self.client.submit_run(request).await.expect("the run file is good").into_inner().id
    }

    /// Submits a run that starts from given weights.
    ///
    /// # Errors
    /// Returns the status if the coordinator rejects the run.
    pub async fn submit_from(&mut self, spec: &str, first: First) -> Result<String, Status> {
        let request = v1::SubmitRunFromRequest { spec: spec.to_owned(), first: Some(first) };
        Ok(self.client.submit_run_from(request).await?.into_inner().id)
    }

    /// Uploads initial weights and returns their digest.
    ///
    /// # Errors
    /// Returns the verdict's detail if the weights are rejected.
    pub async fn upload_weights(&mut self, model: InitialModelData) -> Result<First, String> {
        let (header, vectors) = model.offer();
        let digest = header.digest.clone();
        let parts: Vec<_> = vectors.values().map(bytes_of).collect();
        let chunks = chunks(parts, 0).map(UploadBody::Chunk);
        let sent = std::iter::once(UploadBody::Header(header)).chain(chunks);
        let sent: Vec<_> = sent.map(|body| v1::UploadRequest { body: Some(body) }).collect();
        let offered = self.client.offer_weights(futures::stream::iter(sent)).await;
        let mut replies = offered.expect("the call is known").into_inner();
        while let Some(reply) = replies.message().await.expect("the stream holds") {
            match reply.body {
                Some(Reply::Verdict(verdict)) if verdict.outcome() == v1::Outcome::Rejected => {
                    return Err(verdict.detail);
                }
                Some(Reply::Verdict(_)) => return Ok(First::Weights(digest)),
                _ => {}
            }
        }
        panic!("the offer got no verdict")
    }

    /// Submits a run file that must be rejected, and returns the reason.
    pub async fn expect_rejection(&mut self, spec: &str) -> String {
        let request = v1::SubmitRunRequest { spec: spec.to_owned() };
        self.client.submit_run(request).await.expect_err("the run file is refused").message().to_owned()
    }

    /// Returns a dataset's privacy ledger in its export format.
    pub async fn ledger(&mut self, dataset: &str) -> Result<String, Status> {
        let request = v1::ReadLedgersRequest { dataset: dataset.to_owned() };
        let mut ledgers = self.client.read_ledgers(request).await?.into_inner().ledgers;
        Ok(ledgers.remove(0).journal)
    }

    /// Resets a dataset's privacy ledger.
    pub async fn reset(&mut self, dataset: &str, reason: &str) -> Result<String, Status> {
        let request = v1::ResetLedgerRequest { dataset: dataset.to_owned(), reason: reason.to_owned() };
        Ok(self.client.reset_ledger(request).await?.into_inner().journal)
    }

    /// Returns the details of a run.
    pub async fn show(&mut self, run: &str) -> v1::RunDetail {
        let request = v1::RunRequest { run: run.to_owned() };
        self.client.show_run(request).await.expect("the run is known").into_inner()
    }

    /// The run's state.
    pub async fn state(&mut self, run: &str) -> v1::RunState {
        self.show(run).await.summary.expect("a run has a summary").state()
    }

    /// Returns the stored metrics record of each committed round.
    pub async fn metrics(&mut self, run: &str) -> Vec<RoundMetrics> {
        self.try_metrics(run).await.expect("the run is known")
    }

    /// The same as [`Self::metrics`], from a coordinator that may be down.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn try_metrics(&mut self, run: &str) -> Result<Vec<RoundMetrics>, Status> {
        let request = v1::RunRequest { run: run.to_owned() };
        let lines = self.client.show_run(request).await?.into_inner().metrics;
        Ok(lines.iter().map(|line| serde_json::from_str(line).expect("a line of metrics")).collect())
    }

    /// The model's digest after each committed round.
    pub async fn digests(&mut self, run: &str) -> Vec<Digest> {
        self.metrics(run).await.into_iter().map(|line| line.model_digest).collect()
    }

    /// Pauses, resumes or cancels a run.
    pub async fn control(&mut self, run: &str, command: v1::RunCommand) -> v1::RunSummary {
        let request = v1::ControlRunRequest { run: run.to_owned(), command: command.into() };
        self.client.control_run(request).await.expect("the command is possible").into_inner()
    }

    /// Resumes a run and resets every worker's client state.
    pub async fn reset_states(&mut self, run: &str) -> v1::RunSummary {
        self.control(run, v1::RunCommand::ResumeAnew).await
    }

    /// Gives a finished run more rounds.
    ///
    /// # Errors
    /// If it is refused.
    pub async fn extend(&mut self, run: &str, rounds: u64) -> Result<v1::RunSummary, Status> {
        let request = v1::ExtendRunRequest { run: run.to_owned(), rounds };
        Ok(self.client.extend_run(request).await?.into_inner())
    }

    /// Retrains a run without a worker.
    ///
    /// # Errors
    /// Returns the status if the coordinator rejects the request.
    pub async fn forget(&mut self, run: &str, worker: &str) -> Result<v1::Retraining, Status> {
        let run = run.to_owned();
        let worker = worker.to_owned();
        let request = v1::ForgetWorkerRequest { run, worker, ..v1::ForgetWorkerRequest::default() };
        Ok(self.client.forget_worker(request).await?.into_inner())
    }

    /// A worker as the coordinator knows it.
    pub async fn worker(&mut self, name: &str) -> Option<v1::WorkerSummary> {
        self.workers().await.into_iter().find(|worker| worker.name == name)
    }

    /// Every worker that the coordinator knows.
    pub async fn workers(&mut self) -> Vec<v1::WorkerSummary> {
        let workers = self.client.list_workers(v1::ListWorkersRequest::default()).await;
        workers.expect("the list is given").into_inner().workers
    }

    /// Releases a worker from quarantine.
    pub async fn release(&mut self, worker: &str) -> v1::WorkerSummary {
        let request = v1::ReleaseWorkerRequest { worker: worker.to_owned() };
        self.client.release_worker(request).await.expect("the worker is known").into_inner()
    }

    /// Returns the run's events up to and including the first that satisfies `wanted`. It reconnects if the
    /// coordinator restarts.
    ///
    /// # Panics
    /// Panics if no such event arrives within [`TEST_TIMEOUT`], or if the run ends first.
    pub async fn watch(&mut self, run: &str, wanted: impl Fn(&RunEvent) -> bool) -> Vec<RunEvent> {
        let mut seen = Vec::new();
        let deadline = Instant::now() + TEST_TIMEOUT;
        while Instant::now() < deadline {
            let left = deadline.saturating_duration_since(Instant::now());
            match timeout(left, self.follow(run, &mut seen, &wanted)).await {
                Ok(Ok(true)) => return seen,
                Ok(Ok(false)) => panic!("{run} ended without what was waited for: {seen:#?}"),
                Ok(Err(_)) => sleep(Duration::from_millis(50)).await,
                Err(_) => break,
            }
        }
        panic!("{run}: what was waited for did not come within {TEST_TIMEOUT:?}: {seen:#?}");
    }

    /// Appends the run's events to `seen`. Returns true at the first wanted event, or false if the stream
    /// ends.
    ///
    /// # Errors
    /// Returns the status if the call fails. Calling again resumes from `seen`.
    pub async fn follow(
        &mut self,
        run: &str,
        seen: &mut Vec<RunEvent>,
        wanted: &impl Fn(&RunEvent) -> bool,
    ) -> Result<bool, Status> {
        let request = v1::WatchRunRequest { run: run.to_owned(), from: seen.len() as u64 };
        let mut events = self.client.watch_run(request).await?.into_inner();
        while let Some(event) = events.message().await? {
            assert_eq!(event.sequence, seen.len() as u64, "events have no gaps");
            seen.push(serde_json::from_str(&event.body).expect("an event is one of the known kinds"));
            if seen.last().is_some_and(wanted) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits for a run to finish successfully and returns all its events.
    pub async fn wait_until_finished(&mut self, run: &str) -> Vec<RunEvent> {
        let events = self.watch(run, RunEvent::is_last).await;
        assert!(matches!(events.last(), Some(RunEvent::Finished { .. })), "{run}: {events:#?}");
        events
    }

    /// Waits until a round is committed.
    pub async fn wait_for_commit(&mut self, run: &str, wanted: u64) {
        self.watch(run, |event| matches!(event, RunEvent::RoundCommitted { round, .. } if *round == wanted))
            .await;
    }

    /// The newest committed model, checked against the digest in its header.
    pub async fn export(&mut self, run: &str) -> Result<(v1::ExportHeader, Vec<f32>), Status> {
        self.export_average(run, "").await
    }

    /// Exports one of the run's averaged models.
    pub async fn export_average(
        &mut self,
        run: &str,
        average: &str,
    ) -> Result<(v1::ExportHeader, Vec<f32>), Status> {
        let run = run.to_owned();
        let average = average.to_owned();
        self.export_vector(v1::ExportRequest { run, average, ..v1::ExportRequest::default() }).await
    }

    /// Exports the vector that `request` selects and verifies its digest.
    pub async fn export_vector(
        &mut self,
        request: v1::ExportRequest,
    ) -> Result<(v1::ExportHeader, Vec<f32>), Status> {
        let mut messages = self.client.export_run(request).await?.into_inner();
        let Some(Body::Header(header)) = messages.message().await?.and_then(|message| message.body) else {
            panic!("an export begins with its header")
        };
        let model = header.model.clone().expect("the header names the model");
        let digest = Digest::from_bytes(&model.digest).expect("the header has a digest");
        let mut assembler = ChunkAssembler::new(model.length as usize, digest);
        while let Some(message) = messages.message().await? {
            let Some(Body::Chunk(chunk)) = message.body else { panic!("chunks follow the header") };
            assembler.push(&chunk).expect("chunks come in order");
        }
        Ok((header, assembler.finish().expect("the model is the announced one")))
    }
}
