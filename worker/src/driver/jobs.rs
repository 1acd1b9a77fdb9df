//! The one task that works: client state, fetching, training, uploading, one job after the other.
//!
//! Trainer and client state live here and are lent to a blocking thread for whatever computes or
//! touches the disk. A job may be cancelled while it waits for the network at once, while it trains at
//! the next step, and never while it writes client state.

mod account;
mod blocking_trainer;
mod describe;
mod first;
mod masked;

use super::{Tagged, report::Reporter, secure::Masking};
use crate::{
    Config,
    client_state::{Pending, States},
    message::{self, Assignment, Evaluation, Opening, Wanted},
    rules::Rules,
    secure::{Secure, admit, admit_evaluation},
    session::{Event, JobId, Work},
    transfer::{Cache, Line, TransferError, Verdict, fetch, upload_bytes},
};
pub(super) use account::Account;
use algorithms::{Algorithm, MODEL, Vector, Vectors};
use blocking_trainer::{BlockingTrainer, Next};
use bytes::Bytes;
pub(super) use describe::{Described, Descriptions};
use proto::{
    chunk::bytes_of,
    digest::Digest,
    names::{RunId, WorkerName},
    spec::{ExternalModel, RunSpec},
    v1::{self, DeclineReason, ElementType, Phase, WorkerMessage, worker_message::Body},
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use training::{EvaluateJob, Judged, Scores, Train};

/// A job to be done.
pub(super) struct Order {
    pub(super) id: JobId,
    pub(super) work: Work,
    pub(super) cancel: CancellationToken,
}

/// Why a job did not come to its end.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The job is void, or the worker stops.
    Cancelled,
    /// The coordinator must know.
    Declined(DeclineReason, String),
}

impl From<TransferError> for Ended {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Stopping(_) => Self::Cancelled,
            other => Self::Declined(DeclineReason::Transfer, other.to_string()),
        }
    }
}

/// Everything that jobs need.
pub(super) struct Jobs {
    worker: WorkerName,
    line: Line,
    cache: Cache,
    trainer: BlockingTrainer,
    descriptions: Descriptions,
    rules: Rules,
    /// Demands of the worker's owner on secure aggregation.
    secure: Option<Secure>,
    masking: Option<Masking>,
    /// Consent of the owner to showing scores under the worker's name.
    tells_scores: bool,
    /// Threads that may compute.
    threads: usize,
    /// The last upload of a run that was found faulty, and why: never sent again.
    faulty: BTreeMap<RunId, (Digest, String)>,
    /// Start of the present job.
    began: Instant,
}

impl Jobs {
    pub(super) fn new(
        config: &Config,
        line: Line,
        trainer: Box<dyn Train>,
        states: States,
        account: Account,
        descriptions: Descriptions,
        masking: Option<Masking>,
    ) -> Self {
        Self {
            worker: config.name.clone(),
            line,
            cache: Cache::default(),
            trainer: BlockingTrainer::new(trainer, states, account),
            descriptions,
            rules: config.rules.clone(),
            secure: config.secure.clone(),
            masking,
            tells_scores: config.tells_scores,
            threads: config.training_threads(),
            faulty: BTreeMap::new(),
            began: Instant::now(),
        }
    }

    /// Works until nobody orders any more.
    pub(super) async fn serve(mut self, mut orders: mpsc::Receiver<Order>, events: mpsc::Sender<Tagged>) {
        while let Some(Order { id, work, cancel }) = orders.recv().await {
            self.began = Instant::now();
            match work {
                Work::Train(assignment) => self.train_or_decline(&assignment, &cancel).await,
                Work::Evaluate(evaluation) => self.evaluate_or_report(&evaluation, &cancel).await,
                Work::Open(opening) => self.open_or_decline(&opening, &cancel).await,
                Work::Settle { run, round, included } => self.trainer.settle(run, round, included).await,
                Work::Forget { run, finished } => {
                    self.cache.forget(&run);
                    self.faulty.remove(&run);
                    self.trainer.forget(run, finished).await;
                }
            }
            let _ = events.send((None, Event::Ended(id))).await;
        }
    }

    async fn train_or_decline(&mut self, order: &Assignment, cancel: &CancellationToken) {
        let Assignment { run, round, .. } = order;
        match self.train(order, cancel).await {
            Ok(()) => {}
            Err(Ended::Cancelled) => tracing::info!(%run, round, "stopped"),
            Err(Ended::Declined(reason, detail)) => {
                let run = run.to_string();
                let round = *round;
                let reason = reason.into();
                let refusal = v1::Decline { run, round, reason, detail, ..v1::Decline::default() };
                decline(&mut self.line, refusal, cancel).await;
            }
        }
    }

    async fn open_or_decline(&mut self, order: &Opening, cancel: &CancellationToken) {
        let run = &order.run;
        match self.open(order, cancel).await {
            Ok(()) => {}
            Err(Ended::Cancelled) => tracing::info!(%run, "stopped"),
            Err(Ended::Declined(reason, detail)) => {
                let run = run.to_string();
                let refusal = v1::Decline { run, reason: reason.into(), detail, ..v1::Decline::default() };
                decline(&mut self.line, refusal, cancel).await;
            }
        }
    }

    async fn open(&mut self, order: &Opening, cancel: &CancellationToken) -> Result<(), Ended> {
        let spec = &order.spec;
        refuse(admit(spec, self.secure.as_ref()))?;
        if spec.external().is_none() && spec.privacy.is_none() {
            return first::describe(&self.descriptions, &mut self.line, order, cancel).await;
        }
        first::upload_weights(&mut self.trainer, &mut self.line, &self.worker, order, cancel).await
    }

    async fn train(&mut self, order: &Assignment, cancel: &CancellationToken) -> Result<(), Ended> {
        let Assignment { run, round, .. } = order;
        refuse(admit(&order.spec, self.secure.as_ref()))?;
        let algorithm: Arc<dyn Algorithm> = match order.spec.make_algorithm() {
            Ok(algorithm) => algorithm.into(),
            Err(error) => return Err(Ended::Declined(DeclineReason::Spec, error.to_string())),
        };
        let allowed = self.rules.check(&order.spec, run);
        allowed.map_err(|refusal| Ended::Declined(DeclineReason::Rule, refusal.to_string()))?;
        tracing::info!(%run, round, algorithm = order.spec.algorithm.kind, "assigned");
        let pending = match self.trainer.next(order, order.spec.has_client_state(algorithm.as_ref())).await? {
            Next::Counted => {
                tracing::info!(%run, round, "nothing to do: this round was counted already");
                return Ok(());
            }
            Next::Offer(pending) => pending,
            Next::Train(state) => {
                let length = self.trainer.prepare(Arc::clone(&order.spec)).await?;
                self.trainer.admit(order, Arc::clone(&algorithm), length).await?;
                let down = self.vectors(order, algorithm.as_ref(), length, cancel).await?;
                let mut reporter = Reporter::new(&self.line, run, *round, Phase::Training, self.began);
                let watched = self.masking.as_ref().filter(|_| order.spec.secure.is_some());
                let watched = watched.map(|masking| masking.unless_refused(run, *round, cancel));
                // The number of steps would tell that of examples.
                let _clock = watched.is_some().then(|| reporter.keep_to_clock());
                let cancel = watched.as_ref().map_or(cancel, |(token, _)| token);
                let task = blocking_trainer::Task {
                    order: order.clone(),
                    algorithm: Arc::clone(&algorithm),
                    down,
                    state,
                };
                self.trainer.train(task, reporter, cancel.clone()).await?
            }
        };
        if order.spec.secure.is_some() {
            return self.offer_masked(order, algorithm, &pending, cancel).await;
        }
        if order.spec.charges_workers() {
            self.trainer.pay(order, Arc::clone(&algorithm), &pending).await?;
        }
        let packed = order.spec.packs_uploads();
        self.offer(run, &pending, packed, cancel).await
    }

    /// The vectors that the algorithm sends down, for a model of `length` scalars.
    async fn vectors(
        &mut self,
        order: &Assignment,
        algorithm: &dyn Algorithm,
        length: usize,
        cancel: &CancellationToken,
    ) -> Result<Vectors, Ended> {
        let wanted = |name: &str| {
            let found = order.vectors.iter().find(|vector| vector.name == name);
            let wrong = |detail| Ended::Declined(DeclineReason::Spec, detail);
            let vector = found.ok_or_else(|| wrong(format!("the assignment lacks vector `{name}`")))?;
            check_length(vector, algorithm.length_of(name, length)).map_err(wrong)?;
            Ok(vector.clone())
        };
        let again = algorithm.recalled().iter().map(|(_, under)| *under);
        // A worker that was never counted receives nothing again.
        let again = again.filter(|name| order.vectors.iter().any(|vector| vector.name == *name));
        let names = algorithm.down().iter().copied().chain(again);
        let (model, others) = (wanted(MODEL)?, names.map(wanted).collect::<Result<Vec<Wanted>, Ended>>()?);
        let packed =
            algorithm.packed().and_then(|name| order.vectors.iter().find(|vector| vector.name == name));
        let named = others.iter().chain([&model]).chain(packed).map(|vector| vector.digest);
        self.cache.keep(&order.run, named);
        let run = &order.run;
        let round = order.round;
        let spec = &order.spec;
        let mut down = Vectors::new();
        down.insert(MODEL.to_owned(), self.model(run, round, spec, &model, packed, cancel).await?);
        for vector in others {
            let value = self.vector(run, round, &vector, cancel).await?;
            down.insert(vector.name, value);
        }
        Ok(down)
    }

    /// A model: from what is held, or made from something shorter, or as it is.
    async fn model(
        &mut self,
        run: &RunId,
        round: u64,
        spec: &Arc<RunSpec>,
        model: &Wanted,
        packed: Option<&Wanted>,
        cancel: &CancellationToken,
    ) -> Result<Vector, Ended> {
        let shorter = packed.filter(|packed| packed.length < model.length);
        let Some(packed) = shorter.filter(|_| self.cache.get(&model.digest).is_none()) else {
            return self.vector(run, round, model, cancel).await;
        };
        let words = self.vector(run, round, packed, cancel).await?;
        let made = self.trainer.unpack(Arc::clone(spec), words).await?;
        let digest = Digest::of_vector(&made);
        if digest != model.digest {
            let detail = format!("`{}` makes the model {digest}, expected {}", packed.name, model.digest);
            return Err(Ended::Declined(DeclineReason::Transfer, detail));
        }
        self.cache.insert(digest, Arc::clone(&made));
        Ok(made)
    }

    async fn vector(
        &mut self,
        run: &RunId,
        round: u64,
        wanted: &Wanted,
        cancel: &CancellationToken,
    ) -> Result<Vector, Ended> {
        if let Some(held) = self.cache.get(&wanted.digest) {
            return Ok(held);
        }
        let began = Instant::now();
        let length = wanted.length as usize;
        let mut reporter = Reporter::new(&self.line, run, round, Phase::Fetching, self.began);
        let mut report = |done| reporter.report(done, length as u64 * 4);
        let room = self.cache.room(length);
        let fetching = fetch(&mut self.line, run.as_str(), wanted.digest, room, &mut report);
        let vector = Arc::new(unless(cancel, fetching).await??);
        let mb = length as f64 * 4e-6;
        let seconds = began.elapsed().as_secs_f64();
        tracing::info!(%run, round, vector = wanted.name, mb, seconds, "fetched");
        self.cache.insert(wanted.digest, Arc::clone(&vector));
        Ok(vector)
    }

    async fn offer(
        &mut self,
        run: &RunId,
        pending: &Pending,
        packed: bool,
        cancel: &CancellationToken,
    ) -> Result<(), Ended> {
        let element = if packed { ElementType::Packed } else { ElementType::F32 };
        let header = message::upload_header(run, &self.worker, pending, element);
        let parts = pending.upload.values().map(bytes_of).collect();
        self.deliver(run, &header, parts, pending.basis, cancel).await
    }

    /// Offers an update whose payload lies in these parts. `basis`: names what it was made from.
    async fn deliver(
        &mut self,
        run: &RunId,
        header: &v1::UploadHeader,
        parts: Vec<Bytes>,
        basis: Digest,
        cancel: &CancellationToken,
    ) -> Result<(), Ended> {
        let round = header.round;
        if let Some((_, why)) = self.faulty.get(run).filter(|(faulty, _)| *faulty == basis) {
            let detail =
                format!("the same update would be made again, which the coordinator has rejected: {why}");
            return Err(Ended::Declined(DeclineReason::Training, detail));
        }
        let bytes = parts.iter().map(|part| part.len() as u64).sum();
        let mut reporter = Reporter::new(&self.line, run, round, Phase::Uploading, self.began);
        let mut report = |done| reporter.report(done, bytes);
        let began = Instant::now();
        let verdict = unless(cancel, upload_bytes(&mut self.line, header, &parts, &mut report)).await?;
        let mb = bytes as f64 * 1e-6;
        let seconds = began.elapsed().as_secs_f64();
        match verdict {
            Ok(Verdict::Counted { again }) => tracing::info!(%run, round, mb, seconds, again, "uploaded"),
            Ok(Verdict::Rejected { reason, detail }) => {
                let reason_text = reason.label();
                tracing::warn!(%run, round, reason = reason_text, detail, "rejected: this update does not count");
                if reason.is_fault() {
                    self.faulty.insert(run.clone(), (basis, detail));
                }
            }
            // The update is kept: if the round is assigned again, it is offered again.
            Err(error) => tracing::warn!(%run, round, %error, "not uploaded"),
        }
        Ok(())
    }

    async fn evaluate_or_report(&mut self, order: &Evaluation, cancel: &CancellationToken) {
        let Evaluation { run, round, .. } = order;
        let scores = match self.evaluate(order, cancel).await {
            Ok(scores) => scores,
            Err(Ended::Cancelled) => return,
            // No predictions, so that nobody waits for a report that cannot come.
            Err(Ended::Declined(_, detail)) => {
                tracing::warn!(%run, round, detail, "cannot evaluate, reporting no predictions");
                Judged::default()
            }
        };
        let Scores { predictions, correct, .. } = scores.shared.scores;
        tracing::info!(%run, round, predictions, correct, "evaluated");
        tell(
            &mut self.line,
            Body::Evaluation(message::report(run, *round, scores, self.tells_scores)),
            cancel,
        )
        .await;
    }

    async fn evaluate(&mut self, order: &Evaluation, cancel: &CancellationToken) -> Result<Judged, Ended> {
        refuse(admit_evaluation(&order.spec, self.secure.as_ref()))?;
        let length = self.trainer.prepare(Arc::clone(&order.spec)).await?;
        check_length(&order.model, length).map_err(|detail| Ended::Declined(DeclineReason::Spec, detail))?;
        for vector in [&order.model].into_iter().chain(&order.packed).chain(&order.buffers) {
            self.cache.keep_also(&order.run, vector.digest);
        }
        let run = &order.run;
        let round = order.round;
        let spec = &order.spec;
        let model = self.model(run, round, spec, &order.model, order.packed.as_ref(), cancel).await?;
        let buffers = self.buffers(order, cancel).await?;
        let job = EvaluateJob { spec: Arc::clone(&order.spec), model, buffers };
        self.trainer.evaluate(order.run.clone(), job, cancel.clone()).await
    }

    /// The buffers that belong to a model to be evaluated, if it has such.
    async fn buffers(
        &mut self,
        order: &Evaluation,
        cancel: &CancellationToken,
    ) -> Result<Option<Vector>, Ended> {
        let Some(buffers) = &order.buffers else { return Ok(None) };
        let length = order.spec.external().map_or(0, ExternalModel::buffer_scalars);
        check_length(buffers, length).map_err(|detail| Ended::Declined(DeclineReason::Spec, detail))?;
        self.vector(&order.run, order.round, buffers, cancel).await.map(Some)
    }
}

async fn decline(line: &mut Line, decline: v1::Decline, cancel: &CancellationToken) {
    let v1::Decline { run, round, detail, .. } = &decline;
    tracing::warn!(run, round, reason = decline.reason().label(), detail, "declined");
    tell(line, Body::Decline(decline), cancel).await;
}

/// Says something that must be heard: waits for a session.
async fn tell(line: &mut Line, body: Body, cancel: &CancellationToken) {
    let telling = async {
        if let Ok(live) = line.live().await {
            let _ = live.out.send(WorkerMessage { body: Some(body) }).await;
        }
    };
    let _ = unless(cancel, telling).await;
}

async fn unless<T>(cancel: &CancellationToken, work: impl Future<Output = T>) -> Result<T, Ended> {
    tokio::select! {
        biased;
        () = cancel.cancelled() => Err(Ended::Cancelled),
        done = work => Ok(done),
    }
}

fn refuse(admitted: Result<(), String>) -> Result<(), Ended> {
    admitted.map_err(|detail| Ended::Declined(DeclineReason::Secure, detail))
}

fn check_length(vector: &Wanted, length: usize) -> Result<(), String> {
    if vector.length == length as u64 {
        return Ok(());
    }
    let Wanted { name, length: given, .. } = vector;
    Err(format!("vector `{name}` has {given} elements, but the model has {length} on this worker's data"))
}
