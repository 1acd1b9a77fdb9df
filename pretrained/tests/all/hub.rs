//! Downloads from a hub on the loopback interface, and the Hugging Face cache.

use crate::{
    commands::{run, save},
    support::{
        Sandbox, Server, assert_contains, classifier, error_text, fixture, language_model, read_json,
        serve_action, with,
    },
};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use safetensors::SafeTensors;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const OTHER_COMMIT: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";
const WEIGHTS: &str = "model.safetensors";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behaviour {
    Normal,
    /// Stops each transfer of the weights after 4,000 bytes.
    Interrupts,
    /// Answers the first request for the weights with 429 and this `Retry-After`.
    Limits(u32),
    /// `main` points to a commit other than [`COMMIT`].
    HasMoved,
    Corrupts,
    NeedsToken,
    /// Redirects the weights to another host name, as the hub does to its content network.
    Redirects,
}

/// Serves the model `lab/tiny`, and records the head of each request. As a proxy, it answers for the target.
struct TestHub {
    port: u16,
    files: BTreeMap<String, Vec<u8>>,
    behaviour: Behaviour,
    requests: Mutex<Vec<String>>,
}

fn bert_files() -> BTreeMap<String, Vec<u8>> {
    checkpoint_files("bert")
}

fn checkpoint_files(name: &str) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(fixture(name)).unwrap().map(Result::unwrap);
    let files =
        entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()));
    files.chain([("pytorch_model.bin".to_owned(), vec![0])]).collect()
}

fn listed(name: &str, bytes: &[u8]) -> Value {
    let hex = |hash: ring::digest::Digest| {
        hash.as_ref().iter().fold(String::new(), |mut text, byte| {
            write!(text, "{byte:02x}").unwrap();
            text
        })
    };
    let blob = [format!("blob {}\0", bytes.len()).as_bytes(), bytes].concat();
    let entry = json!({"type": "file", "path": name, "size": bytes.len(), "oid": hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, &blob))});
    let large = json!({"oid": hex(digest(&SHA256, bytes)), "size": bytes.len()});
    if name.ends_with("safetensors") { with(entry, "lfs", large) } else { entry }
}

fn read_head(stream: &TcpStream) -> String {
    let lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join("\n")
}

impl TestHub {
    fn start(files: BTreeMap<String, Vec<u8>>, behaviour: Behaviour) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let hub = Arc::new(Self { port, files, behaviour, requests: Mutex::default() });
        let served = Arc::clone(&hub);
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| served.answer(&stream)));
        hub
    }

    fn answer(&self, mut stream: &TcpStream) {
        let head = read_head(stream);
        if head.starts_with("CONNECT") {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            return self.answer(stream);
        }
        self.requests.lock().unwrap().push(head.clone());
        let path = head.split(' ').nth(1).unwrap_or_default();
        let name = path.split_once(&format!("{COMMIT}/")).or(path.rsplit_once('/')).unwrap_or_default().1;
        let offset = head
            .split_once("range: bytes=")
            .map(|(_, rest)| rest.split('-').next().unwrap().parse().unwrap());
        let redirect = format!("302 Found\r\nlocation: http://localhost:{}/content/{WEIGHTS}", self.port);
        if let Behaviour::Limits(seconds) = self.behaviour
            && name == WEIGHTS
            && self.count(WEIGHTS) == 1
        {
            let headers = format!("retry-after: {seconds}\r\ncontent-length: 0\r\nconnection: close");
            return write!(stream, "HTTP/1.1 429 Wait\r\n{headers}\r\n\r\n").unwrap();
        }
        let main = if self.behaviour == Behaviour::HasMoved { OTHER_COMMIT } else { COMMIT };
        let (status, mut body) = match self.files.get(name) {
            _ if self.behaviour == Behaviour::NeedsToken && !head.contains("Bearer sample") => {
                ("401 No", Vec::new())
            }
            _ if path.ends_with("/api/models/lab/tiny/revision/main") => {
                ("200 OK", json!({"sha": main}).to_string().into())
            }
            _ if path.contains(&format!("/api/models/lab/tiny/tree/{COMMIT}")) => {
                let entries = self.files.iter().filter_map(|(file, bytes)| match file.split_once('/') {
                    Some((folder, _)) if name == COMMIT => Some(json!({"type": "directory", "path": folder})),
                    _ => (name == COMMIT || file.starts_with(name)).then(|| listed(file, bytes)),
                });
                ("200 OK", entries.collect::<Value>().to_string().into())
            }
            _ if self.behaviour == Behaviour::Redirects && name == WEIGHTS && path.contains(COMMIT) => {
                (&*redirect, Vec::new())
            }
            Some(bytes) => {
                (offset.map_or("200 OK", |_| "206 Partial"), bytes[offset.unwrap_or(0)..].to_vec())
            }
            None => ("404 No", Vec::new()),
        };
        let header =
            format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n", body.len());
        match self.behaviour {
            Behaviour::Interrupts if name == WEIGHTS => body.truncate(4_000),
            Behaviour::Corrupts if name == WEIGHTS => body[20_000] ^= 1,
            _ => {}
        }
        let _ = stream.write_all(&[header.into_bytes(), body].concat());
    }

    fn count(&self, text: &str) -> usize {
        self.requests.lock().unwrap().iter().filter(|head| head.contains(text)).count()
    }

    /// Opens a model at a site that may download the names in `allowed`.
    fn open(&self, sandbox: &Sandbox, allowed: &[&str], variables: &[(&str, &str)]) -> Value {
        site(sandbox, self.port, allowed, variables).open(&with(classifier(), "base", "lab/tiny"))
    }
}

fn site(sandbox: &Sandbox, port: u16, allowed: &[&str], variables: &[(&str, &str)]) -> Server {
    let sources = json!({"folders": {}, "download": allowed, "allows_paths": false});
    let mut command = sandbox.command_with(&serve_action(&json!({"kind": "digits"}), false), &sources);
    command.env("HF_ENDPOINT", format!("http://127.0.0.1:{port}/")).envs(variables.iter().copied());
    Server::start(command)
}

/// Returns the response for the same checkpoint in a folder, with the hub's commit.
fn from_folder() -> Value {
    let opened = Sandbox::new().open(&json!({"kind": "digits"}), false, &classifier()).opened;
    with(opened, "base", json!({"commit": COMMIT}))
}

#[test]
fn concurrent_processes_download_once_into_the_standard_layout() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Normal));
    let expected = from_folder();
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert_eq!(hub.open(&sandbox, &["lab/*"], &[]), expected));
        }
    });
    assert_eq!((hub.count(WEIGHTS), hub.count("pytorch_model")), (1, 0));
    let cache = sandbox.path(".cache/huggingface");
    let repository = cache.join("hub/models--lab--tiny");
    assert_eq!(fs::read_to_string(repository.join("refs/main")).unwrap(), COMMIT);
    assert!(
        fs::read_link(repository.join(format!("snapshots/{COMMIT}/{WEIGHTS}")))
            .unwrap()
            .starts_with("../../blobs")
    );

    let requests = hub.count("GET");
    assert_eq!(hub.open(&sandbox, &["lab/*"], &[]), expected);
    for (variable, folder) in [("HF_HOME", cache.clone()), ("HF_HUB_CACHE", cache.join("hub"))] {
        assert_eq!(hub.open(&Sandbox::new(), &[], &[(variable, folder.to_str().unwrap())]), expected);
    }
    assert_eq!(hub.count("GET"), requests);
}

#[test]
fn every_shard_of_a_checkpoint_is_downloaded() {
    let mut files = bert_files();
    let whole = files.remove(WEIGHTS).unwrap();
    let tensors = SafeTensors::deserialize(&whole).unwrap().tensors();
    let mut index = json!({});
    for (number, shard) in tensors.chunks(tensors.len().div_ceil(2)).enumerate() {
        let file = format!("model-{number}.safetensors");
        for (name, _) in shard {
            index[name] = json!(file);
        }
        files.insert(file, safetensors::serialize(shard.to_vec(), None).unwrap());
    }
    files.insert(format!("{WEIGHTS}.index.json"), json!({"weight_map": index}).to_string().into());
    let hub = TestHub::start(files, Behaviour::Normal);
    assert_eq!(hub.open(&Sandbox::new(), &["*"], &[])["tensors"], from_folder()["tensors"]);
    assert_eq!(hub.count(".safetensors "), 2);
}

#[test]
fn downloads_never_bypass_the_configured_proxy() {
    let [hub, proxy] = [(); 2].map(|()| TestHub::start(bert_files(), Behaviour::Normal));
    let open = |scheme: &str| {
        hub.open(&Sandbox::new(), &["*"], &[("ALL_PROXY", &format!("{scheme}://127.0.0.1:{}", proxy.port))])
    };
    assert_eq!(open("http"), from_folder());
    assert_contains(error_text(&open("socks5")), "SOCKS");
    assert_eq!((hub.count("GET"), proxy.count(WEIGHTS)), (0, 1));
}

#[test]
fn nothing_is_requested_unless_the_site_allows_it() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Normal));
    assert_contains(
        error_text(&hub.open(&sandbox, &["lab/tiny-2", "other/*"], &[])),
        "`pretrained.download`",
    );
    assert_contains(error_text(&hub.open(&sandbox, &["*"], &[("HF_HUB_OFFLINE", "1")])), "HF_HUB_OFFLINE");
    assert_eq!(hub.count("GET"), 0);
}

#[test]
fn an_interrupted_download_resumes_and_a_corrupt_one_is_not_kept() {
    let hub = TestHub::start(bert_files(), Behaviour::Interrupts);
    assert_eq!(hub.open(&Sandbox::new(), &["*"], &[]), from_folder());
    assert_eq!(hub.count(WEIGHTS), hub.files[WEIGHTS].len().div_ceil(4_000));
    assert!(hub.count("range: bytes=") > 6);
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Corrupts));
    assert_contains(error_text(&hub.open(&sandbox, &["*"], &[])), "cannot be downloaded");
    assert_contains(error_text(&hub.open(&sandbox, &[], &[])), "incomplete");
}

#[test]
fn the_token_goes_to_the_hub_only() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::NeedsToken));
    assert_contains(error_text(&hub.open(&sandbox, &["*"], &[])), "HF_TOKEN");
    assert_eq!(hub.open(&sandbox, &["*"], &[("HF_TOKEN", "sample")]), from_folder());
    let hub = TestHub::start(bert_files(), Behaviour::Redirects);
    assert_eq!(hub.open(&Sandbox::new(), &["*"], &[("HF_TOKEN", "sample")]), from_folder());
    assert_eq!((hub.count("/content/"), hub.count("Bearer sample")), (1, hub.count("GET") - 1));
}

#[test]
fn unusable_checkpoints_are_refused_before_weights_are_downloaded() {
    let refusal = |changes: &[(&str, Option<&str>)]| {
        let mut files = bert_files();
        for (name, contents) in changes {
            files.remove(*name);
            files.extend(contents.map(|contents| ((*name).to_owned(), contents.into())));
        }
        let hub = TestHub::start(files, Behaviour::Normal);
        let response = hub.open(&Sandbox::new(), &["*"], &[]);
        assert_eq!(hub.count(".safetensors ") + hub.count(".bin"), 0);
        error_text(&response).to_owned()
    };
    assert_contains(&refusal(&[(WEIGHTS, None)]), "safetensors weights");
    assert_contains(&refusal(&[("config.json", Some(r#"{"model_type": "t5"}"#))]), "t5");
    let index = ("model.safetensors.index.json", Some(r#"{"weight_map": {"a": "pytorch_model.bin"}}"#));
    assert_contains(&refusal(&[(WEIGHTS, None), index]), "expected a safetensors file");
}

#[test]
fn the_process_exits_when_its_socket_closes_during_a_download() {
    let (sandbox, silent) = (Sandbox::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let mut server = site(&sandbox, silent.local_addr().unwrap().port(), &["*"], &[]);
    server.send(
        &json!({"ask": "open", "options": with(classifier(), "base", "lab/tiny"), "seed": 0, "threads": 1}),
    );
    let _connection = silent.accept().unwrap();
    // A process that waited for the hub would log the timeout.
    assert_eq!(server.finish(), "");
}

#[test]
fn a_rate_limit_is_waited_out_unless_it_is_too_long() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Limits(1)));
    let mut server = site(&sandbox, hub.port, &["*"], &[]);
    assert_eq!(server.open(&with(classifier(), "base", "lab/tiny")), from_folder());
    assert_contains(&server.finish(), "waiting: the hub asks for a pause of 1 s");
    let hub = TestHub::start(bert_files(), Behaviour::Limits(3600));
    assert_contains(error_text(&hub.open(&Sandbox::new(), &["*"], &[])), "3600 s");
}

#[test]
fn sites_and_exports_use_the_recorded_commit_after_the_branch_has_moved() {
    let template = "additional_chat_templates/tool_use.jinja";
    let mut files = checkpoint_files("llama");
    files.insert(template.to_owned(), "{{ tools }}".into());
    let (first, second, hub) = (Sandbox::new(), Sandbox::new(), TestHub::start(files, Behaviour::HasMoved));
    let options = with(language_model("chat"), "base", "lab/tiny");
    let mut server = site(&first, hub.port, &["*"], &[]);
    assert_eq!(server.open(&with(options.clone(), "resolved_commit", COMMIT))["base"]["commit"], COMMIT);
    let model = save(&first, &server, &options);
    for format in ["peft", "merged"] {
        let action = json!({"export": {"model": model, "out": second.path(format), "format": format}});
        let mut command =
            second.command_with(&action, &json!({"folders": {}, "download": ["*"], "allows_paths": true}));
        command.env("HF_ENDPOINT", format!("http://127.0.0.1:{}", hub.port));
        let (code, _, log) = run(command);
        assert_eq!(code, 0, "{log}");
    }
    assert_eq!(read_json(&second.path("peft/adapter_config.json"))["revision"], COMMIT);
    assert_eq!(fs::read_to_string(second.path("merged").join(template)).unwrap(), "{{ tools }}");
    assert_eq!(hub.count("revision/main"), 0);
}

#[test]
fn the_cached_branch_can_replace_a_recorded_commit_but_not_a_requested_one() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Normal));
    let cached = hub.open(&sandbox, &["*"], &[]);
    let open = |key: &str| {
        site(&sandbox, hub.port, &[], &[]).open(&with(
            with(classifier(), "base", "lab/tiny"),
            key,
            OTHER_COMMIT,
        ))
    };
    assert_eq!(open("resolved_commit"), cached);
    assert_contains(error_text(&open("revision")), "`pretrained.download`");
}

#[test]
fn memory_device_and_precision_are_checked_before_weights_are_downloaded() {
    let (sandbox, hub) = (Sandbox::new(), TestHub::start(bert_files(), Behaviour::Normal));
    for (memory, device, precision, expected) in [
        (1000, "cpu", "f32", "`model.base_precision`"),
        (u64::MAX, "cpu", "tf32", "tf32"),
        (u64::MAX, "cpu", "bf16", "bf16"),
        (u64::MAX, "cuda:99", "f32", "cuda"),
    ] {
        let mut command = sandbox.request(&json!({
            "action": {"serve": {"data": {"kind": "digits"}, "private": false, "memory": memory}},
            "sources": {"folders": {}, "download": ["*"], "allows_paths": false},
            "device": device, "precision": precision, "threads": 1,
        }));
        command.env("HF_ENDPOINT", format!("http://127.0.0.1:{}", hub.port));
        let response = Server::start(command).open(&with(classifier(), "base", "lab/tiny"));
        assert_contains(&error_text(&response).to_lowercase(), expected);
    }
    assert_eq!(hub.count(WEIGHTS), 0);
}
