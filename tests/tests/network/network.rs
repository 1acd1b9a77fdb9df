//! Implements the `Listen` and `Dial` traits for the simulated network.

use coordinator::Listen;
use futures::future::BoxFuture;
use identity::{Dial, Socket};
use std::{io, net::SocketAddr};
use turmoil::net::{TcpListener, TcpStream};

/// The coordinator's port in every scenario.
pub(crate) const PORT: u16 = 7077;

/// A listening socket of a simulated host.
pub(crate) struct SimListener(TcpListener);

impl SimListener {
    /// Binds the coordinator's port on all addresses of the calling host.
    pub(crate) async fn bind() -> io::Result<Self> {
        Self::bind_at(PORT).await
    }

    /// Binds `port` on all addresses of the calling host.
    pub(crate) async fn bind_at(port: u16) -> io::Result<Self> {
        TcpListener::bind(("0.0.0.0", port)).await.map(Self)
    }
}

impl Listen for SimListener {
    type Io = TcpStream;

    async fn accept(&mut self) -> io::Result<(Self::Io, SocketAddr)> {
        self.0.accept().await
    }
}

/// Opens sockets from the calling simulated host.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SimDialer;

impl Dial for SimDialer {
    fn dial(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let stream = TcpStream::connect((host.as_str(), port)).await?;
            Ok(Box::new(stream) as Box<dyn Socket>)
        })
    }
}
