//! Tests observers of a decentralised run. They can see every peer, but cannot act as a peer, move mass or
//! delay the run.

use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use peer::PeerExit;
use proto::{peers, v1};
use spec::RunSpec;
use starling_tests::{
    honest_peer::HonestPeer,
    peer_client::{PeerStatusClient, STATUS_TIMEOUT},
};
use std::{
    net::SocketAddr,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tokio::{task::JoinHandle, time::sleep};
use tonic::{Code, Status};

const RUN: &str = "name='observed'\nmode='decentralised'\nrounds=40\nseed=5\n[model]\nkind='flat'\n\
    parameters=500\n[data]\nname='none'\n[algorithm]\nkind='sgp'\n[evaluation]\nevery=0\n\
    [topology]\nkind='ring'\nnodes=2\nretry_ms=300\nevict_after_s=20.0\n";

fn bundle(authority: &CertificateAuthority, role: Role, name: &str) -> IdentityBundle {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    IdentityBundle::issue(authority, role, name, &[], ValidityPeriod::lasting(now, 3_600)).unwrap()
}

fn refused<T>(answer: Result<T, Status>, what: &str) {
    let status = answer.err().unwrap_or_else(|| panic!("{what} is refused"));
    assert_eq!(status.code(), Code::PermissionDenied, "{what}: {status}");
    assert!(status.message().contains("observer `olga`"), "{what}: {status}");
}

/// Sends every peer message as an observer, under both its own name and the victim's.
async fn try_everything(
    status_client: &PeerStatusClient,
    to: SocketAddr,
    run: &[u8],
    victim: v1::PeerMember,
) {
    let mut client = status_client.client(to);
    let own = v1::PeerMember { id: peers::peer_id("olga"), incarnation: 1 };
    for from in [own, victim] {
        let question = v1::MeetRequest { run: run.to_vec(), member: Some(from) };
        refused(client.meet(question).await, "a question");
        let rumour = v1::RumourRequest {
            run: run.to_vec(),
            address: "127.0.0.1:1".into(),
            datagram: vec![0x53, 0xb0, 0, 3],
        };
        refused(client.rumour(rumour).await, "a rumour");
        let gone = v1::PeerStanding { member: Some(victim), gone: true, examples: 0 };
        let message = |body| v1::PeerMessage { from: Some(from), to: Some(victim), body: Some(body) };
        for body in [
            v1::peer_message::Body::Leave(v1::PeerLeave {}),
            v1::peer_message::Body::Membership(v1::PeerMembership { standings: vec![gone] }),
        ] {
            let body = Some(v1::tell_request::Body::Message(message(body)));
            refused(client.tell(v1::TellRequest { run: run.to_vec(), body }).await, "a message");
        }
        let report = v1::PeerReport { from: Some(from), ..v1::PeerReport::default() };
        let body = Some(v1::tell_request::Body::Report(report));
        refused(client.tell(v1::TellRequest { run: run.to_vec(), body }).await, "a report");
        let content = Some(v1::peer_transfer::Content::Mass(1 << 48));
        let share = v1::PeerTransfer { seq: 1, content, ..v1::PeerTransfer::default() };
        let header = v1::HandHeader {
            run: run.to_vec(),
            message: Some(message(v1::peer_message::Body::Transfer(share))),
            length: 500,
            digest: vec![0; 32],
        };
        let header = v1::HandRequest { body: Some(v1::hand_request::Body::Header(header)) };
        refused(client.hand(futures::stream::iter([header])).await, "a share");
    }
    refused(client.leave_run(v1::LeaveRunRequest {}).await, "an order");
    refused(client.model(v1::ModelRequest::default()).await, "a wish for the model");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn an_observer_sees_all_peers_without_becoming_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let authority = CertificateAuthority::create("test", ValidityPeriod::lasting(now, 3_600)).unwrap();
    let a = HonestPeer::start(RUN, dir.path(), &authority, "a", &[]).await;
    let b = HonestPeer::start(RUN, dir.path(), &authority, "b", &[a.address]).await;
    let observer = PeerStatusClient::new(&bundle(&authority, Role::Observer, "olga"));
    let run = RunSpec::from_toml(RUN).unwrap().to_json();
    let run = proto::digest::Digest::hash(run.as_bytes()).0.to_vec();

    let found = observer.wait_for_status(a.address, |status| status.round >= 2).await;
    let victim = found.members.iter().find(|member| member.name == "b").unwrap().member.unwrap();
    assert_eq!(found.members.len(), 2, "{found:?}");
    try_everything(&observer, a.address, &run, victim).await;

    // Start many clients that poll constantly, and some that disconnect in the middle of a response.
    let pollers: Vec<_> = (0..24)
        .map(|_| {
            let (observer, at) = (observer.clone(), [a.address, b.address]);
            tokio::spawn(async move {
                for turn in [0, 1].into_iter().cycle() {
                    let _ = observer.status(at[turn]).await;
                }
            })
        })
        .collect();
    for _ in 0..50 {
        let gone = tokio::time::timeout(Duration::from_micros(300), observer.status(b.address)).await;
        drop(gone);
    }
    // The run must not wait for observers or count them as members, and its mass must be unchanged.
    let operator = PeerStatusClient::new(&bundle(&authority, Role::Operator, "anna"));
    let sum =
        |ends: &[v1::PeerStatusReply], of: fn(&v1::PeerStatusReply) -> f64| ends.iter().map(of).sum::<f64>();
    let started = Instant::now();
    let ends = loop {
        let mut ends = Vec::new();
        for peer in [&a, &b] {
            ends.push(operator.wait_for_status(peer.address, |status| status.phase == "finished").await);
        }
        // The last shares may still be on their way.
        if sum(&ends, |end| end.holding) == 2.0 {
            break ends;
        }
        assert!(started.elapsed() < STATUS_TIMEOUT, "{ends:?}");
        sleep(Duration::from_millis(50)).await;
    };
    pollers.iter().for_each(JoinHandle::abort);
    assert_eq!(sum(&ends, |end| end.account), 2.0, "two peers began with 1 each");
    for end in &ends {
        assert!(end.balanced && end.round == 40 && end.epoch == ends[0].epoch, "{end:?}");
        let names: Vec<&str> = end.members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names.len(), 2, "{names:?}");
        assert!(!names.contains(&"olga") && end.members.iter().all(|member| member.live), "{end:?}");
    }
    // An observer sees the same status as an operator, possibly slightly older.
    let seen = observer.wait_for_status(a.address, |status| status.phase == "finished").await;
    let operators = operator.status(a.address).await.unwrap();
    assert_eq!((seen.w, seen.holding, seen.members.len()), (operators.w, operators.holding, 2));
    for peer in [a, b] {
        peer.stop.cancel();
        assert_eq!(peer.task.await.unwrap().unwrap(), PeerExit::Stopped);
    }
}
