//! gRPC transport for model providers (`proto/starling/v1/provider.proto`).

use super::transport::{
    ANSWER_BYTES, BEARER, LONGEST_WAIT, ProviderRequest, ProviderResponse, RESPONSE_TIMEOUT, RequestFailure,
    connector, refused, timeout_message,
};
use crate::{config::provider::ProviderConfig, error::format_error_chain};
use identity::Connector;
use platform::sync::lock;
use proto::v1::{ScoreRequest, provider_client::ProviderClient};
use std::{
    fmt,
    future::poll_fn,
    sync::{Mutex, MutexGuard},
    time::Duration,
};
use tokio::time::timeout;
use tonic::{
    Code, Request, Status,
    codegen::Service,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint},
};

/// gRPC's standard metadata key for a retry delay in milliseconds.
const PUSHBACK: &str = "grpc-retry-pushback-ms";

/// Address and connection of a provider.
pub(super) struct GrpcProvider {
    name: String,
    endpoint: Endpoint,
    key: Option<MetadataValue<Ascii>>,
    connector: Connector,
    open: Mutex<Option<Channel>>,
}

impl fmt::Debug for GrpcProvider {
    /// Omits the API key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grpc").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}

impl GrpcProvider {
    /// Creates the transport without connecting.
    ///
    /// # Errors
    /// Fails if the address, key or certificates cannot be used.
    pub(super) fn new(name: &str, config: &ProviderConfig, key: Option<&str>) -> Result<Self, String> {
        let endpoint = Endpoint::from_shared(config.url.clone());
        let endpoint = endpoint.map_err(|error| format!("`{}`: {error}", config.url))?;
        let key = key.map(|key| MetadataValue::try_from(format!("{BEARER}{key}")));
        let mut key = key.transpose().map_err(|_| "its key has characters that no header can hold")?;
        if let Some(key) = &mut key {
            key.set_sensitive(true);
        }
        let connector = connector(config, endpoint.uri(), &[b"h2"])?;
        Ok(Self { name: name.to_owned(), endpoint, key, connector, open: Mutex::default() })
    }

    /// Sends a request and waits for its scores.
    pub(super) async fn ask(&self, ask: ProviderRequest) -> Result<ProviderResponse, RequestFailure> {
        let opened = timeout(RESPONSE_TIMEOUT, self.connection()).await;
        let unopened = || format!("{}: no connection within {} s", self.name, RESPONSE_TIMEOUT.as_secs());
        let channel = opened.unwrap_or_else(|_| Err(unopened())).map_err(RequestFailure::free)?;
        let ProviderRequest { request_id, shape, inputs, classes } = ask;
        let most = ANSWER_BYTES + shape[0] * classes * size_of::<f32>();
        let mut client = ProviderClient::new(channel.clone()).max_decoding_message_size(most);
        let question = ScoreRequest {
            request_id,
            shape: shape.map(|side| side as u64).to_vec(),
            inputs,
            classes: classes as u64,
        };
        let mut request = Request::new(question);
        request.set_timeout(RESPONSE_TIMEOUT);
        if let Some(key) = &self.key {
            request.metadata_mut().insert("authorization", key.clone());
        }
        let answered = timeout(RESPONSE_TIMEOUT, client.score(request)).await;
        let answer = answered.map_err(|_| RequestFailure::counted(timeout_message(&self.name)))?;
        let reply = answer.map_err(|status| self.classify_error(&status))?.into_inner();
        *self.open() = Some(channel);
        let scores = reply.scores.chunks(classes.max(1)).map(<[f32]>::to_vec).collect();
        Ok(ProviderResponse { scores, version: reply.version })
    }

    fn open(&self) -> MutexGuard<'_, Option<Channel>> {
        lock(&self.open)
    }

    /// Returns the open connection, or opens a new one.
    async fn connection(&self) -> Result<Channel, String> {
        let open = self.open().take();
        if let Some(mut channel) = open
            && poll_fn(|context| channel.poll_ready(context)).await.is_ok()
        {
            return Ok(channel);
        }
        let channel = self.endpoint.connect_with_connector(self.connector.clone()).await;
        channel.map_err(|error| format!("{}: {}", self.name, format_error_chain(&error)))
    }

    /// Classifies a gRPC error by whether to retry and whether it counts against the budget.
    fn classify_error(&self, status: &Status) -> RequestFailure {
        let why = format!("{} answers {:?}", self.name, status.code());
        let after =
            status.metadata().get(PUSHBACK).and_then(|wait| wait.to_str().ok()).and_then(parse_retry_delay);
        match status.code() {
            Code::ResourceExhausted => RequestFailure::Free { why, after },
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Internal
            | Code::Unknown
            | Code::Aborted
            | Code::Cancelled
            | Code::DataLoss => RequestFailure::Counted { why, after },
            _ => {
                let key = self.key.as_ref().and_then(|key| key.to_str().ok());
                refused(&self.name, why, status.message(), key)
            }
        }
    }
}

/// Parses a retry delay. Zero is ignored. So is a negative value, which only disables gRPC's built-in
/// retries.
fn parse_retry_delay(text: &str) -> Option<Duration> {
    let wait = Duration::from_millis(text.trim().parse().ok()?);
    Some(wait.min(LONGEST_WAIT)).filter(|wait| !wait.is_zero())
}
