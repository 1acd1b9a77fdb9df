//! Closing a round durably: means, server rule, vectors to disk, record to the store. Runs on a
//! blocking thread; a store that fails is tried again until it is mended, with nothing lost.

use super::{
    aggregate::BLOCK,
    aggregator::{Aggregate, Aggregator},
    context::BlockingContext,
};
use crate::{
    closing::{Closing, close_moved, close_round, close_void},
    host::missing_server_step,
    machine::Counted,
    store::{Payment, Release, RunRecord, StoreError, StoredEvent},
};
use algorithms::{
    Algorithm, MODEL, RoundFacts, Vector, Vectors,
    average::Average,
    fold::{Accumulator, drain_into},
    own::ServerStep,
};
use proto::{digest::Digest, event::Metrics};
use rayon::prelude::*;
use std::sync::Arc;

/// Everything that a commit needs.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) context: BlockingContext,
    /// Somebody who computes the server's step, where no formula says it.
    pub(crate) server_step: Option<Arc<dyn ServerStep>>,
    /// Facts that the server's rule may use.
    pub(crate) facts: RoundFacts,
    /// Number of workers that were ever in a draw, with this round's newcomers.
    pub(crate) population: usize,
    /// Counted updates, in order of names.
    pub(crate) counted: Vec<Counted>,
    /// Cost of the release in a private run.
    pub(crate) payment: Option<Payment>,
    /// Record of the run, which the commit takes to the next round.
    pub(crate) record: RunRecord,
    /// Lines of the log that are written with the record.
    pub(crate) events: Vec<StoredEvent>,
    pub(crate) metrics: Metrics,
}

/// A committed round.
#[derive(Debug)]
pub(crate) struct Done {
    pub(crate) record: RunRecord,
    pub(crate) metrics: Metrics,
    pub(crate) model: Vector,
    /// Averages of the model that there are so far.
    pub(crate) averages: Vec<(Average, Vector)>,
    /// The finished aggregator, whose memory the next round may reuse.
    pub(crate) aggregator: Aggregator,
    /// Reason why the privacy budget has no room for another round.
    pub(crate) last: Option<String>,
}

/// A round that was not released. Nothing was written of it.
#[derive(Debug)]
pub(crate) struct Refused {
    /// Whether the privacy budget has no room for it; otherwise its means cannot be made.
    pub(crate) spent: bool,
    /// Reason, in words for an operator.
    pub(crate) reason: String,
    /// Lines of the log that were to be written with it.
    pub(crate) events: Vec<StoredEvent>,
}

impl Job {
    /// Computes and writes; `None` when the coordinator stops before the disk could take it (the
    /// round is then done again from the last commit).
    pub(crate) fn run(mut self, mut aggregator: Aggregator) -> Option<Result<Done, Refused>> {
        let aggregate =
            match aggregator.finish(&self.counted, &mut self.record, &mut self.metrics, &self.context)? {
                Ok(aggregate) => aggregate,
                Err(reason) => return Some(Err(self.refused(false, reason))),
            };
        let mut server = self.context.retry(|| self.load())?;
        match aggregate {
            Aggregate::Means(mut means) => {
                if let Err(reason) = self.step_beside(&server, &mut means)? {
                    return Some(Err(self.refused(false, reason)));
                }
                self.close(&mut server, Some(&means))?;
                self.context.shared.reuse(means.into_values());
            }
            Aggregate::Sum(sum) => {
                let model = Arc::make_mut(server.get_mut(MODEL)?);
                move_by_parts(self.context.shared.algorithm.as_ref(), &self.facts, sum, model)?;
                self.close(&mut server, None)?;
            }
            Aggregate::Void => close_void(&mut self.record, self.metrics.round, self.population),
        }
        self.metrics.model_digest = self.record.vectors[MODEL];
        let model = server.remove(MODEL).expect("a run has a model");
        let averages =
            Average::ALL.iter().filter_map(|which| Some((*which, server.remove(&which.vector())?)));
        let averages = averages.collect();
        let last = match self.context.retry(|| self.save())? {
            (Release::Refused(reason), _) => return Some(Err(self.refused(true, reason))),
            (Release::Done { last, .. }, metrics) => {
                self.metrics = metrics;
                last
            }
        };
        self.context.shared.reuse(server.into_values());
        let Self { record, metrics, .. } = self;
        Some(Ok(Done { record, metrics, model, averages, aggregator, last }))
    }

    /// Lets somebody compute the server's step, where no formula says it. `None` when the coordinator stops.
    fn step_beside(&self, server: &Vectors, means: &mut Vectors) -> Option<Result<(), String>> {
        let Some(program) = self.context.shared.spec.algorithm.program() else { return Some(Ok(())) };
        let step = self.server_step.as_deref();
        let waits = || !self.context.stop.is_cancelled();
        if program.is_beside() && step.is_none() {
            return Some(Err(missing_server_step(&program.name)));
        }
        let moved = program.step_beside(step, server, means, &self.facts, &waits);
        (moved.is_ok() || waits()).then_some(moved.map_err(|error| error.to_string()))
    }

    /// Closes the round by these means, or by those that have moved the model; the new vectors are on the disk when the
    /// record names them. `None` when the coordinator stops.
    fn close(&mut self, server: &mut Vectors, means: Option<&Vectors>) -> Option<()> {
        let closing = Closing {
            algorithm: self.context.shared.algorithm.as_ref(),
            round: self.metrics.round,
            facts: self.facts,
            population: self.population,
            counted: &self.counted,
        };
        let context = &self.context;
        let put = |server: &Vectors| context.retry(|| context.store.blobs().put_all(server)).ok_or(());
        match means {
            Some(means) => close_round(&mut self.record, server, means, &closing, put).ok(),
            None => close_moved(&mut self.record, server, &closing, put).ok(),
        }
    }

    fn refused(self, spent: bool, reason: String) -> Refused {
        Refused { spent, reason, events: self.events }
    }

    /// The record, and in a private run its payment, in one transaction.
    fn save(&self) -> Result<(Release, Metrics), StoreError> {
        let mut metrics = self.metrics.clone();
        let release = if let Some(payment) = &self.payment {
            self.context.store.release(&self.record, &self.events, Some(&mut metrics), payment)?
        } else {
            self.context.store.save(&self.record, &self.events, Some(&metrics))?;
            Release::Done { epsilon: 0.0, last: None }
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

/// Moves a model by the mean of an accumulator, part after part on all cores. `None` if nothing was counted.
fn move_by_parts(
    algorithm: &dyn Algorithm,
    facts: &RoundFacts,
    accumulator: &mut Accumulator,
    model: &mut [f32],
) -> Option<()> {
    /// Scalars of model, mean and sum that stay in a core's cache.
    const PART: usize = 2 * BLOCK;
    let name = accumulator.fold().into;
    let (sum, unit) = accumulator.drain()?;
    model.par_chunks_mut(PART).zip(sum.par_chunks_mut(PART)).for_each(|(model, sum)| {
        let mut mean = vec![0.0; sum.len()];
        drain_into(&mut mean, sum, unit);
        let mut part = Vectors::from([(MODEL.to_owned(), Arc::new(model.to_vec()))]);
        algorithm.apply(&mut part, &Vectors::from([(name.to_owned(), Arc::new(mean))]), facts);
        model.copy_from_slice(&part[MODEL]);
    });
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use algorithms::{Params, fold::UploadFacts, make};

    #[test]
    fn a_model_that_moves_by_parts_has_the_same_bits() {
        let algorithm = make("fedavg", &Params::new()).unwrap();
        let facts = RoundFacts { included: 1, population: 1, population_before: 0 };
        let values =
            |factor: f32| (0..5 * BLOCK + 3).map(|i| (i as f32 * factor).sin()).collect::<Vec<f32>>();
        let mut accumulator = Accumulator::new(algorithm.folds()[0], values(0.1).len());
        accumulator.accumulate(&values(0.37), &UploadFacts { examples: 3, steps: 1, lr: 0.1 });
        let mean = accumulator.clone().mean().unwrap();
        let mut whole = Vectors::from([(MODEL.to_owned(), Arc::new(values(0.1)))]);
        algorithm.apply(&mut whole, &Vectors::from([("delta".to_owned(), Arc::new(mean))]), &facts);
        let mut model = values(0.1);
        move_by_parts(algorithm.as_ref(), &facts, &mut accumulator, &mut model).unwrap();
        assert!(model == *whole[MODEL], "another model");
        assert!(accumulator.sum().iter().all(|sum| *sum == 0), "the sum is empty for the next round");
    }
}
