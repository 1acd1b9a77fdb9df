//! The connection to a model's process: a byte stream that can also pass open files, such as shared memory.
//!
//! On Unix, the parent passes one end of a socket pair as the child's standard input, and files are sent as descriptors.
//! On Windows, the child connects to a loopback port and presents a secret, and it duplicates the handle of a file from
//! the sending process. `python/starling/channel.py` implements the same in Python.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod native;

use crate::process::ProcessTree;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::{RecvFlags, recv},
};
use serde_json::Value;
use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    net::TcpListener,
    process::Command,
    time::Duration,
};

/// The environment variable that tells a child how to reach its parent.
pub const VARIABLE: &str = "STARLING_MODEL_SOCKET";
/// How often [`wait_until_closed`] looks again while the socket has unread data.
const PEEK_INTERVAL: Duration = Duration::from_millis(100);

/// A connected socket.
#[cfg(unix)]
pub type Socket = std::os::unix::net::UnixStream;
/// A connected socket.
#[cfg(windows)]
pub type Socket = std::net::TcpStream;

/// Returns two sockets that are connected to each other.
pub fn pair() -> io::Result<(Socket, Socket)> {
    native::pair()
}

/// Starts a command, and returns it with the socket to it. If the child exits early, the socket reports the end of file.
pub fn spawn(command: Command) -> io::Result<(ProcessTree, Socket)> {
    native::spawn(command)
}

/// Returns the socket to the parent process, or `None` if the parent has not offered one.
pub fn connect_to_parent() -> io::Result<Option<Socket>> {
    std::env::var(VARIABLE).map_or(Ok(None), |offer| native::connect_to_parent(&offer))
}

/// Like [`connect_to_parent`], for a program that only ever serves its parent. On Unix it needs no variable.
pub fn require_parent() -> io::Result<Socket> {
    let offered = cfg_select! {
        unix => native::connect_to_parent(native::OFFER)?,
        windows => connect_to_parent()?,
    };
    let socket = offered.ok_or_else(|| io::Error::other(format!("{VARIABLE} is not set")))?;
    socket.local_addr().map(|_| socket)
}

/// Returns a second, non-blocking handle to a listening socket, such as tokio's.
pub fn duplicate_listener(listener: impl rustix::fd::AsFd) -> io::Result<TcpListener> {
    let copy = TcpListener::from(listener.as_fd().try_clone_to_owned()?);
    copy.set_nonblocking(true)?;
    Ok(copy)
}

/// Creates a file of a fixed size for both processes to map.
///
/// A process that shrank the file would crash the other. Linux forbids that with a seal, and Windows forbids it while the
/// file is mapped. macOS cannot prevent it.
pub fn shared_memory(bytes: u64) -> io::Result<File> {
    cfg_select! {
        target_os = "linux" => {
            use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
            let file = File::from(memfd_create("starling", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
            file.set_len(bytes)?;
            fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW)?;
        }
        _ => {
            let file = crate::fs::anonymous_file("starling")?;
            file.set_len(bytes)?;
        }
    }
    Ok(file)
}

/// Sends a message, which is a little-endian `u32` length and a JSON object. The `file` must stay open until the other
/// process has responded.
pub fn send(socket: &Socket, message: &Value, file: Option<&File>) -> io::Result<()> {
    native::send(socket, message, file)
}

fn frame(message: &Value) -> io::Result<Vec<u8>> {
    let body = message.to_string();
    let length = u32::try_from(body.len())
        .map_err(|_| io::Error::new(ErrorKind::InvalidData, "the message is larger than 4 GiB"))?;
    Ok([&length.to_le_bytes(), body.as_bytes()].concat())
}

/// Receives the body of a message of at most `max_bytes`, with its file. Returns `None` if the sender has disconnected.
pub fn receive(socket: &Socket, max_bytes: usize) -> io::Result<Option<(Vec<u8>, Option<File>)>> {
    /// The buffer grows with the data that arrives, so that a wrong length allocates nothing.
    const READ_BYTES: usize = 1 << 16;
    let mut file = None;
    let mut read = |length: usize| {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let start = bytes.len();
            bytes.resize(length.min(start + READ_BYTES), 0);
            match native::read(socket, &mut bytes[start..], &mut file) {
                Ok(0) => return Ok(None),
                Ok(count) => bytes.truncate(start + count),
                Err(error) if error.kind() == ErrorKind::Interrupted => bytes.truncate(start),
                Err(error) if is_disconnection(&error) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(bytes))
    };
    let Some(head) = read(4)? else { return Ok(None) };
    let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
    if length > max_bytes {
        return Err(io::Error::other(format!("a request has {length} bytes; expected at most {max_bytes}")));
    }
    let Some(body) = read(length)? else { return Ok(None) };
    #[cfg(windows)]
    let file = native::take_file(&body)?;
    Ok(Some((body, file)))
}

/// Returns whether an error means that the other process has closed the socket or exited.
pub fn is_disconnection(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)
}

/// A socket whose reads fail with `WouldBlock` or `TimedOut` after a time without data, and can then be repeated.
#[derive(Debug)]
pub struct TimedSocket {
    socket: Socket,
    timeout: Duration,
}

impl TimedSocket {
    /// Wraps a socket.
    pub fn new(socket: Socket, timeout: Duration) -> io::Result<Self> {
        // On Windows, a read that times out may lose data, so the socket is polled instead.
        if cfg!(unix) {
            socket.set_read_timeout(Some(timeout))?;
        }
        Ok(Self { socket, timeout })
    }

    /// Returns the socket, for sending.
    pub fn socket(&self) -> &Socket {
        &self.socket
    }
}

impl Read for TimedSocket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if cfg!(windows) {
            let timeout = Timespec::try_from(self.timeout).map_err(io::Error::other)?;
            if poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], Some(&timeout))? == 0 {
                return Err(ErrorKind::TimedOut.into());
            }
        }
        self.socket.read(into)
    }
}

/// Blocks until the process at the other end closes the socket or exits. Other threads may use the socket meanwhile.
pub fn wait_until_closed(socket: &Socket) {
    #[cfg(target_os = "linux")]
    while let Err(Errno::INTR) = poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], None) {}
    if cfg!(not(target_os = "linux")) {
        peek_until_closed(socket);
    }
}

/// macOS reports a hang-up only to a caller that waits for data, so this looks for the end of file without consuming any.
fn peek_until_closed(socket: &Socket) {
    loop {
        let peeked = poll(&mut [PollFd::new(socket, PollFlags::IN)], None)
            .and_then(|_| recv(socket, &mut [0; 1], RecvFlags::PEEK));
        match peeked {
            Ok((1.., _)) | Err(Errno::INTR | Errno::WOULDBLOCK) => std::thread::sleep(PEEK_INTERVAL),
            _ => return,
        }
    }
}

/// Returns whether a read from the socket would not block.
pub fn has_input(socket: &Socket) -> bool {
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&at_once)).is_ok_and(|ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::FileExt;
    use serde_json::json;
    use std::{env, process::Stdio, sync::mpsc, thread};

    /// Runs a test of this module in a new process.
    fn test_command(name: &str) -> Command {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", &format!("channel::tests::{name}")]).stdout(Stdio::null());
        command
    }

    fn parse(body: &[u8]) -> Value {
        serde_json::from_slice(body).unwrap()
    }

    #[test]
    fn a_child_writes_to_the_file_that_it_was_sent() {
        if let Some(parent) = connect_to_parent().unwrap() {
            let (body, file) = receive(&parent, 100).unwrap().unwrap();
            file.unwrap().write_all_at(b"gradient", parse(&body)["at"].as_u64().unwrap()).unwrap();
            return send(&parent, &json!({"loss": 1}), None).unwrap();
        }
        let (mut child, socket) = spawn(test_command("a_child_writes_to_the_file_that_it_was_sent")).unwrap();
        let (memory, mut bytes) = (shared_memory(8_192).unwrap(), [0; 8]);
        send(&socket, &json!({"at": 4_096}), Some(&memory)).unwrap();
        let (body, file) = receive(&socket, 100).unwrap().unwrap();
        assert!(parse(&body) == json!({"loss": 1}) && file.is_none());
        memory.read_exact_at(&mut bytes, 4_096).unwrap();
        assert_eq!(&bytes, b"gradient");
        assert!(child.wait().unwrap().success() && receive(&socket, 100).unwrap().is_none());
    }

    #[test]
    fn a_child_that_never_connects_looks_disconnected() {
        let (mut child, socket) = spawn(test_command("no_such_test")).unwrap();
        assert!(receive(&socket, 100).unwrap().is_none() && child.wait().unwrap().success());
    }

    #[test]
    fn a_read_can_be_repeated_after_a_timeout() {
        let (ours, theirs) = pair().unwrap();
        let (mut timed, mut bytes) = (TimedSocket::new(ours, Duration::from_millis(20)).unwrap(), [0; 6]);
        let kind = timed.read(&mut bytes).unwrap_err().kind();
        assert!(matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut), "{kind}");
        send(&theirs, &json!({}), None).unwrap();
        while timed.read_exact(&mut bytes).is_err() {}
        assert_eq!(&bytes, b"\x02\0\0\0{}");
    }

    #[test]
    fn an_oversized_message_is_refused() {
        let (ours, theirs) = pair().unwrap();
        send(&theirs, &json!({"text": "too long"}), None).unwrap();
        assert!(receive(&ours, 10).unwrap_err().to_string().contains("expected at most 10"));
    }

    /// The second function is the one that macOS and Windows use.
    #[test]
    fn a_watcher_ignores_messages_and_timeouts_but_notices_the_end() {
        for wait in [wait_until_closed, peek_until_closed] {
            let (ours, theirs) = pair().unwrap();
            let timed = TimedSocket::new(ours.try_clone().unwrap(), Duration::from_millis(1)).unwrap();
            let (sender, closed) = mpsc::channel();
            thread::spawn(move || {
                wait(timed.socket());
                sender.send(()).unwrap();
            });
            send(&theirs, &json!({"step": 1}), None).unwrap();
            assert!(closed.recv_timeout(PEEK_INTERVAL * 2).is_err());
            assert_eq!(parse(&receive(&ours, 100).unwrap().unwrap().0), json!({"step": 1}));
            assert!(closed.recv_timeout(PEEK_INTERVAL * 2).is_err());
            drop(theirs);
            closed.recv_timeout(Duration::from_mins(1)).unwrap();
        }
    }
}
