//! Commits a round: finishes the aggregate, applies the server step, writes the new vectors and then the run
//! record.
//!
//! A commit runs on a blocking thread. If the store fails, the commit retries until it works again, so
//! nothing is lost.

use super::commit_lock::SharedAmendment;
use crate::{
    aggregation::{
        aggregator::{Aggregate, AggregationContext, Aggregator},
        closing::{ClosingRound, check_custom_step, close_round, close_void},
        numerics::BLOCK,
        streaming::close_streaming,
    },
    fleet::command::{CommitFailure, CommittedRound},
    machine::AcceptedUpdate,
    run::context::BlockingContext,
    store::{AnalysisCheckpoint, LedgerCharge, ReleaseOutcome, RunRecord, StoreError, StoredEvent},
    system::host::missing_server_step,
};
use algorithms::{
    MODEL, RoundMetadata, Vector, Vectors,
    average::AverageKind,
    custom::ServerStep,
    evaluation::{ACCURACY, LOSS},
};
use proto::{digest::Digest, event::RoundMetrics};
use rayon::prelude::*;
use std::{borrow::Cow, sync::Arc};

/// The inputs of a commit, apart from the aggregator.
#[derive(Debug)]
pub(crate) struct CommitJob {
    pub(crate) context: BlockingContext,
    /// The external process that computes the server step of a custom algorithm.
    pub(crate) server_step: Option<Arc<dyn ServerStep>>,
    /// The round metadata that the algorithm may use.
    pub(crate) metadata: RoundMetadata,
    /// The number of workers that have ever been candidates for a cohort, including this round.
    pub(crate) population: usize,
    /// The accepted updates, in name order.
    pub(crate) counted: Vec<AcceptedUpdate>,
    /// The privacy cost of the release, in a private run.
    pub(crate) privacy_charge: Option<LedgerCharge>,
    /// The run record, which the commit advances to the next round.
    pub(crate) record: RunRecord,
    /// The log events to write together with the record.
    pub(crate) events: Vec<StoredEvent>,
    pub(crate) metrics: RoundMetrics,
    /// Whether the coordinator evaluates this round's model, and so needs it in memory.
    pub(crate) is_evaluated: bool,
    /// Whether a member of an analysis withholds its profile from a masked sum.
    pub(crate) needs_basic_comparison: bool,
    pub(crate) amendment: SharedAmendment,
}

impl CommitJob {
    /// Performs the commit. Returns `None` if the coordinator shuts down before it is durable. The round is
    /// then repeated after the restart.
    pub(crate) fn run(mut self, mut aggregator: Aggregator) -> Option<Result<CommittedRound, CommitFailure>> {
        let aggregate = if self.context.shared.plan.pipeline().is_evaluation() {
            Aggregate::Void
        } else {
            match aggregator.finish(&self.counted, &mut self.record, &mut self.metrics, &self.context)? {
                Ok(aggregate) => aggregate,
                Err(reason) => return Some(Err(self.refused(false, reason))),
            }
        };
        let is_loaded = matches!(aggregate, Aggregate::Means(_) | Aggregate::Answers(_));
        let mut server = if is_loaded { self.context.retry(|| self.load())? } else { Vectors::new() };
        let closing = self.context.shared.plan.algorithm().map(|algorithm| ClosingRound {
            algorithm: algorithm.as_ref(),
            round: self.metrics.round,
            facts: self.metadata,
            population: self.population,
            counted: &self.counted,
        });
        let blobs = self.context.store.blobs();
        match (aggregate, closing) {
            (Aggregate::Means(mut means), Some(closing)) => {
                if let Err(reason) = self.run_external_step(&server, &mut means)? {
                    return Some(Err(self.refused(false, reason)));
                }
                let is_custom = self.record.spec.algorithm.is_custom();
                let put = |server: &Vectors| {
                    check_custom_step(is_custom, closing.round, server)
                        .map_err(|error| Some(error.to_string()))?;
                    self.context.retry(|| blobs.put_all(server)).ok_or(None)
                };
                if let Err(reason) = close_round(&mut self.record, &mut server, &means, &closing, put) {
                    return Some(Err(self.refused(false, reason?)));
                }
                self.context.shared.reuse(means.into_values());
            }
            (Aggregate::Sum(sum), Some(closing)) => {
                self.context.retry(|| close_streaming(blobs, &mut self.record, sum, &closing))?;
                sum.drain()?.0.par_chunks_mut(BLOCK).for_each(bytemuck::fill_zeroes);
            }
            (Aggregate::Means(_) | Aggregate::Sum(_), None) => {
                unreachable!("only training aggregates updates")
            }
            (Aggregate::Answers(sum), _) => {
                if let Err(reason) = self.close_analysis(&server, &sum)? {
                    return Some(Err(self.refused(false, reason)));
                }
            }
            (Aggregate::Void, _) => {
                if let Some(reason) = self.unrepeatable_question() {
                    return Some(Err(self.refused(false, reason)));
                }
                close_void(&mut self.record, self.metrics.round, self.population);
            }
        }
        self.metrics.model_digest = self.record.vectors[MODEL];
        let evaluated = if self.is_evaluated { Some(self.evaluated_models(&mut server)?) } else { None };
        let last = match self.context.retry(|| self.save())? {
            (ReleaseOutcome::Refused(reason), _) => return Some(Err(self.refused(true, reason))),
            (ReleaseOutcome::Done { last, .. }, metrics) => {
                self.metrics = metrics;
                last
            }
        };
        self.context.shared.reuse(server.into_values());
        let Self { record, metrics, .. } = self;
        Some(Ok(CommittedRound { record, metrics, evaluated, aggregator, budget_stop_reason: last }))
    }

    /// Advances an analysis by the sum of its answers. Returns `None` if the coordinator shuts down first.
    fn close_analysis(&mut self, server: &Vectors, sum: &[i64]) -> Option<Result<(), String>> {
        let Self { context, record, counted, metrics, .. } = self;
        if !counted.iter().map(|answer| &answer.worker).eq(&record.members) {
            return Some(Err("a round of the analysis lacks the answers of some of its sites".to_owned()));
        }
        let noise = context.shared.privacy.mechanism().map(crate::private::PrivateAggregator::plan);
        let next =
            match AnalysisCheckpoint::after_round(record, server, sum, noise, self.needs_basic_comparison) {
                Ok(next) => next,
                Err(reason) => return Some(Err(reason)),
            };
        context.retry(|| next.store(context.store.blobs(), record))?;
        if let Some(summary) = &next.evaluation {
            context.retry(|| {
                crate::store::evaluations::save(&context.store, &record.id, metrics.round, summary)
            })?;
            let mut figures: std::collections::BTreeMap<_, _> =
                summary.figures.iter().map(|(name, figure)| (name.clone(), figure.value)).collect();
            (metrics.federated_loss, metrics.federated_accuracy) =
                (figures.remove(LOSS), figures.remove(ACCURACY));
            metrics.eval_metrics = figures;
        }
        record.record_participants(record.round, counted);
        (record.round, record.opening, record.population_before) = (record.round + 1, None, self.population);
        record.end_secure_round();
        Some(Ok(()))
    }

    /// Returns why an analysis cannot repeat the question of a void round, if that is so.
    fn unrepeatable_question(&self) -> Option<String> {
        let round = self.record.round;
        let progress = self.record.analysis.as_ref()?;
        (self.context.shared.plan.pipeline().is_private() || round + 1 >= progress.rounds).then(|| {
            format!("round {round} is void, and the analysis cannot repeat it; `round_void` in its events has the cause")
        })
    }

    /// Runs the external server step of a custom algorithm, if it has one. Returns `None` if the coordinator
    /// shuts down first.
    fn run_external_step(&self, server: &Vectors, means: &mut Vectors) -> Option<Result<(), String>> {
        let Some(program) = self.context.shared.spec.algorithm.program() else { return Some(Ok(())) };
        let step = self.server_step.as_deref();
        let should_continue = || !self.context.stop.is_cancelled();
        if program.has_external_step() && step.is_none() {
            return Some(Err(missing_server_step(&program.name)));
        }
        let result = program.run_external_step(step, server, means, &self.metadata, &should_continue);
        (result.is_ok() || should_continue()).then_some(result.map_err(|error| error.to_string()))
    }

    /// Takes the new model and its averages from `server`, or reads them. Returns `None` if the coordinator shuts down
    /// first.
    fn evaluated_models(&self, server: &mut Vectors) -> Option<(Vector, Vec<(AverageKind, Vector)>)> {
        let stored = &self.record.vectors;
        let mut take = |name: &str| server.remove(name).or_else(|| self.context.read_vector(stored[name]));
        let kinds = AverageKind::ALL.into_iter().filter(|kind| stored.contains_key(&kind.vector()));
        let averages = kinds.map(|kind| Some((kind, take(&kind.vector())?))).collect::<Option<_>>()?;
        Some((take(MODEL)?, averages))
    }

    fn refused(self, budget_exhausted: bool, reason: String) -> CommitFailure {
        CommitFailure { budget_exhausted, reason, events: self.events }
    }

    /// Writes the record, and a private run's ledger entry, in one transaction.
    fn save(&self) -> Result<(ReleaseOutcome, RoundMetrics), StoreError> {
        let mut metrics = self.metrics.clone();
        let amendment = self.amendment.lock();
        let mut record = Cow::Borrowed(&self.record);
        if let Some(amendment) = &*amendment {
            amendment.apply(record.to_mut());
        }
        let release = if let Some(charge) = &self.privacy_charge {
            self.context.store.release(&record, &self.events, Some(&mut metrics), charge)?
        } else {
            self.context.store.save(&record, &self.events, Some(&metrics))?;
            ReleaseOutcome::Done { epsilon: 0.0, last: None }
        };
        Ok((release, metrics))
    }

    /// Reads the server's vectors.
    fn load(&self) -> Result<Vectors, StoreError> {
        let read = |digest: &Digest| {
            let buffer = || self.context.shared.buffers.take(self.record.length as usize);
            self.context.store.blobs().get(*digest, buffer)
        };
        self.record.vectors.iter().map(|(name, digest)| Ok((name.clone(), read(digest)?))).collect()
    }
}
