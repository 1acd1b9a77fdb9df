//! Tests the records that an access review relies on: the audit log and the list of certificates.

use super::{export, outcome, starling, submit, submit_waiting};
use crate::{
    fleet::ProcessFleet,
    store::{forgetful, limit_files, limited},
};

#[test]
fn an_action_that_cannot_be_audited_does_not_happen() {
    let mut fleet = ProcessFleet::new(false);
    fleet.start_coordinator_as(limited(&fleet, ""));
    let run = submit_waiting(&fleet, "r");
    let process = fleet.coordinator.as_ref().unwrap().id();
    let before = fleet.run_json(&["audit"]).unwrap();
    limit_files(process, "0");
    export(&fleet, &run).unwrap_err();
    let refused = fleet.run_json(&["backup", "--to", fleet.path("backup").to_str().unwrap()]).unwrap_err();
    assert!(refused.contains("audit log"), "{refused}");
    fleet.run_json(&["run", "submit", fleet.path("submitted.toml").to_str().unwrap()]).unwrap_err();
    limit_files(process, "unlimited");
    fleet.kill_coordinator();
    fleet.start_coordinator();
    assert_eq!(fleet.run_json(&["audit"]).unwrap().split_last().unwrap().1, before);
    assert_eq!(fleet.run_json(&["run", "list"]).unwrap().len(), 1);
}

#[test]
#[ignore = "slow: starts real processes"]
fn each_private_release_has_one_entry_even_if_its_sync_fails() {
    let mut fleet = ProcessFleet::new(false);
    let (mut command, fail) = forgetful(&fleet);
    command.env("FAIL_AFTER", "ok: release 2 ");
    std::fs::write(&fail, "starling.redb").unwrap();
    fleet.start_coordinator_as(command);
    fleet.start_worker(0);
    let text = "name = 'r'\nrounds = 3\nmodel.kind = 'linear'\ndata.name = 'digits'\nlocal.steps = 1\n\
                cohort.population = 1\n[privacy]\nunit = 'client'\nadjacency = 'zero_out'\n\
                mechanism = 'central_gaussian'\nclip_norm = 1.0\nepsilon = 8.0\ndelta = 1e-5\nsampling.kind = 'everyone'";
    let run = submit(&fleet, text, &[]);
    fleet.events(&run);
    assert!(!fail.exists(), "a sync failed");
    let mut entries = fleet.run_json(&["audit"]).unwrap();
    entries.retain(|entry| entry["action"] == "private_release" && entry["subject"] == run);
    let steps: Vec<_> =
        entries.iter().filter_map(|entry| entry["outcome"].as_str()?.split(';').next()).collect();
    assert_eq!(steps, [1, 2, 3].map(|number| format!("ok: release {number} committed and charged")));
    assert_eq!(fleet.run_json(&["privacy", "ledger", "show", "digits"]).unwrap()[0]["releases"], 3);
}

#[test]
fn certificates_from_the_authority_are_listed_once_used() {
    let mut fleet = ProcessFleet::new(true);
    fleet.start_coordinator();
    for (file, is_used) in [("a.pem", true), ("b.pem", true), ("c.pem", false)] {
        let issued = outcome(
            starling()
                .args(["ca", "operator", "--name", "anna", "--dir"])
                .arg(fleet.path("ca"))
                .arg("--to")
                .arg(fleet.path(file)),
        );
        assert_eq!(issued.0, Some(0), "{issued:?}");
        if is_used {
            let used = outcome(
                starling()
                    .args(["run", "list", "--coordinator", &fleet.url(), "--identity"])
                    .arg(fleet.path(file)),
            );
            assert_eq!(used.0, Some(0), "{used:?}");
        }
    }
    fleet.kill_coordinator();
    fleet.start_coordinator();
    fleet.run_json(&["identity", "revoke", "operator", "anna"]).unwrap();
    let listed = fleet.run_json(&["identity", "list"]).unwrap();
    let (anna, others): (Vec<_>, Vec<_>) = listed.iter().partition(|row| row["name"] == "anna");
    assert_eq!([anna.len(), others.len()], [2, 1], "{listed:?}");
    assert_ne!(anna[0]["serial"], anna[1]["serial"]);
    assert!(anna.iter().all(|row| row["revoked"] != 0) && others[0]["revoked"] == 0, "{listed:?}");
}
