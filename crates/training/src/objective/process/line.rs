//! Frames on the socket between this program, which asks, and a model's process, which answers: a length
//! (u32, little endian) and a JSON object.

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use serde_json::Value;
use std::{
    io::{self, ErrorKind, IoSlice, Read, Write},
    mem::MaybeUninit,
    os::{fd::AsFd, unix::net::UnixStream},
    time::Duration,
};

/// Largest answer; vectors do not travel here.
const FRAME_MAX: u32 = 64 << 20;
/// Silence after which the worker's log says that it waits. There is no time limit for a step: a first
/// compilation may take minutes, and the round has its deadline.
const PATIENCE: Duration = Duration::from_mins(1);

/// This program's end of the socket.
#[derive(Debug)]
pub(super) struct Line(UnixStream);

impl Line {
    /// # Errors
    /// If the socket takes no time limit.
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        Self::with_pauses(stream, PATIENCE)
    }

    /// A line for [`Self::ask_while`], which looks up whenever nothing came for so long.
    ///
    /// # Errors
    /// If the socket takes no time limit.
    pub(super) fn with_pauses(stream: UnixStream, pause: Duration) -> io::Result<Self> {
        stream.set_read_timeout(Some(pause))?;
        Ok(Self(stream))
    }

    /// Asks, and waits for the answer. A file whose descriptor is given is passed to the other side.
    ///
    /// # Errors
    /// If the other side is gone, or what it sends is no frame.
    pub(super) fn ask(&mut self, question: &Value, file: Option<&dyn AsFd>) -> io::Result<Value> {
        self.send(question, file)?;
        self.answer()
    }

    /// Asks as [`Self::ask`] does, and gives up as soon as `pause` fails, which is called whenever nothing comes.
    ///
    /// # Errors
    /// Those of [`Self::ask`] and of `pause`.
    pub(super) fn ask_while(
        &mut self,
        question: &Value,
        file: Option<&dyn AsFd>,
        pause: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<Value> {
        self.send(question, file)?;
        self.answer_while(pause)
    }

    fn send(&mut self, question: &Value, file: Option<&dyn AsFd>) -> io::Result<()> {
        let body = question.to_string();
        let length = u32::try_from(body.len()).map_err(|_| invalid("a question of more than 4 GiB"))?;
        let frame = [&length.to_le_bytes(), body.as_bytes()].concat();
        match file {
            Some(file) => self.send_with(&frame, file),
            None => self.0.write_all(&frame),
        }
    }

    /// Tells the other side to leave what it does; an answer comes all the same.
    ///
    /// # Errors
    /// If the other side is gone.
    pub(super) fn cancel(&mut self) -> io::Result<()> {
        let body = br#"{"ask":"cancel"}"#;
        self.0.write_all(&[&(body.len() as u32).to_le_bytes(), &body[..]].concat())
    }

    /// Says goodbye; the other side may be gone already.
    pub(super) fn close(&mut self) {
        let body = br#"{"ask":"close"}"#;
        let _ = self.0.write_all(&[&(body.len() as u32).to_le_bytes(), &body[..]].concat());
        let _ = self.0.shutdown(std::net::Shutdown::Both);
    }

    fn send_with(&mut self, frame: &[u8], file: &dyn AsFd) -> io::Result<()> {
        let files = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut beside = SendAncillaryBuffer::new(&mut space);
        if !beside.push(SendAncillaryMessage::ScmRights(&files)) {
            return Err(invalid("no room for a descriptor"));
        }
        let sent = sendmsg(&self.0, &[IoSlice::new(frame)], &mut beside, SendFlags::empty())?;
        self.0.write_all(&frame[sent..])
    }

    /// Waits for the next answer to a question that has several.
    ///
    /// # Errors
    /// Those of [`Self::ask`].
    pub(super) fn answer(&mut self) -> io::Result<Value> {
        let mut waited = Duration::ZERO;
        self.answer_while(&mut || {
            waited += PATIENCE;
            tracing::warn!(seconds = waited.as_secs(), "the model's process has not answered yet");
            Ok(())
        })
    }

    fn answer_while(&mut self, pause: &mut dyn FnMut() -> io::Result<()>) -> io::Result<Value> {
        let mut head = [0; 4];
        self.read(&mut head, pause)?;
        let length = u32::from_le_bytes(head);
        if length > FRAME_MAX {
            return Err(invalid("an answer of more than 64 MiB"));
        }
        let mut body = vec![0; length as usize];
        self.read(&mut body, pause)?;
        serde_json::from_slice(&body).map_err(|error| invalid(&format!("an answer that is no JSON: {error}")))
    }

    fn read(&mut self, mut into: &mut [u8], pause: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        while !into.is_empty() {
            match self.0.read(into) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => into = &mut into[read..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => pause()?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text)
}
