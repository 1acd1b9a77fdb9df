//! The HTTP/2 routes of `starling.v1.Fleet`. Sessions use tonic's codec. Uploads and downloads use
//! `proto::messages` instead, to avoid its copies.

use super::{CoordinatorService, draining, sessions, upload};
use crate::access::transport::RemotePeer;
use futures::{Stream, StreamExt, future::BoxFuture, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use identity::Role;
use proto::{
    chunk::TransferChecks,
    limits::MESSAGE_BYTES,
    messages::{MessageStream, data},
    v1::{Chunk, CoordinatorMessage, FetchRequest, UploadRequest, WorkerMessage, fleet_server},
};
use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codec::{Codec, EncodeBody, SingleMessageCompressionOverride},
    codegen::http,
    metadata::GRPC_CONTENT_TYPE,
    server::{Grpc, NamedService, StreamingService},
};
use tonic_prost::ProstCodec;

/// Routes `Fleet` calls to the coordinator's service.
#[derive(Clone)]
pub(crate) struct FleetRoutes(pub(crate) CoordinatorService);

impl NamedService for FleetRoutes {
    const NAME: &'static str = fleet_server::SERVICE_NAME;
}

impl tower::Service<http::Request<Body>> for FleetRoutes {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.0.clone();
        Box::pin(async move {
            let method = request.uri().path().rsplit('/').next().unwrap_or_default();
            let answered = match method {
                "Session" => return Ok(session(service, request).await),
                "Fetch" => fetch(&service, request).await,
                "Upload" => upload(&service, request),
                other => Err(Status::unimplemented(format!("no call `{other}`"))),
            };
            Ok(answered.unwrap_or_else(Status::into_http))
        })
    }
}

async fn session(service: CoordinatorService, request: http::Request<Body>) -> http::Response<Body> {
    let codec = ProstCodec::<CoordinatorMessage, WorkerMessage>::default();
    let mut grpc =
        Grpc::new(codec).max_decoding_message_size(MESSAGE_BYTES).max_encoding_message_size(MESSAGE_BYTES);
    // Heartbeats queue behind a large message, so each of its frames is a sign of life.
    let clock = service.parts.clock;
    let last_seen = Arc::new(AtomicU64::new(clock.now()));
    let arrival = Arc::clone(&last_seen);
    let request = request.map(|body| {
        body.map_frame(move |frame| {
            arrival.store(clock.now(), Ordering::Relaxed);
            frame
        })
    });
    grpc.streaming(Sessions { service, last_seen }, request).await
}

struct Sessions {
    service: CoordinatorService,
    /// The time at which the session's latest frame arrived.
    last_seen: Arc<AtomicU64>,
}

impl StreamingService<WorkerMessage> for Sessions {
    type Response = CoordinatorMessage;
    type ResponseStream = ReceiverStream<Result<CoordinatorMessage, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<WorkerMessage>>) -> Self::Future {
        let (service, last_seen) = (self.service.clone(), Arc::clone(&self.last_seen));
        Box::pin(async move { sessions::session(&service, request, last_seen) })
    }
}

async fn fetch(
    service: &CoordinatorService,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Status> {
    let speed = caller(&request)?.speed;
    let mut asked = MessageStream::<FetchRequest>::from_request(request.into_body(), MESSAGE_BYTES);
    let asked =
        asked.message().await?.ok_or_else(|| Status::invalid_argument("a request without its message"))?;
    if let Some(relay) = &service.relay
        && let Some(chunks) = relay.vectors.provide(&asked).await?
    {
        return Ok(response(speed.carry(chunks_body(chunks))));
    }
    Ok(response(speed.carry(chunks_body(sessions::fetch(&service.parts, &asked)?))))
}

fn upload(
    service: &CoordinatorService,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Status> {
    if service.parts.stop.is_cancelled() {
        return Err(draining());
    }
    let peer = caller(&request)?;
    let (replies, stream) = mpsc::channel(2);
    // A relay's TLS connection does not cover the way from the worker to the relay.
    let is_from_author = peer.identity.as_ref().is_some_and(|identity| identity.role == Role::Worker);
    let checks = match TransferChecks::from_headers(request.headers()) {
        TransferChecks::Digest if is_from_author => TransferChecks::Tls,
        offered => offered,
    };
    let inbound =
        MessageStream::<UploadRequest>::from_request(request.into_body(), MESSAGE_BYTES).with_checks(checks);
    let serving = service.clone();
    service.tasks.spawn(async move { upload::serve(&serving, &peer, inbound, replies).await });
    let encoder = ProstCodec::<_, UploadRequest>::default().encoder();
    let plain = SingleMessageCompressionOverride::default();
    let stream = ReceiverStream::new(stream);
    let mut response = response(Body::new(EncodeBody::new_server(encoder, stream, None, plain, None)));
    checks.add_header(response.headers_mut());
    Ok(response)
}

fn caller(request: &http::Request<Body>) -> Result<RemotePeer, Status> {
    let peer = request.extensions().get::<RemotePeer>().cloned();
    peer.ok_or_else(|| Status::internal("the connection has no peer information"))
}

fn response(body: Body) -> http::Response<Body> {
    let mut response = http::Response::new(body);
    response.headers_mut().insert(http::header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Builds a gRPC response body from a stream of chunks, followed by the status trailers.
fn chunks_body(chunks: impl Stream<Item = Result<Chunk, Status>> + Send + 'static) -> Body {
    let frames = chunks.map(Some).chain(stream::iter([None])).scan(false, |ended, next| {
        let frames = match next {
            _ if *ended => None,
            Some(Ok(chunk)) => Some(data(chunk).map(Ok).collect()),
            Some(Err(status)) => {
                *ended = true;
                Some(vec![trailers(&status)])
            }
            None => Some(vec![trailers(&Status::ok(""))]),
        };
        std::future::ready(frames)
    });
    Body::new(StreamBody::new(frames.flat_map(|frames: Vec<Result<_, Status>>| stream::iter(frames))))
}

fn trailers(status: &Status) -> Result<Frame<bytes::Bytes>, Status> {
    let mut map = http::HeaderMap::new();
    status.add_header(&mut map)?;
    Ok(Frame::trailers(map))
}
