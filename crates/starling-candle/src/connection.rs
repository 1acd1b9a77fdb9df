//! The answering end of the model socket, and the memory that it shares with the worker.
//!
//! The other end is `training::objective::ModelProcess`. A frame is a little-endian `u32` length followed by a JSON
//! object. Vectors are copied from and to the shared file instead of being mapped, because the model copies them to its
//! device anyway.

use platform::{
    channel::{self, Socket},
    fs::FileExt,
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs::File, io};

const PROTOCOL: u32 = 2;
/// Maximum size of a request in bytes. The largest ones list the examples of every batch of a round.
const FRAME_MAX: usize = 1 << 30;
const WEIGHTS: &str = "weights";
const GRADIENT: &str = "gradient";

/// The byte offset and the length of each shared vector, by name.
pub type VectorLayout = BTreeMap<String, (u64, usize)>;

/// The fields of the requests that do not concern the model.
#[derive(Deserialize)]
struct Envelope {
    ask: String,
    protocol: Option<[u32; 2]>,
}

/// Returns the response to a failed request. `text` may reach the coordinator.
pub fn error_response(kind: &str, text: &str) -> Value {
    json!({"error": {"kind": kind, "text": text}})
}

/// The socket to the worker, peer or simulation that started this process.
#[derive(Debug)]
pub struct Connection(Socket);

impl Connection {
    /// Connects to the worker. The process exits when the worker disconnects, even during a long step or a download.
    pub fn to_parent() -> io::Result<Self> {
        let socket = channel::require_parent()?;
        let watched = socket.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            channel::wait_until_closed(&watched);
            std::process::exit(0);
        })?;
        Ok(Self(socket))
    }

    /// Answers the handshake, and passes the model's requests and their files to `respond`, until the socket closes.
    pub fn serve<R: DeserializeOwned>(
        &self,
        capabilities: &[&str],
        mut respond: impl FnMut(R, Option<File>) -> Value,
    ) -> io::Result<()> {
        let invalid = |error: serde_json::Error| {
            let text = format!(
                "the model's binary cannot read a request ({error}); build it from the same version as `starling`"
            );
            error_response("protocol", &text)
        };
        while let Some((body, file)) = channel::receive(&self.0, FRAME_MAX)? {
            let response = match serde_json::from_slice(&body) {
                Ok(Envelope { ask, protocol }) => match ask.as_str() {
                    "close" => break,
                    // The response has been sent already.
                    "cancel" => continue,
                    "hello" => handshake(protocol.unwrap_or_default(), capabilities),
                    _ => serde_json::from_slice(&body).map_or_else(invalid, |request| respond(request, file)),
                },
                Err(error) => invalid(error),
            };
            self.send(&response)?;
        }
        Ok(())
    }

    /// Sends a response. A worker that has disconnected is noticed by the next read.
    pub(crate) fn send(&self, response: &Value) -> io::Result<()> {
        match channel::send(&self.0, response, None) {
            Err(error) if channel::is_disconnection(&error) => Ok(()),
            result => result,
        }
    }

    /// Returns whether the worker has cancelled the current request. It sends nothing else before the response.
    pub(crate) fn is_cancelled(&self) -> bool {
        platform::channel::has_input(&self.0)
    }
}

fn handshake(protocols: [u32; 2], capabilities: &[&str]) -> Value {
    let [lowest, highest] = protocols;
    if (lowest..=highest).contains(&PROTOCOL) {
        return json!({"protocol": PROTOCOL, "can": capabilities});
    }
    let text = format!(
        "the model's binary speaks protocol version {PROTOCOL}, but `starling` speaks version {highest}; upgrade the older \
         of the two"
    );
    error_response("protocol", &text)
}

/// The weights, the gradient and any vectors of the algorithm in the worker's shared file.
#[derive(Debug)]
pub struct SharedVectors {
    file: File,
    layout: VectorLayout,
    length: usize,
}

impl SharedVectors {
    /// Validates a `memory` request for a model with `length` values.
    pub fn new(file: Option<File>, layout: VectorLayout, length: usize) -> io::Result<Self> {
        let is_valid = [WEIGHTS, GRADIENT].iter().all(|name| layout.contains_key(*name))
            && layout.values().all(|(_, found)| *found == length);
        let file = file.filter(|_| is_valid).ok_or_else(|| {
            io::Error::other(format!("expected a shared file with two vectors of {length} values"))
        })?;
        Ok(Self { file, layout, length })
    }

    /// Returns the weights, followed by the buffers.
    pub fn read_weights(&self) -> io::Result<Vec<f32>> {
        self.read(WEIGHTS)
    }

    /// Overwrites the start of the weights.
    pub fn write_weights(&self, values: &[f32]) -> io::Result<()> {
        self.write(WEIGHTS, 0, values)
    }

    /// Overwrites the start of the gradient.
    pub fn write_gradient(&self, values: &[f32]) -> io::Result<()> {
        self.write(GRADIENT, 0, values)
    }

    /// Overwrites the buffers, which end the weights.
    pub(crate) fn write_buffers(&self, values: &[f32]) -> io::Result<()> {
        self.write(WEIGHTS, self.length - values.len(), values)
    }

    pub(crate) fn read(&self, name: &str) -> io::Result<Vec<f32>> {
        let mut values = vec![0.0_f32; self.length];
        self.file.read_exact_at(bytemuck::cast_slice_mut(&mut values), self.offset(name)?)?;
        Ok(values)
    }

    /// Overwrites a vector from the element `start`.
    pub(crate) fn write(&self, name: &str, start: usize, values: &[f32]) -> io::Result<()> {
        self.file.write_all_at(bytemuck::cast_slice(values), self.offset(name)? + 4 * start as u64)
    }

    fn offset(&self, name: &str) -> io::Result<u64> {
        let missing = || io::Error::other(format!("the shared file has no vector `{name}`"));
        self.layout.get(name).map(|(offset, _)| *offset).ok_or_else(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_models_requests_reach_it() {
        let (ours, theirs) = channel::pair().unwrap();
        let connection = Connection(theirs);
        assert!(!connection.is_cancelled());
        for request in [
            json!({"ask": "cancel"}),
            json!({"ask": "hello", "protocol": [2, 2]}),
            json!({"ask": "hello", "protocol": [1, 1]}),
            json!({"ask": "gradient"}),
            json!({"batch": 1}),
            json!({"ask": "close"}),
        ] {
            channel::send(&ours, &request, None).unwrap();
        }
        assert!(connection.is_cancelled());
        connection.serve(&["gradient"], |request: Value, _| json!({"echo": request["ask"]})).unwrap();
        drop(connection);
        let responses: Vec<Value> = std::iter::from_fn(|| channel::receive(&ours, FRAME_MAX).unwrap())
            .map(|(body, _)| serde_json::from_slice(&body).unwrap())
            .collect();
        assert_eq!(responses.len(), 4);
        assert_eq!(responses[0], json!({"protocol": 2, "can": ["gradient"]}));
        assert_eq!(responses[2], json!({"echo": "gradient"}));
        assert!([1, 3].iter().all(|number| responses[*number]["error"]["kind"] == "protocol"));
    }
}
