//! Tests that transfers over interrupted sockets resume correctly and deliver the original bytes.

use super::*;
use crate::mock_coordinator::MockCoordinator;
use algorithms::{
    MODEL, Vector, Vectors,
    compress::{DOWNLOAD_ENCODING, DownloadFormat},
};
use proto::{chunk::bytes_of, digest::Digest, download::ModelEncoding, limits::CHUNK_BYTES, v1};
use site::message::RemoteVector;
use std::sync::Arc;

const CHUNK: u64 = CHUNK_BYTES as u64;

fn vector(length: usize) -> Vector {
    Arc::new((0..length).map(|i| (i as f32).sin()).collect())
}

fn live(coordinator: &MockCoordinator) -> LiveSession {
    let route = crate::access::CoordinatorRoute::plain(&coordinator.address, Arc::new(identity::TcpDialer));
    LiveSession {
        vectors: channel::vector_client(&route, hints::SessionHints::default()).unwrap(),
        out: mpsc::channel(1).0,
    }
}

fn line(coordinator: &MockCoordinator) -> (watch::Sender<Option<LiveSession>>, SessionWatch) {
    let (up, line) = watch::channel(Some(live(coordinator)));
    (up, SessionWatch(line))
}

fn offer(vectors: &[(&str, &Vector)]) -> VectorUpload {
    let vectors: Vectors = vectors.iter().map(|(name, v)| ((*name).to_owned(), Arc::clone(v))).collect();
    let payload: Vec<u8> = vectors.values().flat_map(|vector| bytes_of(vector).to_vec()).collect();
    let shape = |(name, vector): (&String, &Vector)| v1::VectorShape {
        name: name.clone(),
        length: vector.len() as u64,
        element: v1::ElementType::F32.into(),
    };
    let header = v1::UploadHeader {
        run: "r".into(),
        worker: "w".into(),
        vectors: vectors.iter().map(shape).collect(),
        digest: Digest::hash(&payload).0.to_vec(),
        ..v1::UploadHeader::default()
    };
    VectorUpload { header, vectors }
}

#[tokio::test]
async fn an_interrupted_fetch_resumes_where_it_stopped() {
    let coordinator = MockCoordinator::start().await;
    let sent = vector(300_000);
    coordinator.publish(&sent);
    coordinator.state().cut_fetch.extend([2, 0, 1]);
    let (_up, mut line) = line(&coordinator);
    let mut reports = Vec::new();
    let digest = Digest::hash_vector(&sent);
    let got = fetch(&mut line, "run-1", digest, vec![f32::NAN; sent.len()], &mut |done| reports.push(done))
        .await
        .unwrap();
    assert!(got == *sent, "other values");
    let offsets: Vec<u64> = coordinator.state().fetches.iter().map(|(_, offset)| *offset).collect();
    assert_eq!(offsets, [0, 2 * CHUNK, 2 * CHUNK, 3 * CHUNK]);
    assert!(reports.is_sorted() && reports.last() == Some(&1_200_000), "{reports:?}");
}

#[tokio::test]
async fn permanent_fetch_errors_are_not_retried() {
    let coordinator = MockCoordinator::start().await;
    let (_up, mut line) = line(&coordinator);
    let unknown = Digest::hash(b"unknown");
    let error = fetch(&mut line, "run-1", unknown, vec![0.0; 3], &mut |_| {}).await.unwrap_err();
    assert!(matches!(&error, TransferError::Refused(why) if why.contains("no such vector")), "{error}");
    let wrong = vector(3);
    coordinator.state().vectors.insert(unknown, wrong);
    let error = fetch(&mut line, "run-1", unknown, vec![0.0; 3], &mut |_| {}).await.unwrap_err();
    assert!(matches!(&error, TransferError::Damaged(why) if why.contains(&unknown.to_string())), "{error}");
    assert_eq!(coordinator.state().fetches.len(), 4, "tried three times");
}

#[tokio::test]
async fn an_interrupted_upload_resumes_at_the_coordinators_offset() {
    let coordinator = MockCoordinator::start().await;
    let (a, b) = (vector(200_000), vector(100_001));
    coordinator.state().cut_upload.extend([3, 0]);
    let (_up, mut line) = line(&coordinator);
    let offer = offer(&[("a", &a), ("b", &b)]);
    let verdict = upload(&mut line, &offer, &mut |_| {}).await.unwrap();
    assert_eq!(verdict, UploadOutcome::Counted { again: false });
    let whole = [bytes_of(&a), bytes_of(&b)].concat();
    assert!(coordinator.state().payloads[&offer.header.digest] == whole, "other bytes");
    // Vector boundaries do not align with chunks. The third chunk ends within the first 800,000 bytes.
    assert_eq!(coordinator.state().asked, [0, 3 * CHUNK, 3 * CHUNK]);
    let again = upload(&mut line, &offer, &mut |_| {}).await.unwrap();
    assert_eq!(again, UploadOutcome::Counted { again: true });
    assert_eq!(coordinator.state().asked.len(), 3, "nothing was sent again");
}

#[tokio::test]
async fn a_transfer_waits_for_the_session() {
    let coordinator = MockCoordinator::start().await;
    let sent = vector(10);
    coordinator.publish(&sent);
    let (up, line) = watch::channel(None);
    let mut line = SessionWatch(line);
    let digest = Digest::hash_vector(&sent);
    let mut report = |_| {};
    let fetching = fetch(&mut line, "run-1", digest, vec![f32::NAN; sent.len()], &mut report);
    let connecting = async {
        tokio::task::yield_now().await;
        assert!(coordinator.state().fetches.is_empty());
        up.send_replace(Some(live(&coordinator)));
    };
    let (got, ()) = tokio::join!(fetching, connecting);
    assert_eq!(got.unwrap(), *sent);
    up.send_replace(None);
    drop(up);
    assert!(line.live().await.is_err(), "nobody will open a session any more");
}

#[test]
fn backoff_resets_after_progress() {
    let mut backoff = TransferBackoff::new(1);
    for _ in 0..20 {
        backoff.next_delay(5);
    }
    assert!(backoff.attempt > 5);
    assert!(backoff.next_delay(6) <= Duration::from_millis(200));
}

#[tokio::test]
async fn a_compressed_download_resumes_and_falls_back_to_the_plain_model() {
    let coordinator = MockCoordinator::start().await;
    let (_up, mut line) = line(&coordinator);
    let (format, previous) = (DownloadFormat::Int8 {}, vector(300_001));
    let mut server = Vectors::from([(MODEL.to_owned(), Arc::clone(&previous))]);
    format.round_step(&mut server, &mut |server| {
        server.insert(MODEL.to_owned(), Arc::new(previous.iter().map(|w| w * 0.9).collect()));
    });
    let other = vector(format.words(previous.len()));
    let [base, model, good, wrong] = [&previous, &server[MODEL], &server[DOWNLOAD_ENCODING], &other]
        .map(|vector| Digest::from_bytes(&coordinator.publish(vector).digest).unwrap());
    let missing = Digest::hash(b"missing");
    coordinator.state().cut_fetch.push_back(1);
    for (digest, has_base, fetches) in [
        (good, true, vec![(good, 0), (good, CHUNK)]),
        (good, false, vec![(model, 0)]),
        (wrong, true, vec![(wrong, 0), (model, 0)]),
        (missing, true, vec![(missing, 0), (model, 0)]),
    ] {
        let mut cache = VectorCache::default();
        if has_base {
            cache.insert(base, Arc::clone(&previous));
        }
        let encoded = Some(ModelEncoding { format, digest, base: Some(base) });
        let wanted = RemoteVector { name: MODEL.into(), digest: model, length: 300_001, encoded };
        let got = download(&mut line, &mut cache, &"r".parse().unwrap(), &wanted, &mut |_, _| {}).await;
        assert_eq!(Digest::hash_vector(&got.unwrap()), model);
        assert_eq!(std::mem::take(&mut coordinator.state().fetches), fetches);
    }
}
