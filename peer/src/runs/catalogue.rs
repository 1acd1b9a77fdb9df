//! The runs that a peer knows, each in a folder `STATE_DIR/runs/ID`.
//!
//! The working files of the current run, such as `state` and `metrics.jsonl`, are in the state directory itself. They
//! move into the run's folder when another run starts, and back if it is resumed.

use crate::{
    Config, SEEN, config::requiring_consent, final_model::RunResult, review_config,
    schema_negotiation::AgreedSchema, store::stored_run,
};
use platform::{files, sync::lock};
use proto::{digest::Digest, v1::RunSignature};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use site::{
    WorkerError,
    admission::JobKind,
    budget,
    consent::{self, ConsentVerdict},
    gateway::DisclosureGateway,
    unix_time,
};
use spec::{RunSpec, names::RunId, plan::Target};
use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
    time::SystemTime,
};

const RUNS: &str = "runs";
const RUN_FILE: &str = "run.json";
/// The run file of a configured run. It has its own name, because the owner may propose that run while the peer starts.
const CONFIGURED_FILE: &str = "configured-run.json";
/// The file that names the run to which the working files belong.
const CURRENT: &str = "current-run.json";
/// Marks a run that a release without run ids started. Its ledger entries carry the run's name.
const ADOPTED: &str = "adopted.json";

/// Returns the id of a decentralised run, which is the same at every peer: its name and a prefix of its digest.
///
/// # Panics
/// If the run's name has not been validated.
pub fn run_id(spec: &RunSpec) -> RunId {
    let digest = Digest::hash(spec.to_json().as_bytes()).to_string();
    format!("{}-{}", spec.name, &digest[..12]).parse().expect("a run's name leaves room for a suffix")
}

/// Returns the folder that holds a run's files once the peer has gone on to another run.
pub fn run_folder(state_dir: &Path, run: &RunId) -> PathBuf {
    state_dir.join(RUNS).join(run.as_str())
}

/// Returns whether a state directory holds this run.
pub fn is_stored(state_dir: &Path, spec: &RunSpec) -> bool {
    let digest = Digest::hash(spec.to_json().as_bytes());
    stored_run(state_dir) == Ok(Some(digest.0))
        || [run_id(spec), unnamed_id(digest.0)].iter().any(|id| run_folder(state_dir, id).exists())
}

/// Returns the id for the state of a release without run ids.
fn unnamed_id(digest: [u8; 32]) -> RunId {
    format!("earlier-{:.12}", Digest(digest).to_string()).parse().expect("a valid id")
}

/// Proposes a run to the other members, and approves it at this site. The peer passes it on when it is running.
///
/// # Errors
/// Fails if this site's own policy or budget refuses the run, if it has finished already, or if it cannot be stored.
pub fn propose(
    settings: &Config,
    spec: &RunSpec,
    signature: Option<RunSignature>,
) -> Result<RunId, WorkerError> {
    super::check_run(spec)?;
    let (config, id) = (review_config(settings), run_id(spec));
    let folder = run_folder(&config.state_dir, &id);
    let review_error = |error: consent::ReviewError| unusable(&config.state_dir, error);
    consent::list(&config).map_err(review_error)?;
    if folder.join(RunResult::FILE).exists() {
        return Err(WorkerError::Run(format!(
            "run {id} has finished; to repeat it, change its `name` or `seed`"
        )));
    }
    if let Some(refusal) = budget_refusal(settings, &config, &id, spec) {
        return Err(WorkerError::Run(refusal));
    }
    if let ConsentVerdict::Refused(reason) = consent::offer_to_peer(&config, &id, spec, signature.clone()) {
        return Err(WorkerError::Run(reason.text));
    }
    for review in consent::list(&config).map_err(review_error)?.iter().filter(|review| review.run == id) {
        consent::approve(&config, &review.id).map_err(review_error)?;
    }
    let file = RunFile {
        spec: spec.to_json(),
        signature,
        proposer: Some(settings.name.to_string()),
        time: unix_time(),
    };
    write_json(&folder.join(RUN_FILE), &file)?;
    // The owner may run this as root, and the peer must be able to write into the folder. Other users cannot and need
    // not change the ownership.
    for path in folder.join(RUN_FILE).ancestors().take(3) {
        let _ = platform::access::give_path_to_owner(path, &config.state_dir);
    }
    Ok(id)
}

/// Returns why the site's remaining privacy budget does not cover a run. Any other problem is reported when it starts.
pub(super) fn budget_refusal(
    settings: &Config,
    site: &site::Config,
    id: &RunId,
    spec: &RunSpec,
) -> Option<String> {
    let state_dir = settings.ledger_dir.as_ref().unwrap_or(&settings.state_dir).clone();
    budget::preview(&site::Config { state_dir, ..site.clone() }, id.as_str(), spec).ok()??.refusal
}

/// Reads the runs in a peer's state directory, without its lock.
pub(super) fn stored_runs(settings: &Config) -> Result<Vec<Arc<KnownRun>>, WorkerError> {
    let has_runs = settings.state_dir.join(RUNS).exists();
    if has_runs { RunCatalogue::new(review_config(settings), None).reload() } else { Ok(Vec::new()) }
}

/// A run file as it is stored and sent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunFile {
    pub(crate) spec: String,
    pub(crate) signature: Option<RunSignature>,
    /// The member that proposed the run, or `None` if it came from a configuration.
    pub(crate) proposer: Option<String>,
    /// Unix time of the proposal.
    pub(crate) time: u64,
}

/// One run and its folder.
pub(crate) struct KnownRun {
    pub(crate) id: RunId,
    pub(crate) spec: Arc<RunSpec>,
    pub(crate) file: RunFile,
    pub(crate) folder: PathBuf,
    /// Whether this is the run in the peer's configuration.
    pub(crate) is_configured: bool,
    /// The site's settings for this run.
    pub(crate) site: Arc<site::Config>,
    pub(crate) gateway: DisclosureGateway,
    /// The final model that is being sent, which concurrent downloads share.
    pub(crate) served: Mutex<Option<(Digest, Weak<Vec<f32>>)>>,
    /// The path of the run file, and the time of its last change.
    version: (PathBuf, SystemTime),
}

impl KnownRun {
    /// Returns the digest that identifies the run in gossip messages.
    pub(crate) fn digest(&self) -> [u8; 32] {
        *blake3::hash(self.spec.to_json().as_bytes()).as_bytes()
    }

    pub(crate) fn nodes(&self) -> usize {
        self.spec.topology.as_ref().map_or(1, |topology| topology.nodes)
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.folder.join(RunResult::FILE).exists()
    }

    /// Returns the time at which the result was written.
    pub(super) fn finished_at(&self) -> Option<SystemTime> {
        fs::metadata(self.folder.join(RunResult::FILE)).and_then(|metadata| metadata.modified()).ok()
    }

    /// Returns the kind of job under which the site takes part.
    pub(crate) fn job_kind(&self) -> JobKind {
        if self.spec.pipeline().is_evaluation() { JobKind::Evaluation } else { JobKind::Training }
    }

    /// Returns the run file of a run that has started, with its negotiated schema if it has one.
    pub(crate) fn completed_spec(&self) -> Result<Arc<RunSpec>, WorkerError> {
        let schema: Option<AgreedSchema> = self.read(AgreedSchema::FILE)?.flatten();
        schema.map_or_else(|| Ok(Arc::clone(&self.spec)), |schema| schema.complete(&self.spec).map(Arc::new))
    }

    /// Returns the id under which the run is charged to the privacy ledger.
    pub(crate) fn ledger_id(&self) -> RunId {
        self.spec
            .name
            .parse()
            .ok()
            .filter(|_| self.folder.join(ADOPTED).exists())
            .unwrap_or_else(|| self.id.clone())
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, WorkerError> {
        read_json(&self.folder.join(name))
    }

    /// Replaces a file in the run's folder, atomically and durably.
    pub(crate) fn write(&self, name: &str, value: &impl Serialize) -> Result<(), WorkerError> {
        write_json(&self.folder.join(name), value)
    }
}

/// The runs in a state directory, whose lock the caller holds.
pub(crate) struct RunCatalogue {
    site: Arc<site::Config>,
    gateway: DisclosureGateway,
    configured: Option<(RunId, Arc<RunSpec>)>,
    known: Mutex<BTreeMap<RunId, Arc<KnownRun>>>,
}

impl RunCatalogue {
    fn new(site: site::Config, configured: Option<RunSpec>) -> Self {
        let (gateway, configured) = (
            DisclosureGateway::new(&site, Target::Peer),
            configured.map(|spec| (run_id(&spec), Arc::new(spec))),
        );
        Self { site: Arc::new(site), gateway, configured, known: Mutex::default() }
    }

    pub(crate) fn configured(&self) -> &RunSpec {
        &self.configured.as_ref().expect("a running peer has a configured run").1
    }

    /// Returns the run that has produced this site's latest final model.
    pub(crate) fn last_trained(&self) -> Result<Option<Arc<KnownRun>>, WorkerError> {
        let trained = self.reload()?.into_iter().filter(|run| {
            matches!(run.read::<RunResult>(RunResult::FILE), Ok(Some(result)) if result.has_trained(&run.spec))
        });
        Ok(trained.max_by_key(|run| run.finished_at()))
    }

    /// Opens the catalogue and adds the configured run to it.
    pub(crate) fn open(site: site::Config, spec: RunSpec) -> Result<Self, WorkerError> {
        let folder = run_folder(&site.state_dir, &run_id(&spec));
        if ![RUN_FILE, CONFIGURED_FILE].iter().any(|name| folder.join(name).exists()) {
            let file = RunFile { spec: spec.to_json(), signature: None, proposer: None, time: unix_time() };
            write_json(&folder.join(CONFIGURED_FILE), &file)?;
        }
        let catalogue = Self::new(site, Some(spec));
        for run in catalogue.reload()?.iter().filter(|run| !run.is_configured && run.file.proposer.is_none())
        {
            consent::withdraw_offer(&run.site, &run.id);
        }
        Ok(catalogue)
    }

    pub(crate) fn add(&self, id: &RunId, file: &RunFile) -> Result<(), WorkerError> {
        write_json(&run_folder(&self.site.state_dir, id).join(RUN_FILE), file)
    }

    pub(crate) fn get(&self, id: &RunId) -> Option<Arc<KnownRun>> {
        lock(&self.known).get(id).cloned()
    }

    /// Reads new and changed run files. Returns all runs, oldest first.
    pub(crate) fn reload(&self) -> Result<Vec<Arc<KnownRun>>, WorkerError> {
        let parent = self.site.state_dir.join(RUNS);
        for entry in fs::read_dir(&parent).map_err(|error| unusable(&parent, error))?.flatten() {
            let folder = entry.path();
            let path = Some(folder.join(RUN_FILE))
                .filter(|path| path.exists())
                .unwrap_or_else(|| folder.join(CONFIGURED_FILE));
            let Some(id) = entry.file_name().to_str().and_then(|name| name.parse::<RunId>().ok()) else {
                continue;
            };
            let Ok(modified) = fs::metadata(&path).and_then(|metadata| metadata.modified()) else { continue };
            let version = (path.clone(), modified);
            if self.get(&id).is_some_and(|run| run.version == version) {
                continue;
            }
            let Some(file) = read_json::<RunFile>(&path)? else { continue };
            let configured = self.configured.as_ref().filter(|(configured, _)| *configured == id);
            let is_configured = configured.is_some();
            let spec = if let Some((_, spec)) = configured {
                Arc::clone(spec)
            } else {
                Arc::new(RunSpec::from_json(&file.spec).map_err(|error| unusable(&path, error))?)
            };
            let is_owners = is_configured || file.proposer.is_none();
            let site = if is_owners {
                Arc::clone(&self.site)
            } else {
                Arc::new(requiring_consent((*self.site).clone()))
            };
            let gateway = self.gateway.with_config(Arc::clone(&site));
            let run = KnownRun {
                id: id.clone(),
                spec,
                file,
                folder,
                is_configured,
                site,
                gateway,
                served: Mutex::default(),
                version,
            };
            lock(&self.known).insert(id, Arc::new(run));
        }
        let mut runs: Vec<_> = lock(&self.known).values().cloned().collect();
        runs.sort_by_key(|run| run.file.time);
        Ok(runs)
    }

    /// Returns the run whose mixing state is in the state directory.
    pub(crate) fn started(&self) -> Result<Option<RunId>, WorkerError> {
        let dir = &self.site.state_dir;
        Ok(read_json(&dir.join(CURRENT))?.filter(|_| dir.join("state").exists()))
    }

    /// Makes the working files those of `run`. After a crash, any later call completes or undoes the change.
    pub(crate) fn activate(&self, run: &KnownRun) -> Result<(), WorkerError> {
        let dir = &self.site.state_dir;
        let mut current: Option<RunId> = read_json(&dir.join(CURRENT))?;
        if current.is_none() {
            current = stored_run(dir).map_err(|problem| unusable(dir, problem))?.map(unnamed_id);
            current.iter().try_for_each(|id| write_json(&dir.join(CURRENT), id))?;
        }
        let unnamed = unnamed_id(run.digest());
        if current.as_ref() == Some(&unnamed) || run_folder(dir, &unnamed).exists() {
            run.write(ADOPTED, &true)?;
        }
        if let Some(other) = current.filter(|id| ![&run.id, &unnamed].contains(&id)) {
            let folder = run_folder(dir, &other);
            if dir.join("state").exists() && !folder.join(RunResult::FILE).exists() {
                tracing::warn!(run = %other, folder = %folder.display(), "setting aside a run that has no final model; it resumes with its own run file");
            }
            move_working_files(dir, &folder).map_err(|error| unusable(&folder, error))?;
        }
        write_json(&dir.join(CURRENT), &run.id)?;
        let mut sources =
            [run_folder(dir, &unnamed), run.folder.clone()].into_iter().filter(|folder| folder.exists());
        sources
            .try_for_each(|folder| move_working_files(&folder, dir).map_err(|error| unusable(&folder, error)))
    }
}

fn move_working_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_vector = name.strip_prefix("vector-").is_some_and(|number| number.parse::<u32>().is_ok());
        if is_vector || ["state", "metrics.jsonl", "metrics.pending", SEEN].contains(&name.as_str()) {
            platform::fs::rename(entry.path(), to.join(name))?;
        }
    }
    files::sync_folder(to).and_then(|()| files::sync_folder(from))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, WorkerError> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => serde_json::from_slice(&bytes.map_err(|error| unusable(path, error))?)
            .map(Some)
            .map_err(|error| unusable(path, format!("it is damaged ({error}); restore it from a backup"))),
    }
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), WorkerError> {
    let write = || {
        if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
            fs::create_dir_all(folder)?;
            folder.ancestors().skip(1).take(2).try_for_each(files::sync_folder)?;
        }
        files::replace_file(path, files::SECRET, |out| Ok(serde_json::to_writer(out, value)?))
    };
    write().map_err(|error| unusable(path, error))
}

pub(crate) fn unusable(path: &Path, problem: impl std::fmt::Display) -> WorkerError {
    WorkerError::StateDir { path: path.to_owned(), problem: problem.to_string() }
}
