//! Tests a coordinator whose data directory is on a small file system that really fills up.

use super::{copy_folder, export, stop_coordinator, submit, submit_waiting};
use crate::fleet::{ProcessFleet, WORKERS, wait_until};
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
fn runs_wait_for_space_say_so_and_can_be_controlled() {
    let mut fleet = ProcessFleet::new(false);
    let disk = SmallDisk::mount(&fleet, "32m");
    fleet.start_coordinator();
    // A mean waits in its commit. A median waits while it spools an update, which blocks the run's actor.
    let submit_both = |fleet: &ProcessFleet| {
        ["", "combiner.kind = 'median'"].map(|combiner| {
            let text = format!(
                "name = 'r'\nrounds = 2\nmodel = {{ kind = 'mlp', hidden = [200] }}\ndata.name = 'digits'\n\
                 local.steps = 1\ncohort = {{ min_workers = 3, min_updates = 3, rejoin_s = 120 }}\n{combiner}"
            );
            submit(fleet, &text, &[])
        })
    };
    let await_full = |fleet: &ProcessFleet, run: &String| {
        let waits = |status: &Value| {
            status["id"] == *run
                && status["state"] == "waiting"
                && status["reason"].to_string().contains("disk is full")
        };
        wait_until("the reason", || {
            disk.fill();
            fleet.run_json(&["run", "list"]).unwrap().into_iter().find(waits)
        });
        wait_until("the same in `run show`", || Some(show(fleet, run)).filter(waits));
    };
    let (kept, deleted) = (submit_both(&fleet), submit_both(&fleet));
    disk.fill();
    (0..WORKERS).for_each(|index| fleet.start_worker(index));
    kept.iter().chain(&deleted).for_each(|run| await_full(&fleet, run));
    for run in &deleted {
        let refused = fleet.run_json(&["run", "delete", run]).unwrap_err();
        assert!(refused.contains("starling run cancel"), "{refused}");
        for command in ["cancel", "delete"] {
            fleet.run_json(&["run", command, run]).unwrap();
        }
    }
    // A command during a commit is durable once it is confirmed.
    fleet.run_json(&["run", "pause", &kept[0]]).unwrap();
    fleet.kill_coordinator();
    disk.fill();
    fleet.start_coordinator();
    assert_eq!(show(&fleet, &kept[0])["state"], "paused");
    assert_eq!(["paused", "cancelled", "deleted"].map(|action| entries(&fleet, action)), [1, 2, 2]);
    fleet.run_json(&["run", "resume", &kept[0]]).unwrap();
    for run in &kept {
        await_full(&fleet, run);
        export(&fleet, run).unwrap();
    }
    back_up(&fleet);
    disk.free();
    let digests = |run: String| {
        fleet.events(&run);
        fleet.digests(&run)
    };
    assert_eq!(kept.map(digests), submit_both(&fleet).map(digests));
}
