//! The tower layer that authenticates and authorises every call.

use super::{AccessControl, transport::RemotePeer};
use futures::future::{BoxFuture, Either, ready};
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
    S: Service<Request<Body>, Response = Response<Body>, Future: Send, Error: Send> + Clone + Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(peer) = request.extensions().get::<RemotePeer>() else {
            let status = Status::internal("the connection has no peer information");
            return Either::Right(Box::pin(ready(Ok(status.into_http()))));
        };
        let mut denial = self.access.admit(peer, request.uri().path()).err();
        let unrecorded = peer.identity.clone().filter(|identity| self.access.is_unrecorded(identity));
        if denial.is_none() && unrecorded.is_none() {
            return Either::Left(self.inner.call(request));
        }
        let note = denial.as_mut().and_then(|denial| denial.note.take());
        // Only the service that was polled is ready, and its clone may not be.
        let clone = self.clone();
        let Self { access, mut inner } = std::mem::replace(self, clone);
        let recording = (note.is_some() || unrecorded.is_some()).then(|| {
            tokio::task::spawn_blocking(move || {
                if let Some(identity) = unrecorded {
                    access.record_use(&identity);
                }
                if let Some(note) = note {
                    access.audit_refusal(&note);
                }
            })
        });
        Either::Right(Box::pin(async move {
            if let Some(recording) = recording {
                let _ = recording.await;
            }
            match denial {
                Some(denial) => Ok(denial.status.into_http()),
                None => inner.call(request).await,
            }
        }))
    }
}
