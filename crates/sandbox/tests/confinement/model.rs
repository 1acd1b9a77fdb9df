//! The worker's side of the model protocol, as far as these tests need it.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::{Value, json};
use std::{
    fs::File,
    io::{IoSlice, Read},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{fs::FileExt, net::UnixStream, process::CommandExt},
    },
    process::{Child, Command, ExitStatus},
};

/// The offset of the gradient in the shared memory.
const GRADIENT: u64 = 4_096;

pub(crate) struct Model {
    pub(crate) child: Child,
    pub(crate) socket: UnixStream,
    memory: File,
    scalars: usize,
}

impl Model {
    pub(crate) fn start(command: &[String]) -> Self {
        let (socket, theirs) = UnixStream::pair().unwrap();
        let child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(OwnedFd::from(theirs))
            .process_group(0)
            .spawn();
        let memory = File::from(rustix::fs::memfd_create("model", rustix::fs::MemfdFlags::CLOEXEC).unwrap());
        memory.set_len(2 * GRADIENT).unwrap();
        Self { child: child.unwrap(), socket, memory, scalars: 0 }
    }

    /// Returns the response, or the text of an error.
    pub(crate) fn request(&mut self, request: &Value) -> Result<Value, String> {
        let body = request.to_string();
        let frame = [&(body.len() as u32).to_le_bytes(), body.as_bytes()].concat();
        let (files, mut space) =
            ([self.memory.as_fd()], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        assert!(request["ask"] != "memory" || ancillary.push(SendAncillaryMessage::ScmRights(&files)));
        sendmsg(&self.socket, &[IoSlice::new(&frame)], &mut ancillary, SendFlags::empty()).unwrap();
        let mut length = [0; 4];
        self.socket.read_exact(&mut length).map_err(|error| format!("disconnected: {error}"))?;
        let mut body = vec![0; u32::from_le_bytes(length) as usize];
        self.socket.read_exact(&mut body).unwrap();
        let response: Value = serde_json::from_slice(&body).unwrap();
        response["error"]["text"].as_str().map_or(Ok(response.clone()), |text| Err(text.to_owned()))
    }

    pub(crate) fn hello(&mut self) -> Result<Value, String> {
        self.request(&json!({"ask": "hello", "protocol": [2, 2]}))
    }

    /// Opens a model with this number of weights, and initialises them.
    pub(crate) fn open(&mut self, scalars: usize, options: &Value) -> Result<(), String> {
        self.scalars = scalars;
        self.hello()?;
        self.request(&json!({"ask": "open", "options": options, "seed": 1, "threads": 1}))?;
        let parts = json!({"weights": [0, scalars], "gradient": [GRADIENT, scalars]});
        self.request(&json!({"ask": "memory", "bytes": 2 * GRADIENT, "parts": parts}))?;
        self.request(&json!({"ask": "initial", "seed": 1})).map(drop)
    }

    pub(crate) fn weights(&self) -> Vec<f32> {
        self.vector(0)
    }

    pub(crate) fn descend(&self, rate: f32) {
        let steps = self.weights().into_iter().zip(self.vector(GRADIENT));
        let bytes: Vec<u8> =
            steps.flat_map(|(weight, slope)| (weight - rate * slope).to_le_bytes()).collect();
        self.memory.write_all_at(&bytes, 0).unwrap();
    }

    fn vector(&self, offset: u64) -> Vec<f32> {
        let mut bytes = vec![0; 4 * self.scalars];
        self.memory.read_exact_at(&mut bytes, offset).unwrap();
        bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect()
    }

    pub(crate) fn finish(mut self) -> ExitStatus {
        drop(self.socket);
        self.child.wait().unwrap()
    }
}
