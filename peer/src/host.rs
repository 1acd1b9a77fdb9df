//! The parts of a peer that outlive a run, and the handle through which its server reaches the current run.

use super::{
    certificates::PeerCertificates,
    diagnosis::Diagnosis,
    failure_detector::DatagramInbox,
    net::ConnectionKind,
    network::PeerNetwork,
    notices::NoticeBoard,
    revocation::RevocationLists,
    runs::{KnownRun, RunCatalogue},
    serve::{NodeInput, NodeRequest, SharedPeerState, stopping},
};
use crate::Config;
use gossip::machine::PeerMachine;
use platform::sync::lock;
use proto::{
    pacing::PacedChannel,
    v1::{self, peers_client::PeersClient},
};
use site::WorkerError;
use std::sync::{Arc, Mutex, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// One peer process.
pub(crate) struct PeerHost {
    pub(crate) name: String,
    pub(crate) settings: Config,
    pub(crate) network: PeerNetwork,
    pub(crate) certificates: Arc<PeerCertificates>,
    pub(crate) notices: NoticeBoard,
    pub(crate) runs: RunCatalogue,
    pub(crate) active: Mutex<Option<Arc<ActiveRun>>>,
    pub(crate) diagnosis: Mutex<Diagnosis>,
    /// Cancelled when the peer is asked to leave while it has nothing to hand over.
    pub(crate) left: CancellationToken,
}

impl PeerHost {
    /// Returns the run that the peer is executing. There is none while it waits for its owner's approval.
    pub(crate) fn active(&self) -> Option<Arc<ActiveRun>> {
        lock(&self.active).clone()
    }

    /// Applies the stored and the configured revocation list. Fails if this peer is revoked.
    pub(crate) fn read_revocations(&self) -> Result<RevocationLists, WorkerError> {
        let (settings, own) = (&self.settings, self.network.bundle.identity());
        let lists = RevocationLists::read(
            settings.revoked.clone(),
            settings.state_dir.join("revoked"),
            own.clone(),
            Arc::clone(&self.certificates),
        )?;
        self.certificates.revoked.check(own).map(|()| lists).map_err(|error| WorkerError::Identity {
            file: settings.identity.clone(),
            detail: error.to_string(),
        })
    }

    /// Returns a client that accepts only the named peer.
    pub(crate) fn client(
        &self,
        name: &str,
        kind: ConnectionKind,
    ) -> Result<PeersClient<PacedChannel>, String> {
        let address = self.notices.address_of(name).ok_or("its address is unknown")?;
        self.network.connections.connect(Some(name), &address, kind).map_err(|error| error.to_string())
    }
}

/// The run that a peer is executing.
pub(crate) struct ActiveRun {
    pub(crate) run: Arc<KnownRun>,
    pub(crate) shared: Arc<SharedPeerState>,
    pub(crate) node: mpsc::Sender<NodeInput>,
    pub(crate) inbox: DatagramInbox,
    /// Describes the final model, without its digest. It is set once the model is open.
    pub(crate) header: OnceLock<v1::ExportHeader>,
    /// Held while a partial mean is computed, so that memory does not grow with the number of callers.
    pub(crate) reducing: tokio::sync::Mutex<()>,
}

impl ActiveRun {
    pub(crate) async fn ask<T>(
        &self,
        question: impl FnOnce(oneshot::Sender<T>) -> NodeRequest,
    ) -> Result<T, Status> {
        let (reply, answer) = oneshot::channel();
        self.node.send(NodeInput::Ask(question(reply))).await.map_err(stopping)?;
        answer.await.map_err(stopping)
    }

    /// Reads the mixing state machine between two events. Fails before the run has started.
    pub(crate) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&PeerMachine<f32>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.ask(|reply| NodeRequest::Inspect(Box::new(|machine| drop(reply.send(read(machine)))))).await
    }
}

/// Lists names for a message.
pub(crate) fn listed<T: std::fmt::Display>(names: impl IntoIterator<Item = T>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}
