//! A blocking provider client for interactive commands, such as evaluating a prompt or running a simulation.
//!
//! There is no round deadline, so it retries by itself. It caches responses, so a repeated input is billed
//! once.

use super::ModelProviderClient;
use crate::{Config, WorkerError, client_state::lock};
use engine::{QueryError, ScoreProvider, ScoreQuery};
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
const DEFAULT_CACHE_SIZE: usize = 100_000;

/// Digest of an input, with its shape.
type InputDigest = [u8; 32];

/// Error in opening a provider for interactive use.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InteractiveProviderError {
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
    Budget(QueryError),
}

/// A provider client that blocks until it has a response or a permanent error.
#[derive(Debug)]
pub struct InteractiveProvider {
    client: ModelProviderClient,
    /// Callback that shows the user messages about delays and model changes.
    tell: fn(String),
    /// Cached responses, because several metrics use the same inputs.
    known: Mutex<BTreeMap<InputDigest, Vec<f32>>>,
    /// Maximum number of cached responses.
    most: usize,
    /// Model version of the last response.
    version: Mutex<Option<String>>,
    /// Lock on the worker's state directory, because only one process may update the budget.
    _lock: File,
}

impl InteractiveProvider {
    /// Opens a provider and checks that `inputs` queries fit its budget. Sends nothing yet.
    ///
    /// # Errors
    /// Fails if the provider is not configured, the budget is too small, or a worker is using the state
    /// directory.
    pub fn open(
        config: &Config,
        name: &str,
        inputs: u64,
        tell: fn(String),
    ) -> Result<Self, InteractiveProviderError> {
        let provider =
            config.providers.get(name).ok_or_else(|| InteractiveProviderError::Unknown(name.to_owned()))?;
        let folder = &config.state_dir;
        fs::create_dir_all(folder)
            .map_err(|source| InteractiveProviderError::Folder { folder: folder.clone(), source })?;
        let lock = lock(folder)?;
        let client =
            ModelProviderClient::new(name, provider, config).map_err(InteractiveProviderError::Settings)?;
        client.admit(inputs).map_err(InteractiveProviderError::Budget)?;
        Ok(Self {
            client,
            tell,
            known: Mutex::default(),
            most: DEFAULT_CACHE_SIZE,
            version: Mutex::default(),
            _lock: lock,
        })
    }

    /// Sets the number of responses to cache, which should cover all inputs that are used more than once.
    #[must_use]
    pub fn with_cache_size(self, most: usize) -> Self {
        Self { most, ..self }
    }

    /// Sends a query, retrying until it succeeds or fails permanently.
    fn ask(&self, question: ScoreQuery<'_>) -> Result<Vec<f32>, QueryError> {
        self.client.begin();
        let mut tries = 0;
        loop {
            match self.client.scores(question) {
                Err(QueryError::Wait { after }) => sleep(after),
                Err(QueryError::Later { after, why }) if tries < TRIES => {
                    (self.tell)(format!("{why}; retrying in {:.0} s", after.as_secs_f64().ceil()));
                    tries += 1;
                    sleep(after);
                }
                Err(QueryError::Changed { .. }) if tries < TRIES => {
                    tries += 1;
                    self.client.begin();
                }
                Err(QueryError::Later { why, .. }) => {
                    return Err(QueryError::Refused(format!(
                        "{why}, {tries} times in a row; try again later"
                    )));
                }
                answered => {
                    self.warn_on_version_change();
                    return answered;
                }
            }
        }
    }

    /// Warns the user if the model version has changed.
    fn warn_on_version_change(&self) {
        let Some(now) = self.client.version() else { return };
        let before = self.version.lock().unwrap_or_else(PoisonError::into_inner).replace(now.clone());
        if let Some(before) = before.filter(|before| *before != now) {
            (self.tell)(format!(
                "the provider's model has changed from version `{before}` to `{now}`: measurements before \
                 and after the change come from different models"
            ));
        }
    }
}

impl ScoreProvider for InteractiveProvider {
    fn serve(&self, run: &RunSpec) -> Result<(), QueryError> {
        self.client.serve(run)
    }

    fn admit(&self, queries: u64) -> Result<(), QueryError> {
        self.client.admit(queries)
    }

    fn scores(&self, question: ScoreQuery<'_>) -> Result<Vec<f32>, QueryError> {
        let inputs = || question.inputs.chunks_exact(question.shape.iter().product::<usize>().max(1));
        let keys: Vec<InputDigest> = inputs().map(|input| key(input, question)).collect();
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let new: BTreeMap<InputDigest, &[f32]> =
            keys.iter().copied().zip(inputs()).filter(|(key, _)| !known.contains_key(key)).collect();
        if !new.is_empty() {
            let inputs: Vec<f32> = new.values().copied().flatten().copied().collect();
            let scores = self.ask(ScoreQuery { inputs: &inputs, ..question })?;
            if known.len() + new.len() > self.most {
                // Evict old entries, because training a prompt keeps producing new inputs.
                known.retain(|key, _| keys.contains(key));
            }
            known.extend(new.into_keys().zip(scores.chunks_exact(question.classes).map(<[f32]>::to_vec)));
        }
        Ok(keys.iter().flat_map(|key| &known[key]).copied().collect())
    }
}

fn key(input: &[f32], question: ScoreQuery<'_>) -> InputDigest {
    let mut hasher = blake3::Hasher::new();
    for side in question.shape.into_iter().chain([question.classes]) {
        hasher.update(&(side as u64).to_le_bytes());
    }
    *hasher.update(bytemuck::cast_slice(input)).finalize().as_bytes()
}
