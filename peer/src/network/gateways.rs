//! Lets a client that is not a running peer reach hidden members through the members that it has reached.

use super::{
    dialer::{HEAD_START, TlsDialer, first_success, within},
    tunnel,
};
use futures::FutureExt;
use identity::Socket;
use platform::sync::lock;
use proto::{
    limits,
    v1::{TunnelRequest, tunnel_frame::Body},
};
use std::{io, sync::Mutex};

/// Number of members that are asked to forward a connection.
const MAX_GATEWAYS: usize = 4;

/// The names and addresses of the first members that a client reached directly.
#[derive(Debug, Default)]
pub(crate) struct Gateways(Mutex<Vec<(String, String)>>);

impl Gateways {
    /// Connects to `address`, or to the member `name` through a gateway.
    pub(crate) async fn connect(
        &self,
        dialer: &TlsDialer,
        name: Option<&str>,
        address: &str,
    ) -> io::Result<Box<dyn Socket>> {
        let direct = async {
            let (socket, who) = dialer.direct(name, address).await?;
            let mut known = lock(&self.0);
            let gateway = (who.name, address.to_owned());
            if known.len() < MAX_GATEWAYS && !known.contains(&gateway) {
                known.push(gateway);
            }
            Ok(socket)
        };
        let Some(member) = name else { return direct.await };
        let mut attempts = vec![direct.boxed()];
        let known = lock(&self.0).clone();
        for (gateway, address) in known {
            let request = TunnelRequest { member: member.to_owned(), visited: Vec::new() };
            let forwarded = async move {
                let socket = tunnel::open(dialer, &gateway, &address, Body::Open(request)).await?;
                Ok(dialer.handshake(name, socket).await?.0)
            };
            attempts.push(within(limits::CALL, forwarded).boxed());
        }
        first_success(attempts, HEAD_START).await
    }
}
