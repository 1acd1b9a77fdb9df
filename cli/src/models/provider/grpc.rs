//! Serves a model over gRPC as `starling.v1.Provider`.

use super::{QUESTION_BYTES, ScoringQuery, ServedModel, scores};
use proto::v1::{
    ScoreReply, ScoreRequest,
    provider_server::{Provider, ProviderServer},
};
use std::sync::Arc;
use tokio::{net::TcpListener, task::spawn_blocking};
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Response, Status,
    transport::{Error, Server, server::TcpIncoming},
};

struct ProviderService(Arc<ServedModel>);

/// Serves until `stop` is cancelled.
pub(super) async fn serve(
    listener: TcpListener,
    served: Arc<ServedModel>,
    stop: CancellationToken,
) -> Result<(), Error> {
    let service = ProviderServer::new(ProviderService(served)).max_decoding_message_size(QUESTION_BYTES);
    let routes = Server::builder().add_service(service);
    routes.serve_with_incoming_shutdown(TcpIncoming::from(listener), stop.cancelled_owned()).await
}

#[tonic::async_trait]
impl Provider for ProviderService {
    async fn score(&self, request: Request<ScoreRequest>) -> Result<Response<ScoreReply>, Status> {
        let ScoreRequest { shape, inputs, classes, .. } = request.into_inner();
        let size = |side: &u64| usize::try_from(*side).unwrap_or(usize::MAX);
        let Ok(shape) = shape.iter().map(size).collect::<Vec<_>>().try_into() else {
            let given = shape.len();
            return Err(Status::invalid_argument(format!(
                "`shape` has {given} numbers, expected inputs, channels, height and width"
            )));
        };
        let ask = ScoringQuery { shape, inputs, classes: size(&classes) };
        let served = Arc::clone(&self.0);
        let answered = spawn_blocking(move || (scores(&served, &ask), served)).await;
        let (scores, served) = answered.map_err(|error| Status::internal(error.to_string()))?;
        let scores = scores.map_err(Status::invalid_argument)?;
        Ok(Response::new(ScoreReply {
            scores,
            version: Some(served.version.clone()),
            billed: shape[0] as u64,
        }))
    }
}
