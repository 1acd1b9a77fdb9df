//! Puts all workers of a [`ProcessFleet`] except the first behind the relay `north`.

use super::{ChildGuard, starling, start};
use crate::fleet::{ProcessFleet, WORKERS, wait_until, worker_name};
use serde_json::Value;
use std::{fs, net::TcpStream};

/// The processes of a relay and its workers. With TLS, the region has its own certificate authority.
pub(crate) struct Region {
    pub(super) url: String,
    relay: ChildGuard,
    pub(super) workers: Vec<ChildGuard>,
}

/// Prefixes the name in a worker's configuration with `north.`, and points the worker at `url`.
pub(super) fn move_to_region(fleet: &ProcessFleet, index: usize, url: &str) {
    let name = worker_name(index);
    let file = fleet.path(&format!("{name}.toml"));
    let text = fs::read_to_string(&file).unwrap().replace(&fleet.url(), url);
    fs::write(file, text.replacen(&name, &format!("north.{name}"), 1)).unwrap();
}

impl Region {
    /// Starts the coordinator, the relay and all workers, and waits until they are connected.
    pub(crate) fn start(fleet: &mut ProcessFleet) -> Self {
        fleet.start_coordinator();
        fleet.start_worker(0);
        let address = starling::loopback::free_addresses(1).unwrap()[0];
        let (scheme, security, token) = if fleet.url().starts_with("https") {
            starling(&["ca", "init", "--dir", "region"], fleet.folder.path());
            let mut made =
                fleet.run_json(&["token", "create", "--role", "relay", "--name", "north"]).unwrap();
            let authority = format!("tls.authority = '{}'", fleet.path("region/authority.pem").display());
            ("https", authority, made[0]["token"].take())
        } else {
            ("http", "plaintext = true".to_owned(), Value::Null)
        };
        let text = format!(
            "name = 'north'\ncoordinator = '{}'\nlisten = '{address}'\ndata_dir = '{}'\n{security}\n",
            fleet.url(),
            fleet.path("north").display(),
        );
        fs::write(fleet.path("north.toml"), text).unwrap();
        let relay = start(fleet, "relay", "north", token.as_str());
        wait_until("the relay", || TcpStream::connect(address).ok());
        let mut region = Self { url: format!("{scheme}://{address}"), relay, workers: Vec::new() };
        (1..WORKERS).for_each(|index| region.add_worker(fleet, index));
        wait_until("all workers", || {
            (fleet.run_json(&["worker", "list"]).ok()?.len() == WORKERS).then_some(())
        });
        region
    }

    /// Starts a worker behind the relay, from a configuration that was written for a direct connection.
    pub(super) fn add_worker(&mut self, fleet: &ProcessFleet, index: usize) {
        move_to_region(fleet, index, &self.url);
        let name = worker_name(index);
        let token = self.url.starts_with("https").then(|| {
            let line = format!(
                "token create --json --name north.{name} --coordinator {} --identity region/operator.pem",
                self.url
            );
            let made = starling(&line.split(' ').collect::<Vec<_>>(), fleet.folder.path());
            serde_json::from_slice::<Value>(&made.stdout).unwrap()["token"].take()
        });
        self.workers.push(start(fleet, "worker", &name, token.as_ref().and_then(Value::as_str)));
    }

    /// Kills the fleet's worker with this index, which must be behind the relay.
    pub(crate) fn kill_worker(&mut self, index: usize) {
        let worker = &mut self.workers[index - 1].0;
        worker.kill().unwrap();
        worker.wait().unwrap();
    }

    /// Starts a killed worker again.
    pub(crate) fn start_worker(&mut self, fleet: &ProcessFleet, index: usize) {
        self.workers[index - 1] = start(fleet, "worker", &worker_name(index), None);
    }

    /// Kills the relay and starts it again.
    pub(crate) fn restart_relay(&mut self, fleet: &ProcessFleet) {
        self.relay.0.kill().unwrap();
        self.relay.0.wait().unwrap();
        self.relay = start(fleet, "relay", "north", None);
    }
}

#[test]
#[ignore = "slow: waits for the relay to test its certificate"]
fn a_revoked_relay_exits_and_returns_with_a_new_token() {
    let mut fleet = ProcessFleet::new(true);
    let mut region = Region::start(&mut fleet);
    fleet.run_json(&["identity", "revoke", "relay", "north"]).unwrap();
    assert_eq!(wait_until("the relay's exit", || region.relay.0.try_wait().unwrap()).code(), Some(77));
    assert!(fleet.log("north").contains("token create --name north --role relay"));
    let made = fleet.run_json(&["token", "create", "--name", "north", "--role", "relay"]).unwrap();
    region.relay = start(&fleet, "relay", "north", made[0]["token"].as_str());
    wait_until("a worker behind the relay", || {
        let workers = fleet.run_json(&["worker", "list"]).ok()?;
        workers.into_iter().find(|worker| worker["name"] != "worker-1" && worker["connected"] == true)
    });
}

#[test]
#[ignore = "slow: starts real processes"]
fn a_relay_that_cannot_write_forwards_downloads_and_names_its_disk() {
    let mut fleet = ProcessFleet::new(false);
    let _region = Region::start(&mut fleet);
    fs::remove_dir_all(fleet.path("north/store/vectors")).unwrap();
    let run = fleet.submit(2, 1);
    let mut watch = fleet.watch(&run);
    assert!(wait_until("the end of the run", || watch.try_wait().unwrap()).success());
    assert!(fleet.log("north").contains("the relay's disk failed"), "{}", fleet.log("north"));
}
