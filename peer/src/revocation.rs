//! Handles certificate revocation lists, which are signed by the authority.
//!
//! A list comes from a file or from another peer, and is stored and forwarded. Any peer may supply a list,
//! and the highest number wins. A revoked peer is evicted immediately, as if it had crashed, and its
//! connections close.
//!
//! Later incarnations of a revoked peer stay unreachable until they present a newer certificate. A revoked
//! peer that has not seen the list continues alone, and each rejected call tells it why.

use super::certificates::PeerCertificates;
use gossip::machine::{Member, Membership};
use identity::{Identity, RevocationList, Role};
use platform::files;
use proto::peers;
use site::WorkerError;
use std::{
    fs,
    io::{self, Write},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::{task::spawn_blocking, time::Instant};

/// Interval between checks of the configured file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the newest revocation list and stores it on disk.
pub(crate) struct RevocationLists {
    certificates: Arc<PeerCertificates>,
    /// Identity in this peer's own certificate.
    identity: Identity,
    /// The configured list file. `said` is its content when it was last read.
    file: Option<PathBuf>,
    last_warning: String,
    looked: Instant,
    kept: PathBuf,
    /// Number of the last list that this peer applied.
    heeded: u64,
}

impl RevocationLists {
    /// Loads the stored list and the configured list at startup.
    pub(crate) fn read(
        file: Option<PathBuf>,
        kept: PathBuf,
        identity: Identity,
        certificates: Arc<PeerCertificates>,
    ) -> Result<Self, WorkerError> {
        let mut last_message = String::new();
        for (path, must) in [(Some(&kept), false), (file.as_ref(), true)] {
            let Some(path) = path else { continue };
            let wrong = |detail| WorkerError::Identity { file: path.clone(), detail };
            last_message = match fs::read_to_string(path) {
                Err(error) if !must && error.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|error| wrong(error.to_string()))?,
            };
            certificates.apply_revocations(&last_message).map_err(|error| wrong(error.to_string()))?;
        }
        Ok(Self {
            certificates,
            identity,
            file,
            last_warning: last_message,
            looked: Instant::now(),
            kept,
            heeded: 0,
        })
    }

    /// Returns the current list if it is newer than the last one applied, and stores it.
    ///
    /// # Errors
    /// Fails if the list cannot be stored.
    pub(crate) async fn poll_new_list(&mut self) -> Result<Option<Arc<RevocationList>>, WorkerError> {
        self.reread().await;
        let list = self.certificates.revoked.list();
        if list.number() == self.heeded {
            return Ok(None);
        }
        self.heeded = list.number();
        self.persist(list.text()).await?;
        Ok(Some(list))
    }

    /// Reloads the configured list if it has changed.
    async fn reread(&mut self) {
        let Some(file) = self.file.clone().filter(|_| self.looked.elapsed() > POLL_INTERVAL) else { return };
        self.looked = Instant::now();
        let shown = file.display().to_string();
        let read = spawn_blocking(move || fs::read_to_string(file)).await;
        let text = match read.map_err(io::Error::other).flatten() {
            Ok(text) if text == self.last_warning => return,
            Ok(text) => text,
            Err(error) => {
                tracing::warn!(file = shown, %error, "the list of revocations cannot be read; keeping the previous list");
                return;
            }
        };
        if let Err(why) = self.certificates.apply_revocations(&text) {
            tracing::warn!(file = shown, why = why.to_string(), "a list of revocations is ignored");
        }
        self.last_warning = text;
    }

    async fn persist(&mut self, text: &str) -> Result<(), WorkerError> {
        let (path, bytes): (PathBuf, Vec<u8>) = (self.kept.clone(), text.into());
        let to = path.clone();
        let failed = |problem: String| WorkerError::StateDir { path: path.clone(), problem };
        let write = move || files::replace_file(&to, files::SHARED, |out| out.write_all(&bytes));
        let written = spawn_blocking(write).await;
        written.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))
    }

    /// Checks that this peer's own certificate is not revoked.
    ///
    /// # Errors
    /// Fails if it is revoked.
    pub(crate) fn check_own(&self) -> Result<(), WorkerError> {
        let own = self.certificates.revoked.check(&self.identity);
        own.map_err(|error| WorkerError::Identity { file: self.kept.clone(), detail: error.to_string() })
    }

    /// Evicts every member that the list revokes, except `me`.
    pub(crate) fn evict(&self, list: &RevocationList, me: Member, membership: &mut Membership) {
        for name in list.names(Role::Peer).filter(|name| self.certificates.is_revoked(name)) {
            let id = peers::peer_id(name);
            if let Some(member) =
                membership.live().into_iter().find(|member| member.id == id && *member != me)
            {
                tracing::warn!(peer = name, "its certificate was revoked: evicted");
                membership.evict(member);
            }
        }
    }
}
