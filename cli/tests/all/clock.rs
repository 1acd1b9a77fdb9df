//! Tests clocks that start wrong, jump or are corrected later. No process may be locked out, rounds must
//! continue, and records must carry wall-clock time.
//!
//! Needs Debian's package `faketime`, which gives each process a separate clock.

use crate::fleet::{ProcessFleet, WORKERS, now_ms, spawn, wait_until};
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

/// Locates the faketime library to preload.
fn library() -> PathBuf {
    let folders = fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
    let found = folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1")).find(|file| file.exists());
    found.expect("this test needs libfaketimeMT.so.1 under /usr/lib; install Debian's package faketime")
}

/// Returns a command whose clock is shifted by the offset in the file `clock`.
fn with_clock(library: &Path, clock: &Path, args: [&str; 2], config: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.args(args).arg(config);
    command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", clock);
    command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}

/// A fleet with a run in progress, and adjustable clocks for the coordinator and the first worker.
struct ClockFixture {
    fleet: ProcessFleet,
    library: PathBuf,
    run: String,
}

impl ClockFixture {
    fn new(library: PathBuf) -> Self {
        let mut fleet = ProcessFleet::new(true);
        fleet.start();
        let run = fleet.submit(1_000_000, 50);
        Self { fleet, library, run }
    }

    fn set(&self, whose: &str, clock: &str) {
        // Replace the file atomically, because it is read constantly.
        let file = self.fleet.path(&format!("{whose}.clock"));
        fs::write(file.with_extension("new"), clock).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }

    fn restart_coordinator(&mut self, clock: &str) {
        self.set("coordinator", clock);
        self.fleet.kill_coordinator();
        let (config, file) = (self.fleet.path("coordinator.toml"), self.fleet.path("coordinator.clock"));
        let command = with_clock(&self.library, &file, ["coordinator", "--config"], &config);
        self.fleet.coordinator = Some(spawn(command, &self.fleet.path("coordinator.log")));
    }

    fn restart_worker(&mut self, clock: &str) {
        self.set("worker-1", clock);
        self.fleet.kill_worker(0);
        let (config, file) = (self.fleet.path("worker-1.toml"), self.fleet.path("worker-1.clock"));
        let command = with_clock(&self.library, &file, ["worker", "--config"], &config);
        self.fleet.workers[0] = Some(spawn(command, &self.fleet.path("worker-1.log")));
    }

    fn rounds(&self) -> Option<u64> {
        self.fleet.run_json(&["run", "show", &self.run]).ok()?[0]["committed"].as_u64()
    }

    /// Waits until all workers have trained a round together.
    fn await_round(&self, when: &str) {
        wait_until(&format!("all workers {when}"), || {
            (0..WORKERS).all(|index| self.fleet.is_connected(index)).then_some(())
        });
        let before = wait_until(&format!("an answer {when}"), || self.rounds());
        wait_until(&format!("a round {when}"), || self.rounds().filter(|rounds| *rounds > before + 1));
    }
}

#[test]
#[ignore = "needs faketime"]
fn a_wrong_or_jumping_clock_causes_no_lockout() {
    let library = library();
    let mut scene = ClockFixture::new(library);
    scene.await_round("with right clocks");
    scene.restart_coordinator("-56y");
    scene.await_round("while the coordinator lives in 1970");
    scene.set("coordinator", "+0");
    scene.await_round("once its clock is set");
    for jump in ["+1h", "-1h", "+0"] {
        scene.set("coordinator", jump);
        scene.await_round(&format!("after a jump to {jump}"));
    }
    // By then every certificate has expired, including the authority's.
    scene.set("coordinator", "+20y");
    wait_until("word of the end of the authority", || {
        scene.fleet.log("coordinator").contains("certificate authority has expired").then_some(())
    });
    scene.set("coordinator", "+0");
    scene.await_round("after a visit to the year 2046");
    scene.restart_coordinator("+2y");
    std::thread::sleep(std::time::Duration::from_secs(1));
    scene.set("coordinator", "+0");
    scene.await_round("after a start two years ahead");
    scene.restart_worker("-56y");
    scene.await_round("with a worker that lives in 1970");
    scene.restart_worker("+20y");
    scene.set("worker-1", "+0");
    scene.await_round("after a worker's visit to the year 2046");
    let before = now_ms();
    scene.fleet.run_json(&["token", "create", "--name", "late"]).unwrap();
    let audit = scene.fleet.run_json(&["audit"]).unwrap();
    let last = audit.iter().rev().find(|entry| entry["action"] == "token_created").unwrap();
    let written = last["time_ms"].as_u64().unwrap();
    assert!((before..=now_ms()).contains(&written), "{written} is not the time: {before}");
}
