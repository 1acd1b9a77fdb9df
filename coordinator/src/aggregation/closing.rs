//! Closes a round: updates the server vectors and the run record, and builds the round's metrics.
//!
//! The coordinator, `starling simulate` and the fault-injection tests all call [`close_round`], so a defect
//! in it shows in all three. It is deterministic, so closing a round again after a crash gives the same bits.

use super::numerics::PARALLEL_THRESHOLD;
use crate::{
    keep_centres,
    machine::AcceptedUpdate,
    store::{RunRecord, record::vector_lengths},
};
use algorithms::{Algorithm, MODEL, RoundMetadata, Vectors, server_step, weighted};
use privacy::metrics::NoisyMetrics;
use proto::{digest::Digest, event::RoundMetrics};
use spec::RunSpec;
use std::collections::BTreeMap;

/// The inputs for closing a round, apart from its aggregate.
#[derive(Debug, Clone, Copy)]
pub struct ClosingRound<'a> {
    /// Algorithm of the run.
    pub algorithm: &'a dyn Algorithm,
    /// Number of the round, from 0.
    pub round: u64,
    /// The round metadata that the algorithm may use. In a run with noise, it does not reveal who took part.
    pub facts: RoundMetadata,
    /// The number of workers that have ever been candidates for a cohort, including this round.
    pub population: usize,
    /// The accepted updates, in worker name order.
    pub counted: &'a [AcceptedUpdate],
}

/// Applies a round's means to the server vectors, and advances the record to the next round.
///
/// `name` returns the digests of the new vectors. A caller with a disk must write the vectors in that
/// callback.
///
/// # Errors
/// Fails if `name` does. The record is then unchanged.
pub fn close_round<E>(
    record: &mut RunRecord,
    server: &mut Vectors,
    means: &Vectors,
    closing: &ClosingRound<'_>,
    name: impl FnOnce(&Vectors) -> Result<BTreeMap<String, Digest>, E>,
) -> Result<(), E> {
    step_server(&record.spec, server, means, closing);
    advance_record(record, closing, vector_lengths(server), name(server)?);
    Ok(())
}

/// The server step of a custom algorithm has diverged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the algorithm's `apply` gave a model that is not finite in round {round}; check it for a division by zero or an overflow"
)]
pub struct NonFiniteModel {
    round: u64,
}

/// Checks the result of a custom server step. Built-in steps keep validated updates finite.
///
/// # Errors
/// Fails if the model is not finite.
pub fn check_custom_step(is_custom: bool, round: u64, server: &Vectors) -> Result<(), NonFiniteModel> {
    if !is_custom || server.get(MODEL).is_none_or(|model| algorithms::is_finite(model)) {
        return Ok(());
    }
    Err(NonFiniteModel { round })
}

/// Computes the next server vectors. For an elementwise algorithm, the arguments may be slices of the vectors.
pub(crate) fn step_server(spec: &RunSpec, server: &mut Vectors, means: &Vectors, closing: &ClosingRound<'_>) {
    let ClosingRound { algorithm, round, facts, counted, .. } = closing;
    let mut totals = means.clone();
    if !spec.pipeline().ignores_weights() {
        let examples = counted.iter().map(|update| update.facts.examples.max(1)).sum();
        weighted::add_total(*algorithm, &mut totals, examples);
    }
    let mut step = |server: &mut Vectors| server_step(*algorithm, spec.seed, *round, server, &totals, facts);
    match spec.download {
        Some(format) => format.round_step(server, &mut step),
        None => step(server),
    }
    keep_centres(spec.combiner, server, means);
    if let Some(averages) = spec.average {
        averages.update(server, closing.round);
    }
}

/// Advances the record to the next round, given the lengths and digests of the new server vectors.
pub(crate) fn advance_record(
    record: &mut RunRecord,
    closing: &ClosingRound<'_>,
    lengths: BTreeMap<String, u64>,
    digests: BTreeMap<String, Digest>,
) {
    let ClosingRound { algorithm, round, population, counted, .. } = *closing;
    let previous = record.vectors.get(MODEL).copied();
    (record.round, record.opening, record.population_before) = (round + 1, None, population);
    record.record_participants(round, counted);
    record.set_stored_vectors(lengths, digests);
    record.record_encoding(previous);
    record.retain_recalled_vectors(round, algorithm);
    record.retain_for_evaluation(round);
    record.checkpoint_if_due();
    record.end_secure_round();
}

/// Advances the record past a void secure round. The server vectors are unchanged, so workers that joined in
/// this round are not yet part of the means over all members. In round 0 those means are still empty, so the
/// population is updated anyway.
pub fn close_void(record: &mut RunRecord, round: u64, population: usize) {
    (record.round, record.opening) = (round + 1, None);
    if round == 0 {
        record.population_before = population;
    }
    record.retain_for_evaluation(round);
    record.end_secure_round();
}

/// Returns the digests of vectors, by name.
pub fn digests(vectors: &Vectors) -> BTreeMap<String, Digest> {
    let digest = |vector: &[f32]| {
        if vector.len() <= PARALLEL_THRESHOLD {
            return Digest::hash_vector(vector);
        }
        Digest(blake3::Hasher::new().update_rayon(bytemuck::cast_slice(vector)).finalize().into())
    };
    vectors.iter().map(|(name, vector)| (name.clone(), digest(vector))).collect()
}

/// The duration, rejections and traffic of a round.
#[derive(Debug, Clone, Copy, Default)]
pub struct RoundStats {
    /// Seconds from opening to commit.
    pub seconds: f64,
    /// The number of updates rejected during the round.
    pub rejected: usize,
    /// Payload bytes sent to workers.
    pub bytes_down: u64,
    /// Payload bytes received from workers.
    pub bytes_up: u64,
}

/// Builds a round's metrics before evaluation. `model` is the digest of its model.
pub fn round_metrics(
    round: u64,
    model: Digest,
    counted: &[AcceptedUpdate],
    effort: RoundStats,
) -> RoundMetrics {
    let RoundStats { seconds, rejected, bytes_down, bytes_up } = effort;
    RoundMetrics {
        seconds,
        participants: counted.len(),
        rejected,
        train_loss: train_loss(counted),
        bytes_down,
        bytes_up,
        ..RoundMetrics::new(round, model)
    }
}

/// Writes a private run's noisy participant count and training loss into a round's metrics.
pub fn apply_noisy_metrics(line: &mut RoundMetrics, noisy_metrics: NoisyMetrics) {
    line.participants = noisy_metrics.participants as usize;
    line.train_loss = noisy_metrics.train_loss;
}

/// Returns the example-weighted mean loss of the updates that report one, summed in the given order.
fn train_loss(counted: &[AcceptedUpdate]) -> Option<f64> {
    let known = counted.iter().filter_map(|c| Some((c.facts.train_loss?, c.facts.examples as f64)));
    let (sum, weight) = known.fold((0.0, 0.0), |(sum, weight), (loss, n)| (sum + loss * n, weight + n));
    (weight > 0.0).then(|| sum / weight)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::UpdateStats;
    use algorithms::MODEL;
    use spec::RunSpec;
    use std::{convert::Infallible, sync::Arc};

    fn counted(worker: &str, examples: u64, train_loss: Option<f64>) -> AcceptedUpdate {
        AcceptedUpdate {
            worker: worker.to_owned(),
            facts: UpdateStats { examples, train_loss, seconds: 1.0 },
        }
    }

    /// Returns a record before round 3, and its vectors.
    fn run() -> (RunRecord, Vectors) {
        let text = "name='r'\nrounds=9\n[model]\nkind='flat'\nparameters=2\n[data]\nname='d'\n\
                    [algorithm]\nkind='fedavg'\n[local]\nsteps=1\nlr=0.1\n";
        let spec = RunSpec::from_toml(text).expect("a run file");
        let server = Vectors::from([(MODEL.to_owned(), Arc::new(vec![1.0, 2.0]))]);
        let record =
            RunRecord { round: 3, length: 2, vectors: digests(&server), ..RunRecord::accepted(1, spec) };
        (record, server)
    }

    /// Closes round 3 with all means equal to 1.
    fn close<E>(
        record: &mut RunRecord,
        server: &mut Vectors,
        name: impl FnOnce(&Vectors) -> Result<BTreeMap<String, Digest>, E>,
    ) -> Result<(), E> {
        let algorithm = record.spec.make_algorithm().expect("an algorithm");
        let means =
            algorithm.folds().into_iter().map(|fold| (fold.into.to_owned(), Arc::new(vec![1.0, 1.0])));
        let closing = ClosingRound {
            algorithm: algorithm.as_ref(),
            round: 3,
            facts: RoundMetadata { included: 1, population: 2, population_before: 2 },
            population: 2,
            counted: &[counted("a", 5, None)],
        };
        close_round(record, server, &means.collect(), &closing, name)
    }

    #[test]
    fn closing_a_round_updates_the_vectors_and_the_run_record() {
        let (mut record, mut server) = run();
        let before = server.clone();
        let Ok(()) = close(&mut record, &mut server, |server| Ok::<_, Infallible>(digests(server)));
        assert_ne!(server, before);
        assert_eq!(record.vectors, digests(&server));
        assert_eq!((record.round, record.population_before, record.committed["a"]), (4, 2, 3));
    }

    #[test]
    fn a_void_round_closes_without_changing_any_vector() {
        let (mut record, _) = run();
        let before = record.vectors.clone();
        record.population_before = 1;
        close_void(&mut record, 3, 2);
        assert_eq!((record.round, record.vectors, record.committed.len()), (4, before, 0));
        assert_eq!(record.population_before, 1, "nobody has come into the server's means");
    }

    #[test]
    fn a_failure_to_store_vectors_leaves_the_record_unchanged() {
        let (mut record, mut server) = run();
        let before = record.clone();
        assert_eq!(close(&mut record, &mut server, |_| Err("the disk is full")), Err("the disk is full"));
        assert_eq!(record, before);
    }

    #[test]
    fn round_loss_is_weighted_by_examples_and_skips_missing_losses() {
        let counted = [counted("a", 1, Some(4.0)), counted("b", 3, Some(0.0)), counted("c", 9, None)];
        let line = round_metrics(0, Digest([0; 32]), &counted, RoundStats::default());
        assert_eq!((line.participants, line.train_loss), (3, Some(1.0)));
        let silent = round_metrics(0, Digest([0; 32]), &counted[2..], RoundStats::default());
        assert_eq!(silent.train_loss, None);
    }
}
