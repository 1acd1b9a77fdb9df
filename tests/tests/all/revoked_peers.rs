//! Tests revoking a peer's certificate during a run. Its connections close, it is evicted as if it had
//! crashed, and the other peers continue without losing mass.

use identity::{CertificateAuthority, IdentityBundle, RevocationList, Role, ValidityPeriod};
use peer::PeerExit;
use proto::v1;
use starling_tests::{
    honest_peer::HonestPeer,
    peer_client::{PeerStatusClient, STATUS_TIMEOUT},
};
use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tokio::time::sleep;
use tonic::Code;

const RUN: &str = "name='revoked'\nmode='decentralised'\nrounds=120\nseed=5\n[model]\nkind='flat'\n\
    parameters=500\n[data]\nname='none'\n[algorithm]\nkind='sgp'\n[evaluation]\nevery=0\n\
    [topology]\nkind='one-peer-exponential'\nnodes=3\nretry_ms=300\nevict_after_s=600.0\n";

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

async fn revoke(
    operator: &PeerStatusClient,
    at: SocketAddr,
    list: &RevocationList,
) -> Result<u64, tonic::Status> {
    let request = v1::RevokeRequest { revocations: list.text().to_owned() };
    operator.client(at).revoke(request).await.map(|reply| reply.into_inner().number)
}

fn live(status: &v1::PeerStatusReply) -> Vec<&str> {
    let live = status.members.iter().filter(|member| member.live);
    live.map(|member| member.name.as_str()).collect()
}

fn at_work(status: &v1::PeerStatusReply) -> bool {
    status.round >= 3 && live(status).len() == 3
}

struct RevocationFixture {
    dir: tempfile::TempDir,
    authority: CertificateAuthority,
    operator: PeerStatusClient,
}

impl RevocationFixture {
    fn new() -> Self {
        let authority = CertificateAuthority::create("test", ValidityPeriod::lasting(now(), 3600)).unwrap();
        let validity = ValidityPeriod::lasting(now(), 3600);
        let operator = IdentityBundle::issue(&authority, Role::Operator, "o", &[], validity).unwrap();
        Self { dir: tempfile::tempdir().unwrap(), operator: PeerStatusClient::new(&operator), authority }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    async fn start(&self, name: &str, bootstrap: &[SocketAddr], list: Option<PathBuf>) -> HonestPeer {
        HonestPeer::start_with(RUN, self.path(), &self.authority, name, bootstrap, list).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_peer_revoked_mid_run_is_fenced_and_the_others_continue() {
    let scene = RevocationFixture::new();
    let a = scene.start("a", &[], None).await;
    let b = scene.start("b", &[a.address], None).await;
    let c = scene.start("c", &[a.address], None).await;
    for peer in [&a, &b, &c] {
        scene.operator.wait_for_status(peer.address, at_work).await;
    }
    let thief = PeerStatusClient::new(&IdentityBundle::load(&scene.path().join("c.pem")).unwrap().unwrap());
    thief.status(a.address).await.unwrap();

    // A list that the authority did not sign is rejected, even from an operator.
    let stranger = CertificateAuthority::create("test", ValidityPeriod::lasting(now(), 3600)).unwrap();
    let forged = stranger.revoke(&RevocationList::default(), Role::Peer, "b", now()).unwrap();
    let refused = revoke(&scene.operator, a.address, &forged).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");

    // A signed list given to one peer reaches all of them, and closes open connections.
    let list = scene.authority.revoke(&RevocationList::default(), Role::Peer, "c", now()).unwrap();
    assert_eq!(revoke(&scene.operator, a.address, &list).await.unwrap(), 1);
    let after_loss = scene.authority.revoke(&RevocationList::default(), Role::Peer, "b", now()).unwrap();
    let refusal = revoke(&scene.operator, a.address, &after_loss).await.unwrap_err();
    assert!(refusal.message().contains("omits the earlier revocation of c"), "{refusal}");
    for peer in [&a, &b] {
        let without = |status: &v1::PeerStatusReply| live(status) == ["a", "b"] || live(status) == ["b", "a"];
        let start_round = scene.operator.wait_for_status(peer.address, without).await.round;
        scene.operator.wait_for_status(peer.address, |status| status.round > start_round + 5).await;
        let start_round = Instant::now();
        loop {
            let refused = thief.status(peer.address).await.unwrap_err();
            if refused.code() == Code::Unauthenticated {
                assert!(refused.message().contains("peer `c` was revoked"), "{refused}");
                break;
            }
            // The connection was cut in the middle of a call. The next call gets the reason.
            assert!(start_round.elapsed() < STATUS_TIMEOUT, "{refused}");
        }
    }
    // The revoked peer is no longer contacted and its messages are ignored, so it stays evicted.
    sleep(Duration::from_secs(2)).await;
    let mut sums = [0.0; 2];
    for peer in [&a, &b] {
        let status = scene.operator.wait_for_status(peer.address, |status| status.phase == "finished").await;
        assert_eq!(live(&status).len(), 2, "{status:?}");
        assert!(status.balanced);
        sums = [sums[0] + status.holding, sums[1] + status.account];
    }
    assert_eq!(sums[0], sums[1], "the mass is what the epoch published");

    // With a certificate that was issued later, it may come back.
    c.stop.cancel();
    assert_eq!(c.task.await.unwrap().unwrap(), PeerExit::Stopped);
    std::fs::remove_file(scene.path().join("c.pem")).unwrap();
    while now() <= list.until(Role::Peer, "c").unwrap() {
        sleep(Duration::from_millis(100)).await;
    }
    std::fs::remove_dir_all(scene.path().join("c")).unwrap();
    let c = scene.start("c", &[a.address], None).await;
    for peer in [&a, &b, &c] {
        scene.operator.wait_for_status(peer.address, |status| live(status).len() == 3).await;
    }
    for peer in [a, b, c] {
        peer.stop.cancel();
        assert_eq!(peer.task.await.unwrap().unwrap(), PeerExit::Stopped);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_list_is_read_again_when_it_changes_and_kept_over_a_restart() {
    let scene = RevocationFixture::new();
    let file = scene.path().join("revoked.txt");
    let unrelated_list = scene.authority.revoke(&RevocationList::default(), Role::Peer, "x", now()).unwrap();
    std::fs::write(&file, unrelated_list.text()).unwrap();
    let a = scene.start("a", &[], None).await;
    let b = scene.start("b", &[a.address], Some(file.clone())).await;
    let c = scene.start("c", &[a.address], None).await;
    for peer in [&a, &b, &c] {
        scene.operator.wait_for_status(peer.address, at_work).await;
    }
    let list = scene.authority.revoke(&unrelated_list, Role::Peer, "c", now()).unwrap();
    std::fs::write(&file, list.text()).unwrap();
    // `a` has no list file and learns of the revocation from `b`.
    for peer in [&a, &b] {
        scene.operator.wait_for_status(peer.address, |status| live(status).len() == 2).await;
    }
    // A file that is damaged meanwhile changes nothing.
    std::fs::write(&file, list.text().replace("peer c", "peer a")).unwrap();
    sleep(Duration::from_millis(1_500)).await;
    scene.operator.status(b.address).await.unwrap();
    a.stop.cancel();
    a.task.await.unwrap().unwrap();
    let a = scene.start("a", &[b.address], None).await;
    let thief = PeerStatusClient::new(&IdentityBundle::load(&scene.path().join("c.pem")).unwrap().unwrap());
    scene.operator.wait_for_status(a.address, |status| status.phase != "meeting").await;
    let refused = thief.status(a.address).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    // A peer refuses to start if it is on the list, or if the list is corrupt.
    c.stop.cancel();
    c.task.await.unwrap().unwrap();
    let damaged = scene.start("d", &[a.address], Some(file.clone())).await.task.await.unwrap().unwrap_err();
    assert!(damaged.to_string().contains("not signed by"), "{damaged}");
    std::fs::write(&file, list.text()).unwrap();
    let revoked = scene.start("c", &[a.address], Some(file)).await.task.await.unwrap().unwrap_err();
    assert!(revoked.to_string().contains("peer `c` was revoked"), "{revoked}");
    for peer in [a, b] {
        peer.stop.cancel();
        assert_eq!(peer.task.await.unwrap().unwrap(), PeerExit::Stopped);
    }
}
