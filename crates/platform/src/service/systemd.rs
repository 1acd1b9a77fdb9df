//! Sends readiness, stopping and watchdog notifications to systemd for `Type=notify` services. Each is a
//! datagram to the socket in `NOTIFY_SOCKET` (sd_notify(3)). Nothing is sent if that variable is unset.

use std::{
    convert::Infallible,
    env,
    ffi::OsStr,
    io,
    os::unix::{
        ffi::OsStrExt,
        net::{SocketAddr, UnixDatagram},
    },
    time::Duration,
};

pub(super) fn ready() {
    notify_systemd("READY=1");
}

pub(super) fn stopping() {
    notify_systemd("STOPPING=1");
}

pub(super) async fn keep_alive() -> Infallible {
    let number = |name| env::var(name).ok()?.parse::<u64>().ok();
    let is_asked = number("WATCHDOG_PID").is_none_or(|id| id == u64::from(std::process::id()));
    let Some(limit) = number("WATCHDOG_USEC").filter(|limit| *limit > 0 && is_asked) else {
        loop {
            std::future::pending::<()>().await;
        }
    };
    loop {
        tokio::time::sleep(Duration::from_micros(limit / 2)).await;
        if tokio::spawn(async {}).await.is_ok() {
            notify_systemd("WATCHDOG=1");
        }
    }
}

fn notify_systemd(state: &str) {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&socket, state) {
        tracing::warn!(socket = %socket.display(), %error, "cannot send {state} to systemd");
    }
}

/// Sends `state` to a socket path, or to an abstract socket if the name starts with `@`.
fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => abstract_address(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    // A receiver that does not read must not block the service.
    sender.set_nonblocking(true)?;
    sender.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    SocketAddr::from_abstract_name(name)
}

/// Fails, because only Linux has abstract sockets.
#[cfg(not(target_os = "linux"))]
fn abstract_address(_: &[u8]) -> io::Result<SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(socket: &UnixDatagram) -> String {
        let mut text = [0; 64];
        let length = socket.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    }

    #[test]
    fn notifications_reach_a_socket_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        send(path.as_os_str(), "READY=1").unwrap();
        assert_eq!(receive(&socket), "READY=1");
        drop(socket);
        send(path.as_os_str(), "READY=1").unwrap_err();
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn notifications_reach_an_abstract_socket() {
        let name = format!("starling-test-{}", std::process::id());
        let address = abstract_address(name.as_bytes()).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        send(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        assert_eq!(receive(&socket), "STOPPING=1");
    }
}
