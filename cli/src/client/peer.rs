//! A client that queries peers for their status and models.

use super::model_stream;
use crate::terminal::exit::error_chain;
use causes::{CommandError, FailureCode};
use identity::{IdentityBundle, ProxyDialer};
use peer::{ConnectionKind, PeerConnections};
use proto::{
    digest::Digest,
    limits::{CALL, STALL},
    pacing::PacedChannel,
    v1::{
        self, ExportHeader, ModelRequest, PeerStatusReply, export_message::Body, peers_client::PeersClient,
    },
};
use std::{path::PathBuf, sync::Arc};
use tokio::time::timeout;
use tonic::Status;

/// The identity with which to call peers, and the file that pins their certificates.
#[derive(Debug, Clone)]
pub(crate) struct CallerIdentity {
    pub(crate) identity: PathBuf,
    pub(crate) members: Option<PathBuf>,
}

/// An authenticated client for calls to peers.
pub(crate) struct PeerQueryClient(pub(crate) PeerConnections);

impl PeerQueryClient {
    pub(crate) fn new(who: &CallerIdentity) -> Result<Self, CommandError> {
        if let Some(members) = &who.members {
            return PeerConnections::from_files(&who.identity, Some(members))
                .map(Self)
                .map_err(CommandError::usage);
        }
        let wrong = |why: &dyn std::fmt::Display| {
            CommandError::usage(format!("--identity {}: {why}", who.identity.display()))
        };
        let bundle = IdentityBundle::load(&who.identity).map_err(|error| wrong(&error))?;
        let bundle = bundle.ok_or_else(|| wrong(&"no such file; `starling ca init` writes operator.pem"))?;
        PeerConnections::new(&bundle, Arc::new(ProxyDialer::from_environment()))
            .map(PeerConnections::with_forwarding)
            .map(Self)
            .map_err(|error| wrong(&error))
    }

    fn client(
        &self,
        address: &str,
        name: Option<&str>,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, CommandError> {
        self.0
            .connect_operator(name, address, connection_kind)
            .map_err(|error| CommandError::usage(format!("--peer {address}: {error}")))
    }

    pub(crate) async fn status(&self, address: &str) -> Result<PeerStatusReply, CommandError> {
        self.status_of(address, None).await
    }

    /// Returns the status of the peer at `address`. If `name` is given, the peer's certificate must match it.
    pub(crate) async fn status_of(
        &self,
        address: &str,
        name: Option<&str>,
    ) -> Result<PeerStatusReply, CommandError> {
        let mut client = self.client(address, name, ConnectionKind::Small)?;
        let reply = timeout(CALL, client.peer_status(v1::PeerStatusRequest {})).await;
        reply
            .map_err(|_| timeout_failure(address))?
            .map(tonic::Response::into_inner)
            .map_err(|status| failed(address, &status))
    }

    pub(crate) async fn leave(&self, address: &str) -> Result<(), CommandError> {
        let mut client = self.client(address, None, ConnectionKind::Small)?;
        let reply = timeout(CALL, client.leave_run(v1::LeaveRunRequest {})).await;
        reply.map_err(|_| timeout_failure(address))?.map(drop).map_err(|status| failed(address, &status))
    }

    /// Sends a certificate revocation list to a peer.
    pub(crate) async fn revoke(&self, address: &str, list: &str) -> Result<(), CommandError> {
        let mut client = self.client(address, None, ConnectionKind::Small)?;
        let request = v1::RevokeRequest { revocations: list.to_owned() };
        let reply = timeout(CALL, client.revoke(request)).await;
        reply.map_err(|_| timeout_failure(address))?.map(drop).map_err(|status| failed(address, &status))
    }

    /// Downloads and verifies a peer's model.
    pub(crate) async fn model(
        &self,
        address: &str,
        name: Option<&str>,
        request: ModelRequest,
    ) -> Result<(ExportHeader, Vec<f32>), CommandError> {
        let mut client = self.client(address, name, ConnectionKind::Vectors)?;

        let reply = timeout(CALL, client.model(request)).await.map_err(|_| timeout_failure(address))?;
        let mut stream = reply.map_err(|status| failed(address, &status))?.into_inner();
        let mut arriving = None;
        loop {
            let message = timeout(STALL, stream.message()).await.map_err(|_| timeout_failure(address))?;
            match (message.map_err(|status| failed(address, &status))?.and_then(|m| m.body), &mut arriving) {
                (Some(Body::Header(header)), None) => arriving = Some(model_stream::open(header)?),
                (Some(Body::Chunk(chunk)), Some((_, assembler))) => {
                    assembler.push(&chunk).map_err(model_stream::damaged)?;
                }
                (None, Some(_)) => break,
                _ => return Err(model_stream::damaged("expected one header, then chunks")),
            }
        }
        let (header, assembler) = arriving.ok_or_else(|| model_stream::damaged("the stream was empty"))?;
        Ok((header, assembler.finish().map_err(model_stream::damaged)?))
    }

    /// Downloads the final model. Before there is one, computes `Σ w z / Σ w` over the live peers that answer.
    pub(crate) async fn consensus(&self, address: &str) -> Result<ConsensusModel, CommandError> {
        let first = self.status(address).await?;
        if let Ok(AgreedModel { digest, mass, members, missing }) = serde_json::from_str(&first.result) {
            let request = ModelRequest {
                run: first.run_id,
                is_final: true,
                digest: digest.0.to_vec(),
                ..ModelRequest::default()
            };
            let (header, model) = self.model(address, None, request).await?;
            let header = ExportHeader { name: "consensus".to_owned(), ..header };
            for warning in &first.warnings {
                crate::terminal::output::note(format!(
                    "warning: {}",
                    spec::escape_control_characters(warning)
                ));
            }
            return Ok(ConsensusModel {
                header,
                model,
                peers: members.into_keys().collect(),
                mass,
                missing,
                is_final: true,
            });
        }
        let members = first
            .members
            .iter()
            .filter(|peer| peer.member.is_some() && peer.live && !peer.address.is_empty());
        let mut sum = Vec::new();
        let mut mass = 0.0;
        let mut peers = Vec::new();
        let mut header = None;
        for peer in members {
            let fetching = async {
                let w = self.status_of(&peer.address, Some(&peer.name)).await?.w;
                Ok::<_, CommandError>((
                    w,
                    self.model(&peer.address, Some(&peer.name), ModelRequest::default()).await?,
                ))
            };
            let (w, (theirs, model)) = match fetching.await {
                Err(error) if error.code == FailureCode::Unavailable => continue,
                fetched => fetched?,
            };
            if peers.is_empty() {
                sum.resize(model.len(), 0.0_f64);
            }
            if sum.len() != model.len() {
                return Err(model_stream::damaged(format!("{} has another model", peer.name)));
            }
            sum.iter_mut().zip(&model).for_each(|(sum, z)| *sum += w * f64::from(*z));
            mass += w;
            peers.push(peer.name.clone());
            // The mean is only as far as its slowest member.
            header = header.into_iter().chain([theirs]).min_by_key(|header: &ExportHeader| header.round);
        }
        let mut header =
            header.ok_or_else(|| CommandError::new(FailureCode::Failed, "no peer has a model yet"))?;
        let model: Vec<f32> = sum.iter().map(|sum| (sum / mass) as f32).collect();
        "consensus".clone_into(&mut header.name);
        if let Some(described) = &mut header.model {
            described.digest = Digest::hash_vector(&model).0.to_vec();
        }
        let missing =
            first.members.iter().map(|peer| peer.name.clone()).filter(|name| !peers.contains(name)).collect();
        Ok(ConsensusModel { header, model, peers, mass, missing, is_final: false })
    }
}

/// Weighted mean of the models of all reachable peers.
pub(crate) struct ConsensusModel {
    pub(crate) header: ExportHeader,
    pub(crate) model: Vec<f32>,
    pub(crate) peers: Vec<String>,
    /// The total push-sum mass of these peers, Σ w.
    pub(crate) mass: f64,
    /// The members that the model lacks.
    pub(crate) missing: Vec<String>,
    /// Whether the peers have agreed on this model.
    pub(crate) is_final: bool,
}

/// The part of a status reply's `result` that describes the model.
#[derive(serde::Deserialize)]
struct AgreedModel {
    digest: Digest,
    mass: f64,
    members: std::collections::BTreeMap<String, serde_json::Value>,
    missing: Vec<String>,
}

fn timeout_failure(address: &str) -> CommandError {
    CommandError::new(FailureCode::Unavailable, format!("the peer at {address} does not answer"))
}

fn failed(address: &str, status: &Status) -> CommandError {
    use tonic::Code as Grpc;
    let text = status.message();
    match status.code() {
        Grpc::PermissionDenied | Grpc::Unauthenticated => CommandError::new(FailureCode::Denied, text),
        Grpc::FailedPrecondition => CommandError::new(FailureCode::Failed, format!("{address}: {text}")),
        Grpc::Unavailable | Grpc::Unknown | Grpc::Cancelled => {
            let why = std::error::Error::source(status).map_or_else(|| text.to_owned(), error_chain);
            let text = format!(
                "no peer answers at {address} ({why}); check that `starling peer` is running there, that host \
                 and port are right (--peer or STARLING_PEER), and that both have certificates from the \
                 same authority or are listed in --members"
            );
            CommandError::new(FailureCode::Unavailable, text)
        }
        code => CommandError::internal(format!("{address}: {code}: {text}")),
    }
}
