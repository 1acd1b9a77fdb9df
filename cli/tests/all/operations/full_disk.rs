//! Tests a coordinator whose data directory is on a small file system that really fills up.

use super::{copy_folder, export, stop_coordinator, submit, submit_waiting};
use crate::fleet::{ProcessFleet, wait_until};
use serde_json::Value;
use std::{
    fs::{self, File},
    io::{self, Read},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

/// A tmpfs in the mount namespace of a child process, so that it needs no root and never outlives the test.
struct SmallDisk {
    owner: Child,
    root: PathBuf,
}

impl SmallDisk {
    /// Mounts the disk and puts the coordinator's data directory on it.
    fn mount(fleet: &ProcessFleet, size: &str) -> Self {
        let point = fleet.path("disk");
        fs::create_dir(&point).unwrap();
        let script =
            format!("mount -t tmpfs -o size={size} tmpfs \"$0\" && mkdir \"$0/data\" && echo && exec cat");
        let mut owner = Command::new("unshare")
            .args(["-rm", "sh", "-c", &script])
            .arg(&point)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        owner.stdout.as_mut().unwrap().read_exact(&mut [0]).expect("a tmpfs can be mounted");
        let root = PathBuf::from(format!("/proc/{}/root{}", owner.id(), point.display()));
        std::os::unix::fs::symlink(root.join("data"), fleet.path("coordinator")).unwrap();
        Self { owner, root }
    }

    fn fill(&self) {
        let mut filler = File::options().create(true).append(true).open(self.root.join("filler")).unwrap();
        assert_eq!(io::copy(&mut io::repeat(1), &mut filler).unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    fn free(&self) {
        fs::remove_file(self.root.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // This closes the child's input, which ends it.
        let _ = self.owner.wait();
    }
}

fn entries(fleet: &ProcessFleet, action: &str) -> usize {
    fleet.run_json(&["audit"]).unwrap().iter().filter(|entry| entry["action"] == action).count()
}

fn show(fleet: &ProcessFleet, run: &str) -> Value {
    fleet.run_json(&["run", "show", run]).unwrap().remove(0)
}

fn back_up(fleet: &ProcessFleet) {
    fleet.run_json(&["backup", "--to", fleet.path("backup").to_str().unwrap()]).unwrap();
}

#[test]
#[ignore = "needs user namespaces"]
fn exports_are_audited_or_refused_and_never_prevent_a_deletion() {
    let mut fleet = ProcessFleet::new(false);
    let disk = SmallDisk::mount(&fleet, "4m");
    fleet.start_coordinator();
    let run = submit_waiting(&fleet, "r");
    let digest = export(&fleet, &run).unwrap();
    disk.fill();
    let reserve = File::options().write(true).open(disk.root.join("data/reserve")).unwrap();
    let whole = reserve.metadata().unwrap().len();
    let mut exports = 1;
    while reserve.metadata().unwrap().len() == whole {
        assert_eq!(export(&fleet, &run).unwrap(), digest);
        exports += 1;
    }
    // This has the effect of several hundred further exports.
    reserve.set_len(whole * 3 / 8).unwrap();
    disk.fill();
    let refused = export(&fleet, &run).unwrap_err();
    assert!(refused.contains("audit log") && refused.contains("starling run delete"), "{refused}");
    assert!(refused.contains("the coordinator's disk is full") && !refused.contains("Internal"), "{refused}");
    fleet.kill_coordinator();
    disk.fill();
    // No folder has space for a copy of the database.
    let mut command = super::starling();
    command.args(["coordinator", "--config"]).arg(fleet.path("coordinator.toml")).env("TMPDIR", &disk.root);
    fleet.start_coordinator_as(command);
    back_up(&fleet);
    for command in ["show", "cancel", "delete"] {
        disk.fill();
        fleet.run_json(&["run", command, &run]).unwrap();
    }
    assert_eq!(
        ["exported", "backed_up", "cancelled", "deleted"].map(|action| entries(&fleet, action)),
        [exports, 1, 1, 1]
    );
    disk.free();
    submit_waiting(&fleet, "next");
    assert_eq!(reserve.metadata().unwrap().len(), whole);
    stop_coordinator(&mut fleet);
    copy_folder(&fleet, "backup", "coordinator");
    fleet.start_coordinator();
    assert_eq!(export(&fleet, &run).unwrap(), digest);
}

#[test]
#[ignore = "needs user namespaces"]
fn a_commit_waits_for_space_and_its_run_can_be_controlled() {
    wait_for_space(false);
}

#[test]
#[ignore = "needs user namespaces"]
fn a_spool_waits_for_space_and_its_run_can_be_controlled() {
    wait_for_space(true);
}

/// A mean waits in its commit. A median waits while it spools an update, which blocks the run's actor.
fn wait_for_space(is_median: bool) {
    let mut fleet = ProcessFleet::new(false);
    let disk = SmallDisk::mount(&fleet, "32m");
    fleet.start_coordinator();
    let combiner = if is_median { "combiner.kind = 'median'" } else { "" };
    let text = format!(
        "name = 'r'\nrounds = 2\nmodel = {{ kind = 'mlp', hidden = [200] }}\ndata.name = 'digits'\n\
         local.steps = 1\n{combiner}"
    );
    let await_full = |fleet: &ProcessFleet, run: &str| {
        let waits = |status: &Value| {
            status["id"] == run
                && status["state"] == "waiting"
                && status["reason"].to_string().contains("disk is full")
        };
        wait_until("the reason", || fleet.run_json(&["run", "list"]).unwrap().into_iter().find(waits));
        assert!(waits(&show(fleet, run)));
    };
    let [kept, deleted] = [(); 2].map(|()| submit(&fleet, &text, &[]));
    fleet.run_json(&["run", "pause", &kept]).unwrap();
    disk.fill();
    fleet.start_worker(0);
    await_full(&fleet, &deleted);
    let refused = fleet.run_json(&["run", "delete", &deleted]).unwrap_err();
    assert!(refused.contains("starling run cancel"), "{refused}");
    for command in ["cancel", "delete"] {
        fleet.run_json(&["run", command, &deleted]).unwrap();
    }
    disk.fill();
    fleet.run_json(&["run", "resume", &kept]).unwrap();
    await_full(&fleet, &kept);
    if !is_median {
        fleet.run_json(&["run", "pause", &kept]).unwrap();
    }
    fleet.kill_coordinator();
    disk.fill();
    fleet.start_coordinator();
    if !is_median {
        assert_eq!(show(&fleet, &kept)["state"], "paused", "a command during a commit is durable");
        assert_eq!(entries(&fleet, "paused"), 2);
        fleet.run_json(&["run", "resume", &kept]).unwrap();
    }
    await_full(&fleet, &kept);
    export(&fleet, &kept).unwrap();
    back_up(&fleet);
    disk.free();
    let digests = |run: &str| {
        fleet.events(run);
        fleet.digests(run)
    };
    assert_eq!(digests(&kept), digests(&submit(&fleet, &text, &[])));
}
