//! Client for a model provider. It splits queries into requests, enforces the rate limit and the budget, and
//! retries transient failures.
//!
//! A request's id is a digest of its content. A retry has the same id, even after a worker restart, so a
//! provider can bill it once. The local budget counts every attempt that the provider did not turn away.
//!
//! A response may take a minute, and the round may end sooner. Each call therefore waits only briefly.
//! Calling again continues to wait for the same request.

use super::{
    budget::QueryBudget,
    transport::{ProviderRequest, ProviderResponse, ProviderTransport, RequestFailure},
};
use crate::{Config, config::provider::ProviderConfig};
use engine::{QueryError, ScoreProvider, ScoreQuery};
use platform::sync::lock;
use spec::RunSpec;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::{
    runtime::{Builder, Runtime},
    task::JoinHandle,
    time::timeout,
};

/// Maximum delay between retries if the provider does not specify one.
const LONGEST_PAUSE: Duration = Duration::from_mins(1);
/// Time that one call waits for a response, which bounds how late a cancellation is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// A worker's client for one provider.
#[derive(Debug)]
pub(crate) struct ModelProviderClient {
    name: String,
    worker: String,
    state_dir: PathBuf,
    config: ProviderConfig,
    state: Mutex<ProviderClientState>,
}

#[derive(Debug)]
struct ProviderClientState {
    exchange: Arc<ProviderTransport>,
    runtime: Option<Runtime>,
    /// The request that is in flight.
    sent: Option<InFlightRequest>,
    /// Whether the current run is private.
    is_private: bool,
    /// Loaded on the first query, when the worker holds the lock on its state directory.
    budget: Option<QueryBudget>,
    comparison: VersionedResponses,
    /// Digest of the current run.
    run: [u8; 32],
    /// Runs for which the repeatability check has been done.
    tried: BTreeSet<[u8; 32]>,
    /// Whether the current query deliberately repeats an earlier one.
    is_repeating: bool,
    /// Number of consecutive failed attempts.
    failures: u32,
    /// Earliest time for the next request under the rate limit.
    free: Instant,
}

/// A request that is in flight.
#[derive(Debug)]
struct InFlightRequest {
    id: String,
    answer: JoinHandle<Result<ProviderResponse, RequestFailure>>,
}

/// Responses since [`ScoreProvider::begin`], which all come from one model version.
#[derive(Debug, Default)]
struct VersionedResponses {
    answers: BTreeMap<String, Vec<f32>>,
    version: Option<String>,
    /// Whether a response came from a different model version.
    is_torn: bool,
    /// Number of earlier attempts at this comparison that a version change interrupted.
    before: u32,
}

impl ModelProviderClient {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// Fails if the API key is missing, or the address or certificates cannot be used.
    pub(crate) fn new(name: &str, provider: &ProviderConfig, config: &Config) -> Result<Self, String> {
        let read = |variable: &String| {
            std::env::var(variable)
                .map_err(|_| format!("the environment has no `{variable}`, named by `key_env`"))
        };
        let key = provider.key_env.as_ref().map(read).transpose()?;
        Ok(Self {
            name: name.to_owned(),
            worker: config.name.to_string(),
            state_dir: config.state_dir.clone(),
            config: provider.clone(),
            state: Mutex::new(ProviderClientState {
                exchange: Arc::new(ProviderTransport::new(name, provider, key.as_deref())?),
                runtime: None,
                sent: None,
                is_private: false,
                budget: None,
                comparison: VersionedResponses::default(),
                run: [0; 32],
                tried: BTreeSet::new(),
                is_repeating: false,
                failures: 0,
                free: Instant::now(),
            }),
        })
    }

    /// Returns the model version that has responded since [`ScoreProvider::begin`], if the provider reported one.
    pub(super) fn version(&self) -> Option<String> {
        self.with(|state| state.comparison.version.clone())
    }

    fn with<T>(&self, work: impl FnOnce(&mut ProviderClientState) -> T) -> T {
        work(&mut lock(&self.state))
    }

    /// Returns the scores for inputs that fit in one request.
    fn request(
        &self,
        state: &mut ProviderClientState,
        question: ScoreQuery<'_>,
    ) -> Result<Vec<f32>, QueryError> {
        let ScoreQuery { inputs, shape: [channels, height, width], classes } = question;
        let size = inputs.len() / (channels * height * width).max(1);
        let id = self.id(state, question);
        if let Some(known) = state.comparison.answers.get(&id) {
            return Ok(known.clone());
        }
        if state.sent.as_ref().is_none_or(|sent| sent.id != id) {
            state.give_up();
            let shape = [size, channels, height, width];
            let ask = ProviderRequest { request_id: id.clone(), shape, inputs: inputs.to_vec(), classes };
            self.send(state, ask)?;
        }
        let reply = match state.receive() {
            None => return Err(QueryError::Wait { after: Duration::ZERO }),
            Some(Ok(reply)) => reply,
            Some(Err(RequestFailure::Free { why, after })) => {
                state.refund(self, size as u64)?;
                return Err(state.schedule_retry(after, why));
            }
            Some(Err(RequestFailure::Counted { why, after })) => return Err(state.schedule_retry(after, why)),
            Some(Err(RequestFailure::Refused(why))) => return Err(QueryError::Refused(why)),
        };
        let is_whole = reply.scores.len() == size
            && reply
                .scores
                .iter()
                .all(|row| row.len() == classes && row.iter().all(|score| score.is_finite()));
        if !is_whole {
            let text = format!(
                "{}: the response has {} rows of {} scores, expected {size} of {classes} finite numbers",
                self.name,
                reply.scores.len(),
                reply.scores.first().map_or(0, Vec::len)
            );
            return Err(QueryError::Refused(text));
        }
        state.failures = 0;
        let scores = reply.scores.concat();
        state.comparison.take(id, reply.version, &scores)?;
        if state.is_repeating {
            state.tried.insert(state.run);
        }
        Ok(scores)
    }

    /// Sends a request if the rate limit and the budget allow it.
    fn send(&self, state: &mut ProviderClientState, ask: ProviderRequest) -> Result<(), QueryError> {
        let wait = state.free.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            return Err(QueryError::Wait { after: wait });
        }
        if state.runtime.is_none() {
            let made = Builder::new_current_thread().enable_all().build();
            let made = made.map_err(|error| state.schedule_retry(None, format!("{}: {error}", self.name)))?;
            state.runtime = Some(made);
        }
        let size = ask.shape[0];
        let is_private = state.is_private;
        state.budget(self)?.take(size as u64, is_private).map_err(QueryError::Refused)?;
        if let Some(rate) = self.config.per_minute {
            state.free = Instant::now() + Duration::from_secs_f64(size as f64 * 60.0 / f64::from(rate));
        }
        let exchange = Arc::clone(&state.exchange);
        let id = ask.request_id.clone();
        let asked = async move { exchange.ask(ask).await };
        state.sent =
            state.runtime.as_ref().map(|runtime| InFlightRequest { id, answer: runtime.spawn(asked) });
        Ok(())
    }

    fn id(&self, state: &ProviderClientState, question: ScoreQuery<'_>) -> String {
        let ScoreQuery { inputs, shape: [channels, height, width], classes } = question;
        let mut hasher = blake3::Hasher::new_derive_key("starling 2026 request to a provider");
        hasher.update(self.worker.as_bytes()).update(&state.comparison.before.to_le_bytes());
        if state.is_repeating {
            hasher.update(b"once more");
        }
        for number in [channels, height, width, classes] {
            hasher.update(&(number as u64).to_le_bytes());
        }
        hasher.update(bytemuck::cast_slice(inputs));
        hasher.finalize().to_hex()[..32].to_owned()
    }
}

impl ProviderClientState {
    fn budget(&mut self, client: &ModelProviderClient) -> Result<&mut QueryBudget, QueryError> {
        if self.budget.is_none() {
            let budget = QueryBudget::open(&client.state_dir, &client.name, client.config.queries);
            self.budget = Some(budget.map_err(QueryError::Refused)?);
        }
        self.budget.as_mut().ok_or_else(|| QueryError::Refused("no budget".into()))
    }

    /// Refunds a request that was never sent or was turned away.
    fn refund(&mut self, client: &ModelProviderClient, queries: u64) -> Result<(), QueryError> {
        let is_private = self.is_private;
        self.budget(client)?.refund(queries, is_private);
        Ok(())
    }

    /// Waits briefly for the response. Returns `None` if it is still pending.
    fn receive(&mut self) -> Option<Result<ProviderResponse, RequestFailure>> {
        let runtime = self.runtime.as_ref()?;
        let sent = self.sent.as_mut()?;
        let answer = runtime.block_on(async { timeout(POLL_TIMEOUT, &mut sent.answer).await }).ok()?;
        self.sent = None;
        Some(answer.unwrap_or_else(|error| Err(RequestFailure::counted(error.to_string()))))
    }

    /// Abandons the request in flight and closes its connection.
    fn give_up(&mut self) {
        if self.sent.take().is_some()
            && let Some(runtime) = self.runtime.take()
        {
            // Shut down in the background, because blocking on a runtime is not allowed inside another one.
            runtime.shutdown_background();
        }
    }

    /// Schedules a retry after the provider's delay, or otherwise with exponential backoff (1, 2, 4 …
    /// seconds). Jitter shortens the backoff by up to half, so that workers do not retry together.
    fn schedule_retry(&mut self, after: Option<Duration>, why: String) -> QueryError {
        let pause = Duration::from_secs(1 << self.failures.min(6)).min(LONGEST_PAUSE);
        self.failures += 1;
        let chance = f64::from(u32::from_le_bytes(identity::random())) / f64::from(u32::MAX);
        QueryError::Later { after: after.unwrap_or_else(|| pause.mul_f64(1.0 - chance / 2.0)), why }
    }
}

impl VersionedResponses {
    /// Stores a response, or fails if its model version differs from the earlier ones.
    fn take(&mut self, id: String, version: Option<String>, scores: &[f32]) -> Result<(), QueryError> {
        if let (Some(before), Some(now)) = (&self.version, &version)
            && before != now
        {
            self.is_torn = true;
            return Err(QueryError::Changed { before: before.clone(), now: now.clone() });
        }
        self.version = self.version.take().or(version);
        self.answers.insert(id, scores.to_vec());
        Ok(())
    }
}

impl Drop for ProviderClientState {
    fn drop(&mut self) {
        // Shut down in the background, because blocking on a runtime is not allowed inside another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl ScoreProvider for ModelProviderClient {
    fn serve(&self, run: &RunSpec) -> Result<(), QueryError> {
        let name = &self.name;
        let data = &run.data.name;
        if !self.config.data.contains(data) {
            return Err(QueryError::Refused(format!(
                "examples of `{data}` may not go to the provider `{name}`; the worker's owner can allow it with `data` in \
                 [provider.{name}]"
            )));
        }
        self.with(|state| {
            state.is_private = run.pipeline().is_private();
            state.run = *blake3::hash(run.to_json().as_bytes()).as_bytes();
        });
        Ok(())
    }

    fn give_up(&self) {
        self.with(ProviderClientState::give_up);
    }

    fn scores(&self, question: ScoreQuery<'_>) -> Result<Vec<f32>, QueryError> {
        let cut: Option<Vec<f32>> = self
            .config
            .range
            .map(|[least, most]| question.inputs.iter().map(|input| input.clamp(least, most)).collect());
        let inputs = cut.as_deref().unwrap_or(question.inputs);
        let size = question.shape.iter().product::<usize>().max(1);
        self.with(|state| {
            let mut scores = Vec::new();
            for inputs in inputs.chunks(size * self.config.batch) {
                scores.extend(self.request(state, ScoreQuery { inputs, ..question })?);
            }
            Ok(scores)
        })
    }

    fn begin(&self) {
        self.with(|state| {
            let VersionedResponses { is_torn, before, .. } = state.comparison;
            // Change the request ids, or a provider that caches by id would repeat the old version's
            // response.
            let before = if is_torn { before + 1 } else { 0 };
            state.comparison = VersionedResponses { before, ..VersionedResponses::default() };
        });
    }

    fn is_untried(&self) -> bool {
        self.with(|state| !state.tried.contains(&state.run))
    }

    fn repeat(&self, is_repeating: bool) {
        self.with(|state| state.is_repeating = is_repeating);
    }

    fn admit(&self, queries: u64) -> Result<(), QueryError> {
        self.with(|state| match state.budget(self) {
            Ok(budget) => budget.admit(queries).map_err(QueryError::Refused),
            Err(error) => Err(QueryError::Refused(error.to_string())),
        })
    }
}
