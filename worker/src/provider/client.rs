//! Client for a model provider. It splits queries into requests, enforces the rate limit and the budget, and
//! retries transient failures.
//!
//! A request's id is a digest of its content. A retry has the same id, even after a worker restart, so a
//! provider can bill it once. The local budget counts every attempt that the provider did not turn away.
//!
//! A response may take a minute, and the round may end sooner. Each call therefore waits only briefly.
//! Calling again continues to wait for the same request.

use super::{
    ProviderConfig,
    budget::Budget,
    exchange::{Ask, Exchange, Lost, Reply},
};
use crate::Config;
use engine::{Answers, Question, Unanswered};
use spec::RunSpec;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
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
const MOMENT: Duration = Duration::from_millis(250);

/// A worker's client for one provider.
#[derive(Debug)]
pub(crate) struct Client {
    name: String,
    worker: String,
    state_dir: PathBuf,
    config: ProviderConfig,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    exchange: Arc<Exchange>,
    runtime: Option<Runtime>,
    /// The request that is in flight.
    sent: Option<Sent>,
    /// Whether the current run is private.
    is_private: bool,
    /// Loaded on the first query, when the worker holds the lock on its state directory.
    budget: Option<Budget>,
    comparison: Comparison,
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
struct Sent {
    id: String,
    answer: JoinHandle<Result<Reply, Lost>>,
}

/// Responses since [`Answers::begin`], which all come from one model version.
#[derive(Debug, Default)]
struct Comparison {
    answers: BTreeMap<String, Vec<f32>>,
    version: Option<String>,
    /// Whether a response came from a different model version.
    is_torn: bool,
    /// Number of earlier attempts at this comparison that a version change interrupted.
    before: u32,
}

impl Client {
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
            state: Mutex::new(State {
                exchange: Arc::new(Exchange::new(name, provider, key.as_deref())?),
                runtime: None,
                sent: None,
                is_private: false,
                budget: None,
                comparison: Comparison::default(),
                run: [0; 32],
                tried: BTreeSet::new(),
                is_repeating: false,
                failures: 0,
                free: Instant::now(),
            }),
        })
    }

    /// Returns the model version that has responded since [`Answers::begin`], if the provider reported one.
    pub(super) fn version(&self) -> Option<String> {
        self.with(|state| state.comparison.version.clone())
    }

    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the scores for inputs that fit in one request.
    fn request(&self, state: &mut State, question: Question<'_>) -> Result<Vec<f32>, Unanswered> {
        let Question { inputs, shape: [channels, height, width], classes } = question;
        let size = inputs.len() / (channels * height * width).max(1);
        let id = self.id(state, question);
        if let Some(known) = state.comparison.answers.get(&id) {
            return Ok(known.clone());
        }
        if state.sent.as_ref().is_none_or(|sent| sent.id != id) {
            state.give_up();
            let shape = [size, channels, height, width];
            let ask = Ask { request_id: id.clone(), shape, inputs: inputs.to_vec(), classes };
            self.send(state, ask)?;
        }
        let reply = match state.receive() {
            None => return Err(Unanswered::Wait { after: Duration::ZERO }),
            Some(Ok(reply)) => reply,
            Some(Err(Lost::Free { why, after })) => {
                state.give_back(self, size as u64)?;
                return Err(state.later(after, why));
            }
            Some(Err(Lost::Counted { why, after })) => return Err(state.later(after, why)),
            Some(Err(Lost::Refused(why))) => return Err(Unanswered::Refused(why)),
        };
        let is_whole = reply.scores.len() == size
            && reply
                .scores
                .iter()
                .all(|row| row.len() == classes && row.iter().all(|score| score.is_finite()));
        if !is_whole {
            let text = format!(
                "{}: the answer has {} rows of {} scores, expected {size} of {classes} finite numbers",
                self.name,
                reply.scores.len(),
                reply.scores.first().map_or(0, Vec::len)
            );
            return Err(Unanswered::Refused(text));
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
    fn send(&self, state: &mut State, ask: Ask) -> Result<(), Unanswered> {
        let wait = state.free.saturating_duration_since(Instant::now());
        if !wait.is_zero() {
            return Err(Unanswered::Wait { after: wait });
        }
        if state.runtime.is_none() {
            let made = Builder::new_current_thread().enable_all().build();
            let made = made.map_err(|error| state.later(None, format!("{}: {error}", self.name)))?;
            state.runtime = Some(made);
        }
        let size = ask.shape[0];
        let is_private = state.is_private;
        state.budget(self)?.take(size as u64, is_private).map_err(Unanswered::Refused)?;
        if let Some(rate) = self.config.per_minute {
            state.free = Instant::now() + Duration::from_secs_f64(size as f64 * 60.0 / f64::from(rate));
        }
        let exchange = Arc::clone(&state.exchange);
        let id = ask.request_id.clone();
        let asked = async move { exchange.ask(ask).await };
        state.sent = state.runtime.as_ref().map(|runtime| Sent { id, answer: runtime.spawn(asked) });
        Ok(())
    }

    fn id(&self, state: &State, question: Question<'_>) -> String {
        let Question { inputs, shape: [channels, height, width], classes } = question;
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

impl State {
    fn budget(&mut self, client: &Client) -> Result<&mut Budget, Unanswered> {
        if self.budget.is_none() {
            let budget = Budget::open(&client.state_dir, &client.name, client.config.queries);
            self.budget = Some(budget.map_err(Unanswered::Refused)?);
        }
        self.budget.as_mut().ok_or_else(|| Unanswered::Refused("no budget".into()))
    }

    /// Refunds a request that was never sent or was turned away.
    fn give_back(&mut self, client: &Client, queries: u64) -> Result<(), Unanswered> {
        let is_private = self.is_private;
        self.budget(client)?.give_back(queries, is_private);
        Ok(())
    }

    /// Waits briefly for the response. Returns `None` if it is still pending.
    fn receive(&mut self) -> Option<Result<Reply, Lost>> {
        let runtime = self.runtime.as_ref()?;
        let sent = self.sent.as_mut()?;
        let answer = runtime.block_on(async { timeout(MOMENT, &mut sent.answer).await }).ok()?;
        self.sent = None;
        Some(answer.unwrap_or_else(|error| Err(Lost::counted(error.to_string()))))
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
    fn later(&mut self, after: Option<Duration>, why: String) -> Unanswered {
        let pause = Duration::from_secs(1 << self.failures.min(6)).min(LONGEST_PAUSE);
        self.failures += 1;
        let chance = f64::from(u32::from_le_bytes(identity::random())) / f64::from(u32::MAX);
        Unanswered::Later { after: after.unwrap_or_else(|| pause.mul_f64(1.0 - chance / 2.0)), why }
    }
}

impl Comparison {
    /// Stores a response, or fails if its model version differs from the earlier ones.
    fn take(&mut self, id: String, version: Option<String>, scores: &[f32]) -> Result<(), Unanswered> {
        if let (Some(before), Some(now)) = (&self.version, &version)
            && before != now
        {
            self.is_torn = true;
            return Err(Unanswered::Changed { before: before.clone(), now: now.clone() });
        }
        self.version = self.version.take().or(version);
        self.answers.insert(id, scores.to_vec());
        Ok(())
    }
}

impl Drop for State {
    fn drop(&mut self) {
        // Shut down in the background, because blocking on a runtime is not allowed inside another one.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Answers for Client {
    fn serve(&self, run: &RunSpec) -> Result<(), Unanswered> {
        let name = &self.name;
        let data = &run.data.name;
        if !self.config.data.contains(data) {
            return Err(Unanswered::Refused(format!(
                "examples of `{data}` may not go to the provider `{name}`; the worker's owner can allow it with `data` in \
                 [provider.{name}]"
            )));
        }
        self.with(|state| {
            state.is_private = run.privacy.is_some();
            state.run = *blake3::hash(run.to_json().as_bytes()).as_bytes();
        });
        Ok(())
    }

    fn give_up(&self) {
        self.with(State::give_up);
    }

    fn scores(&self, question: Question<'_>) -> Result<Vec<f32>, Unanswered> {
        let cut: Option<Vec<f32>> = self
            .config
            .range
            .map(|[least, most]| question.inputs.iter().map(|input| input.clamp(least, most)).collect());
        let inputs = cut.as_deref().unwrap_or(question.inputs);
        let size = question.shape.iter().product::<usize>().max(1);
        self.with(|state| {
            let mut scores = Vec::new();
            for inputs in inputs.chunks(size * self.config.batch) {
                scores.extend(self.request(state, Question { inputs, ..question })?);
            }
            Ok(scores)
        })
    }

    fn begin(&self) {
        self.with(|state| {
            let Comparison { is_torn, before, .. } = state.comparison;
            // Change the request ids, or a provider that caches by id would repeat the old version's
            // response.
            let before = if is_torn { before + 1 } else { 0 };
            state.comparison = Comparison { before, ..Comparison::default() };
        });
    }

    fn is_untried(&self) -> bool {
        self.with(|state| !state.tried.contains(&state.run))
    }

    fn repeat(&self, is_repeating: bool) {
        self.with(|state| state.is_repeating = is_repeating);
    }

    fn admit(&self, queries: u64) -> Result<(), Unanswered> {
        self.with(|state| match state.budget(self) {
            Ok(budget) => budget.admit(queries).map_err(Unanswered::Refused),
            Err(error) => Err(Unanswered::Refused(error.to_string())),
        })
    }
}
