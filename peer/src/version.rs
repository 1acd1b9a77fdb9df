//! Refuses peers of another protocol version.
//!
//! The path of each call between peers starts with the version. A peer of version 1 does not know such paths, so it
//! neither receives an update nor has one accepted. Calls of operators and health checks need no prefix.

use futures::future::{Either, Ready, ready};
use proto::version::{self, PROTOCOL_VERSION};
use std::task::{Context, Poll};
use tonic::{
    Code, Status,
    codegen::{
        Service,
        http::{Request, Response, Uri},
    },
    metadata::MetadataValue,
};

const PREFIX: &str = "/protocol/";
/// The metadata key of a refusal that holds the version of the refusing peer.
const VERSION_HEADER: &str = "starling-protocol";
const PEERS: &str = "/starling.v1.Peers/";
const OPERATOR_CALLS: [&str; 4] = ["Model", "PeerStatus", "LeaveRun", "Revoke"];

/// Returns the origin of a client that calls as a peer.
pub(crate) fn origin() -> Uri {
    format!("https://peer{PREFIX}{PROTOCOL_VERSION}").parse().expect("the URI is valid")
}

/// Returns the version of a peer that has refused a call because of it.
pub(crate) fn refusing_version(status: &Status) -> Option<u32> {
    let sent = status.metadata().get(VERSION_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    sent.or((status.code() == Code::Unimplemented).then_some(1))
}

/// Returns the path without its prefix, or the caller's version if that is refused.
fn admit(path: &str) -> Result<&str, u32> {
    let Some(rest) = path.strip_prefix(PREFIX) else {
        let is_for_peers = path.strip_prefix(PEERS).is_some_and(|call| !OPERATOR_CALLS.contains(&call));
        return if is_for_peers { Err(1) } else { Ok(path) };
    };
    let (theirs, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    match theirs.parse().unwrap_or(0) {
        PROTOCOL_VERSION => Ok(path),
        theirs => Err(theirs),
    }
}

/// A server that refuses the calls of other versions.
#[derive(Debug, Clone)]
pub(crate) struct VersionCheck<S>(pub(crate) S);

impl<S, In, Out: Default> Service<Request<In>> for VersionCheck<S>
where
    S: Service<Request<In>, Response = Response<Out>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<In>) -> Self::Future {
        match admit(request.uri().path()) {
            Ok(path) => {
                *request.uri_mut() = path.parse().unwrap_or_default();
                Either::Left(self.0.call(request))
            }
            Err(theirs) => {
                let mut status = Status::failed_precondition(version::mismatch(
                    "the calling peer",
                    theirs,
                    "the called peer",
                ));
                status.metadata_mut().insert(VERSION_HEADER, MetadataValue::from(PROTOCOL_VERSION));
                Either::Right(ready(Ok(status.into_http())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_between_peers_need_this_version() {
        assert_eq!(admit(&format!("{}{PEERS}Hand", origin().path())), Ok("/starling.v1.Peers/Hand"));
        assert_eq!(admit("/protocol/99/starling.v1.Peers/Hand"), Err(99));
        for call in ["Meet", "Rumour", "Tell", "Hand", "ExchangeNotices", "FetchDocument", "FetchSum"] {
            assert_eq!(admit(&format!("{PEERS}{call}")), Err(1));
        }
        for path in ["/starling.v1.Peers/PeerStatus", "/grpc.health.v1.Health/Check"] {
            assert_eq!(admit(path), Ok(path));
        }
    }
}
