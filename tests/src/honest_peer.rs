//! Runs well-behaved peers of a decentralised run inside the test process, over real sockets and TLS.

use crate::stub_trainers::QuadraticTrainer;
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use peer::{Config, PeerExit};
use site::config::custom_algorithms::AlgorithmPolicy;
use spec::RunSpec;
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;

/// Issues a peer certificate that is valid for an hour.
pub fn bundle(authority: &CertificateAuthority, name: &str) -> IdentityBundle {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let hour = ValidityPeriod::lasting(now, 3600);
    IdentityBundle::issue(authority, Role::Peer, name, &[], hour).expect("the authority issues certificates")
}

/// A running peer that follows the protocol.
#[derive(Debug)]
pub struct HonestPeer {
    /// Address at which it is reached.
    pub address: SocketAddr,
    /// Cancel this token to stop the peer.
    pub stop: CancellationToken,
    /// The peer's task, which yields its outcome.
    pub task: JoinHandle<Result<PeerExit, site::WorkerError>>,
}

impl HonestPeer {
    /// Starts the named peer, first issuing its certificate if it has none.
    pub async fn start(
        run: &str,
        dir: &Path,
        authority: &CertificateAuthority,
        name: &str,
        bootstrap: &[SocketAddr],
    ) -> Self {
        Self::start_with(run, dir, authority, name, bootstrap, None).await
    }

    /// Starts a peer with an optional revocation list.
    pub async fn start_with(
        run: &str,
        dir: &Path,
        authority: &CertificateAuthority,
        name: &str,
        bootstrap: &[SocketAddr],
        revoked: Option<PathBuf>,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a port");
        let address = listener.local_addr().expect("it is bound");
        let identity = dir.join(format!("{name}.pem"));
        if !identity.exists() {
            bundle(authority, name).save(&identity).expect("the folder is writable");
        }
        let config = Config {
            name: name.parse().expect("a name"),
            run: dir.join("run.toml"),
            listen: address,
            advertise: None,
            bootstrap: bootstrap.iter().map(ToString::to_string).collect(),
            identity,
            state_dir: dir.join(name),
            ledger_dir: None,
            revoked,
            threads: 1,
            datasets: [].into(),
            models: [].into(),
            pretrained: None,
            rules: AlgorithmPolicy::default(),
            weights: None,
            share: None,
            until_done: false,
            final_model: None,
            members: None,
            policy: site::config::policy::SitePolicy::for_demo(),
            tells_scores: true,
            model_readers: vec!["operator *".to_owned()],
            precision: engine::cuda::Precision::default(),
            budgets: [].into(),
            describes_data: None,
            device: engine::cuda::DeviceSelection::default(),
        };
        let stop = CancellationToken::new();
        let bowl = QuadraticTrainer { centre: 1.0, pause: Duration::from_millis(40) };
        let spec = RunSpec::from_toml(run).expect("a run file");
        let task = tokio::spawn(peer::run_peer(config, spec, listener, Box::new(bowl), stop.clone()));
        Self { address, stop, task }
    }
}
