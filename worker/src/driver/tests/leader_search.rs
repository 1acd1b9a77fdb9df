//! Tests that both of a worker's connections reach the leader, whatever else answers at its addresses.

use super::*;
use crate::access::CoordinatorRoute;
use tokio::{io::copy_bidirectional, net::TcpListener};
use tokio_stream::wrappers::TcpListenerStream;

/// Returns a listener and its URL. Until it is served, it behaves like a suspended process.
async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    (listener, url)
}

/// Starts a server that reports itself as the leader once `true` is sent.
async fn standby() -> (watch::Sender<bool>, String) {
    let (listener, url) = listen().await;
    let (promote, leads) = watch::channel(false);
    let health = proto::health::server(&[proto::leader::SERVICE], leads);
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (promote, url)
}

/// Returns the URL of a port that refuses connections, and the socket that reserves it.
fn dead() -> (tokio::net::TcpSocket, String) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    (socket, url)
}

/// Starts a round-robin TCP balancer without health checks.
async fn balancer(backends: Vec<String>) -> String {
    let (listener, url) = listen().await;
    tokio::spawn(async move {
        for backend in backends.into_iter().cycle() {
            let (mut client, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(backend.trim_start_matches("http://")).await?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    url
}

async fn trains_past_faulty_coordinators(address: impl AsyncFnOnce(Vec<String>) -> String) {
    let (dead, standby, suspended) = (dead(), standby().await, listen().await);
    let mut leader = MockCoordinator::start().await;
    leader.address = address(vec![dead.1, standby.1, suspended.1, leader.address.clone()]).await;
    let dir = tempfile::tempdir().unwrap();
    let worker = Worker::start(&leader, dir.path());
    let session = leader.session().await;
    session.send(CoordinatorBody::Assignment(assignment(0, &leader.publish(&model(1.0))))).await;
    leader.until("the update", |state| !state.headers.is_empty()).await;
    worker.stop().await;
}

#[tokio::test]
async fn the_leader_is_found_in_a_list() {
    trains_past_faulty_coordinators(async |urls| urls.join(", ")).await;
}

#[tokio::test]
async fn the_leader_is_found_behind_a_balancer() {
    trains_past_faulty_coordinators(balancer).await;
}

#[tokio::test]
async fn a_search_names_the_standby_or_waits_for_its_takeover() {
    let (dead, (promote, standby)) = (dead(), standby().await);
    let route = CoordinatorRoute::plain(&format!("{},{standby}", dead.1), Arc::new(identity::TcpDialer));
    let search =
        |wait| route.connector().find_leader(route.endpoint().unwrap(), proto::leader::is_leader, wait);
    let waiting = tokio::spawn(search(Duration::from_mins(1)));
    let failure = search(Duration::from_millis(300)).await.unwrap_err();
    assert!(failure.message().ends_with("is a standby") && !waiting.is_finished(), "{failure}");
    promote.send_replace(true);
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_server_that_passes_the_probe_but_has_no_sessions_is_skipped() {
    let (promote, other) = standby().await;
    promote.send_replace(true);
    trains_past_faulty_coordinators(async |urls| format!("{other},{}", urls[3])).await;
}
