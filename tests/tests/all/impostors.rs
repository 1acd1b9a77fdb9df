//! Tests an authenticated peer that impersonates another. Every such message must be rejected, its gossip
//! about third parties must not redirect them, and the run must continue.

use identity::{CertificateAuthority, ValidityPeriod};
use peer::{ConnectionKind, PeerExit};
use proto::{peers, v1};
use spec::RunSpec;
use starling_tests::{
    honest_peer::{HonestPeer, bundle},
    peer_client::PeerStatusClient,
};
use std::{
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use tokio::{net::TcpListener, time::sleep};
use tonic::{Code, Status};

const RUN: &str = "name='impostors'\nmode='decentralised'\nrounds=60\nseed=5\n[model]\nkind='flat'\n\
    parameters=500\n[data]\nname='none'\n[algorithm]\nkind='sgp'\n[evaluation]\nevery=0\n\
    [topology]\nkind='ring'\nnodes=2\nretry_ms=300\nevict_after_s=10.0\n";

/// A malicious member of the run.
struct Impostor {
    asker: PeerStatusClient,
    run: Vec<u8>,
}

impl Impostor {
    /// Sends a datagram in chitchat's format that lists peers by name, generation and address.
    async fn rumour(
        &self,
        to: SocketAddr,
        answer: SocketAddr,
        of: &[(&str, u64, SocketAddr)],
    ) -> Result<(), Status> {
        let mut datagram = 45_139_u16.to_le_bytes().to_vec();
        datagram.extend([0, 0]);
        datagram.extend((of.len() as u16).to_le_bytes());
        for (name, generation, address) in of {
            let SocketAddr::V4(address) = address else { panic!("loopback") };
            datagram.extend((name.len() as u16).to_le_bytes());
            datagram.extend(name.as_bytes());
            datagram.extend(generation.to_le_bytes());
            datagram.push(4);
            datagram.extend(address.ip().octets());
            datagram.extend(address.port().to_le_bytes());
            // Use the current time as the heartbeat, so that each datagram looks new.
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
            for number in [now, 0, 0] {
                datagram.extend(number.to_le_bytes());
            }
        }
        let cluster = proto::digest::Digest(self.run.as_slice().try_into().unwrap()).to_string();
        datagram.extend((cluster.len() as u16).to_le_bytes());
        datagram.extend(cluster.as_bytes());
        let request = v1::RumourRequest { run: self.run.clone(), address: answer.to_string(), datagram };
        self.asker.client(to).rumour(request).await.map(drop)
    }
}

fn refused(answer: Result<(), Status>, what: &str) {
    let status = answer.expect_err(what);
    assert_eq!(status.code(), Code::PermissionDenied, "{what}: {status}");
    assert!(status.message().contains("peer `mallory`"), "{what}: {status}");
}

/// Sends every kind of message that has a sender field, in the victim's name.
async fn speak_as(impostor: &Impostor, to: SocketAddr, victim: v1::PeerMember, me: v1::PeerMember) {
    let run = || impostor.run.clone();
    let mut client = impostor.asker.client(to);
    let question = v1::MeetRequest { run: run(), member: Some(victim) };
    refused(client.meet(question).await.map(drop), "a question");
    let message = |body| v1::PeerMessage { from: Some(victim), to: Some(me), body: Some(body) };
    for body in [
        v1::peer_message::Body::Leave(v1::PeerLeave {}),
        v1::peer_message::Body::Membership(v1::PeerMembership {
            standings: vec![v1::PeerStanding { member: Some(victim), gone: true, examples: 0 }],
        }),
    ] {
        let body = Some(v1::tell_request::Body::Message(message(body)));
        refused(client.tell(v1::TellRequest { run: run(), body }).await.map(drop), "a message");
    }
    let report = v1::PeerReport { from: Some(victim), ..v1::PeerReport::default() };
    let body = Some(v1::tell_request::Body::Report(report));
    refused(client.tell(v1::TellRequest { run: run(), body }).await.map(drop), "a report");
    let content = Some(v1::peer_transfer::Content::Mass(1 << 40));
    let share = v1::PeerTransfer { seq: 1_000, content, ..v1::PeerTransfer::default() };
    let header = v1::HandHeader {
        run: run(),
        message: Some(message(v1::peer_message::Body::Transfer(share))),
        length: 500,
        digest: vec![0; 32],
    };
    let header = v1::HandRequest { body: Some(v1::hand_request::Body::Header(header)) };
    let mut replies = client.hand(futures::stream::iter([header])).await.unwrap().into_inner();
    refused(replies.message().await.map(drop), "a share");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_peer_cannot_impersonate_another() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let authority = CertificateAuthority::create("test", ValidityPeriod::lasting(now, 3600)).unwrap();
    let a = HonestPeer::start(RUN, dir.path(), &authority, "a", &[]).await;
    let b = HonestPeer::start(RUN, dir.path(), &authority, "b", &[a.address]).await;
    let status_client = PeerStatusClient::new(&bundle(&authority, "mallory"));
    let spec = RunSpec::from_toml(RUN).unwrap();
    let impostor = Impostor { asker: status_client, run: blake3_of(&spec) };
    let begun = |status: &v1::PeerStatusReply| status.round >= 2;
    let (at_a, at_b) = (
        impostor.asker.wait_for_status(a.address, begun).await,
        impostor.asker.wait_for_status(b.address, begun).await,
    );

    speak_as(&impostor, a.address, at_b.member.unwrap(), at_a.member.unwrap()).await;

    // Send datagrams with a forged sender, and with a forged reply address.
    let place = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    refused(impostor.rumour(a.address, place, &[("b", 9, place)]).await, "a rumour");
    refused(impostor.rumour(a.address, b.address, &[("mallory", 9, place)]).await, "an answer elsewhere");
    // Gossip about third parties is accepted, but must not change the address of a peer that has been
    // contacted directly.
    let later = now * 2_000;
    for _ in 0..4 {
        let of = [("mallory", 1, place), ("b", later, place), ("a", later, place)];
        impostor.rumour(a.address, place, &of).await.unwrap();
        sleep(Duration::from_millis(300)).await;
    }
    let status = impostor.asker.status(a.address).await.unwrap();
    for member in &status.members {
        let true_one = if member.name == "a" { a.address } else { b.address };
        assert_eq!(member.address, true_one.to_string(), "{}", member.name);
        assert!(member.live && member.reachable, "{member:?}");
    }
    // A peer that answers at a forged address is not mistaken for the expected one.
    let mut wrong =
        impostor.asker.0.connect(Some("b"), &a.address.to_string(), ConnectionKind::Small).unwrap();
    let status = wrong.peer_status(v1::PeerStatusRequest {}).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    let mut right =
        impostor.asker.0.connect(Some("a"), &a.address.to_string(), ConnectionKind::Small).unwrap();
    right.peer_status(v1::PeerStatusRequest {}).await.unwrap();

    for peer in [a, b] {
        let status = impostor.asker.wait_for_status(peer.address, |status| status.phase == "finished").await;
        assert_eq!(status.members.len(), 2, "{status:?}");
        assert!(status.balanced && status.members.iter().all(|member| member.live), "{status:?}");
        assert_eq!(status.member.unwrap().id, peers::peer_id(&status.name));
        peer.stop.cancel();
        assert_eq!(peer.task.await.unwrap().unwrap(), PeerExit::Stopped);
    }
}

/// Returns the digest of the run file, by which peers identify their run.
fn blake3_of(spec: &RunSpec) -> Vec<u8> {
    proto::digest::Digest::hash(spec.to_json().as_bytes()).0.to_vec()
}
