//! Closing a round durably: means, server rule, vectors to disk, record to the store. Runs on a
//! blocking thread; a store that fails is tried again until it is mended, with nothing lost.

use super::{
    Shared,
    aggregate::BLOCK,
    asynchronous::Batch,
    combine::{FOLDER, centre_name},
    private::Noise,
};
use crate::{
    closing::{Closing, close_moved, close_round, close_void, tell_noisy_metrics},
    health::{Component, Health},
    host::missing_server_step,
    machine::Counted,
    spool::{Spool, SpoolError},
    store::{Payment, Release, RunRecord, Store, StoreError, StoredEvent},
};
use algorithms::{
    Algorithm, MODEL, RoundFacts, Vector, Vectors,
    average::Average,
    combine::Combiner,
    fold::{Accumulator, drain_into},
    own::ServerStep,
};
use proto::{digest::Digest, event::Metrics};
use rayon::prelude::*;
use std::{path::PathBuf, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// Pauses of a store that fails, the first and the longest.
pub(super) const RETRY_FIRST: Duration = Duration::from_millis(500);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(10);

/// Everything that a commit needs.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) shared: Arc<Shared>,
    pub(crate) store: Arc<Store>,
    pub(crate) health: Health,
    pub(crate) stop: CancellationToken,
    pub(crate) algorithm: Arc<dyn Algorithm>,
    /// Somebody who computes the server's step, where no formula says it.
    pub(crate) server_step: Option<Arc<dyn ServerStep>>,
    /// Sums of the updates that were folded as they came.
    pub(crate) accumulators: Vec<Accumulator>,
    /// Means of masked updates.
    pub(crate) unmasked: Option<Vectors>,
    /// File of the updates, where the combiner needs all of them at once.
    pub(crate) spool: Option<Spool>,
    /// Buffered updates of a run without rounds.
    pub(crate) batch: Option<Batch>,
    /// Facts that the server's rule may use.
    pub(crate) facts: RoundFacts,
    /// Number of workers that were ever in a draw, with this round's newcomers.
    pub(crate) population: usize,
    /// Counted updates, in order of names.
    pub(crate) counted: Vec<Counted>,
    /// Sum and secret of a private run whose coordinator adds the noise; such a run folds nothing.
    pub(crate) noise: Option<Noise>,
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
    /// Emptied accumulators for the next round.
    pub(crate) accumulators: Vec<Accumulator>,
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
    pub(crate) fn run(mut self) -> Option<Result<Done, Refused>> {
        let is_void = self.shared.spec.secure.is_some() && self.counted.is_empty();
        let moves_by_parts = !is_void && self.moves_by_parts();
        let means = if is_void || moves_by_parts { Ok(None) } else { self.aggregate()?.map(Some) };
        let means = match means {
            Ok(means) => means,
            Err(reason) => return Some(Err(self.refused(false, reason))),
        };
        let mut server = self.retry(Self::load)?;
        if let Some(mut means) = means {
            if let Err(reason) = self.step_beside(&server, &mut means)? {
                return Some(Err(self.refused(false, reason)));
            }
            self.close(&mut server, Some(&means))?;
            self.shared.reuse(means.into_values());
        } else if moves_by_parts {
            let model = Arc::make_mut(server.get_mut(MODEL)?);
            move_by_parts(self.algorithm.as_ref(), &self.facts, self.accumulators.first_mut()?, model)?;
            self.close(&mut server, None)?;
        } else {
            close_void(&mut self.record, self.metrics.round, self.population);
        }
        self.metrics.model_digest = self.record.vectors[MODEL];
        let model = server.remove(MODEL).expect("a run has a model");
        let averages =
            Average::ALL.iter().filter_map(|which| Some((*which, server.remove(&which.vector())?)));
        let averages = averages.collect();
        let last = match self.retry(Self::save)? {
            (Release::Refused(reason), _) => return Some(Err(self.refused(true, reason))),
            (Release::Done { last, .. }, metrics) => {
                self.metrics = metrics;
                last
            }
        };
        self.shared.reuse(server.into_values());
        let Self { record, metrics, accumulators, .. } = self;
        Some(Ok(Done { record, metrics, model, averages, accumulators, last }))
    }

    /// The means of the round; `None` when the coordinator stops.
    fn aggregate(&mut self) -> Option<Result<Vectors, String>> {
        if let Some(noise) = self.noise.take() {
            return Some(noise.means(&mut self.record).map(|(means, told)| {
                if let Some(told) = told {
                    tell_noisy_metrics(&mut self.metrics, told);
                }
                means
            }));
        }
        if let Some(means) = self.unmasked.take() {
            return Some(Ok(means));
        }
        if let Some(batch) = self.batch.take() {
            return self.of_buffer(&batch);
        }
        match self.shared.spec.spooled() {
            Some(combiner) => self.combined(combiner),
            None => self.means().map(Ok),
        }
    }

    /// The means of a round by a combiner that sees all of it; `None` when the coordinator stops.
    fn combined(&mut self, combiner: Combiner) -> Option<Result<Vectors, String>> {
        let spool = self.spool.take()?;
        let mut centres = Vectors::new();
        for fold in &self.shared.folds {
            if let Some(digest) = self.record.vectors.get(&centre_name(fold.into)) {
                let centre = self.retry(|job| job.store.blobs().get(*digest, Vec::new))?;
                centres.insert(fold.into.to_owned(), centre);
            }
        }
        let centre = |fold: &str| centres.get(fold).cloned();
        self.retry(|job| match spool.combine(&combiner, &job.shared.folds, centre) {
            Ok(means) => Ok(Ok(means)),
            Err(SpoolError::File(error)) => {
                Err(StoreError::Directory { path: PathBuf::from(FOLDER), detail: error.to_string() })
            }
            Err(error) => Ok(Err(error.to_string())),
        })
    }

    /// Lets somebody compute the server's step, where no formula says it. `None` when the coordinator stops.
    fn step_beside(&self, server: &Vectors, means: &mut Vectors) -> Option<Result<(), String>> {
        let Some(program) = self.shared.spec.algorithm.program() else { return Some(Ok(())) };
        let step = self.server_step.as_deref();
        let waits = || !self.stop.is_cancelled();
        if program.is_beside() && step.is_none() {
            return Some(Err(missing_server_step(&program.name)));
        }
        let moved = program.step_beside(step, server, means, &self.facts, &waits);
        (moved.is_ok() || waits()).then_some(moved.map_err(|error| error.to_string()))
    }

    /// Tells whether each parameter of the new model follows from the same one of the old model and of the sum, as in
    /// FedAvg: the mean then never needs memory.
    fn moves_by_parts(&self) -> bool {
        let spec = &self.shared.spec;
        let has_sum = self.noise.is_none() && self.batch.is_none() && spec.spooled().is_none();
        has_sum && spec.algorithm.kind == "fedavg" && self.accumulators.len() == 1
    }

    /// Closes the round by these means, or by those that have moved the model; the new vectors are on the disk when the
    /// record names them. `None` when the coordinator stops.
    fn close(&mut self, server: &mut Vectors, means: Option<&Vectors>) -> Option<()> {
        let closing = Closing {
            algorithm: self.algorithm.as_ref(),
            round: self.metrics.round,
            facts: self.facts,
            population: self.population,
            counted: &self.counted,
        };
        let blobs = self.store.blobs();
        let health = &self.health;
        let stop = &self.stop;
        let run = self.record.id.clone();
        let put = |server: &Vectors| persevere(&run, health, stop, || blobs.put_all(server)).ok_or(());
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
            self.store.release(&self.record, &self.events, Some(&mut metrics), payment)?
        } else {
            self.store.save(&self.record, &self.events, Some(&metrics))?;
            Release::Done { epsilon: 0.0, last: None }
        };
        Ok((release, metrics))
    }

    pub(super) fn means(&mut self) -> Option<Vectors> {
        let mut means = Vectors::new();
        for accumulator in &mut self.accumulators {
            let name = accumulator.fold().into.to_owned();
            let (sum, unit) = accumulator.drain()?;
            let mut mean = self.shared.buffers.take(sum.len());
            mean.par_chunks_mut(BLOCK)
                .zip(sum.par_chunks_mut(BLOCK))
                .for_each(|(mean, sum)| drain_into(mean, sum, unit));
            means.insert(name, Arc::new(mean));
        }
        if self.shared.buffers.is_scarce() {
            // The model is read into what the sums leave; those of the next round need fresh pages.
            self.accumulators = Vec::new();
        }
        Some(means)
    }

    /// Reads the server's vectors.
    fn load(&self) -> Result<Vectors, StoreError> {
        let read = |digest: &Digest| {
            let buffer = || self.shared.buffers.take(self.record.length as usize);
            self.store.blobs().get(*digest, buffer)
        };
        self.record.vectors.iter().map(|(name, digest)| Ok((name.clone(), read(digest)?))).collect()
    }

    pub(super) fn retry<T>(&self, mut step: impl FnMut(&Self) -> Result<T, StoreError>) -> Option<T> {
        persevere(&self.record.id, &self.health, &self.stop, || step(self))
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

/// Tries until the store works; `None` when the coordinator stops before.
fn persevere<T>(
    run: &str,
    health: &Health,
    stop: &CancellationToken,
    mut step: impl FnMut() -> Result<T, StoreError>,
) -> Option<T> {
    let mut pause = RETRY_FIRST;
    loop {
        match step() {
            Ok(value) => {
                health.works(Component::Store);
                return Some(value);
            }
            Err(error) => {
                tracing::error!(run, %error, "the store failed; trying again in {pause:?}");
                health.failed(Component::Store, &error.to_string());
            }
        }
        std::thread::sleep(pause);
        if stop.is_cancelled() {
            return None;
        }
        pause = (pause * 2).min(RETRY_MAX);
    }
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
