//! Scores each peer's last model and the final model on that peer's held-out examples, as real peers do.

use super::fleet::SimulatedPeers;
use crate::{
    parallel::parallel_map,
    training::{ClientShards, SimulationError, SimulationSetup},
};
use spec::{ModelSpec, PartitionSpec};
use summary::OwnModelScores;
use training::TrainError;

/// Returns the pooled losses, or `None` if there are none.
pub(super) fn score(
    fleet: &SimulatedPeers,
    setup: &SimulationSetup,
    final_model: &[f32],
) -> Result<Option<OwnModelScores>, SimulationError> {
    let is_scored = fleet.spec.evaluation.every > 0 && !matches!(fleet.spec.model, ModelSpec::Flat { .. });
    let Some(test) = setup.test.as_ref().filter(|test| is_scored && !test.is_empty()) else {
        return Ok(None);
    };
    let Some(divided) = ClientShards::divide_held_out(setup, test) else { return Ok(None) };
    // An even part of the held-out examples would not resemble the training examples of a skewed partition.
    let mut spec = setup.spec.clone();
    spec.evaluation.matched = setup.own.is_none()
        && test.labels().is_some()
        && !matches!(spec.data.partition, Some(PartitionSpec::Iid {} | PartitionSpec::Natural {}));
    let honest: Vec<usize> = (0..fleet.len()).filter(|at| fleet.is_honest(*at)).collect();
    let score_peer = |index: usize| -> Result<_, TrainError> {
        let (shard, model) = {
            let node = fleet.node(honest[index]);
            (node.share, node.machine.model())
        };
        let Some(model) = model else { return Ok(None) };
        let held_out = fleet.shares.held_out(&spec, shard, test, &divided);
        let own = fleet.evaluate_at_site(&model, shard, &held_out)?;
        let common = fleet.evaluate_at_site(final_model, shard, &held_out)?;
        Ok(own.loss().zip(common.loss()).map(|losses| (own.scores.predictions, losses)))
    };
    let (mut rows, mut own_sum, mut final_sum) = (0, 0.0, 0.0);
    for scores in parallel_map(fleet.threads, honest.len(), score_peer) {
        let scores = scores.map_err(|error| SimulationError::Failed(format!("evaluation: {error}")))?;
        if let Some((count, (own, common))) = scores {
            rows += count;
            own_sum += count as f64 * own;
            final_sum += count as f64 * common;
        }
    }
    Ok((rows > 0).then(|| OwnModelScores {
        own_loss: own_sum / rows as f64,
        final_loss: final_sum / rows as f64,
        rows,
    }))
}
