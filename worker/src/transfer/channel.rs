//! gRPC clients for the coordinator, with their HTTP/2 settings and method paths.

use super::hints::SessionHints;
use crate::access::CoordinatorRoute;
use futures::{Stream, StreamExt, future::BoxFuture, stream};
use http_body_util::{BodyExt, StreamBody};
use proto::{
    DOWNLOAD_WINDOW_BYTES,
    chunk::TransferChecks,
    leader::{LeaderChannel, is_leader},
    limits::{self, MESSAGE_BYTES},
    messages::{FramedMessage, MessageStream, data},
    pacing::PacedChannel,
    v1::{Chunk, FetchRequest, UploadReply, UploadRequest, fleet_client::FleetClient},
};
use site::ConfigError;
use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    client::GrpcService,
    codec::Codec,
    codegen::{
        Service,
        http::{self, header},
    },
    metadata::GRPC_CONTENT_TYPE,
};
use tonic_prost::ProstCodec;

/// Opens the session's own connection, so that its messages never wait behind vectors. Sets `is_arriving`
/// whenever part of a message arrives.
///
/// # Errors
/// Describes why the connection failed. The caller retries.
pub(crate) async fn connect_session(
    route: &CoordinatorRoute,
    is_arriving: Arc<AtomicBool>,
) -> Result<FleetClient<SessionChannel>, tonic::Status> {
    let endpoint = route
        .endpoint()
        .map_err(|error| tonic::Status::unavailable(error.to_string()))?
        .keep_alive_while_idle(true);
    // The search ends before the session's own timeout, so that the log names the standbys.
    let channel = route.connector().find_leader(endpoint, is_leader, limits::SILENCE).await?;
    Ok(FleetClient::new(SessionChannel { channel: channel.into(), is_arriving })
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES))
}

/// A channel that signals each incoming frame. A large masking group is a message of a megabyte, which on a
/// slow link can delay heartbeats beyond the silence timeout. Outgoing messages are paced, so that the coordinator
/// sees their frames too.
#[derive(Debug, Clone)]
pub(crate) struct SessionChannel {
    channel: PacedChannel,
    is_arriving: Arc<AtomicBool>,
}

impl Service<http::Request<Body>> for SessionChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.channel, cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let called = Service::call(&mut self.channel, request);
        let is_arriving = Arc::clone(&self.is_arriving);
        Box::pin(async move { Ok(called.await?.map(|body| signal_on_frame(body, is_arriving))) })
    }
}

/// Wraps a body so that each frame sets `is_arriving`.
fn signal_on_frame(body: Body, is_arriving: Arc<AtomicBool>) -> Body {
    Body::new(body.map_frame(move |frame| {
        is_arriving.store(true, Ordering::Relaxed);
        frame
    }))
}

/// Creates the client for vector transfers, with large flow-control windows. It connects on its first call.
///
/// # Errors
/// Fails if the address is invalid.
pub(crate) fn vector_client(
    route: &CoordinatorRoute,
    hints: SessionHints,
) -> Result<VectorClient, ConfigError> {
    let endpoint = route
        .endpoint()?
        .initial_stream_window_size(DOWNLOAD_WINDOW_BYTES)
        .initial_connection_window_size(2 * DOWNLOAD_WINDOW_BYTES)
        .max_frame_size(limits::FRAME_BYTES);
    let channel = route.leader_channel(endpoint);
    Ok(VectorClient { channel, frames: Arc::default(), hints })
}

/// Client for vector transfers, which avoids the copies of a generic codec (`proto::messages`).
#[derive(Debug, Clone)]
pub struct VectorClient {
    channel: LeaderChannel,
    frames: Arc<AtomicU64>,
    pub(super) hints: SessionHints,
}

impl VectorClient {
    /// Returns the number of vector frames received so far.
    pub(crate) fn frames(&self) -> u64 {
        self.frames.load(Ordering::Relaxed)
    }

    /// Starts downloading a vector.
    ///
    /// # Errors
    /// Returns the coordinator's error or a connection error.
    pub(crate) async fn fetch(&mut self, request: FetchRequest) -> Result<MessageStream<Chunk>, Status> {
        let response =
            self.call("/starling.v1.Fleet/Fetch", TransferChecks::All, stream::iter([request])).await?;
        Ok(MessageStream::from_response(response.into_body(), MESSAGE_BYTES)
            .counting(Arc::clone(&self.frames)))
    }

    /// Starts uploading an update, and returns the checks that the coordinator has agreed to.
    ///
    /// # Errors
    /// Returns the coordinator's error or a connection error.
    pub(crate) async fn upload(
        &mut self,
        offered: TransferChecks,
        requests: impl Stream<Item = UploadRequest> + Send + 'static,
    ) -> Result<(Streaming<UploadReply>, TransferChecks), Status> {
        let response = self.call("/starling.v1.Fleet/Upload", offered, requests).await?;
        let agreed = TransferChecks::from_headers(response.headers());
        let decoder = ProstCodec::<UploadRequest, UploadReply>::default().decoder();
        let status = response.status();
        let body = response.into_body();
        Ok((Streaming::new_response(decoder, body, status, None, Some(MESSAGE_BYTES)), agreed))
    }

    async fn call<M: FramedMessage + Send + 'static>(
        &mut self,
        path: &'static str,
        offered: TransferChecks,
        messages: impl Stream<Item = M> + Send + 'static,
    ) -> Result<http::Response<Body>, Status> {
        let frames = messages.flat_map(|message| stream::iter(data(message).map(Ok::<_, Status>)));
        let mut request = http::Request::new(Body::new(StreamBody::new(frames)));
        *request.method_mut() = http::Method::POST;
        *request.version_mut() = http::Version::HTTP_2;
        *request.uri_mut() = http::Uri::from_static(path);
        request.headers_mut().insert(header::TE, http::HeaderValue::from_static("trailers"));
        request.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        offered.add_header(request.headers_mut());
        poll_fn(|cx| GrpcService::<Body>::poll_ready(&mut self.channel, cx)).await?;
        let response = GrpcService::call(&mut self.channel, request).await?;
        match Status::from_header_map(response.headers()) {
            Some(status) if status.code() != Code::Ok => Err(status),
            None if response.status() != http::StatusCode::OK => {
                Err(Status::unavailable(format!("HTTP status {}", response.status())))
            }
            _ => Ok(response),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_arriving_frame_is_signalled() {
        let asked = stream::iter([1, 2].map(|offset| FetchRequest { offset, ..FetchRequest::default() }));
        let frames = asked.flat_map(|message| stream::iter(data(message).map(Ok::<_, Status>)));
        let is_arriving = Arc::<AtomicBool>::default();
        let mut body = signal_on_frame(Body::new(StreamBody::new(frames)), Arc::clone(&is_arriving));
        let mut signalled = Vec::new();
        while let Some(frame) = body.frame().await {
            frame.expect("nothing breaks");
            signalled.push(is_arriving.swap(false, Ordering::Relaxed));
        }
        assert_eq!(signalled, [true, true]);
    }
}
