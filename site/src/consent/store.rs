//! Requests and decisions as files: `consent/requests/RUN.json` and `consent/decisions/RUN.json` in the state directory.
//!
//! The worker writes requests and the owner's commands write decisions, each file atomically, so no lock is needed. A
//! decision holds a copy of its request: a coordinator that changes the run cannot change what was approved.

use super::claims::RunClaims;
use platform::{
    access::{give_file_to_owner, give_path_to_owner},
    files,
};
use proto::{digest::Digest, limits::MESSAGE_BYTES, signature::SignedWeights, v1::RunSignature};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::value::RawValue;
use spec::{RunSpec, names::RunId};
use std::{
    collections::BTreeMap,
    fmt::Display,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

/// Maximum number of stored requests: four times a coordinator's default limit on active runs.
pub(super) const REQUESTS_MAX: usize = 256;
/// Maximum total size of the stored requests in bytes.
const REQUESTS_BYTES: u64 = 16 * MESSAGE_BYTES as u64;
/// Hexadecimal digits of a request's id. With fewer, a coordinator could search for two runs with the same id.
const ID_DIGITS: usize = 32;

/// Error in reading or writing a consent file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {source}", path.display())]
pub struct StoreError {
    path: PathBuf,
    source: io::Error,
}

/// A run file with the bytes in which it was stored, so that a request's id cannot change with a release.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "Box<RawValue>", into = "Box<RawValue>")]
pub(super) struct StoredSpec {
    json: Box<RawValue>,
    pub(super) parsed: RunSpec,
}

impl TryFrom<Box<RawValue>> for StoredSpec {
    type Error = serde_json::Error;

    fn try_from(json: Box<RawValue>) -> Result<Self, Self::Error> {
        Ok(Self { parsed: serde_json::from_str(json.get())?, json })
    }
}

impl From<StoredSpec> for Box<RawValue> {
    fn from(spec: StoredSpec) -> Self {
        spec.json
    }
}

impl PartialEq for StoredSpec {
    fn eq(&self, other: &Self) -> bool {
        self.parsed == other.parsed
    }
}

/// A run that a coordinator wants this site to take part in.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ConsentRequest {
    pub(super) run: RunId,
    pub(super) spec: StoredSpec,
    pub(super) signature: Option<RunSignature>,
    /// Whether it came as an offer.
    pub(super) is_offered: bool,
    /// Arrival time in Unix seconds.
    pub(super) received: u64,
}

impl ConsentRequest {
    pub(super) fn new(
        run: &RunId,
        spec: &RunSpec,
        signature: Option<RunSignature>,
        is_offered: bool,
    ) -> Self {
        let received = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let json = RawValue::from_string(spec.to_json()).expect("a run file serialises to JSON");
        Self {
            run: run.clone(),
            spec: StoredSpec { json, parsed: spec.clone() },
            signature,
            is_offered,
            received,
        }
    }

    /// Returns a hash of the run's id and the stored run file. The owner approves this id, and thus exactly what
    /// was shown.
    pub(super) fn id(&self) -> String {
        let mut id = Digest::hash(format!("{}\n{}", self.run, self.spec.json).as_bytes()).to_string();
        id.truncate(ID_DIGITS);
        id
    }
}

/// The owner's latest decision on a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ConsentDecision {
    pub(super) is_approved: bool,
    pub(super) request: ConsentRequest,
    /// Every decision on the run, oldest first. Earlier releases recorded none.
    #[serde(default)]
    pub(super) records: Vec<DecisionRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) claims: Option<RunClaims>,
}

/// Who approved or refused a run, and what they were shown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DecisionRecord {
    /// Whether the run was approved.
    pub is_approved: bool,
    /// The id of the request that was decided on. It is a digest of the run's id and settings, including its code.
    pub digest: String,
    /// Time of the decision, in Unix seconds.
    pub time: u64,
    /// The system account that ran the command or the console.
    pub account: String,
    /// The person for whom the console was started, if one was named.
    pub approver: Option<String>,
    /// Whether the decision was made in the console instead of with a command.
    pub in_console: bool,
    /// The reason for a refusal, which is sent to the coordinator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl DecisionRecord {
    /// Describes who decided and how, as in "Ada Berg (console, account fl)".
    pub fn decider(&self) -> String {
        let (account, way) = (&self.account, if self.in_console { "console" } else { "command line" });
        match &self.approver {
            Some(name) => format!("{name} ({way}, account {account})"),
            None => format!("{account} ({way})"),
        }
    }
}

/// The run that has used a single-use signature, and its latest training round. It is kept in `consent/signatures`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SignatureUse {
    pub(super) run: RunId,
    pub(super) round: u64,
    /// Whether the coordinator has announced that the run finished, was cancelled or was deleted.
    #[serde(default)]
    pub(super) has_ended: bool,
}

/// A file's modification time and inode, which change whenever it is replaced.
pub(super) type FileVersion = (SystemTime, u64);

/// The consent files of one worker.
#[derive(Debug, Clone)]
pub(super) struct ConsentStore {
    state_dir: PathBuf,
    requests: PathBuf,
    decisions: PathBuf,
    claims: PathBuf,
    signatures: PathBuf,
    weight_mismatches: PathBuf,
}

impl ConsentStore {
    pub(super) fn new(state_dir: &Path) -> Self {
        let folder = state_dir.join("consent");
        Self {
            state_dir: state_dir.to_owned(),
            requests: folder.join("requests"),
            decisions: folder.join("decisions"),
            claims: folder.join("claims"),
            signatures: folder.join("signatures"),
            weight_mismatches: folder.join("weight-mismatches"),
        }
    }

    /// Reads a run's stored request. An unreadable file counts as absent, and the next offer or job replaces
    /// it.
    pub(super) fn request(&self, run: &RunId) -> Option<ConsentRequest> {
        read(&file(&self.requests, run)).ok().flatten()
    }

    /// Reads all requests. Unlike [`Self::request`], this fails on an unreadable file.
    pub(super) fn requests(&self) -> Result<Vec<ConsentRequest>, StoreError> {
        read_all(&self.requests)
    }

    pub(super) fn decision(&self, run: &RunId) -> Result<Option<ConsentDecision>, StoreError> {
        read(&file(&self.decisions, run))
    }

    pub(super) fn decisions(&self) -> Result<Vec<ConsentDecision>, StoreError> {
        read_all(&self.decisions)
    }

    /// Returns the version of each decision file, to detect changes without reading the files.
    pub(super) fn decision_versions(&self) -> Result<BTreeMap<RunId, FileVersion>, StoreError> {
        Ok(entries::<RunId>(&self.decisions)?
            .into_iter()
            .map(|(run, metadata)| (run.clone(), version(&file(&self.decisions, run), &metadata)))
            .collect())
    }

    /// Stores a request, and removes the oldest others beyond the limits.
    pub(super) fn save_request(&self, request: &ConsentRequest) -> Result<(), StoreError> {
        self.write(&self.requests, &request.run, request)?;
        let mut stored = entries::<RunId>(&self.requests)?;
        stored.sort_by_key(|(run, metadata)| {
            std::cmp::Reverse((*run == request.run, metadata.modified().ok()))
        });
        let mut bytes = 0;
        for (newer, (run, metadata)) in stored.iter().enumerate() {
            bytes += metadata.len();
            if newer >= REQUESTS_MAX || bytes > REQUESTS_BYTES {
                tracing::warn!(%run, "too many requests are stored, so this run's is dropped");
                self.remove_request(run)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_request(&self, run: &RunId) -> Result<(), StoreError> {
        let path = file(&self.requests, run);
        unless_absent(fs::remove_file(&path), &path).map(drop)
    }

    pub(super) fn claims(&self, run: &RunId) -> Option<RunClaims> {
        read(&file(&self.claims, run)).ok().flatten()
    }

    /// Replaces the claims of an offer, and removes the oldest ones beyond the limit on requests.
    pub(super) fn save_claims(&self, run: &RunId, claims: Option<&RunClaims>) -> Result<(), StoreError> {
        let remove = |run: &RunId| {
            let path = file(&self.claims, run);
            unless_absent(fs::remove_file(&path), &path).map(drop)
        };
        match claims {
            None => return remove(run),
            Some(claims) if self.claims(run).as_ref() == Some(claims) => return Ok(()),
            Some(claims) => self.write(&self.claims, run, claims)?,
        }
        let mut stored = entries::<RunId>(&self.claims)?;
        stored.sort_by_key(|(other, metadata)| std::cmp::Reverse((other == run, metadata.modified().ok())));
        stored.iter().skip(REQUESTS_MAX).try_for_each(|(run, _)| remove(run))
    }

    pub(super) fn save_decision(&self, decision: &ConsentDecision) -> Result<(), StoreError> {
        self.write(&self.decisions, &decision.request.run, decision)
    }

    pub(super) fn signature_use(&self, name: Digest) -> Result<Option<SignatureUse>, StoreError> {
        read(&file(&self.signatures, name))
    }

    pub(super) fn save_signature_use(&self, name: Digest, used: &SignatureUse) -> Result<(), StoreError> {
        self.write(&self.signatures, name, used)
    }

    /// Marks every single-use signature of these runs as ended. An unreadable file already refuses its signature.
    pub(super) fn end_signature_uses(&self, runs: &[String]) -> Result<(), StoreError> {
        for (name, _) in entries::<String>(&self.signatures)? {
            if let Ok(Some(used)) = read::<SignatureUse>(&file(&self.signatures, &name))
                && !used.has_ended
                && runs.iter().any(|run| run == used.run.as_str())
            {
                self.write(&self.signatures, name, &SignatureUse { has_ended: true, ..used })?;
            }
        }
        Ok(())
    }

    /// Returns the signed weights from which a run is known not to have started.
    pub(super) fn weight_mismatches(&self, run: &RunId) -> Result<Vec<SignedWeights>, StoreError> {
        read(&file(&self.weight_mismatches, run)).map(Option::unwrap_or_default)
    }

    pub(super) fn add_weight_mismatch(&self, run: &RunId, signed: SignedWeights) -> Result<(), StoreError> {
        let mut all = self.weight_mismatches(run)?;
        all.push(signed);
        self.write(&self.weight_mismatches, run, &all)
    }

    /// Returns a store whose requests are a peer's runs that need no approval. The owner can still refuse them.
    pub(super) fn unreviewed(state_dir: &Path) -> Self {
        let mut store = Self::new(state_dir);
        store.requests.set_file_name("unreviewed");
        store
    }

    /// Writes a file for the user who owns the state directory, since a site owner may run commands as root.
    fn write(&self, folder: &Path, name: impl Display, value: &impl Serialize) -> Result<(), StoreError> {
        let path = file(folder, name);
        let write = || {
            // A missing state directory must not be created for another user.
            fs::metadata(&self.state_dir)?;
            // Only root may change a file's owner. Any other user is writing to their own state directory, so
            // errors are ignored.
            if !folder.is_dir() {
                fs::create_dir_all(folder)?;
                for new in folder.ancestors().take(2) {
                    let _ = give_path_to_owner(new, &self.state_dir);
                    files::sync_folder(new.parent().unwrap_or(new))?;
                }
            }
            let json = serde_json::to_vec(value)?;
            files::replace_file(&path, files::SECRET, |out| {
                let _ = give_file_to_owner(out.get_ref(), &self.state_dir);
                out.write_all(&json)
            })
        };
        write().map_err(|source| StoreError { path, source })
    }
}

fn file(folder: &Path, name: impl Display) -> PathBuf {
    folder.join(format!("{name}.json"))
}

fn version(path: &Path, metadata: &fs::Metadata) -> FileVersion {
    (metadata.modified().unwrap_or(UNIX_EPOCH), platform::fs::FileVersion::new(path, metadata).id().index())
}

fn unless_absent<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, StoreError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StoreError { path: path.to_owned(), source }),
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StoreError> {
    let damaged = |error: serde_json::Error| {
        let place = format!("line {}, column {}", error.line(), error.column());
        io::Error::other(format!("damaged at {place}; remove the file and decide on the run again"))
    };
    unless_absent(fs::read(path).and_then(|json| serde_json::from_slice(&json).map_err(damaged)), path)
}

fn read_all<T: DeserializeOwned>(folder: &Path) -> Result<Vec<T>, StoreError> {
    entries::<RunId>(folder)?.iter().filter_map(|(run, _)| read(&file(folder, run)).transpose()).collect()
}

/// Lists the runs or signatures that have a file in `folder`. Partially written files have other names and are skipped.
fn entries<Name: FromStr>(folder: &Path) -> Result<Vec<(Name, fs::Metadata)>, StoreError> {
    let listing = fs::read_dir(folder).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entry = |entry: fs::DirEntry| {
        let name = entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()?;
        Some((name, entry.metadata().ok()?))
    };
    Ok(unless_absent(listing, folder)?.into_iter().flatten().filter_map(entry).collect())
}
