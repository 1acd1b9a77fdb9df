//! A minimal HTTP client that sends one request and returns the raw response.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(1);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers, keyed by lower-case name.
    pub headers: BTreeMap<String, String>,
    /// The response body.
    pub body: String,
}

impl HttpResponse {
    /// Parses the body as JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }

    /// Returns the value of the Prometheus metric `name` whose labels contain `label`.
    pub fn metric(&self, name: &str, label: &str) -> Option<f64> {
        let line = self.body.lines().find(|line| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(label)
        })?;
        line.rsplit(' ').next()?.parse().ok()
    }
}

/// Sends a GET request.
pub async fn get(address: SocketAddr, path: &str) -> HttpResponse {
    send_request(address, "GET", path, &address.to_string()).await
}

/// Sends a request with the given method and `Host` header.
pub async fn send_request(address: SocketAddr, method: &str, path: &str, host: &str) -> HttpResponse {
    let stream = TcpStream::connect(address).await.expect("the page is there");
    send_raw(stream, &format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n")).await
}

/// Writes a raw request to `stream` and reads the response.
pub async fn send_raw(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &str) -> HttpResponse {
    let mut bytes = Vec::new();
    let talk = async {
        stream.write_all(request.as_bytes()).await.expect("the request is taken");
        // A TLS server may close without `close_notify`, so ignore the error and use the data received.
        let _ = stream.read_to_end(&mut bytes).await;
    };
    timeout(RESPONSE_TIMEOUT, talk).await.expect("an answer comes in time");
    let text = String::from_utf8(bytes).expect("an answer in UTF-8");
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {text:?}"));
    let mut lines = head.lines();
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a status");
    let headers = lines.filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    HttpResponse { status, headers, body: body.to_owned() }
}
