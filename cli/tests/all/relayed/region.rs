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

    /// Kills the relay and starts it again.
    pub(crate) fn restart_relay(&mut self, fleet: &ProcessFleet) {
        self.relay.0.kill().unwrap();
        self.relay.0.wait().unwrap();
        self.relay = start(fleet, "relay", "north", None);
    }
}
