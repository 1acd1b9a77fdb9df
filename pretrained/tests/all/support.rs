//! Starts the binary, and plays the worker's part on the model socket.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    io::{IoSlice, Read, Write},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{fs::FileExt, net::UnixStream},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};
use tempfile::TempDir;

pub(crate) const SEED: u64 = 7;

pub(crate) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

pub(crate) fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

pub(crate) fn classifier() -> Value {
    json!({"base": fixture("bert"), "task": "classify-text", "classes": ["bad", "good"]})
}

pub(crate) fn language_model(task: &str) -> Value {
    json!({"base": fixture("llama"), "task": task})
}

/// Returns the object with `key` set to `value`.
pub(crate) fn with(mut object: Value, key: &str, value: impl serde::Serialize) -> Value {
    object[key] = json!(value);
    object
}

/// Returns a table of twenty labelled reviews.
pub(crate) fn reviews() -> String {
    let row = |i: usize| {
        let noun = ["film", "book", "food", "service", "sky"][i % 5];
        let (word, label) = [("great", "good"), ("awful", "bad"), ("lovely", "good"), ("dull", "bad")][i % 4];
        format!("the {noun} was {word},{label}\n")
    };
    std::iter::once("text,label\n".to_owned()).chain((0..20).map(row)).collect()
}

/// A temporary folder, which is also the binary's home, so that tests never see the user's cache or settings.
pub(crate) struct Sandbox(TempDir);

impl Sandbox {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, contents).unwrap();
        path
    }

    pub(crate) fn copy_checkpoint(&self, name: &str) -> PathBuf {
        for entry in fs::read_dir(fixture(name)).unwrap().map(Result::unwrap) {
            self.write(&format!("{name}/{}", entry.file_name().display()), fs::read(entry.path()).unwrap());
        }
        self.path(name)
    }

    /// Writes a file and returns its data source.
    pub(crate) fn table(&self, name: &str, contents: impl AsRef<[u8]>) -> Value {
        json!({"kind": "table", "path": self.write(name, contents)})
    }

    pub(crate) fn command_with(&self, action: &Value, sources: &Value) -> Command {
        self.request(&json!({"action": action, "sources": sources, "device": "cpu", "threads": 1}))
    }

    pub(crate) fn request(&self, request: &Value) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_starling-pretrained"));
        command.env_clear().env("HOME", self.0.path()).arg(request.to_string());
        command
    }

    /// Returns a command that may read any folder, but download nothing.
    pub(crate) fn command(&self, action: &Value) -> Command {
        self.command_with(action, &json!({"folders": {}, "download": [], "allows_paths": true}))
    }

    pub(crate) fn serve(&self, data: &Value, private: bool) -> Server {
        Server::start(self.command(&serve_action(data, private)))
    }

    /// Starts the binary and opens a model.
    pub(crate) fn open(&self, data: &Value, private: bool, options: &Value) -> Server {
        let mut server = self.serve(data, private);
        let opened = server.open(options);
        assert!(opened["error"].is_null(), "{opened}");
        server
    }
}

pub(crate) fn serve_action(data: &Value, private: bool) -> Value {
    json!({"serve": {"data": data, "private": private, "memory": u64::MAX}})
}

pub(crate) struct Server {
    child: Child,
    socket: UnixStream,
    memory: File,
    length: usize,
    pub(crate) threads: usize,
    /// The last response to `open`.
    pub(crate) opened: Value,
}

impl Server {
    pub(crate) fn start(mut command: Command) -> Self {
        let (socket, theirs) = UnixStream::pair().unwrap();
        let child = command.stdin(OwnedFd::from(theirs)).stderr(Stdio::piped()).spawn().unwrap();
        drop(command);
        let memory = tempfile::tempfile().unwrap();
        let mut server = Self { child, socket, memory, length: 0, threads: 1, opened: Value::Null };
        assert_eq!(server.ask(&json!({"ask": "hello", "protocol": [2, 2]}))["protocol"], 2);
        server
    }

    pub(crate) fn send(&mut self, request: &Value) {
        let body = request.to_string();
        let files = [self.memory.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        assert!(request["ask"] != "memory" || ancillary.push(SendAncillaryMessage::ScmRights(&files)));
        let head = (body.len() as u32).to_le_bytes();
        sendmsg(&self.socket, &[IoSlice::new(&head)], &mut ancillary, SendFlags::empty()).unwrap();
        self.socket.write_all(body.as_bytes()).unwrap();
    }

    pub(crate) fn ask(&mut self, request: &Value) -> Value {
        self.send(request);
        let mut head = [0; 4];
        self.socket.read_exact(&mut head).unwrap();
        let mut body = vec![0; u32::from_le_bytes(head) as usize];
        self.socket.read_exact(&mut body).unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    /// Opens a model and, if that succeeds, shares memory with its initial values.
    pub(crate) fn open(&mut self, options: &Value) -> Value {
        self.opened =
            self.ask(&json!({"ask": "open", "options": options, "seed": SEED, "threads": self.threads}));
        if self.opened["error"].is_null() {
            self.length = self.tensors().iter().map(|(_, shape)| shape.iter().product::<usize>()).sum();
            self.memory.set_len(8 * self.length as u64).unwrap();
            let parts = json!({"weights": [0, self.length], "gradient": [4 * self.length, self.length]});
            assert_eq!(
                self.ask(&json!({"ask": "memory", "bytes": 8 * self.length, "parts": parts})),
                json!({})
            );
            assert_eq!(self.ask(&json!({"ask": "initial", "seed": SEED})), json!({}));
        }
        self.opened.clone()
    }

    pub(crate) fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        let all: Vec<(String, Vec<usize>, String)> =
            serde_json::from_value(self.opened["tensors"].clone()).unwrap();
        all.into_iter().map(|(name, shape, _)| (name, shape)).collect()
    }

    fn vector(&self, number: usize) -> Vec<f32> {
        let mut values = vec![0.0_f32; self.length];
        self.memory
            .read_exact_at(bytemuck::cast_slice_mut(&mut values), (4 * number * self.length) as u64)
            .unwrap();
        values
    }

    pub(crate) fn weights(&self) -> Vec<f32> {
        self.vector(0)
    }

    pub(crate) fn set_weights(&self, values: &[f32]) {
        self.memory.write_all_at(bytemuck::cast_slice(values), 0).unwrap();
    }

    /// Sends a request about one batch, and returns the response and the gradient.
    pub(crate) fn step(&mut self, batch: &[usize], request: &Value) -> (Value, Vec<f32>) {
        assert_eq!(
            self.ask(&json!({"ask": "batches", "client": null, "batches": [batch], "seed": 3})),
            json!({})
        );
        let response = self.ask(&with(request.clone(), "batch", 0));
        assert!(response["error"].is_null(), "{response}");
        (response, self.vector(1))
    }

    /// Takes steps of gradient descent on the first `examples` examples, and returns their losses.
    pub(crate) fn train(&mut self, examples: usize, steps: usize, rate: f32) -> Vec<f64> {
        let batch: Vec<usize> = (0..examples).collect();
        let step = |_| {
            let (response, gradient) = self.step(&batch, &json!({"ask": "gradient", "again": false}));
            self.set_weights(
                &self.weights().iter().zip(gradient).map(|(w, g)| w - rate * g).collect::<Vec<_>>(),
            );
            response["loss"].as_f64().unwrap()
        };
        (0..steps).map(step).collect()
    }

    pub(crate) fn examples(&mut self) -> Value {
        self.ask(&json!({"ask": "examples", "client": null}))
    }

    pub(crate) fn labels(&mut self) -> Value {
        self.ask(&json!({"ask": "labels"}))["labels"].take()
    }

    pub(crate) fn inspect(&mut self, example: usize) -> Value {
        self.ask(&json!({"ask": "inspect", "example": example}))
    }

    /// Closes the socket, and returns standard error once the process has exited successfully.
    pub(crate) fn finish(self) -> String {
        drop(self.socket);
        let output = self.child.wait_with_output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{log}");
        log
    }
}

/// Returns the text of an error response.
pub(crate) fn error_text(response: &Value) -> &str {
    response["error"]["text"].as_str().unwrap_or_else(|| panic!("expected an error: {response}"))
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}
