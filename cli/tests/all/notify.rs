//! Tests the coordinator and worker under systemd's `Type=notify` and `WatchdogSec=` protocol.

use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    os::unix::net::UnixDatagram,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// A service process and a stand-in for systemd's notification socket. The process is killed on drop.
struct Service {
    child: Child,
    socket: UnixDatagram,
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Service {
    fn start(folder: &Path, role: &str, config: &str) -> Self {
        let (file, notify) = (folder.join(format!("{role}.toml")), folder.join(format!("{role}.socket")));
        fs::write(&file, config).unwrap();
        let socket = UnixDatagram::bind(&notify).unwrap();
        socket.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_starling"))
            .args([role, "--config"])
            .arg(&file)
            .env("NOTIFY_SOCKET", &notify)
            .env("WATCHDOG_USEC", "200000")
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self { child, socket }
    }

    fn next_notification(&self) -> String {
        let mut text = [0; 64];
        let length = self.socket.recv(&mut text).unwrap();
        String::from_utf8_lossy(&text[..length]).into_owned()
    }

    fn stop(mut self) {
        let id = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).unwrap();
        kill_process(id, Signal::TERM).unwrap();
        while self.next_notification() != "STOPPING=1" {}
        assert!(self.child.wait().unwrap().success());
    }
}

#[test]
fn systemd_receives_ready_watchdog_and_stopping_notifications() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path().display();
    let config = format!("listen = '127.0.0.1:0'\nplaintext = true\ndata_dir = '{at}/data'\n");
    let coordinator = Service::start(folder.path(), "coordinator", &config);
    assert_eq!([coordinator.next_notification(), coordinator.next_notification()], ["READY=1", "WATCHDOG=1"]);
    coordinator.stop();

    // No coordinator is listening, so the worker keeps retrying.
    let config = format!("name = 'w-1'\ncoordinator = 'http://127.0.0.1:9'\nstate_dir = '{at}/worker'\n");
    let worker = Service::start(folder.path(), "worker", &config);
    assert_eq!([worker.next_notification(), worker.next_notification()], ["READY=1", "WATCHDOG=1"]);
    worker.stop();
}
