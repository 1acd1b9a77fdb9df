//! Tests health probes and unusable state folders, for the coordinator, the relay, the worker and the peer.

use super::{outcome, starling};
use crate::fleet::{daemon, wait_until};
use starling::loopback::free_addresses;
use std::{
    fs::{self, Permissions},
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown},
        process::CommandExt,
    },
    path::Path,
    process::{Child, Command},
};

const KINDS: [&str; 4] = ["coordinator", "relay", "worker", "peer"];
const DATA: &str = "data.digits = { kind = 'digits', train = 20, test = 10 }";
const RUN: &str = "name = 'ring'
rounds = 1
mode = 'decentralised'
model = { kind = 'linear' }
data = { name = 'digits' }
algorithm = { kind = 'dfedavg' }
topology = { kind = 'ring', nodes = 3 }
";

/// One daemon of each kind. Their files are in one folder, and their state is in `KIND-state`.
pub(super) struct Daemons {
    pub(super) folder: tempfile::TempDir,
    /// The main address of each kind, and then the coordinator's health address.
    addresses: Vec<String>,
    running: Vec<Child>,
}

impl Daemons {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        for arguments in ["ca init --dir ca", "ca peer --dir ca --name peer --out peer.pem"] {
            let (code, text) = outcome(starling().current_dir(&folder).args(arguments.split(' ')));
            assert_eq!(code, Some(0), "{text}");
        }
        fs::write(folder.path().join("run.toml"), RUN).unwrap();
        let addresses = free_addresses(5).unwrap().iter().map(ToString::to_string).collect();
        let daemons = Self { folder, addresses, running: Vec::new() };
        let [coordinator, relay, worker, peer, health] = &daemons.addresses[..] else { unreachable!() };
        let configurations = [
            format!(
                "listen = '{coordinator}'\nhealth = '{health}'\ntls.authority = 'ca/authority.pem'\ndata_dir"
            ),
            // On the health port, the relay finds a healthy upstream, but the worker gets no session.
            format!(
                "name = 'relay'\nlisten = '{relay}'\nplaintext = true\ncoordinator = 'http://{health}'\ndata_dir"
            ),
            format!(
                "name = 'worker'\nhealth = '{worker}'\ncoordinator = 'http://{health}'\n{DATA}\nstate_dir"
            ),
            format!(
                "name = 'peer'\nlisten = '{peer}'\nrun = 'run.toml'\nidentity = 'peer.pem'\n{DATA}\nstate_dir"
            ),
        ];
        for (kind, text) in KINDS.iter().zip(configurations) {
            fs::write(daemons.folder.path().join(format!("{kind}.toml")), format!("{text} = '{kind}-state'"))
                .unwrap();
        }
        daemons
    }

    /// Returns the address of a daemon, or of the coordinator's `health` port.
    pub(super) fn address(&self, kind: &str) -> &str {
        &self.addresses[KINDS.iter().position(|known| *known == kind).unwrap_or(KINDS.len())]
    }

    fn command(&self, mut program: Command, kind: &str) -> Command {
        program.current_dir(&self.folder);
        daemon(program, kind, &self.folder.path().join(kind))
    }

    /// Starts all daemons, and waits until they answer health probes.
    pub(super) fn start(&mut self) {
        self.running = KINDS.iter().map(|kind| self.command(starling(), kind).spawn().unwrap()).collect();
        for (kind, scheme) in KINDS.iter().zip(["https", "http", "http", "https"]) {
            let url = format!("{scheme}://{}", self.address(kind));
            wait_until(kind, || {
                let log = self.log(kind);
                assert!(!log.lines().any(|line| line.starts_with("error: ")), "{log}");
                self.health(&[&url, "--identity", "ca/operator.pem"]).1.contains("SERVING").then_some(())
            });
        }
    }

    fn health(&self, arguments: &[&str]) -> (Option<i32>, String) {
        outcome(starling().current_dir(&self.folder).arg("health").args(arguments))
    }

    fn log(&self, kind: &str) -> String {
        fs::read_to_string(self.folder.path().join(format!("{kind}.log"))).unwrap()
    }
}

impl Drop for Daemons {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn health_takes_the_urls_that_other_commands_take() {
    let mut daemons = Daemons::new();
    daemons.start();
    outcome(starling().current_dir(&daemons.folder).args(["ca", "init", "--dir", "other"]));
    let url = |scheme: &str, kind: &str| format!("{scheme}{}", daemons.address(kind));
    let coordinator = url("https://", "coordinator");
    wait_until("the relay", || (daemons.health(&[&url("http://", "relay")]).0 == Some(0)).then_some(()));
    for (arguments, code) in [
        (&[coordinator.as_str()][..], 0),
        (&["--coordinator", &format!("{coordinator}/")], 0),
        (&[&coordinator, "--identity", "ca/operator.pem"], 0),
        (&[&coordinator, "--identity", "other/operator.pem"], 69),
        (&[&url("http://", "health")], 0),
        (&[&url("", "health")], 0),
        (&[&url("https://", "health")], 69),
        (&[&url("ftp://", "health")], 64),
        (&[&url("http://", "relay")], 0),
        (&[&url("http://", "worker")], 1),
        (&[&url("https://", "peer"), "--identity", "ca/operator.pem"], 0),
        (&[&url("https://", "peer")], 69),
    ] {
        let (got, text) = daemons.health(arguments);
        assert_eq!(got, Some(code), "{arguments:?}: {text}");
    }
}

#[test]
#[ignore = "slow: a coordinator waits for its predecessor to stop"]
fn a_state_folder_in_use_is_a_configuration_error() {
    let mut daemons = Daemons::new();
    daemons.start();
    let seconds = KINDS.map(|kind| {
        let mut command = daemons.command(starling(), kind);
        if kind != "worker" {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        command.spawn().unwrap()
    });
    for (kind, mut second) in KINDS.iter().zip(seconds) {
        let status = wait_until(kind, || second.try_wait().unwrap());
        let log = daemons.log(kind);
        assert!(status.code() == Some(64) && log.contains("stop that process"), "{kind}: {status}: {log}");
    }
}

#[test]
fn a_permission_error_names_the_owner_and_the_user() {
    let daemons = Daemons::new();
    let folder = daemons.folder.path();
    let owner = fs::metadata(folder).unwrap().uid();
    // Permissions do not bind root, so root runs the daemons as another user.
    let user = if owner == 0 { 10_001 } else { owner };
    let mut binary = Path::new(env!("CARGO_BIN_EXE_starling")).to_owned();
    if owner == 0 {
        for name in [".", "ca", "ca/authority.pem", "peer.pem"] {
            chown(folder.join(name), Some(user), Some(user)).unwrap();
        }
        // That user may be unable to enter the build folder.
        let reachable = folder.join("starling");
        fs::hard_link(&binary, &reachable).or_else(|_| fs::copy(&binary, &reachable).map(drop)).unwrap();
        binary = reachable;
    }
    for (kind, code) in KINDS.iter().zip([64, 73, 64, 64]) {
        let state = folder.join(format!("{kind}-state"));
        fs::create_dir(&state).unwrap();
        fs::set_permissions(&state, Permissions::from_mode(0o555)).unwrap();
        let mut command = daemons.command(Command::new(&binary), kind);
        if owner == 0 {
            command.uid(user).gid(user);
        }
        let mut child = command.spawn().unwrap();
        let status = wait_until(kind, || child.try_wait().unwrap());
        let log = daemons.log(kind);
        assert!(log.contains(&format!("{kind}-state belongs to user {owner} ")), "{log}");
        assert!(log.contains(&format!("this process runs as user {user} ")), "{log}");
        assert_eq!(status.code(), Some(code), "{log}");
    }
}

#[test]
fn idle_connections_do_not_delay_the_dashboard() {
    let mut fleet = crate::fleet::ProcessFleet::new(false);
    fleet.start_coordinator();
    let address = fs::read_to_string(fleet.path("page")).unwrap();
    let idle: Vec<_> = (0..300).map(|_| std::net::TcpStream::connect(&address).unwrap()).collect();
    fleet.page("/health.json");
    // The answer has not waited for the timeout of the connections before it.
    idle[200].set_nonblocking(true).unwrap();
    assert_eq!(idle[200].peek(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
}
