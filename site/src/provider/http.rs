//! HTTP/1.1 transport for model providers.
//!
//! The request is a `POST` with a JSON object, and the response is also a JSON object:
//!
//! ```json
//! {"request_id": "5f0c…", "shape": [2, 1, 28, 28], "inputs": [0.0, …], "classes": 10}
//! {"scores": [[-0.1, …], [-2.3, …]], "version": "2026-11"}
//! ```

use super::transport::{
    ANSWER_BYTES, BEARER, LONGEST_WAIT, ProviderRequest, ProviderResponse, RESPONSE_TIMEOUT, RequestFailure,
    connector, refused, timeout_message,
};
use crate::config::provider::ProviderConfig;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{
    Request, StatusCode, Uri,
    client::conn::http1::{SendRequest, handshake},
    header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue, RETRY_AFTER},
};
use identity::Connector;
use platform::sync::lock;
use std::{
    fmt,
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime},
};
use tokio::time::timeout;
use tonic::codegen::Service;

/// Maximum size in bytes of one score in JSON.
const SCORE_BYTES: usize = 32;

/// An HTTP response with any status.
struct HttpResponse {
    status: StatusCode,
    /// Retry delay, if the provider specified one.
    retry_after: Option<Duration>,
    body: Bytes,
}

/// Address and connection of a provider.
pub(super) struct HttpProvider {
    name: String,
    uri: Uri,
    host: HeaderValue,
    key: Option<HeaderValue>,
    connector: Connector,
    open: Mutex<Option<SendRequest<Full<Bytes>>>>,
}

impl fmt::Debug for HttpProvider {
    /// Omits the API key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http").field("uri", &self.uri).finish_non_exhaustive()
    }
}

impl HttpProvider {
    /// Creates the transport without connecting.
    ///
    /// # Errors
    /// Fails if the address, key or certificates cannot be used.
    pub(super) fn new(name: &str, config: &ProviderConfig, key: Option<&str>) -> Result<Self, String> {
        let uri: Uri = config.url.parse().map_err(|error| format!("`{}`: {error}", config.url))?;
        let authority = uri.authority().ok_or_else(|| format!("`{}` has no host", config.url))?;
        let host = authority.as_str().rsplit('@').next().unwrap_or_default();
        let host = HeaderValue::from_str(host).map_err(|error| error.to_string())?;
        let key = key.map(|key| HeaderValue::from_str(&format!("{BEARER}{key}")));
        let mut key = key.transpose().map_err(|_| "its key has characters that no header can hold")?;
        if let Some(key) = &mut key {
            key.set_sensitive(true);
        }
        let connector = connector(config, &uri, &[])?;
        Ok(Self { name: name.to_owned(), uri, host, key, connector, open: Mutex::default() })
    }

    /// Sends a request and waits for its scores.
    pub(super) async fn ask(&self, ask: &ProviderRequest) -> Result<ProviderResponse, RequestFailure> {
        let json = serde_json::to_vec(ask)
            .map_err(|error| RequestFailure::Refused(format!("{}: {error}", self.name)))?;
        let most = ANSWER_BYTES + ask.shape[0] * ask.classes * SCORE_BYTES;
        self.read(self.post(json, most).await?)
    }

    /// Posts a JSON body and reads a response of at most `most` bytes.
    async fn post(&self, json: Vec<u8>, most: usize) -> Result<HttpResponse, RequestFailure> {
        let opened = timeout(RESPONSE_TIMEOUT, self.connection()).await;
        let mut sender = opened
            .unwrap_or_else(|_| Err(format!("no connection within {} s", RESPONSE_TIMEOUT.as_secs())))
            .map_err(|why| RequestFailure::free(format!("{}: {why}", self.name)))?;
        let answered = timeout(RESPONSE_TIMEOUT, self.exchange(&mut sender, json, most)).await;
        let answer =
            answered.unwrap_or_else(|_| Err(RequestFailure::counted(timeout_message(&self.name))))?;
        *self.open() = Some(sender);
        Ok(answer)
    }

    fn open(&self) -> MutexGuard<'_, Option<SendRequest<Full<Bytes>>>> {
        lock(&self.open)
    }

    /// Returns the open connection, or opens a new one.
    async fn connection(&self) -> Result<SendRequest<Full<Bytes>>, String> {
        // Let the old connection's task notice if it was closed.
        tokio::task::yield_now().await;
        let open = self.open().take();
        if let Some(open) = open.filter(|open| !open.is_closed()) {
            return Ok(open);
        }
        let io = self.connector.clone().call(self.uri.clone()).await.map_err(|error| error.to_string())?;
        let (sender, connection) = handshake(io).await.map_err(|error| error.to_string())?;
        // Connection errors are reported through the request.
        tokio::spawn(async move { drop(connection.await) });
        Ok(sender)
    }

    async fn exchange(
        &self,
        sender: &mut SendRequest<Full<Bytes>>,
        json: Vec<u8>,
        most: usize,
    ) -> Result<HttpResponse, RequestFailure> {
        let unsent = |error: &dyn fmt::Display| RequestFailure::free(format!("{}: {error}", self.name));
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::post(path)
            .header(HOST, &self.host)
            .header(CONTENT_TYPE, "application/json")
            .body(Full::from(json))
            .map_err(|error| unsent(&error))?;
        if let Some(key) = &self.key {
            request.headers_mut().insert(AUTHORIZATION, key.clone());
        }
        sender.ready().await.map_err(|error| unsent(&error))?;
        let lost = |error: &dyn fmt::Display| {
            RequestFailure::counted(format!("{}: the response was lost: {error}", self.name))
        };
        let response = sender.send_request(request).await.map_err(|error| {
            // A cancelled request was never sent, because the provider had already closed the connection.
            if error.is_canceled() { unsent(&error) } else { lost(&error) }
        })?;
        let status = response.status();
        let wait = response.headers().get(RETRY_AFTER);
        let retry_after = wait.and_then(|wait| wait.to_str().ok()).and_then(parse_retry_delay);
        let body = match Limited::new(response.into_body(), most).collect().await {
            Ok(body) => body.to_bytes(),
            // An error status is enough without its body.
            Err(_) if !status.is_success() => Bytes::new(),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(RequestFailure::Refused(format!(
                    "{}: the response is longer than {most} bytes",
                    self.name
                )));
            }
            Err(error) => return Err(lost(&error)),
        };
        Ok(HttpResponse { status, retry_after, body })
    }

    /// Parses a successful response, or classifies a failed one.
    fn read(&self, answer: HttpResponse) -> Result<ProviderResponse, RequestFailure> {
        let HttpResponse { status, retry_after: after, body } = answer;
        let why = format!("{} answers {status}", self.name);
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(|error| {
                if error.is_eof() {
                    return RequestFailure::counted(format!("{}: the response is truncated", self.name));
                }
                // The error may quote the response, so it is only logged locally.
                tracing::warn!(provider = self.name, %error, "cannot parse the provider's response");
                RequestFailure::Refused(format!("{}: the response has no readable `scores`", self.name))
            });
        }
        match status.as_u16() {
            429 => Err(RequestFailure::Free { why, after }),
            408 | 500..=599 => Err(RequestFailure::Counted { why, after }),
            _ => {
                let key = self.key.as_ref().and_then(|key| key.to_str().ok());
                Err(refused(&self.name, why, &String::from_utf8_lossy(&body), key))
            }
        }
    }
}

/// Parses `Retry-After` as seconds or a date (RFC 9110, 10.2.3). Zero is ignored, because immediate retries
/// would drain the budget.
fn parse_retry_delay(text: &str) -> Option<Duration> {
    let date = || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
    let wait = text.trim().parse().ok().map(Duration::from_secs).or_else(date)?;
    Some(wait.min(LONGEST_WAIT)).filter(|wait| !wait.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_wait_is_a_number_or_a_date() {
        assert_eq!(parse_retry_delay("7"), Some(Duration::from_secs(7)));
        assert_eq!(parse_retry_delay("99999999999"), Some(LONGEST_WAIT));
        let soon = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(100));
        assert!(parse_retry_delay(&soon).is_some_and(|wait| (90..=100).contains(&wait.as_secs())));
        assert_eq!(parse_retry_delay("Sun, 06 Nov 1994 08:49:37 GMT"), None);
        assert_eq!(parse_retry_delay("soon"), None);
        assert_eq!(parse_retry_delay("0"), None);
    }
}
