//! The tower layer that authenticates and authorises every call.

use super::AccessControl;
use crate::transport::RemotePeer;
use futures::future::{Either, Ready, ready};
use std::{
    sync::Arc,
    task::{Context, Poll},
};
use tonic::{
    Status,
    body::Body,
    codegen::http::{Request, Response},
};
use tower::{Layer, Service};

/// Wraps a service in an [`AccessFilter`].
#[derive(Debug, Clone)]
pub(crate) struct AccessLayer(pub(crate) Arc<AccessControl>);

impl<S> Layer<S> for AccessLayer {
    type Service = AccessFilter<S>;

    fn layer(&self, inner: S) -> AccessFilter<S> {
        AccessFilter { access: Arc::clone(&self.0), inner }
    }
}

/// Passes an authorised call to the inner service, and answers any other with an error.
#[derive(Debug, Clone)]
pub(crate) struct AccessFilter<S> {
    access: Arc<AccessControl>,
    inner: S,
}

impl<S> Service<Request<Body>> for AccessFilter<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let refused = match request.extensions().get::<RemotePeer>() {
            Some(peer) => self.access.admit(peer, request.uri().path()).err(),
            None => Some(Status::internal("the connection has no peer information")),
        };
        match refused {
            None => Either::Left(self.inner.call(request)),
            Some(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}
