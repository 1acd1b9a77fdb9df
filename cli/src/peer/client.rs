//! A client that queries peers for their status and models.

use crate::{
    exit::{CommandError, FailureCode, error_chain},
    output,
    run::export::{self, ExportedModel},
};
use ::worker::peer::{ConnectionKind, PeerConnections};
use identity::{IdentityBundle, ProxyDialer};
use proto::{
    current::peers_client::PeersClient,
    digest::Digest,
    limits::{CALL, STALL},
    pacing::PacedChannel,
    v1::{self, ExportHeader, export_message::Body},
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::time::timeout;
use tonic::Status;

/// The address of a peer and the identity to authenticate with.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PeerTarget {
    /// Address of the peer, as HOST:PORT
    #[arg(long, value_name = "ADDR", env = "STARLING_PEER", default_value = "127.0.0.1:7079")]
    pub(crate) peer: String,
    /// Your key and certificate, from `starling ca init`
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY")]
    pub(crate) identity: PathBuf,
}

/// An authenticated client for calls to peers.
pub(crate) struct PeerQueryClient(PeerConnections);

/// Weighted mean of the models of all reachable peers.
pub(crate) struct ConsensusModel {
    pub(crate) header: ExportHeader,
    pub(crate) model: Vec<f32>,
    pub(crate) peers: Vec<String>,
    /// The total push-sum mass of these peers, Σ w.
    pub(crate) mass: f64,
}

impl PeerQueryClient {
    pub(crate) fn new(who: &PeerTarget) -> Result<Self, CommandError> {
        let wrong = |why: &dyn std::fmt::Display| {
            CommandError::usage(format!("--identity {}: {why}", who.identity.display()))
        };
        let bundle = IdentityBundle::load(&who.identity).map_err(|error| wrong(&error))?;
        let bundle = bundle.ok_or_else(|| wrong(&"no such file; `starling ca init` writes operator.pem"))?;
        PeerConnections::new(&bundle, Arc::new(ProxyDialer::from_environment()))
            .map(Self)
            .map_err(|error| wrong(&error))
    }

    fn client(
        &self,
        address: &str,
        connection_kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, CommandError> {
        self.0
            .connect(None, address, connection_kind)
            .map_err(|error| CommandError::usage(format!("--peer {address}: {error}")))
    }

    pub(crate) async fn status(&self, address: &str) -> Result<v1::PeerStatusReply, CommandError> {
        self.status_of(address, None).await
    }

    /// Returns the status of the peer at `address`. If `name` is given, the peer's certificate must match it.
    pub(crate) async fn status_of(
        &self,
        address: &str,
        name: Option<&str>,
    ) -> Result<v1::PeerStatusReply, CommandError> {
        let mut client = match name {
            None => self.client(address, ConnectionKind::Small)?,
            Some(name) => {
                self.0.connect(Some(name), address, ConnectionKind::Small).map_err(CommandError::internal)?
            }
        };
        let reply = timeout(CALL, client.peer_status(v1::PeerStatusRequest {})).await;
        reply
            .map_err(|_| timeout_failure(address))?
            .map(tonic::Response::into_inner)
            .map_err(|status| failed(address, &status))
    }

    pub(crate) async fn leave(&self, address: &str) -> Result<(), CommandError> {
        let mut client = self.client(address, ConnectionKind::Small)?;
        let reply = timeout(CALL, client.leave_run(v1::LeaveRunRequest {})).await;
        reply.map_err(|_| timeout_failure(address))?.map(drop).map_err(|status| failed(address, &status))
    }

    /// Sends a certificate revocation list to a peer.
    pub(crate) async fn revoke(&self, address: &str, list: &str) -> Result<(), CommandError> {
        let mut client = self.client(address, ConnectionKind::Small)?;
        let request = v1::RevokeRequest { revocations: list.to_owned() };
        let reply = timeout(CALL, client.revoke(request)).await;
        reply.map_err(|_| timeout_failure(address))?.map(drop).map_err(|status| failed(address, &status))
    }

    /// Downloads and verifies a peer's model.
    pub(crate) async fn model(&self, address: &str) -> Result<(ExportHeader, Vec<f32>), CommandError> {
        let mut client = self.client(address, ConnectionKind::Vectors)?;
        let request = v1::ModelRequest { digest: Vec::new(), offset: 0 };
        let reply = timeout(CALL, client.model(request)).await.map_err(|_| timeout_failure(address))?;
        let mut stream = reply.map_err(|status| failed(address, &status))?.into_inner();
        let mut arriving = None;
        loop {
            let message = timeout(STALL, stream.message()).await.map_err(|_| timeout_failure(address))?;
            match (message.map_err(|status| failed(address, &status))?.and_then(|m| m.body), &mut arriving) {
                (Some(Body::Header(header)), None) => arriving = Some(export::open(header)?),
                (Some(Body::Chunk(chunk)), Some((_, assembler))) => {
                    assembler.push(&chunk).map_err(export::damaged)?;
                }
                (None, Some(_)) => break,
                _ => return Err(export::damaged("expected one header, then chunks")),
            }
        }
        let (header, assembler) = arriving.ok_or_else(|| export::damaged("the stream was empty"))?;
        Ok((header, assembler.finish().map_err(export::damaged)?))
    }

    /// Computes `Σ w z / Σ w` over the live peers that the given peer can reach, including itself.
    pub(crate) async fn consensus(&self, address: &str) -> Result<ConsensusModel, CommandError> {
        let first = self.status(address).await?;
        let members =
            first.members.iter().filter(|peer| peer.live && peer.reachable && !peer.address.is_empty());
        let mut sum = Vec::new();
        let mut mass = 0.0;
        let mut peers = Vec::new();
        let mut header = None;
        for peer in members {
            let w = self.status(&peer.address).await?.w;
            let (theirs, model) = self.model(&peer.address).await?;
            if peers.is_empty() {
                sum.resize(model.len(), 0.0_f64);
            }
            if sum.len() != model.len() {
                return Err(export::damaged(format!("{} has another model", peer.name)));
            }
            sum.iter_mut().zip(&model).for_each(|(sum, z)| *sum += w * f64::from(*z));
            mass += w;
            peers.push(peer.name.clone());
            header.get_or_insert(theirs);
        }
        let mut header =
            header.ok_or_else(|| CommandError::new(FailureCode::Failed, "no peer has a model yet"))?;
        let model: Vec<f32> = sum.iter().map(|sum| (sum / mass) as f32).collect();
        "consensus".clone_into(&mut header.name);
        if let Some(described) = &mut header.model {
            described.digest = Digest::hash_vector(&model).0.to_vec();
        }
        Ok(ConsensusModel { header, model, peers, mass })
    }
}

/// Writes a model as safetensors.
pub(crate) fn write(
    header: &ExportHeader,
    model: &[f32],
    to: &Path,
    replace: bool,
) -> Result<ExportedModel, CommandError> {
    let (exported, head) = export::describe(header, model.len())?;
    output::write_file(to, replace, &[&head, bytemuck::cast_slice(model)])?;
    Ok(exported)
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
            let why = error_chain(status);
            let text = format!(
                "no peer answers at {address} ({why}); check that `starling peer` is running there, that host \
                 and port are right (--peer or STARLING_PEER), and that both have certificates from the \
                 same authority"
            );
            CommandError::new(FailureCode::Unavailable, text)
        }
        code => CommandError::internal(format!("{address}: {code}: {text}")),
    }
}
