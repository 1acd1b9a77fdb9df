//! A fleet with two coordinators that share PostgreSQL and SeaweedFS.

use super::proxy::{CommitStep, Stage, StoreProxy};
use crate::{
    fleet::{ProcessFleet, daemon, signal, starling, terminate, wait_until},
    relayed::ChildGuard,
};
use rustix::process::Signal;
use std::{
    fs::{self, File},
    sync::Arc,
};
use test_stores::{StoreServers, reserve_port};

pub(super) const NAMES: [&str; 2] = ["a", "b"];
const LEASE_S: u64 = 4;

pub(super) struct Cluster {
    pub(super) coordinators: [Option<ChildGuard>; 2],
    pub(super) fleet: ProcessFleet,
    pub(super) servers: StoreServers,
    pub(super) proxy: Arc<StoreProxy>,
    _ports: [(u16, File); 2],
}

impl Cluster {
    /// Starts the servers and writes the configurations. The fleet's own coordinator has an embedded store.
    pub(super) fn new() -> Self {
        let (servers, ports, proxy) =
            (StoreServers::start(), NAMES.map(|_| reserve_port()), Arc::<StoreProxy>::default());
        let fleet = ProcessFleet::with_ports(true, vec![ports[0].0, ports[1].0]);
        fleet.share_secret();
        let embedded = fs::read_to_string(fleet.path("coordinator.toml")).unwrap();
        for (index, name) in NAMES.iter().enumerate() {
            let mut text =
                embedded.replace("/coordinator\"", &format!("/{name}\"")) + &servers.section("test", LEASE_S);
            let proxied = servers.ports().map(|port| (port, proxy.listen(index, port)));
            for (from, to) in proxied.into_iter().chain([(ports[0].0, ports[index].0)]) {
                text = text.replace(&format!(":{from}"), &format!(":{to}"));
            }
            fs::write(fleet.path(&format!("{name}.toml")), text).unwrap();
        }
        Self { coordinators: [None, None], fleet, servers, proxy, _ports: ports }
    }

    /// Stops the fleet's own coordinator, migrates its store, and starts both coordinators.
    pub(super) fn migrate(&mut self) {
        assert!(terminate(self.fleet.coordinator.take().unwrap()).success());
        self.command("store migrate --config a.toml --from coordinator");
        self.start_both();
    }

    /// Runs a command in the fleet's folder, and returns its output.
    pub(super) fn command(&self, line: &str) -> String {
        let output = starling().args(line.split(' ')).current_dir(self.fleet.folder.path()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(super) fn start_both(&mut self) {
        (0..2).for_each(|index| self.start(index));
        wait_until("a leader", || self.fleet.run_json(&["run", "list"]).ok());
    }

    pub(super) fn start(&mut self, index: usize) {
        let child = daemon(starling(), "coordinator", &self.fleet.path(NAMES[index])).spawn().unwrap();
        self.coordinators[index] = Some(ChildGuard(child));
    }

    /// Waits until the proxy holds the leader at a planned step.
    pub(super) fn await_held(&self, step: CommitStep) -> usize {
        wait_until(&format!("{step:?}"), || self.proxy.take_held())
    }

    /// Waits until the other coordinator has taken over and has completed a round.
    pub(super) fn await_takeover(&self, former: usize) {
        wait_until("a takeover", || (self.proxy.stage(1 - former) >= Stage::Training).then_some(()));
    }

    /// Kills the held leader and deletes its disk. After the takeover, it starts again as a standby.
    pub(super) fn destroy(&mut self, leader: usize) {
        self.coordinators[leader] = None;
        fs::remove_dir_all(self.fleet.path(NAMES[leader])).unwrap();
        self.await_takeover(leader);
        self.proxy.release(leader, Stage::Standby);
        self.start(leader);
    }

    /// Suspends the held leader, and resumes it after the takeover.
    pub(super) fn suspend(&self, leader: usize) {
        let process = &self.coordinators[leader].as_ref().unwrap().0;
        signal(process, Signal::STOP);
        self.await_takeover(leader);
        self.proxy.release(leader, Stage::Standby);
        signal(process, Signal::CONT);
        let cache = self.fleet.path(NAMES[leader]).join("vector-cache");
        let is_leader = || self.proxy.stage(leader) != Stage::Standby;
        wait_until("the former leader's empty cache", || (!cache.exists() || is_leader()).then_some(()));
    }
}
