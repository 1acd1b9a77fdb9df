//! A test harness that runs peers as processes that tests can kill and restart, optionally each in its own
//! network namespace.

use crate::fleet::daemon;
use serde_json::Value;
use starling::loopback;
use std::{
    path::{Path, PathBuf},
    process::{Child, Command},
    time::{Duration, Instant},
};

/// Timeout after which a peer is considered stuck. It is generous, to allow for a busy machine.
pub(crate) const LIMIT: Duration = Duration::from_mins(4);

pub(crate) struct PeerFleet {
    folder: tempfile::TempDir,
    pub(crate) addresses: Vec<String>,
    /// Names in their certificates.
    pub(crate) names: Vec<String>,
    children: Vec<Option<Child>>,
    /// Network namespaces of the peers and of the test client, or `None` to use the host's network.
    inside: Option<(Vec<String>, String)>,
}

impl Drop for PeerFleet {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(crate) fn starling(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_starling"));
    command.args(args);
    command
}

/// Returns a `starling` command that runs in the given network namespace, if any.
fn starling_in(namespace: Option<&str>, args: &[&str]) -> Command {
    let Some(namespace) = namespace else { return starling(args) };
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, env!("CARGO_BIN_EXE_starling")]).args(args);
    command
}

/// Returns unused loopback addresses.
pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    loopback::free_addresses(count).unwrap().iter().map(ToString::to_string).collect()
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl PeerFleet {
    pub(crate) fn start(run: &str, peers: usize) -> Self {
        Self::start_named(run, (0..peers).map(|index| format!("peer-{index}")).collect())
    }

    pub(crate) fn start_named(run: &str, names: Vec<String>) -> Self {
        let addresses = free_addresses(names.len());
        Self::start_at(run, names, addresses, None)
    }

    /// Starts peers with these names and addresses, in their namespaces if any are given.
    pub(crate) fn start_at(
        run: &str,
        names: Vec<String>,
        addresses: Vec<String>,
        inside: Option<(Vec<String>, String)>,
    ) -> Self {
        Self::start_with(run, names, addresses, inside, |_| String::new())
    }

    /// Like [`Self::start_at`], but appends extra settings to each peer's configuration.
    pub(crate) fn start_with(
        run: &str,
        names: Vec<String>,
        addresses: Vec<String>,
        inside: Option<(Vec<String>, String)>,
        more: impl Fn(usize) -> String,
    ) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = folder.path().join("ca");
        assert!(starling(&["ca", "init", "--dir", text(&ca)]).output().unwrap().status.success());
        std::fs::write(folder.path().join("run.toml"), run).unwrap();
        let children = addresses.iter().map(|_| None).collect();
        let mut fleet = Self { folder, addresses, names, children, inside };
        for index in 0..fleet.addresses.len() {
            fleet.configure(index, &more(index));
            fleet.launch(index);
        }
        fleet
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn configure(&self, index: usize, more: &str) {
        let (name, to) = (&self.names[index], self.path(&format!("peer-{index}.pem")));
        let ca = self.path("ca");
        let args = ["ca", "peer", "--dir", text(&ca), "--name", name, "--to", text(&to)];
        assert!(starling(&args).output().unwrap().status.success());
        let of = self.children.len();
        let config = format!(
            "name = \"{name}\"\nrun = \"{}\"\nlisten = \"{}\"\nbootstrap = [\"{}\", \"{}\"]\nidentity = \"{}\"\n\
             state_dir = \"{}\"\nthreads = 1\nmodel_readers = [\"operator *\"]\n[share]\nindex = {index}\nof = {of}\n\
             [data.digits]\nkind = \"digits\"\ntrain = 800\ntest = 160\nseed = 1\n{more}",
            text(&self.path("run.toml")),
            self.addresses[index],
            self.addresses[0],
            self.addresses[1],
            text(&to),
            text(&self.path(name)),
        );
        std::fs::write(self.path(&format!("peer-{index}.toml")), config).unwrap();
    }

    pub(crate) fn launch(&mut self, index: usize) {
        let inside = self.inside.as_ref().map(|(peers, _)| peers[index].as_str());
        let mut command = daemon(starling_in(inside, &[]), "peer", &self.path(&format!("peer-{index}")));
        self.children[index] = Some(command.spawn().unwrap());
    }

    /// Kills a peer with SIGKILL.
    pub(crate) fn kill(&mut self, index: usize) {
        let mut child = self.children[index].take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub(crate) fn run_json(&self, args: &[&str], index: usize) -> Option<Value> {
        let identity = self.path("ca/operator.pem");
        let inside = self.inside.as_ref().map(|(_, status_client)| status_client.as_str());
        let mut command = starling_in(inside, &[&["peer"], args].concat());
        command.args(["--peer", &self.addresses[index], "--identity", text(&identity), "--json"]);
        let output = command.output().unwrap();
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    pub(crate) fn status(&self, index: usize) -> Option<Value> {
        self.run_json(&["status"], index)
    }

    /// Waits until a peer's status satisfies `of`.
    pub(crate) fn wait(&self, index: usize, what: &str, of: impl Fn(&Value) -> bool) -> Value {
        let started = Instant::now();
        loop {
            let status = self.status(index);
            if let Some(status) = status.as_ref().filter(|status| of(status)) {
                return status.clone();
            }
            if started.elapsed() > LIMIT {
                let log = std::fs::read_to_string(self.path(&format!("peer-{index}.log"))).unwrap();
                panic!("peer-{index}: {what}: {status:?}\n{log}");
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    pub(crate) fn model(&self, index: usize) -> Vec<f32> {
        let to = self.path(&format!("z-{index}.safetensors"));
        self.run_json(&["export", "--to", text(&to), "--force"], index).unwrap();
        let bytes = std::fs::read(to).unwrap();
        let tensors = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let mut all: Vec<_> = tensors.tensors();
        all.sort_by(|a, b| a.0.cmp(&b.0));
        let values = all.iter().flat_map(|(_, view)| view.data().as_chunks::<4>().0.to_vec());
        values.map(f32::from_le_bytes).collect()
    }
}

pub(crate) fn live(status: &Value) -> usize {
    status["members"].as_array().unwrap().iter().filter(|member| member["live"] == true).count()
}

/// Returns the largest distance of a model from the mean model, and the norm of that mean.
pub(crate) fn spread_and_norm(models: &[Vec<f32>]) -> (f64, f64) {
    let mean = |k: usize| models.iter().map(|model| f64::from(model[k])).sum::<f64>() / models.len() as f64;
    let mean: Vec<f64> = (0..models[0].len()).map(mean).collect();
    let norm = mean.iter().map(|x| x * x).sum::<f64>().sqrt();
    let off = |model: &Vec<f32>| {
        model.iter().zip(&mean).map(|(x, m)| (f64::from(*x) - m).powi(2)).sum::<f64>().sqrt()
    };
    (models.iter().map(off).fold(0.0, f64::max), norm)
}
