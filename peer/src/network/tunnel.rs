//! Carries a byte stream in a gRPC call.
//!
//! Each tunnel has its own TCP connection on every hop, so a vector transfer never delays a control message.

use super::dialer::{TlsDialer, routing_client};
use crate::net::ConnectionKind;
use bytes::BytesMut;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use identity::Socket;
use proto::{
    limits,
    v1::{TunnelFrame, tunnel_frame::Body},
};
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tonic::Streaming;

/// A frame is forwarded only once it is complete, so it must cross a slow hop well within the stall timeout.
const FRAME_BYTES: usize = 32 * 1024;

/// Returns the two ends of an in-memory connection.
pub(super) fn pipe() -> (Box<dyn Socket>, Box<dyn Socket>) {
    let (near, far) = tokio::io::duplex(limits::CHUNK_BYTES);
    (Box::new(near), Box::new(far))
}

/// Reads a socket as frames, until it ends or fails.
pub(super) fn read_frames(socket: ReadHalf<Box<dyn Socket>>) -> BoxStream<'static, TunnelFrame> {
    let next = |mut socket: ReadHalf<Box<dyn Socket>>| async move {
        let mut bytes = BytesMut::with_capacity(FRAME_BYTES);
        socket.read_buf(&mut bytes).await.ok().filter(|read| *read > 0)?;
        Some((TunnelFrame { body: Some(Body::Data(bytes.freeze())) }, socket))
    };
    stream::unfold(socket, next).fuse().boxed()
}

/// Writes frames to a socket and then closes it. The TLS connection inside detects truncation.
pub(super) async fn write_frames(mut frames: Streaming<TunnelFrame>, mut socket: WriteHalf<Box<dyn Socket>>) {
    while let Ok(Some(TunnelFrame { body: Some(Body::Data(bytes)) })) = frames.message().await {
        if socket.write_all(&bytes).await.is_err() {
            break;
        }
    }
    let _ = socket.shutdown().await;
}

/// Calls `Tunnel` at a neighbour, with `first` as the first frame.
pub(super) async fn open(
    dialer: &TlsDialer,
    neighbour: &str,
    address: &str,
    first: Body,
) -> io::Result<Box<dyn Socket>> {
    let failed = |why: &str| io::Error::other(format!("through `{neighbour}`: {why}"));
    let (socket, _) =
        dialer.direct(Some(neighbour), address).await.map_err(|error| failed(&error.to_string()))?;
    let mut client = routing_client(socket, ConnectionKind::Vectors);
    let (near, far) = pipe();
    let (reader, writer) = tokio::io::split(far);
    let frames = stream::iter([TunnelFrame { body: Some(first) }]).chain(read_frames(reader));
    let reply = client.tunnel(Frames(frames.boxed())).await.map_err(|status| failed(status.message()))?;
    tokio::spawn(async move {
        write_frames(reply.into_inner(), writer).await;
        drop(client);
    });
    Ok(near)
}

/// Hides the boxed stream's lifetime, with which the compiler cannot prove that the call's future is `Send`.
struct Frames(BoxStream<'static, TunnelFrame>);

impl futures::Stream for Frames {
    type Item = TunnelFrame;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<TunnelFrame>> {
        self.0.poll_next_unpin(cx)
    }
}
