//! Tests workers that each violate the protocol in one way. Each must get the right rejection reason, and the
//! run must continue with the honest workers.

use bytes::{Buf, BufMut};
use proto::{
    chunk::ChunkAssembler,
    digest::Digest,
    event::RunEvent,
    limits,
    v1::{
        self, ErrorCode, Heartbeat, RejectReason, UploadRequest, coordinator_message::Body,
        upload_reply::Body as Reply, upload_request::Body as UploadBody, worker_message::Body as WorkerBody,
    },
};
use starling_tests::{
    federation::{TestFederation, TrainerKind},
    operator::{TEST_TIMEOUT, channel},
    scripted_worker::{RawUpload, ScriptedWorker, UploadOutcome, hello, offer, send},
    stub_trainers::ShrinkTrainer,
};
use std::{
    fs,
    io::Write,
    net::{SocketAddr, TcpStream},
    path::Path,
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};
use tonic::{
    Code, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

const LENGTH: usize = 1_000;

/// Returns a run file for a flat model. `rest` continues the `[cohort]` section.
fn flat(rounds: usize, parameters: usize, rest: &str) -> String {
    format!(
        "name='flat'\nrounds={rounds}\n[model]\nkind='flat'\nparameters={parameters}\n[data]\nname='digits'\n\
         [evaluation]\nevery=0\n[cohort]\n{rest}"
    )
}

type Case = (&'static str, fn(RawUpload) -> RawUpload, RejectReason);

/// Replaces one element of the upload with `value`.
fn with(upload: RawUpload, value: f32) -> RawUpload {
    let mut values = vec![0.001; LENGTH];
    values[LENGTH / 2] = value;
    upload.with_values(&values)
}

fn change(mut upload: RawUpload, how: impl Fn(&mut RawUpload)) -> RawUpload {
    how(&mut upload);
    upload
}

const VALUES: &[Case] = &[
    ("NaN", |u| with(u, f32::NAN), RejectReason::NotFinite),
    ("infinity", |u| with(u, f32::NEG_INFINITY), RejectReason::NotFinite),
    ("norm", |u| u.with_values(&[5.0; LENGTH]), RejectReason::Norm),
];

const RANGE: &[Case] = &[("range", |u| with(u, -2e15), RejectReason::Range)];

const SHAPES: &[Case] = &[
    ("length", |u| change(u, |u| u.header.vectors[0].length -= 1), RejectReason::Shape),
    ("10 GB", |u| change(u, |u| u.header.vectors[0].length = 2_500_000_000), RejectReason::Shape),
    ("u64::MAX", |u| change(u, |u| u.header.vectors[0].length = u64::MAX), RejectReason::Shape),
    ("name", |u| change(u, |u| u.header.vectors[0].name = "c".into()), RejectReason::Shape),
    ("no vector", |u| change(u, |u| u.header.vectors.clear()), RejectReason::Shape),
    ("element", |u| change(u, |u| u.header.vectors[0].element = 9), RejectReason::ElementType),
    ("no element", |u| change(u, |u| u.header.vectors[0].element = 0), RejectReason::ElementType),
];

const FACTS: &[Case] = &[
    ("examples 0", |u| change(u, |u| u.header.examples = 0), RejectReason::Facts),
    ("examples", |u| change(u, |u| u.header.examples = u64::MAX), RejectReason::Facts),
    ("steps 0", |u| change(u, |u| u.header.steps = 0), RejectReason::Facts),
    ("lr NaN", |u| change(u, |u| u.header.lr = f32::NAN), RejectReason::Facts),
    ("lr", |u| change(u, |u| u.header.lr *= 2.0), RejectReason::Facts),
    ("seconds", |u| change(u, |u| u.header.seconds = f64::INFINITY), RejectReason::Facts),
];

const CHUNKS: &[Case] = &[
    ("CRC", |u| change(u, |u| u.chunks[0].crc32c ^= 1), RejectReason::Chunk),
    ("offset", |u| change(u, |u| u.chunks[0].offset = 4), RejectReason::Chunk),
    ("digest", |u| change(u, |u| u.header.digest[0] ^= 1), RejectReason::Digest),
    ("no digest", |u| change(u, |u| u.header.digest.clear()), RejectReason::Digest),
    ("cut short", |u| u.with_bytes(0, vec![0; LENGTH * 2]), RejectReason::Length),
    ("nothing", |u| change(u, |u| u.chunks.clear()), RejectReason::Length),
    ("too long", |u| u.with_bytes(0, vec![0; LENGTH * 4 + 4]), RejectReason::Length),
];

/// Returns this process's peak virtual memory, in MiB.
fn peak_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("Linux tells");
    let line = status.lines().find_map(|line| line.strip_prefix("VmPeak:")).expect("the peak is told");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number of kB") / 1024
}

/// Checks that each case is rejected, in its own round alongside an honest worker.
async fn each_is_refused(cases: &[Case], validation: &str) {
    let mut federation = TestFederation::start().await;
    let rest = format!("min_workers=2\n[vetting]\nquarantine_after=0\n{validation}");
    let run = federation.operator.submit(&flat(cases.len(), LENGTH, &rest)).await;
    federation.add("honest", TrainerKind::Toy(ShrinkTrainer::default()));
    let mut malicious = ScriptedWorker::join(federation.coordinator.address, "liar").await;
    for (what, falsify, reason) in cases {
        let assignment = malicious.assignment().await;
        let upload = falsify(malicious.update(&assignment, &[0.001; LENGTH]));
        assert_eq!(malicious.send(upload).await.0, UploadOutcome::Rejected(*reason), "{what}");
    }
    let events = federation.operator.wait_until_finished(&run).await;
    let labels: Vec<String> = events
        .into_iter()
        .filter_map(|event| match event {
            RunEvent::UpdateRejected { worker, reason, .. } if worker == "liar" => Some(reason),
            _ => None,
        })
        .collect();
    let expected: Vec<&str> = cases.iter().map(|(_, _, reason)| reason.label()).collect();
    assert_eq!(labels, expected);
    for line in federation.operator.metrics(&run).await {
        assert_eq!((line.participants, line.rejected), (1, 1), "{line:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_values_are_refused() {
    each_is_refused(VALUES, "max_norm=150.0\n").await;
    each_is_refused(RANGE, "").await;
}

/// Encodes ten of 1,000 elements as `top-k` does: a format byte, indices, values and three bytes of padding.
fn packed(mut upload: RawUpload, falsify: fn(&mut Vec<u8>)) -> RawUpload {
    let positions = (0..10_u32).flat_map(u32::to_le_bytes);
    let values = [0.001_f32; 10].into_iter().flat_map(f32::to_le_bytes);
    let mut bytes: Vec<u8> = std::iter::once(0).chain(positions).chain(values).chain([0; 3]).collect();
    falsify(&mut bytes);
    upload.header.vectors[0].length = 21;
    upload.header.vectors[0].element = v1::ElementType::Packed.into();
    upload.header.digest = Digest::hash(&bytes).0.to_vec();
    upload.with_bytes(0, bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_compressed_payloads_are_refused() {
    const CASES: &[Case] = &[
        ("not packed", |u| u, RejectReason::Shape),
        (
            "as numbers",
            |u| change(packed(u, |_| ()), |u| u.header.vectors[0].element = 1),
            RejectReason::ElementType,
        ),
        ("form", |u| packed(u, |bytes| bytes[0] = 9), RejectReason::Compression),
        ("positions", |u| packed(u, |bytes| bytes[4] = 0xFF), RejectReason::Compression),
        ("padding", |u| packed(u, |bytes| bytes[83] = 1), RejectReason::Compression),
        ("NaN", |u| packed(u, |bytes| bytes[41..45].fill(0xFF)), RejectReason::NotFinite),
    ];
    each_is_refused(CASES, "[compression]\nkind='top-k'\nratio=0.01\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn huge_elements_are_refused_without_a_bound_on_the_norm() {
    const HUGE: &[Case] = &[
        ("1e30", |u| with(u, 1e30), RejectReason::Range),
        ("the largest", |u| u.with_values(&[f32::MAX; LENGTH]), RejectReason::Range),
    ];
    each_is_refused(HUGE, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn bad_shapes_are_refused_before_anything_is_allocated() {
    let before = peak_mib();
    each_is_refused(SHAPES, "").await;
    // Other tests run concurrently, but a 10 GB allocation would still be detected.
    assert!(peak_mib() - before < 5_000, "{before} MiB before, {} MiB after", peak_mib());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_metadata_is_refused() {
    each_is_refused(FACTS, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_transfers_are_refused() {
    each_is_refused(CHUNKS, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_header_in_place_of_a_chunk_is_refused() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&flat(1, LENGTH, "min_workers=2\n")).await;
    federation.add("honest", TrainerKind::Toy(ShrinkTrainer::default()));
    let mut malicious = ScriptedWorker::join(federation.coordinator.address, "liar").await;
    let assignment = malicious.assignment().await;
    let header = malicious.update(&assignment, &[0.001; LENGTH]).header;
    let (out, mut replies, first) = offer(&mut malicious.fleet, header.clone()).await;
    assert_eq!(first, Reply::Ready(v1::UploadReady { offset: 0 }));
    out.send(UploadRequest { body: Some(UploadBody::Header(header)) }).await.unwrap();
    match replies.message().await.unwrap().unwrap().body.unwrap() {
        Reply::Verdict(verdict) => assert_eq!(verdict.reason(), RejectReason::Chunk),
        other @ Reply::Ready(_) => panic!("{other:?}"),
    }
    federation.operator.wait_until_finished(&run).await;
    // Send a first message that is not a header.
    let (out, queue) = tokio::sync::mpsc::channel(1);
    out.send(UploadRequest { body: None }).await.unwrap();
    let requests = tokio_stream::wrappers::ReceiverStream::new(queue);
    let mut replies = malicious.fleet.upload(requests).await.unwrap().into_inner();
    assert_eq!(replies.message().await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misaddressed_uploads_are_rejected_and_an_update_is_counted_once() {
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&flat(2, LENGTH, "min_workers=2\n")).await;
    let address = federation.coordinator.address;
    let mut a = ScriptedWorker::join(address, "a").await;
    let mut b = ScriptedWorker::join(address, "b").await;
    let assignment = a.assignment().await;
    let good = a.update(&assignment, &[0.01; LENGTH]);
    let strange: &[Case] = &[
        ("early", |u| change(u, |u| u.header.round = 1), RejectReason::StaleRound),
        ("run", |u| change(u, |u| u.header.run = "other-9".into()), RejectReason::UnknownRun),
        ("no run", |u| change(u, |u| u.header.run.clear()), RejectReason::UnknownRun),
        ("stranger", |u| change(u, |u| u.header.worker = "c".into()), RejectReason::NotAssigned),
        ("nameless", |u| change(u, |u| u.header.worker.clear()), RejectReason::NotAssigned),
    ];
    for (what, falsify, reason) in strange {
        assert_eq!(a.send(falsify(good.clone())).await.0, UploadOutcome::Rejected(*reason), "{what}");
    }
    assert_eq!(a.send(good.clone()).await, (UploadOutcome::Applied, Some(0)));
    assert_eq!(a.send(good.clone()).await, (UploadOutcome::Duplicate, None));
    // A second upload is a duplicate regardless of its content.
    assert_eq!(a.send(good.clone().with_values(&[0.5; LENGTH])).await.0, UploadOutcome::Duplicate);
    b.complete_round().await;
    federation.operator.wait_for_commit(&run, 0).await;
    assert_eq!(a.send(good.clone()).await.0, UploadOutcome::Duplicate, "committed");
    a.complete_round().await;
    b.complete_round().await;
    federation.operator.wait_until_finished(&run).await;
    assert_eq!(a.send(good).await.0, UploadOutcome::Rejected(RejectReason::StaleRound), "two rounds late");
    for line in federation.operator.metrics(&run).await {
        assert_eq!(line.participants, 2, "{line:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_faults_cause_a_quarantine_that_an_operator_can_lift() {
    let mut federation = TestFederation::start().await;
    let spec = flat(5, LENGTH, "min_workers=2\n[vetting]\nquarantine_after=3\n");
    let run = federation.operator.submit(&spec).await;
    let address = federation.coordinator.address;
    let mut malicious = ScriptedWorker::join(address, "liar").await;
    let mut honest = ScriptedWorker::join(address, "honest").await;
    let mut last = None;
    for _ in 0..3 {
        let assignment = malicious.assignment().await;
        let bad = with(malicious.update(&assignment, &[0.001; LENGTH]), f32::NAN);
        assert_eq!(malicious.send(bad.clone()).await.0, UploadOutcome::Rejected(RejectReason::NotFinite));
        last = Some(bad);
        honest.complete_round().await;
    }
    assert!(malicious.notice().await.contains("quarantined"));
    assert_eq!(malicious.send(last.unwrap()).await.0, UploadOutcome::Rejected(RejectReason::Quarantined));
    assert!(federation.operator.worker("liar").await.unwrap().quarantined);
    federation.operator.wait_for_commit(&run, 2).await;
    assert!(!federation.operator.release("liar").await.quarantined);
    assert!(malicious.notice().await.contains("released"));
    honest.complete_round().await;
    let assignment = malicious.assignment().await;
    assert_eq!(assignment.round, 4);
    honest.complete_round().await;
    let good = malicious.update(&assignment, &[0.001; LENGTH]);
    assert_eq!(malicious.send(good).await.0, UploadOutcome::Applied);
    let events = federation.operator.wait_until_finished(&run).await;
    let cohorts: Vec<usize> = events
        .iter()
        .filter_map(|event| match event {
            RunEvent::RoundOpened { cohort, .. } => Some(cohort.len()),
            _ => None,
        })
        .collect();
    assert_eq!(cohorts, [2, 2, 2, 1, 2]);
    assert!(events.contains(&RunEvent::Quarantined { worker: "liar".into(), rejections: 3 }));
}

async fn refused(address: SocketAddr, name: &str) -> ErrorCode {
    let mut peer = ScriptedWorker::open(address, name, hello(name)).await;
    let Ok(Body::Refusal(refusal)) = peer.next().await else { panic!("{name:?} is welcome") };
    assert!(!refusal.detail.is_empty());
    assert!(peer.next().await.is_err(), "a refusal ends the stream");
    refusal.code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_hello_messages_are_refused() {
    let mut federation = TestFederation::start().await;
    let address = federation.coordinator.address;
    let mut rude =
        ScriptedWorker::open(address, "rude", WorkerBody::Heartbeat(Heartbeat { sequence: 0 })).await;
    assert_eq!(rude.next().await.unwrap_err().code(), Code::InvalidArgument);
    for bad in ["", "../x", "a b", &"x".repeat(65)] {
        assert_eq!(refused(address, bad).await, ErrorCode::Name, "{bad}");
    }
    let _first = ScriptedWorker::join(address, "twice").await;
    assert_eq!(refused(address, "twice").await, ErrorCode::Name);
    assert!(federation.operator.worker("twice").await.unwrap().connected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs a federation"]
async fn a_silent_session_is_ended_within_5_seconds() {
    let mut federation = TestFederation::start().await;
    let mut silent = ScriptedWorker::open(federation.coordinator.address, "silent", hello("silent")).await;
    let started = Instant::now();
    assert!(matches!(silent.next().await, Ok(Body::Welcome(_))));
    while federation.operator.worker("silent").await.unwrap().connected {
        sleep(Duration::from_millis(50)).await;
    }
    let after = started.elapsed();
    assert!((Duration::from_secs(3)..Duration::from_millis(5_500)).contains(&after), "after {after:?}");
    assert!(silent.next().await.is_err(), "the stream ended");
    // The name is free again.
    let _again = ScriptedWorker::join(federation.coordinator.address, "silent").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_port_does_not_affect_other_clients() {
    let mut federation = TestFederation::start().await;
    let address = federation.coordinator.address;
    let run = federation.operator.submit(&flat(5, LENGTH, "")).await;
    let mut noise = Vec::new();
    for seed in 0..20_u8 {
        let mut stream = TcpStream::connect(address).unwrap();
        // Half of the inputs start with the HTTP/2 preface.
        let begin: &[u8] = if seed % 2 == 0 { b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" } else { b"" };
        let mut bytes = begin.to_vec();
        bytes.extend((0..=255_u8).map(|i| i.wrapping_mul(37).wrapping_add(seed)));
        // The coordinator may have hung up already.
        let _ = stream.write_all(&bytes);
        noise.push(stream);
    }
    federation.add(
        "honest",
        TrainerKind::Toy(ShrinkTrainer { pause: Duration::from_millis(10), ..ShrinkTrainer::default() }),
    );
    federation.operator.wait_until_finished(&run).await;
    assert!(federation.operator.worker("honest").await.unwrap().connected);
}

/// A codec that sends raw bytes in a gRPC envelope.
#[derive(Debug, Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        from.advance(from.remaining());
        Ok(Some(()))
    }
}

/// Calls an RPC with one message of arbitrary bytes and returns the status.
async fn answer(address: SocketAddr, call: &str, bytes: Vec<u8>) -> Status {
    let mut grpc = tonic::client::Grpc::new(channel(address));
    grpc.ready().await.expect("the connection is open");
    let request = tonic::Request::new(tokio_stream::iter([bytes]));
    let called =
        timeout(TEST_TIMEOUT, grpc.streaming(request, call.parse().expect("the path of a call"), RawCodec));
    let mut replies = match called.await.expect("every call is answered") {
        Ok(replies) => replies.into_inner(),
        Err(status) => return status,
    };
    loop {
        match timeout(TEST_TIMEOUT, replies.message()).await.expect("every stream ends") {
            Ok(Some(())) => {}
            Ok(None) => panic!("{call}: the stream ended without a reason"),
            Err(status) => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_in_every_call_is_refused_with_a_reason() {
    let mut federation = TestFederation::start().await;
    let address = federation.coordinator.address;
    let run = federation.operator.submit(&flat(5, LENGTH, "")).await;
    let others = ["/starling.v1.Peers/", "/starling.v1.PeerRouting/", "/starling.v1.Provider/"];
    for call in
        proto::rpc_paths().into_iter().filter(|call| !others.iter().any(|other| call.starts_with(other)))
    {
        let status = answer(address, &call, vec![0xff; 100]).await;
        assert!(status.message().contains("decode"), "{call}: {status:?}");
        let status = answer(address, &call, vec![0; limits::MESSAGE_BYTES + 1]).await;
        assert_eq!(status.code(), Code::OutOfRange, "{call}: {status:?}");
    }
    federation.add("honest", TrainerKind::Toy(ShrinkTrainer::default()));
    federation.operator.wait_until_finished(&run).await;
}

/// Sends the header and two chunks, then disappears like a killed process.
fn begin_upload(address: SocketAddr, upload: RawUpload) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.expect("a runtime of its own");
    let alive = runtime.block_on(async move {
        let mut fleet = v1::fleet_client::FleetClient::new(channel(address));
        let (out, replies, first) = offer(&mut fleet, upload.header).await;
        assert_eq!(first, Reply::Ready(v1::UploadReady { offset: 0 }));
        for chunk in upload.chunks.into_iter().take(2) {
            out.send(UploadRequest { body: Some(UploadBody::Chunk(chunk)) }).await.expect("the call lives");
        }
        // Wait for the chunks to arrive.
        sleep(Duration::from_millis(200)).await;
        (fleet, out, replies)
    });
    runtime.shutdown_background();
    drop(alive);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_resumes_after_its_connection_breaks() {
    const LONG: usize = 300_000;
    let mut federation = TestFederation::start().await;
    let run = federation.operator.submit(&flat(1, LONG, "")).await;
    let address = federation.coordinator.address;
    let mut peer = ScriptedWorker::join(address, "unlucky").await;
    let assignment = peer.assignment().await;
    let values: Vec<f32> = (0..LONG).map(|i| (i % 97) as f32 * 1e-3).collect();
    let upload = peer.update(&assignment, &values);
    let sizes: Vec<u64> = upload.chunks.iter().map(|chunk| chunk.data.len() as u64).collect();
    assert_eq!(sizes.len(), 5);
    let first = upload.clone();
    tokio::task::spawn_blocking(move || begin_upload(address, first)).await.unwrap();
    sleep(Duration::from_millis(200)).await;
    let (outcome, offset) = send(&mut peer.fleet, upload).await;
    assert_eq!((outcome, offset), (UploadOutcome::Applied, Some(sizes[0] + sizes[1])));
    federation.operator.wait_until_finished(&run).await;
    let line = federation.operator.metrics(&run).await.remove(0);
    assert_eq!((line.participants, line.rejected, line.bytes_up), (1, 0, LONG as u64 * 4));
}

/// Counts this process's open files in a folder, including unlinked ones.
fn open_files_in(folder: &Path) -> usize {
    let open = fs::read_dir("/proc/self/fd").expect("Linux lists them");
    let paths = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    paths.filter(|path| path.starts_with(folder)).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reads /proc")]
async fn an_upload_that_breaks_after_the_end_of_its_run_leaves_no_file() {
    const LONG: usize = 300_000;
    let limits = coordinator::Config { upload_memory_mib: 0, ..coordinator::Config::default() };
    let mut federation = TestFederation::start_with(&limits).await;
    let run = federation.operator.submit(&flat(1, LONG, "min_workers=2\n")).await;
    let address = federation.coordinator.address;
    let mut peers =
        [ScriptedWorker::join(address, "in-memory").await, ScriptedWorker::join(address, "in-a-file").await];
    let mut calls = Vec::new();
    for peer in &mut peers {
        let assignment = peer.assignment().await;
        let mut upload = peer.update(&assignment, &vec![0.001; LONG]);
        let (out, replies, _) = offer(&mut peer.fleet, upload.header).await;
        out.send(UploadRequest { body: Some(UploadBody::Chunk(upload.chunks.remove(0))) }).await.unwrap();
        calls.push((out, replies));
    }
    let spool = federation.workers_dir().with_file_name("coordinator/spool").canonicalize().unwrap();
    assert_eq!(open_files_in(&spool), 1);
    federation.operator.control(&run, v1::RunCommand::Cancel).await;
    federation.operator.watch(&run, |event| *event == RunEvent::Cancelled {}).await;
    drop(calls);
    let deadline = Instant::now() + TEST_TIMEOUT;
    while open_files_in(&spool) > 0 {
        assert!(Instant::now() < deadline, "the file stays open");
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fetch_gives_exactly_what_is_asked_for() {
    const LONG: usize = 300_000;
    let mut federation = TestFederation::start().await;
    federation.operator.submit(&flat(1, LONG, "")).await;
    let mut peer = ScriptedWorker::join(federation.coordinator.address, "reader").await;
    let assignment = peer.assignment().await;
    let model = &assignment.vectors[0];
    let fetch =
        |offset: u64| v1::FetchRequest { digest: model.digest.clone(), offset, run: assignment.run.clone() };
    let mut assembler = ChunkAssembler::new(LONG, Digest::from_bytes(&model.digest).unwrap());
    let mut chunks = peer.fleet.fetch(fetch(0)).await.unwrap().into_inner();
    assembler.push(&chunks.message().await.unwrap().unwrap()).unwrap();
    drop(chunks);
    let mut rest = peer.fleet.fetch(fetch(assembler.received())).await.unwrap().into_inner();
    while let Some(chunk) = rest.message().await.unwrap() {
        assembler.push(&chunk).unwrap();
    }
    assembler.finish().unwrap();
    for offset in [LONG as u64 * 4, u64::MAX] {
        let mut none = peer.fleet.fetch(fetch(offset)).await.unwrap().into_inner();
        assert!(none.message().await.unwrap().is_none());
    }
    let unknown = v1::FetchRequest { digest: vec![7; 32], ..fetch(0) };
    assert_eq!(peer.fleet.fetch(unknown).await.unwrap_err().code(), Code::NotFound);
    let malformed = v1::FetchRequest { digest: vec![7; 5], ..fetch(0) };
    assert_eq!(peer.fleet.fetch(malformed).await.unwrap_err().code(), Code::InvalidArgument);
}
