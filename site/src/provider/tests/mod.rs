//! Tests providers that are busy, disconnect, change their model or reject requests, and that a crash cannot
//! exceed the budget.

mod grpc;

use super::{
    InteractiveProvider, ModelProviderClient, budget::QueryBudget, public_query_count,
    transport::redact_and_truncate, used,
};
use crate::{Config, config::provider::ProviderConfig};
use engine::{QueryError, ScoreProvider, ScoreQuery};
use serde_json::{Value, json};
use spec::RunSpec;
use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

/// The mock provider's reaction to a request.
#[derive(Debug, Clone, Copy, PartialEq)]
enum MockBehaviour {
    /// Answers with this version of its model.
    Answer(&'static str),
    /// Responds with this status and header.
    Say(&'static str, &'static str),
    /// Responds with this status and body.
    Tell(&'static str, &'static str),
    /// Sends half of its response and disconnects.
    Half,
    /// Never responds and keeps the connection open.
    Ponder,
}

/// Requests that arrived.
type Seen = Arc<Mutex<Vec<Value>>>;

/// Starts a local provider that performs the reactions in order and then repeats the last one. A class's
/// score is the sum of the input times the class index.
fn provider(does: &[MockBehaviour]) -> (String, Seen) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/score", listener.local_addr().unwrap());
    let (seen, does) = (Seen::default(), does.to_vec());
    let recorded = Arc::clone(&seen);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let (stream, recorded, does) = (stream.unwrap(), Arc::clone(&recorded), does.clone());
            // Use one thread per connection, because a killed worker's connection stays open forever.
            thread::spawn(move || {
                while let Some(request) = read(&stream) {
                    let at = recorded.lock().unwrap().len();
                    recorded.lock().unwrap().push(request.clone());
                    if !answer(&stream, &request, does[at.min(does.len() - 1)]) {
                        break;
                    }
                }
            });
        }
    });
    (url, seen)
}

fn read(stream: &TcpStream) -> Option<Value> {
    let mut reader = BufReader::new(stream);
    let (mut length, mut line) = (0, String::new());
    while reader.read_line(&mut line).ok()? > 2 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    serde_json::from_slice(&body).ok()
}

/// Responds to a request and returns whether to keep the connection open.
fn answer(mut stream: &TcpStream, request: &Value, does: MockBehaviour) -> bool {
    let (status, header, body) = match does {
        MockBehaviour::Ponder => return true,
        MockBehaviour::Say(status, header) => (status, header, "go away".to_owned()),
        MockBehaviour::Tell(status, text) => (status, "", text.to_owned()),
        MockBehaviour::Answer(version) => ("200 OK", "", scores(request, version)),
        MockBehaviour::Half => ("200 OK", "", scores(request, "1")),
    };
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n{header}\r\n");
    let sent = if does == MockBehaviour::Half { &body[..length / 2] } else { &body };
    stream.write_all(format!("{head}{sent}").as_bytes()).is_ok() && does != MockBehaviour::Half
}

fn scores(request: &Value, version: &str) -> String {
    let numbers: Vec<f64> =
        request["inputs"].as_array().unwrap().iter().map(|n| n.as_f64().unwrap()).collect();
    let row = |input: &[f64]| [0.0, 1.0].map(|class| class * input.iter().sum::<f64>());
    json!({"scores": numbers.chunks(2).map(row).collect::<Vec<_>>(), "version": version}).to_string()
}

fn config(folder: &Path, url: &str, queries: u64) -> (ProviderConfig, Config) {
    let provider = json!({"url": url, "data": ["scans"], "queries": queries, "batch": 3});
    let config = Config { state_dir: folder.to_owned(), ..Config::new("w1".parse().unwrap()) };
    (serde_json::from_value(provider).unwrap(), config)
}

fn client(folder: &Path, url: &str, queries: u64) -> ModelProviderClient {
    let (provider, config) = config(folder, url, queries);
    ModelProviderClient::new("ward", &provider, &config).unwrap()
}

/// Queries the scores of images of 1 × 2 pixels.
fn ask(client: &ModelProviderClient, inputs: &[f32]) -> Result<Vec<f32>, QueryError> {
    poll_until_done(client, ScoreQuery { inputs, shape: [1, 1, 2], classes: 2 })
}

/// Polls until the response arrives.
pub(super) fn poll_until_done(
    client: &ModelProviderClient,
    question: ScoreQuery<'_>,
) -> Result<Vec<f32>, QueryError> {
    loop {
        let answer = client.scores(question);
        if answer != Err(UNDER_WAY) {
            return answer;
        }
    }
}

pub(super) const UNDER_WAY: QueryError = QueryError::Wait { after: Duration::ZERO };

const FOUR: [f32; 8] = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0];

#[test]
fn queries_are_split_into_requests_and_answered_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let client = client(folder.path(), &url, 100);
    assert_eq!(ask(&client, &FOUR).unwrap(), [0.0, 3.0, 0.0, 7.0, 0.0, 11.0, 0.0, 15.0]);
    {
        let seen = seen.lock().unwrap();
        assert_eq!(seen.len(), 2);
        assert_eq!((&seen[0]["shape"], &seen[1]["shape"]), (&json!([3, 1, 1, 2]), &json!([1, 1, 1, 2])));
        assert!(seen[0].get("labels").is_none() && seen[0]["request_id"] != seen[1]["request_id"]);
    }
    assert_eq!(used(folder.path(), "ward").unwrap(), 100, "a block is reserved");
    drop(client);
    assert_eq!(used(folder.path(), "ward").unwrap(), 4, "and given back");
}

#[test]
fn transient_errors_are_retried_with_the_same_request_id() {
    for (does, wait, counted) in [
        (MockBehaviour::Say("429 Too Many Requests", "Retry-After: 7\r\n"), Some(7), 3),
        (MockBehaviour::Say("503 Service Unavailable", "Retry-After: 2\r\n"), Some(2), 6),
        (MockBehaviour::Say("500 Internal Server Error", ""), None, 6),
        (MockBehaviour::Half, None, 6),
        (MockBehaviour::Tell("200 OK", "{\"scores\": [[0.0"), None, 6),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (url, seen) = provider(&[does, MockBehaviour::Answer("1")]);
        let client = client(folder.path(), &url, 100);
        let later = ask(&client, &FOUR[..6]);
        let Err(QueryError::Later { after, why }) = later else { panic!("{does:?}: {later:?}") };
        match wait {
            Some(wait) => assert_eq!(after, Duration::from_secs(wait), "{why}"),
            None => assert!((0.5..=1.0).contains(&after.as_secs_f64()), "{does:?}: {after:?}"),
        }
        assert_eq!(ask(&client, &FOUR[..6]).unwrap(), [0.0, 3.0, 0.0, 7.0, 0.0, 11.0]);
        let seen = seen.lock().unwrap();
        assert_eq!(seen[0], seen[1], "the same request");
        drop(client);
        assert_eq!(used(folder.path(), "ward").unwrap(), counted, "{does:?}");
    }
}

#[test]
fn a_cached_answer_is_not_charged_twice() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[
        MockBehaviour::Answer("1"),
        MockBehaviour::Say("503 Busy", ""),
        MockBehaviour::Answer("1"),
    ]);
    let client = client(folder.path(), &url, 100);
    client.begin();
    assert!(matches!(ask(&client, &FOUR), Err(QueryError::Later { .. })));
    assert_eq!(ask(&client, &FOUR).unwrap().len(), 8);
    assert_eq!(seen.lock().unwrap().len(), 3, "the first request, and the second twice");
}

#[test]
fn losses_are_compared_within_one_version_of_the_model() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1"), MockBehaviour::Answer("2")]);
    let client = client(folder.path(), &url, 100);
    client.begin();
    ask(&client, &FOUR[..2]).unwrap();
    let changed = QueryError::Changed { before: "1".into(), now: "2".into() };
    assert_eq!(ask(&client, &FOUR[2..4]), Err(changed));
    client.begin();
    ask(&client, &FOUR[..2]).unwrap();
    ask(&client, &FOUR[2..4]).unwrap();
    let seen = seen.lock().unwrap();
    assert_eq!(seen[0]["inputs"], seen[2]["inputs"]);
    assert_ne!(seen[0]["request_id"], seen[2]["request_id"], "the old answer is of no use");
}

#[test]
fn permanent_errors_are_reported_without_the_providers_text() {
    let long: &'static str = "x".repeat(1 << 17).leak();
    for (does, want) in [
        (MockBehaviour::Say("401 Unauthorized", ""), "ward answers 401 Unauthorized"),
        (MockBehaviour::Say("302 Found", "Location: http://127.0.0.1/\r\n"), "ward answers 302 Found"),
        (MockBehaviour::Tell("404 Not Found", long), "ward answers 404 Not Found"),
        (MockBehaviour::Tell("200 OK", long), "ward: the response is longer than 65728 bytes"),
        (
            MockBehaviour::Tell("200 OK", "{\"scores\": [[\"a secret\"]]}"),
            "ward: the response has no readable `scores`",
        ),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let (url, seen) = provider(&[does]);
        let refused = QueryError::Refused(want.into());
        assert_eq!(ask(&client(folder.path(), &url, 100), &FOUR), Err(refused));
        assert_eq!(seen.lock().unwrap().len(), 1);
    }
    let folder = tempfile::tempdir().unwrap();
    let (url, _) = provider(&[MockBehaviour::Answer("1")]);
    let question = ScoreQuery { inputs: &FOUR, shape: [1, 1, 2], classes: 3 };
    let error = poll_until_done(&client(folder.path(), &url, 100), question).unwrap_err().to_string();
    assert!(error.contains("3 rows of 2 scores, expected 3 of 3"), "{error}");
}

#[test]
fn the_same_inputs_in_another_question_are_another_request() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let client = client(folder.path(), &url, 100);
    client.begin();
    for (shape, classes) in [([1, 1, 2], 2), ([1, 2, 1], 2), ([1, 1, 2], 3)] {
        // The mock only returns scores for two classes.
        let answer = poll_until_done(&client, ScoreQuery { inputs: &FOUR[..2], shape, classes });
        assert_eq!(answer.is_ok(), classes == 2, "{answer:?}");
    }
    let ids: BTreeSet<String> =
        seen.lock().unwrap().iter().map(|ask| ask["request_id"].to_string()).collect();
    assert_eq!(ids.len(), 3);
}

#[test]
fn a_worker_that_is_killed_never_asks_more_than_its_budget() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Say("500 Lost", ""), MockBehaviour::Answer("1")]);
    let asked = || {
        let count = |request: &Value| request["shape"][0].as_u64().unwrap();
        seen.lock().unwrap().iter().map(count).sum::<u64>()
    };
    let mut last = String::new();
    for _ in 0..5 {
        let client = client(folder.path(), &url, 2_500);
        for at in 0..400_u16 {
            client.begin();
            match ask(&client, &[f32::from(at), 0.0, 1.0, 2.0]) {
                Err(QueryError::Refused(why)) => {
                    last = why;
                    break;
                }
                _ => assert!(asked() <= 2_500),
            }
        }
        // Simulate a kill, which skips the refund on drop.
        std::mem::forget(client);
    }
    assert!(asked() > 1_000, "{} were asked for", asked());
    assert!(last.contains("ward: 2,500 of 2,500 queries used") && last.contains("[provider.ward]"), "{last}");
}

#[test]
fn a_budget_that_is_damaged_or_too_small_asks_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let small = client(folder.path(), &url, 2);
    let why = small.admit(400).unwrap_err().to_string();
    assert!(why.contains("0 of 2 queries used, and 400 more are needed"), "{why}");
    assert!(matches!(ask(&small, &FOUR), Err(QueryError::Refused(_))));
    drop(small);
    std::fs::write(folder.path().join("queries/ward.json"), "{").unwrap();
    let error = ask(&client(folder.path(), &url, 100), &FOUR).unwrap_err().to_string();
    assert!(error.contains("the number of queries sent to"), "{error}");
    assert_eq!(seen.lock().unwrap().len(), 0);
}

#[test]
fn a_slow_answer_is_polled_and_can_be_abandoned() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Ponder, MockBehaviour::Answer("1")]);
    let client = client(folder.path(), &url, 100);
    let question = ScoreQuery { inputs: &FOUR[..2], shape: [1, 1, 2], classes: 2 };
    while seen.lock().unwrap().is_empty() {
        assert_eq!(client.scores(question), Err(UNDER_WAY));
    }
    assert_eq!(client.scores(question), Err(UNDER_WAY));
    assert_eq!(seen.lock().unwrap().len(), 1, "it is still the same request");
    client.give_up();
    assert_eq!(ask(&client, &FOUR[..2]).unwrap(), [0.0, 3.0]);
    assert_eq!(seen.lock().unwrap().len(), 2);
}

#[test]
fn the_same_question_can_be_asked_twice_in_a_run() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let client = client(folder.path(), &url, 100);
    let run = |name: &str| {
        let text = format!("name='{name}'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='scans'\n");
        RunSpec::from_toml(&text).unwrap()
    };
    client.serve(&run("a")).unwrap();
    client.begin();
    let first = ask(&client, &FOUR[..2]).unwrap();
    assert!(client.is_untried());
    client.repeat(true);
    assert_eq!(ask(&client, &FOUR[..2]).unwrap(), first);
    client.repeat(false);
    assert!(!client.is_untried());
    ask(&client, &FOUR[..2]).unwrap();
    {
        let seen = seen.lock().unwrap();
        assert_eq!((seen.len(), &seen[0]["inputs"]), (2, &seen[1]["inputs"]));
        assert_ne!(
            seen[0]["request_id"], seen[1]["request_id"],
            "a provider that knows ids would not answer anew"
        );
    }
    client.serve(&run("b")).unwrap();
    assert!(client.is_untried(), "another run has another reach");
}

#[test]
fn evaluating_a_prompt_waits_for_answers_and_charges_once() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[
        MockBehaviour::Say("503 Busy", "Retry-After: 1\r\n"),
        MockBehaviour::Answer("1"),
        MockBehaviour::Answer("2"),
    ]);
    let (provider, config) = config(folder.path(), &url, 100);
    let config = Config { providers: [("ward".to_owned(), provider)].into(), ..config };
    let open = |name: &str, inputs| {
        InteractiveProvider::open(&config, name, inputs, |_| ()).map_err(|why| why.to_string())
    };
    assert!(open("word", 4).unwrap_err().contains("[provider.word]"));
    assert!(open("ward", 101).unwrap_err().contains("101 more are needed"));
    let patient = open("ward", 4).unwrap();
    assert!(open("ward", 4).unwrap_err().contains("another worker uses it"));
    let question = |inputs| ScoreQuery { inputs, shape: [1, 1, 2], classes: 2 };
    let all = patient.scores(question(&FOUR)).unwrap();
    let asked = seen.lock().unwrap().len();
    assert_eq!(patient.scores(question(&FOUR[2..6])).unwrap(), all[2..6]);
    assert_eq!(seen.lock().unwrap().len(), asked, "known inputs are not asked for");
    assert_eq!(all, [0.0, 3.0, 0.0, 7.0, 0.0, 11.0, 0.0, 15.0]);
}

#[test]
fn evaluating_many_examples_charges_once_for_each() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let (provider, config) = config(folder.path(), &url, 100);
    let config = Config { providers: [("ward".to_owned(), provider)].into(), ..config };
    let asked = |kept: usize| {
        let before = seen.lock().unwrap().len();
        let patient = InteractiveProvider::open(&config, "ward", 4, |_| ()).unwrap().with_cache_size(kept);
        for inputs in [&FOUR[..4], &FOUR[4..], &FOUR[..4], &FOUR[4..]] {
            patient.scores(ScoreQuery { inputs, shape: [1, 1, 2], classes: 2 }).unwrap();
        }
        seen.lock().unwrap().len() - before
    };
    assert_eq!([asked(4), asked(3)], [2, 4]);
}

#[test]
fn evaluating_a_prompt_reports_a_changed_model_version() {
    static TOLD: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let folder = tempfile::tempdir().unwrap();
    let (url, _) =
        provider(&[MockBehaviour::Answer("1"), MockBehaviour::Answer("1"), MockBehaviour::Answer("2")]);
    let (provider, config) = config(folder.path(), &url, 100);
    let config = Config { providers: [("ward".to_owned(), provider)].into(), ..config };
    let patient =
        InteractiveProvider::open(&config, "ward", 4, |text| TOLD.lock().unwrap().push(text)).unwrap();
    for inputs in FOUR.chunks(2) {
        patient.scores(ScoreQuery { inputs, shape: [1, 1, 2], classes: 2 }).unwrap();
    }
    let recorded = TOLD.lock().unwrap();
    assert!(recorded.len() == 1 && recorded[0].contains("from version `1` to `2`"), "{recorded:?}");
}

#[test]
fn no_log_has_the_key_that_a_provider_repeats() {
    let provider_text = "No such key:\n  sk-1234. Ask\u{a0}ann for another";
    assert_eq!(
        redact_and_truncate(provider_text, Some("Bearer sk-1234")),
        "No such key: (the key). Ask ann for another"
    );
    for key in [None, Some("Bearer "), Some("Bearer sk-9")] {
        assert_eq!(redact_and_truncate(provider_text, key), "No such key: sk-1234. Ask ann for another");
    }
}

#[test]
fn examples_go_only_where_their_owner_lets_them() {
    let folder = tempfile::tempdir().unwrap();
    let (url, _) = provider(&[MockBehaviour::Answer("1")]);
    let client = client(folder.path(), &url, 100);
    let run = |data: &str| {
        let text = format!("name='p'\nrounds=1\n[model]\nkind='linear'\n[data]\nname='{data}'\n");
        RunSpec::from_toml(&text).unwrap()
    };
    client.serve(&run("scans")).unwrap();
    let why = client.serve(&run("letters")).unwrap_err().to_string();
    assert!(why.contains("`letters` may not go to the provider `ward`"), "{why}");
}

#[test]
fn metrics_do_not_reveal_the_query_counts_of_private_runs() {
    let recorded = |private: u64| {
        let folder = tempfile::tempdir().unwrap();
        let mut budget = QueryBudget::open(folder.path(), "ward", 10_000).unwrap();
        let mut recorded = Vec::new();
        for _ in 0..30 {
            for (queries, is_private) in [(private, true), (90, false)] {
                budget.take(queries, is_private).unwrap();
                recorded.push(public_query_count(folder.path(), "ward").unwrap());
            }
        }
        recorded
    };
    assert_eq!(recorded(0), recorded(130));
    assert_eq!(recorded(0).last(), Some(&3_000), "2,700 in whole blocks");
}

#[test]
fn a_rate_is_kept_and_a_range_cuts_inputs_off() {
    let folder = tempfile::tempdir().unwrap();
    let (url, seen) = provider(&[MockBehaviour::Answer("1")]);
    let (provider, config) = config(folder.path(), &url, 100);
    let provider = ProviderConfig { per_minute: Some(60), range: Some([0.0, 1.5]), ..provider };
    let client = ModelProviderClient::new("ward", &provider, &config).unwrap();
    assert_eq!(ask(&client, &[-1.0, 2.0]).unwrap(), [0.0, 1.5]);
    let later = ask(&client, &[1.0, 1.0]);
    assert!(matches!(later, Err(QueryError::Wait { after }) if after <= Duration::from_secs(1)), "{later:?}");
    assert_eq!(seen.lock().unwrap().len(), 1);
}

#[test]
fn configurations_that_cannot_work_are_named() {
    let check = |name: &str, mut provider: Value, insecure: bool| {
        provider["data"] = json!([]);
        serde_json::from_value::<ProviderConfig>(provider)
            .unwrap()
            .check(name, insecure)
            .map_err(|e| e.to_string())
    };
    let far = "http://ward.example/score";
    check("ward", json!({"url": "https://ward.example/score", "queries": 1}), false).unwrap();
    check("ward", json!({"url": "http://127.0.0.1:1/", "queries": 1}), false).unwrap();
    check("ward", json!({"url": far, "queries": 1}), true).unwrap();
    let grpc = json!({"url": "https://ward.example:8443", "protocol": "grpc", "queries": 1});
    check("ward", grpc, false).unwrap();
    for (name, provider, want) in [
        ("ward", json!({"url": far, "queries": 1}), "every record goes there"),
        ("ward", json!({"url": "ward.example", "queries": 1}), "https://HOST:PORT/PATH"),
        ("ward", json!({"url": "https://ann:secret@ward.example", "queries": 1}), "key_env"),
        ("a/b", json!({"url": "https://ward.example", "queries": 1}), "letters, digits"),
        (
            "ward",
            json!({"url": "https://ward.example/score", "protocol": "grpc", "queries": 1}),
            "without a path",
        ),
        ("ward", json!({"url": "https://ward.example", "queries": 1, "batch": 0}), "at least 1"),
        (
            "ward",
            json!({"url": "https://ward.example", "queries": 1, "range": [1.0, 0.0]}),
            "[SMALLEST, LARGEST]",
        ),
    ] {
        let error = check(name, provider, false).unwrap_err();
        assert!(error.contains(want) && !error.contains("secret"), "{error}");
    }
    for (provider, want) in
        [(json!({"url": far, "data": []}), "`queries`"), (json!({"url": far, "queries": 1}), "`data`")]
    {
        let missing = serde_json::from_value::<ProviderConfig>(provider).unwrap_err().to_string();
        assert!(missing.contains(want), "{missing}");
    }
    let folder = tempfile::tempdir().unwrap();
    let (provider, config) = config(folder.path(), far, 1);
    let provider = ProviderConfig { key_env: Some("STARLING_TEST_NO_SUCH_KEY".into()), ..provider };
    let error = ModelProviderClient::new("ward", &provider, &config).unwrap_err();
    assert!(error.contains("STARLING_TEST_NO_SUCH_KEY"), "{error}");
    let ca = folder.path().join("empty.pem");
    std::fs::write(&ca, "").unwrap();
    let url = "https://ward.example/score".to_owned();
    let provider = ProviderConfig { url, key_env: None, ca: Some(ca), ..provider };
    let error = ModelProviderClient::new("ward", &provider, &config).unwrap_err();
    assert!(error.contains("empty.pem: it holds no certificate"), "{error}");
}
