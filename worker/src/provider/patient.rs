//! A blocking provider client for interactive commands, such as evaluating a prompt or running a simulation.
//!
//! There is no round deadline, so it retries by itself. It caches responses, so a repeated input is billed
//! once.

use super::Client;
use crate::{Config, WorkerError, client_state::lock};
use engine::{Answers, Question, Unanswered};
use spec::RunSpec;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::{Mutex, PoisonError},
    thread::sleep,
};

/// Number of consecutive retries before the error is shown to the user.
const TRIES: u32 = 8;

/// Default number of cached responses, enough for a typical test set.
const KNOWN: usize = 100_000;

/// Digest of an input, with its shape.
type Key = [u8; 32];

/// Error in opening a provider for interactive use.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PatientError {
    /// The worker's configuration does not know the provider.
    #[error("the worker's configuration has no provider `{0}`; add a section [provider.{0}]")]
    Unknown(String),
    /// The worker's state directory, which stores the query count, cannot be created.
    #[error("{}: {source}", folder.display())]
    Folder {
        /// The state directory.
        folder: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// Another process holds the lock on the state directory.
    #[error(transparent)]
    Locked(#[from] WorkerError),
    /// The provider's key, address or certificates cannot be used.
    #[error("{0}")]
    Settings(String),
    /// The requested number of queries exceeds the budget.
    #[error("{0}")]
    Budget(Unanswered),
}

/// A provider client that blocks until it has a response or a permanent error.
#[derive(Debug)]
pub struct Patient {
    client: Client,
    /// Callback that shows the user messages about delays and model changes.
    tell: fn(String),
    /// Cached responses, because several metrics use the same inputs.
    known: Mutex<BTreeMap<Key, Vec<f32>>>,
    /// Maximum number of cached responses.
    most: usize,
    /// Model version of the last response.
    version: Mutex<Option<String>>,
    /// Lock on the worker's state directory, because only one process may update the budget.
    _lock: File,
}

impl Patient {
    /// Opens a provider and checks that `inputs` queries fit its budget. Sends nothing yet.
    ///
    /// # Errors
    /// Fails if the provider is not configured, the budget is too small, or a worker is using the state
    /// directory.
    pub fn open(config: &Config, name: &str, inputs: u64, tell: fn(String)) -> Result<Self, PatientError> {
        let provider = config.providers.get(name).ok_or_else(|| PatientError::Unknown(name.to_owned()))?;
        let folder = &config.state_dir;
        fs::create_dir_all(folder)
            .map_err(|source| PatientError::Folder { folder: folder.clone(), source })?;
        let lock = lock(folder)?;
        let client = Client::new(name, provider, config).map_err(PatientError::Settings)?;
        client.admit(inputs).map_err(PatientError::Budget)?;
        Ok(Self {
            client,
            tell,
            known: Mutex::default(),
            most: KNOWN,
            version: Mutex::default(),
            _lock: lock,
        })
    }

    /// Sets the number of responses to cache, which should cover all inputs that are used more than once.
    #[must_use]
    pub fn keeping(self, most: usize) -> Self {
        Self { most, ..self }
    }

    /// Sends a query, retrying until it succeeds or fails permanently.
    fn ask(&self, question: Question<'_>) -> Result<Vec<f32>, Unanswered> {
        self.client.begin();
        let mut tries = 0;
        loop {
            match self.client.scores(question) {
                Err(Unanswered::Wait { after }) => sleep(after),
                Err(Unanswered::Later { after, why }) if tries < TRIES => {
                    (self.tell)(format!("{why}; retrying in {:.0} s", after.as_secs_f64().ceil()));
                    tries += 1;
                    sleep(after);
                }
                Err(Unanswered::Changed { .. }) if tries < TRIES => {
                    tries += 1;
                    self.client.begin();
                }
                Err(Unanswered::Later { why, .. }) => {
                    return Err(Unanswered::Refused(format!(
                        "{why}, {tries} times in a row; try again later"
                    )));
                }
                answered => {
                    self.follow_version();
                    return answered;
                }
            }
        }
    }

    /// Warns the user if the model version has changed.
    fn follow_version(&self) {
        let Some(now) = self.client.version() else { return };
        let before = self.version.lock().unwrap_or_else(PoisonError::into_inner).replace(now.clone());
        if let Some(before) = before.filter(|before| *before != now) {
            (self.tell)(format!(
                "the provider's model has changed from version `{before}` to `{now}`: what was measured before and after \
                 is of two models"
            ));
        }
    }
}

impl Answers for Patient {
    fn serve(&self, run: &RunSpec) -> Result<(), Unanswered> {
        self.client.serve(run)
    }

    fn scores(&self, question: Question<'_>) -> Result<Vec<f32>, Unanswered> {
        let inputs = || question.inputs.chunks_exact(question.shape.iter().product::<usize>().max(1));
        let keys: Vec<Key> = inputs().map(|input| key(input, question)).collect();
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let new: BTreeMap<Key, &[f32]> =
            keys.iter().copied().zip(inputs()).filter(|(key, _)| !known.contains_key(key)).collect();
        if !new.is_empty() {
            let inputs: Vec<f32> = new.values().copied().flatten().copied().collect();
            let scores = self.ask(Question { inputs: &inputs, ..question })?;
            if known.len() + new.len() > self.most {
                // Evict old entries, because training a prompt keeps producing new inputs.
                known.retain(|key, _| keys.contains(key));
            }
            known.extend(new.into_keys().zip(scores.chunks_exact(question.classes).map(<[f32]>::to_vec)));
        }
        Ok(keys.iter().flat_map(|key| &known[key]).copied().collect())
    }
}

fn key(input: &[f32], question: Question<'_>) -> Key {
    let mut hasher = blake3::Hasher::new();
    for side in question.shape.into_iter().chain([question.classes]) {
        hasher.update(&(side as u64).to_le_bytes());
    }
    *hasher.update(bytemuck::cast_slice(input)).finalize().as_bytes()
}
