//! Tests the view that the build script generates for the extended protocol in `codegen/future.rs`.

use proto::v1;
use std::any::TypeId;
use tonic::{Code, Request, Response, Status};

#[allow(dead_code, unreachable_pub, clippy::pedantic, clippy::large_enum_variant, reason = "generated code")]
mod future {
    include!(concat!(env!("OUT_DIR"), "/future/starling.v1.rs"));
}

#[test]
fn only_changed_types_and_their_users_are_generated_again() {
    assert_ne!(TypeId::of::<future::Hello>(), TypeId::of::<v1::Hello>());
    assert_ne!(TypeId::of::<future::WorkerMessage>(), TypeId::of::<v1::WorkerMessage>());
    assert_eq!(TypeId::of::<future::Assignment>(), TypeId::of::<v1::Assignment>());
    assert_eq!(TypeId::of::<future::upload_request::Body>(), TypeId::of::<v1::upload_request::Body>());
    assert_eq!(
        TypeId::of::<future::access_client::AccessClient<()>>(),
        TypeId::of::<v1::access_client::AccessClient<()>>()
    );
}

#[test]
fn a_conversion_keeps_released_fields_and_drops_added_ones() {
    let extended = |region: &str| {
        let hello = future::Hello { worker: "ward".into(), region: region.into(), ..Default::default() };
        future::WorkerMessage { body: Some(future::worker_message::Body::Hello(hello)) }
    };
    let hello = v1::Hello { worker: "ward".into(), ..Default::default() };
    let released = v1::WorkerMessage { body: Some(v1::worker_message::Body::Hello(hello)) };
    assert_eq!(v1::WorkerMessage::from(extended("north")), released);
    assert_eq!(future::WorkerMessage::from(released), extended(""));
}

#[test]
fn added_variants_are_unknown_in_the_released_view() {
    let body = Some(future::coordinator_message::Body::Ping(future::Ping {}));
    assert_eq!(v1::CoordinatorMessage::from(future::CoordinatorMessage { body }).body, None);
    let waiting = future::Progress { phase: future::Phase::Waiting.into(), ..Default::default() };
    let released = v1::Progress::from(waiting);
    assert_eq!(released.phase(), v1::Phase::Unspecified);
    assert_eq!(future::Progress::from(released).phase(), future::Phase::Waiting);
}

/// Implements both versions of a service, and replies with the fields that it received.
struct Mirror;

#[tonic::async_trait]
impl v1::provider_server::Provider for Mirror {
    async fn score(&self, request: Request<v1::ScoreRequest>) -> Result<Response<v1::ScoreReply>, Status> {
        Ok(Response::new(v1::ScoreReply { scores: request.into_inner().inputs, version: None, billed: 0 }))
    }
}

#[tonic::async_trait]
impl future::provider_server::Provider for Mirror {
    async fn score(
        &self,
        request: Request<future::ScoreRequest>,
    ) -> Result<Response<v1::ScoreReply>, Status> {
        let future::ScoreRequest { inputs, region, .. } = request.into_inner();
        Ok(Response::new(v1::ScoreReply { scores: inputs, version: Some(region), billed: 0 }))
    }

    async fn echo(&self, request: Request<future::Ping>) -> Result<Response<future::Ping>, Status> {
        Ok(Response::new(request.into_inner()))
    }
}

#[tokio::test]
async fn clients_and_servers_of_both_views_work_together() {
    let request = future::ScoreRequest { inputs: vec![2.0], region: "north".into(), ..Default::default() };
    let new_server = future::provider_server::ProviderServer::new(Mirror);

    let mut new_to_new = future::provider_client::ProviderClient::new(new_server.clone());
    assert_eq!(new_to_new.score(request.clone()).await.unwrap().get_ref().version(), "north");
    new_to_new.echo(future::Ping {}).await.unwrap();

    let mut new_to_old =
        future::provider_client::ProviderClient::new(v1::provider_server::ProviderServer::new(Mirror));
    assert_eq!(new_to_old.score(request.clone()).await.unwrap().get_ref().scores, [2.0]);
    assert_eq!(new_to_old.echo(future::Ping {}).await.unwrap_err().code(), Code::Unimplemented);

    let mut old_to_new = v1::provider_client::ProviderClient::new(new_server);
    let reply = old_to_new.score(v1::ScoreRequest::from(request)).await.unwrap().into_inner();
    assert_eq!((reply.version(), reply.scores.as_slice()), ("", [2.0].as_slice()));
}
