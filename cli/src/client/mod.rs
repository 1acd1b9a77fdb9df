//! The operator's client for a coordinator: one authenticated connection, a deadline on every call, and
//! actionable error messages.

pub(crate) mod model_stream;
pub(crate) mod peer;
mod renewal;
pub(crate) mod sign_in;

use crate::terminal::exit::error_chain;
use causes::{Code, CommandError, FailureCode};
use identity::{Connector, IdentityBundle, ProxyDialer};
use proto::{
    cause::status_code,
    leader::LeaderChannel,
    limits,
    v1::{
        self, Page, access_client::AccessClient, operator_client::OperatorClient,
        submit_run_from_request::First,
    },
};
use renewal::ClientIdentity;
pub(crate) use renewal::time_if_dropped;
use site::config::addresses;
use spec::nearest::nearest;
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tonic::{Request, Status};
use worker::access::CoordinatorRoute;

/// Timeout for calls in which the coordinator may write a model of many gigabytes.
pub(crate) const MODEL_WRITE_TIMEOUT: Duration = Duration::from_mins(10);

/// The default coordinator address.
pub(crate) const DEFAULT_URL: &str = "https://127.0.0.1:7077";

/// The address of a coordinator and the identity to authenticate with.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CoordinatorTarget {
    /// Coordinator URL, or several separated by commas; use http:// if it serves plaintext
    #[arg(long, value_name = "URL", env = "STARLING_COORDINATOR", default_value_t = sign_in::default_url())]
    pub(crate) coordinator: String,
    /// Your key and certificate, from `starling ca init` or `starling identity enrol` [default: your `starling login`]
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY")]
    pub(crate) identity: Option<PathBuf>,
    /// Allows an unencrypted connection to a host other than loopback
    #[arg(long)]
    pub(crate) insecure: bool,
}

/// Flags shared by all commands that call a coordinator.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RemoteArgs {
    #[command(flatten)]
    pub(crate) target: CoordinatorTarget,
    /// Prints JSON instead of text, one object per line
    #[arg(long)]
    pub(crate) json: bool,
}

/// A connection to a coordinator's `OperatorConnection` service.
#[derive(Debug, Clone)]
pub(crate) struct OperatorConnection {
    pub(crate) client: OperatorClient<LeaderChannel>,
    pub(crate) access: AccessClient<LeaderChannel>,
    /// Whether the caller is a member of projects, who may not read the federation's own state.
    pub(crate) is_member: bool,
    url: String,
}

impl CoordinatorTarget {
    /// Returns the route to the coordinator and, with TLS, the identity to present.
    pub(crate) fn route(&self) -> Result<(CoordinatorRoute, Option<ClientIdentity>), CommandError> {
        let url = &self.coordinator;
        let wrong = |why: &str| CommandError::usage(format!("--coordinator {url}: {why}"));
        let urls = addresses::parse(url).map_err(|expected| wrong(&format!("expected {expected}")))?;
        if !self.insecure && urls.iter().any(addresses::is_insecure) {
            return Err(wrong(
                "without encryption anyone on the network path could read and change models; expected \
                 https://HOST:PORT, or --insecure on a network that you trust",
            ));
        }
        let dial = Arc::new(ProxyDialer::from_environment());
        if urls[0].scheme_str() == Some("http") {
            return Ok((CoordinatorRoute::plain(url, dial), None));
        }
        let held = self.load_identity()?;
        let (route, _) =
            CoordinatorRoute::with_certificate(url, dial, &held.bundle).map_err(CommandError::usage)?;
        Ok((route, Some(held)))
    }

    fn load_identity(&self) -> Result<ClientIdentity, CommandError> {
        let login = sign_in::default_identity(&self.coordinator);
        let Some(file) = self.identity.as_ref().or(login.as_ref()) else {
            return Err(CommandError::usage(format!(
                "{} requires a client certificate: change to the folder in which you ran `starling init federation`, \
                 run `starling login`, or pass --identity FILE or STARLING_IDENTITY (`starling ca init` \
                 creates the first operator's, `starling identity enrol` obtains others; use http:// for \
                 a coordinator that serves plaintext)",
                self.coordinator
            )));
        };
        let bundle = IdentityBundle::load(file).map_err(CommandError::usage)?;
        let none = || {
            CommandError::new(FailureCode::NotFound, format!("--identity {}: no such file", file.display()))
        };
        let bundle = bundle.ok_or_else(none)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let ended = bundle.identity().not_after;
        if ended <= now {
            let text = renewal::explain_expiry(file, bundle.identity(), now);
            return Err(CommandError::new(FailureCode::Denied, text));
        }
        Ok(ClientIdentity { file: file.clone(), bundle })
    }
}

impl OperatorConnection {
    /// Connects to the leader. The timeout is 5 s, or 15 s if a standby answers.
    pub(crate) async fn connect(target: &CoordinatorTarget) -> Result<Self, CommandError> {
        Self::with_ping_timeout(target, limits::PONG).await
    }

    /// Connects for a stream that can be resumed. If there are other addresses, a silent leader is given up early.
    pub(crate) async fn connect_to_watch(target: &CoordinatorTarget) -> Result<Self, CommandError> {
        let has_standby = addresses::split(&target.coordinator).count() > 1;
        Self::with_ping_timeout(target, if has_standby { limits::SILENCE } else { limits::PONG }).await
    }

    async fn with_ping_timeout(target: &CoordinatorTarget, timeout: Duration) -> Result<Self, CommandError> {
        let url = &target.coordinator;
        let (route, held) = target.route()?;
        let endpoint = route
            .endpoint()
            .map_err(CommandError::usage)?
            .http2_keep_alive_interval(limits::HEARTBEAT)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(limits::WINDOW_BYTES)
            .initial_connection_window_size(limits::WINDOW_BYTES);
        let channel = route.leader_channel(endpoint);
        let connected = channel.connect().await;
        if let Some(held) = &held {
            held.check_coordinator_clock(&route, url).await?;
        }
        connected.map_err(|status| match std::error::Error::source(&status) {
            Some(error) => connection_failure(url, error),
            None if status_code(&status) == Some(Code::NoLeader) => no_leader(status.message()),
            None => unreachable(url, status.message()),
        })?;
        let is_member = held.as_ref().is_some_and(|held| held.bundle.identity().member().is_some());
        if let Some(held) = held {
            held.renew_if_due(&route).await;
        }
        let client =
            OperatorClient::new(channel.clone()).max_decoding_message_size(limits::OPERATOR_REPLY_BYTES);
        let access = AccessClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES);
        Ok(Self { client, access, is_member, url: url.clone() })
    }

    /// Converts a gRPC status into a user-facing error.
    pub(crate) fn failure(&self, status: &Status) -> CommandError {
        failure(&self.url, status)
    }

    /// Returns the reply to a call that coordinators without projects do not know.
    pub(crate) fn project_reply<T>(
        &self,
        reply: Result<tonic::Response<T>, Status>,
    ) -> Result<T, CommandError> {
        reply.map(tonic::Response::into_inner).map_err(|status| project_failure(&self.url, &status))
    }

    /// Like `failure`, but lists the known runs if `run` has never existed.
    pub(crate) async fn run_failure(&mut self, run: &str, status: &Status) -> CommandError {
        if status.code() != tonic::Code::NotFound || status_code(status) == Some(Code::RunDeleted) {
            return self.failure(status);
        }
        match self.runs().await {
            // The run exists, so the status refers to something else.
            Ok(runs) if runs.iter().any(|known| known.id == run || known.name == run) => self.failure(status),
            Ok(runs) => CommandError::new(FailureCode::NotFound, unknown_run(run, &runs)),
            Err(failure) => failure,
        }
    }

    pub(crate) async fn submit(&mut self, spec: String) -> Result<v1::RunSummary, CommandError> {
        let mut request = request_with_deadline(v1::SubmitRunRequest { spec });
        request.set_timeout(MODEL_WRITE_TIMEOUT);
        let reply = self.client.submit_run(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    /// Submits a run with given initial weights. The coordinator writes large weights to disk before it
    /// replies.
    pub(crate) async fn submit_from(
        &mut self,
        spec: String,
        first: First,
    ) -> Result<v1::RunSummary, CommandError> {
        let from =
            if let First::Run(run) | First::LastOfRun(run) = &first { Some(run.clone()) } else { None };
        let mut request = request_with_deadline(v1::SubmitRunFromRequest { spec, first: Some(first) });
        request.set_timeout(MODEL_WRITE_TIMEOUT);
        match (self.client.submit_run_from(request).await, from) {
            (Ok(reply), _) => Ok(reply.into_inner()),
            (Err(status), Some(run)) => Err(self.run_failure(&run, &status).await),
            (Err(status), None) => Err(self.failure(&status)),
        }
    }

    /// Requests a backup of the coordinator's state as a stream of parts.
    pub(crate) async fn back_up(
        &mut self,
        request: v1::BackupRequest,
    ) -> Result<tonic::Streaming<v1::BackupPart>, CommandError> {
        let reply = self.client.backup(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn runs(&mut self) -> Result<Vec<v1::RunSummary>, CommandError> {
        Ok(self.run_list(&Page::default(), None).await?.runs)
    }

    /// Lists the runs together with their alerts.
    pub(crate) async fn run_list(
        &mut self,
        page: &Page,
        filter: Option<v1::RunFilter>,
    ) -> Result<v1::RunList, CommandError> {
        page.check_run_id().map_err(CommandError::usage)?;
        let request = request_with_deadline(v1::ListRunsRequest { page: Some(page.clone()), filter });
        Ok(self.client.list_runs(request).await.map_err(|status| self.failure(&status))?.into_inner())
    }

    pub(crate) async fn show(&mut self, run: &str) -> Result<v1::RunDetail, CommandError> {
        let reply = self.client.show_run(request_with_deadline(v1::RunRequest { run: run.to_owned() })).await;
        match reply {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(self.run_failure(run, &status).await),
        }
    }

    pub(crate) async fn control(
        &mut self,
        run: &str,
        command: v1::RunCommand,
    ) -> Result<v1::RunSummary, CommandError> {
        let request = v1::ControlRunRequest { run: run.to_owned(), command: command.into() };
        match self.client.control_run(request_with_deadline(request)).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(self.run_failure(run, &status).await),
        }
    }

    pub(crate) async fn extend(&mut self, run: &str, rounds: u64) -> Result<v1::RunSummary, CommandError> {
        let request = v1::ExtendRunRequest { run: run.to_owned(), rounds };
        match self.client.extend_run(request_with_deadline(request)).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) => Err(self.run_failure(run, &status).await),
        }
    }

    /// Retrains a run without one worker (unlearning), or reports the plan in a dry run.
    pub(crate) async fn forget(
        &mut self,
        request: v1::ForgetWorkerRequest,
    ) -> Result<v1::Retraining, CommandError> {
        let run = request.run.clone();
        let mut request = request_with_deadline(request);
        // The coordinator writes large models to disk before it replies.
        request.set_timeout(MODEL_WRITE_TIMEOUT);
        match self.client.forget_worker(request).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                let text = format!(
                    "{} cannot retrain a run without a worker: decentralised peers share no earlier model",
                    self.url
                );
                Err(CommandError::new(FailureCode::Unavailable, text))
            }
            Err(status) => Err(self.run_failure(&run, &status).await),
        }
    }

    pub(crate) async fn workers(&mut self) -> Result<Vec<v1::WorkerSummary>, CommandError> {
        Ok(self.worker_list(&Page::default()).await?.workers)
    }

    pub(crate) async fn worker_list(&mut self, page: &Page) -> Result<v1::WorkerList, CommandError> {
        let request = request_with_deadline(v1::ListWorkersRequest { page: Some(page.clone()) });
        Ok(self.client.list_workers(request).await.map_err(|status| self.failure(&status))?.into_inner())
    }

    /// Releases a worker from quarantine. Also returns false if it was not quarantined.
    pub(crate) async fn release(&mut self, worker: &str) -> Result<(v1::WorkerSummary, bool), CommandError> {
        let reply = self
            .client
            .release_worker(request_with_deadline(v1::ReleaseWorkerRequest { worker: worker.to_owned() }))
            .await;
        let status = match reply {
            Ok(reply) => {
                let was_quarantined = !reply.metadata().contains_key(proto::UNCHANGED);
                return Ok((reply.into_inner(), was_quarantined));
            }
            Err(status) => status,
        };
        if status.code() != tonic::Code::NotFound {
            return Err(self.failure(&status));
        }
        let known: Vec<String> = self.workers().await?.into_iter().map(|worker| worker.name).collect();
        let near = spec::nearest::suggestion(worker, known.iter().map(String::as_str));
        let known = if known.is_empty() {
            "there are none yet".into()
        } else {
            format!("known: {}", known.join(", "))
        };
        Err(CommandError::new(FailureCode::NotFound, format!("no worker `{worker}`; {known}{near}")))
    }

    pub(crate) async fn ledgers(&mut self, dataset: &str) -> Result<proto::v1::LedgerList, CommandError> {
        let request = v1::ReadLedgersRequest { dataset: dataset.to_owned() };
        let reply = self.client.read_ledgers(request_with_deadline(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn reset_ledger(
        &mut self,
        dataset: &str,
        reason: &str,
    ) -> Result<v1::Ledger, CommandError> {
        let request = v1::ResetLedgerRequest { dataset: dataset.to_owned(), reason: reason.to_owned() };
        let reply = self.client.reset_ledger(request_with_deadline(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn create_token(
        &mut self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::JoinToken, CommandError> {
        let reply = self.access.create_token(request_with_deadline(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn identities(&mut self, page: &Page) -> Result<v1::IdentityList, CommandError> {
        let request = request_with_deadline(v1::ListIdentitiesRequest { page: Some(page.clone()) });
        Ok(self.access.list_identities(request).await.map_err(|status| self.failure(&status))?.into_inner())
    }

    pub(crate) async fn revoke(
        &mut self,
        request: v1::RevokeIdentityRequest,
    ) -> Result<v1::IdentitySummary, CommandError> {
        let reply = self.access.revoke_identity(request_with_deadline(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn restore(
        &mut self,
        request: v1::RevokeIdentityRequest,
    ) -> Result<v1::IdentitySummary, CommandError> {
        let reply = self.access.restore_identity(request_with_deadline(request)).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }

    pub(crate) async fn audit(
        &mut self,
        from: u64,
    ) -> Result<tonic::Streaming<v1::AuditEntry>, CommandError> {
        let reply = self.access.read_audit(v1::ReadAuditRequest { from }).await;
        reply.map(tonic::Response::into_inner).map_err(|status| self.failure(&status))
    }
}

/// Converts a gRPC status into a user-facing error with the matching exit code.
pub(crate) fn failure(url: &str, status: &Status) -> CommandError {
    use tonic::Code as Grpc;
    let text = status.message();
    let error = match status.code() {
        Grpc::InvalidArgument => CommandError::usage(text),
        Grpc::NotFound => CommandError::new(FailureCode::NotFound, text),
        Grpc::DataLoss => CommandError::new(FailureCode::Data, text),
        Grpc::FailedPrecondition | Grpc::AlreadyExists | Grpc::ResourceExhausted => {
            CommandError::new(FailureCode::Failed, text)
        }
        Grpc::Unauthenticated | Grpc::PermissionDenied => CommandError::new(FailureCode::Denied, text),
        Grpc::Unavailable | Grpc::DeadlineExceeded | Grpc::Cancelled | Grpc::Unknown => {
            let mut error = connection_failure(url, status);
            // A TLS server may close a plaintext connection before its alert is read.
            if url.starts_with("http://") && matches!(status.code(), Grpc::Cancelled | Grpc::Unknown) {
                error.message += "; if the coordinator uses TLS, write https://";
            }
            error
        }
        Grpc::Unimplemented => CommandError::new(
            FailureCode::Unavailable,
            format!("{url} is not a coordinator of this version of starling: {text}"),
        ),
        // Allowed text match: the error of the HTTP/2 library.
        Grpc::Internal if url.starts_with("http://") && text.contains("h2 protocol error") => {
            CommandError::new(
                FailureCode::Unavailable,
                format!(
                    "{url} did not answer in plaintext ({text}); if the coordinator uses TLS, write https://"
                ),
            )
        }
        _ if status_code(status) == Some(Code::CoordinatorDiskFull) => CommandError::internal(text),
        _ if ::coordinator::is_disk_full(text) => CommandError::internal(format!(
            "the coordinator's disk is full: {text}; enlarge the disk, or free space with `starling run delete`"
        )),
        code => CommandError::internal(format!("{code}: {text}")),
    };
    error.with_cause(status_code(status)).with_key(proto::cause::status_key(status).as_deref())
}

/// Like [`failure`], for a call that coordinators without projects do not know.
pub(crate) fn project_failure(url: &str, status: &Status) -> CommandError {
    if !is_unknown_call(status) {
        return failure(url, status);
    }
    let text =
        format!("{url} does not support this command: it is a peer, or a coordinator that must be upgraded");
    CommandError::new(FailureCode::Unavailable, text)
}

/// Wraps a message in a unary request with the protocol's standard deadline.
pub(crate) fn request_with_deadline<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limits::CALL);
    request
}

fn unknown_run(run: &str, runs: &[v1::RunSummary]) -> String {
    if runs.is_empty() {
        return format!("no run `{run}`; there are no runs yet");
    }
    let near = nearest(run, runs.iter().map(|known| known.id.as_str()));
    let near = near.map_or_else(String::new, |near| format!(" (did you mean `{near}`?)"));
    let older = runs.len().saturating_sub(20);
    let more = if older > 0 { format!(" and {older} older ones") } else { String::new() };
    let ids: Vec<&str> = runs[older..].iter().map(|known| known.id.as_str()).collect();
    format!("no run `{run}`; known: {}{more}{near}", ids.join(", "))
}

/// Describes a failed connection. If the TLS handshake shows the cause, firewalls are not mentioned.
fn connection_failure(url: &str, error: &(dyn std::error::Error + 'static)) -> CommandError {
    // A status prints its fields as Rust would debug them.
    let why = error
        .downcast_ref::<Status>()
        .map_or_else(|| error_chain(error), |status| status.message().to_owned());
    // Allowed text match: the name of a TLS alert, which the HTTP/2 library passes on only as text.
    if error_chain(error).contains("alert: CertificateExpired") {
        let text = format!(
            "your certificate has expired by the clock of {url}, but not by this machine's; check both clocks, and set \
             the wrong one"
        );
        return CommandError::new(FailureCode::Unavailable, text).with_cause(Some(Code::CertificateExpired));
    }
    match Connector::failure_cause(error) {
        Some(_) => CommandError::new(FailureCode::Unavailable, format!("cannot connect to {url}: {why}")),
        None => unreachable(url, &why),
    }
}

fn no_leader(why: &str) -> CommandError {
    let text = format!(
        "{why}; list every coordinator in --coordinator, separated by commas, and see a standby's log for why it \
         does not take over"
    );
    CommandError::new(FailureCode::Unavailable, text).with_cause(Some(Code::NoLeader))
}

fn unreachable(url: &str, why: &str) -> CommandError {
    let text = format!(
        "no coordinator answers at {url} ({why}); check that `starling coordinator` is running there, that \
         host and port are right (--coordinator or STARLING_COORDINATOR), and that no firewall blocks the \
         connection"
    );
    CommandError::new(FailureCode::Unavailable, text)
}

/// Returns whether the server does not know a call. With TLS, a server denies such a call.
pub(crate) fn is_unknown_call(status: &Status) -> bool {
    status.code() == tonic::Code::Unimplemented
        || (status.code() == tonic::Code::PermissionDenied
            && proto::cause::status_code(status) == Some(causes::Code::UnknownCall))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_run_error_lists_the_known_runs() {
        let run = |id: &str| v1::RunSummary { id: id.into(), ..v1::RunSummary::default() };
        assert_eq!(unknown_run("a", &[]), "no run `a`; there are no runs yet");
        let text = unknown_run("mnits-1", &[run("mnist-1"), run("plays-2")]);
        assert_eq!(text, "no run `mnits-1`; known: mnist-1, plays-2 (did you mean `mnist-1`?)");
    }

    #[tokio::test]
    async fn an_invalid_address_and_an_unreachable_coordinator_give_different_errors() {
        let free = crate::loopback::free_addresses(1).unwrap()[0];
        for (url, code, want) in [
            ("https://127.0.0.1:1", FailureCode::Usage, "--identity"),
            ("127.0.0.1:7077", FailureCode::Usage, "https://HOST:PORT"),
            ("http://far.example:7077", FailureCode::Usage, "--insecure"),
            (&format!("http://{free}"), FailureCode::Unavailable, "starling coordinator"),
        ] {
            let target = CoordinatorTarget { coordinator: url.to_owned(), identity: None, insecure: false };
            let failure = OperatorConnection::connect(&target).await.unwrap_err();
            assert_eq!(failure.code, code, "{failure}");
            assert!(failure.message.contains(want) && failure.message.contains(url), "{failure}");
        }
    }
}
