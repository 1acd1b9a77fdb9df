//! Fuzz targets for input from the network or from an operator.

use super::InputReader;
use algorithms::rules::RULES;
use bytes::Bytes;
use coordinator::access::audit::AuditRecord;
use futures::FutureExt as _;
use http_body::Frame;
use http_body_util::StreamBody;
use proto::{
    chunk::{ChunkAssembler, bytes_of, chunk, chunks as cut},
    digest::Digest,
    event::{RoundMetrics, RunEvent},
    messages::{FramedMessage as _, MessageStream},
    v1::{self, coordinator_message::Body},
};
use site::message::CoordinatorCommand;
use spec::{
    RunSpec, SpecError,
    names::{RunId, WorkerName},
};
use std::sync::Arc;
use tonic::Status;

const SPEC: &str = "name='fuzz'\nrounds=3\n[model]\nkind='flat'\nparameters=40\n[data]\nname='digits'\n";
/// Number of elements in the test vectors.
const LENGTH: usize = 40;

/// Fuzzes chunk reassembly with arbitrary offsets, sizes and checksums, most of them valid.
pub(super) fn chunks(data: &[u8]) -> bool {
    let mut input = InputReader(data);
    let announced = Digest(input.array());
    let mut assembler = ChunkAssembler::new(LENGTH, announced);
    let mut whole: Vec<u8> = Vec::new();
    while !input.0.is_empty() {
        let how = input.byte();
        let length = usize::from(input.byte());
        let offset = if how.is_multiple_of(4) { input.word() } else { assembler.received() };
        let mut piece = chunk(offset, input.bytes(length).into());
        if (how >> 2).is_multiple_of(4) {
            piece.crc32c ^= u32::from(input.byte());
        }
        let before = assembler.received();
        match assembler.push(&piece) {
            Ok(()) => whole.extend_from_slice(&piece.data),
            Err(_) => assert_eq!(assembler.received(), before, "a refused chunk leaves no trace"),
        }
        assert!(assembler.arrived().len() <= LENGTH);
    }
    let complete = assembler.is_complete();
    let received = assembler.received();
    assert_eq!(received, whole.len() as u64);
    let Ok(values) = assembler.finish() else { return false };
    assert!(complete && Digest::hash(&whole) == announced);
    let again: Vec<u8> =
        cut(vec![bytes_of(&Arc::new(values))], 0).flat_map(|chunk| chunk.data.to_vec()).collect();
    assert_eq!(again, whole);
    true
}

/// Fuzzes the gRPC decoder with an upload split into HTTP/2 frames of an arbitrary size.
pub(super) fn messages(data: &[u8]) -> bool {
    let mut input = InputReader(data);
    let size = 1 + usize::from(input.byte());
    let Some(read) = read_upload(input.0, size) else { return false };
    let again: Vec<u8> = read.iter().flat_map(|message| message.clone().frames().concat()).collect();
    let reread = read_upload(&again, 7).expect("what was written can be read");
    assert_eq!(format!("{read:?}"), format!("{reread:?}"));
    true
}

fn read_upload(bytes: &[u8], size: usize) -> Option<Vec<v1::UploadRequest>> {
    let frames: Vec<Result<_, Status>> =
        bytes.chunks(size).map(|part| Ok(Frame::data(Bytes::copy_from_slice(part)))).collect();
    let body = tonic::body::Body::new(StreamBody::new(futures::stream::iter(frames)));
    let mut arriving = MessageStream::<v1::UploadRequest>::from_request(body, 4_096);
    let mut read = Vec::new();
    loop {
        match arriving.message().now_or_never().expect("every frame is there") {
            Ok(Some(message)) => read.push(message),
            Ok(None) => return Some(read),
            Err(_) => return None,
        }
    }
}

/// Returns a valid upload with a header and two chunks.
pub(super) fn an_upload() -> Vec<Vec<u8>> {
    use v1::upload_request::Body::{Chunk, Header};
    let header = v1::UploadHeader { run: "fuzz-1".into(), worker: "w".into(), ..v1::UploadHeader::default() };
    let bodies = [
        Header(header),
        Chunk(chunk(0, Bytes::from_static(&[1; 80]))),
        Chunk(chunk(80, Bytes::from_static(&[2; 80]))),
    ];
    let whole = bodies.into_iter().flat_map(|body| v1::UploadRequest { body: Some(body) }.frames().concat());
    vec![[19].into_iter().chain(whole).collect()]
}

/// Fuzzes update validation with a malformed header and payload, and aggregates any update that passes.
pub(super) fn header(data: &[u8]) -> bool {
    let mut input = InputReader(data);
    let rule = &RULES[usize::from(input.byte()) % RULES.len()];
    let algorithm = (rule.make)(&algorithms::Params::default()).expect("an empty section is valid");
    let spec = RunSpec::from_toml(SPEC).expect("the run file is valid");
    let expected = algorithm.upload(LENGTH);
    let how = input.byte();
    let mut vectors: Vec<v1::VectorShape> = expected
        .iter()
        .map(|(name, length)| v1::VectorShape {
            name: (*name).to_owned(),
            length: *length as u64,
            element: v1::ElementType::F32.into(),
        })
        .collect();
    if how & 1 == 1 {
        let length = usize::from(input.byte() % 20);
        let strange = v1::VectorShape {
            name: input.text(length),
            length: input.word(),
            element: i32::from(input.byte()),
        };
        let at = usize::from(input.byte()) % (vectors.len() + 1);
        if how & 2 == 2 && at < vectors.len() { vectors[at] = strange } else { vectors.insert(at, strange) }
    }
    let total: usize = expected.iter().map(|(_, length)| length).sum();
    let count = if how & 4 == 4 { usize::from(input.byte()) } else { total };
    let mut header = v1::UploadHeader {
        model: None,
        summed: Vec::new(),
        run: "fuzz-1".into(),
        round: input.word(),
        worker: "w".into(),
        vectors,
        digest: Vec::new(),
        examples: if how & 8 == 8 { input.word() } else { 1 + u64::from(input.byte()) },
        steps: u32::from_le_bytes(input.array()),
        lr: f32::from_le_bytes(input.array()),
        train_loss: f64::from_le_bytes(input.array()),
        seconds: f64::from_le_bytes(input.array()),
    };
    if how & 16 == 0 {
        header.lr = spec.lr(header.round);
        header.seconds = 1.0;
    }
    let values: Vec<f32> = (0..count).map(|_| f32::from_le_bytes(input.array())).collect();
    let announced = if how & 32 == 32 { input.bytes(32) } else { Digest::hash_vector(&values).0.to_vec() };
    header.digest = announced;
    let Ok(metadata) = coordinator::validate_upload(&header, &values, &spec, algorithm.as_ref(), LENGTH)
    else {
        return false;
    };
    assert!(values.iter().all(|value| value.is_finite()));
    let mut accumulators = algorithms::fold::accumulators(algorithm.as_ref(), LENGTH);
    coordinator::accumulate(&mut accumulators, &expected, &values, &metadata);
    true
}

/// Fuzzes the worker's parsing of assignments and evaluation requests.
pub(super) fn assignment(data: &[u8]) -> bool {
    let mut input = InputReader(data);
    let how = input.byte();
    let run = input.byte();
    let vector = |input: &mut InputReader<'_>| {
        let name = usize::from(input.byte() % 16);
        let digest = usize::from(input.byte() % 40);
        v1::VectorRef {
            name: input.text(name),
            digest: input.bytes(digest),
            length: input.word(),
            encoded: None,
        }
    };
    let vectors: Vec<v1::VectorRef> = (0..how >> 5).map(|_| vector(&mut input)).collect();
    let round = input.word();
    let lr = f32::from_le_bytes(input.array());
    let run = if how & 1 == 0 { "fuzz-1".to_owned() } else { input.text(usize::from(run)) };
    let spec = String::from_utf8_lossy(input.0).into_owned();
    let body = if how & 2 == 0 {
        let committed = Some(round);
        let remaining_ms = round;
        // Use an arbitrary norm, even if the run is not private.
        let clip_norm = (how & 4 == 4).then_some(f64::from(lr));
        let begins_anew = how & 8 == 8;
        let together = Vec::new();
        let assignment = v1::Assignment {
            run,
            round,
            spec,
            lr,
            committed,
            vectors,
            remaining_ms,
            clip_norm,
            begins_anew,
            together,
            answer_length: 0,
            buffer_hashes: Vec::new(),
            confirm: None,
            unnegotiated_spec: String::new(),
        };
        Body::Assignment(assignment)
    } else {
        let model = vectors.into_iter().next();
        let packed = model.clone();
        let buffers = model.clone();
        Body::Evaluate(v1::EvaluationRequest {
            run,
            round,
            spec,
            model,
            packed,
            buffers,
            buffer_hashes: Vec::new(),
            committed: round.checked_sub(1),
            candidates: Some(v1::CandidateRounds { best: round.checked_sub(2), first_open: round }),
        })
    };
    matches!(
        site::message::parse(v1::CoordinatorMessage { body: Some(body) }),
        Ok(Some(CoordinatorCommand::Assign(_) | CoordinatorCommand::Evaluate(_)))
    )
}

/// Checks that a parsed run file survives a JSON round trip, or that its error has a message. Returns whether
/// it parsed.
pub(super) fn round_trips(read: Result<RunSpec, SpecError>) -> bool {
    match read {
        Ok(spec) => {
            let text = spec.to_json();
            let again = RunSpec::from_json(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
            assert_eq!(again.to_json(), text);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

/// Fuzzes the TOML form of a run file.
pub(super) fn run_toml(data: &[u8]) -> bool {
    std::str::from_utf8(data).is_ok_and(|text| round_trips(RunSpec::from_toml(text)))
}

/// Fuzzes the JSON form of a run file, which is sent to workers and stored.
pub(super) fn run_json(data: &[u8]) -> bool {
    std::str::from_utf8(data).is_ok_and(|text| round_trips(RunSpec::from_json(text)))
}

/// Fuzzes the parsing of worker names, run ids and digests.
pub(super) fn names(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let named = text.parse::<WorkerName>();
    if let Ok(name) = &named {
        assert_eq!(name.as_str(), text);
        assert!(!text.contains(['/', '\\', '\0']), "a name may become a file's");
    }
    if let Ok(run) = text.parse::<RunId>() {
        assert_eq!(run.as_str(), text);
        assert!(!text.contains(['/', '\\', '\0']), "a name may become a file's");
    }
    if let Ok(digest) = Digest::from_bytes(data) {
        let json = serde_json::to_string(&digest).expect("a digest is text");
        assert_eq!(serde_json::from_str::<Digest>(&json).expect("the same text"), digest);
    }
    let _ = serde_json::from_slice::<Digest>(data);
    named.is_ok()
}

/// Fuzzes the join token parser.
pub(super) fn token(data: &[u8]) -> bool {
    let Ok(token) = String::from_utf8_lossy(data).parse::<identity::Token>() else { return false };
    let again: identity::Token = token.text().parse().expect("its own text");
    assert_eq!(
        (again.id(), again.secret(), again.authority()),
        (token.id(), token.secret(), token.authority())
    );
    true
}

/// Fuzzes the records of the event log, the metrics file and the audit log.
pub(super) fn event(data: &[u8]) -> bool {
    let event = serde_json::from_slice::<RunEvent>(data);
    if let Ok(event) = &event {
        let text = serde_json::to_string(event).expect("an event is text");
        let again: RunEvent = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
        assert_eq!(serde_json::to_string(&again).expect("an event is text"), text);
    }
    let _ = serde_json::from_slice::<RoundMetrics>(data);
    let _ = serde_json::from_slice::<AuditRecord>(data);
    event.is_ok()
}

/// Returns valid run files in the format of the named target.
pub(super) fn samples(name: &str) -> Vec<Vec<u8>> {
    let full = "name='all'\nrounds=20\nseed=7\n[model]\nkind='mlp'\nhidden=[32,16]\n[data]\nname='mnist'\n\
         partition={kind='dirichlet',alpha=0.3}\n[algorithm]\nkind='scaffold'\n[local]\nepochs=1\nbatch=50\n\
         lr=0.05\nlr_decay=0.998\nweight_decay=1e-3\nclip=10.0\n[cohort]\nfraction=0.1\nmin_updates=2\n\
         deadline_s=600\n[evaluation]\nevery=2\nfederated=true\n[vetting]\nmax_norm=100.0\n";
    let specs = [SPEC, full].map(|text| RunSpec::from_toml(text).map(|spec| (text, spec)));
    let valid = specs.into_iter().map(|spec| spec.expect("the run file is valid"));
    valid
        .map(|(text, spec)| match name {
            "run_toml" => text.as_bytes().to_vec(),
            "run_json" => spec.to_json().into_bytes(),
            // Zeros for the flags, run, round and learning rate, followed by the specification.
            _ => [vec![0; 14], spec.to_json().into_bytes()].concat(),
        })
        .collect()
}

/// Returns valid event log records.
pub(super) fn events() -> Vec<Vec<u8>> {
    let digest = Digest::hash(b"a");
    let events = [
        RunEvent::Submitted { name: "a".into() },
        RunEvent::RoundOpened { round: 3, cohort: vec!["a".into(), "b".into()], deadline_s: 60 },
        RunEvent::UpdateApplied {
            round: 3,
            worker: "a".into(),
            examples: 10,
            train_loss: Some(0.5),
            seconds: 1.5,
        },
        RunEvent::RoundCommitted { round: 3, participants: 2, model_digest: digest },
        RunEvent::Finished { rounds: 4, model_digest: digest, reason: None, best: None },
    ];
    events.iter().map(|event| serde_json::to_vec(event).expect("an event is text")).collect()
}

/// Returns a valid two-chunk transfer in the input format of [`chunks`].
pub(super) fn a_transfer() -> Vec<Vec<u8>> {
    let payload = [7; LENGTH * 4];
    let (head, tail) = payload.split_at(100);
    let piece = |bytes: &[u8]| [&[15, bytes.len() as u8][..], bytes].concat();
    vec![[&Digest::hash(&payload).0[..], &piece(head), &piece(tail)].concat()]
}
