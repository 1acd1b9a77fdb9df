//! Checks a simulation against its query budget before the first query. All clients share one provider and one budget.

use super::{ClientShards, SimulationError, SimulationSetup, absent::ExcludedClients};
use algorithms::cohort::{self, sampler::CohortSampler};
use data::Dataset;
use spec::{EvaluationSpec, RunSpec};
use training::evaluations_from;

/// Fails if the budget does not cover the rounds from `first` on.
pub(super) fn check_query_budget(
    setup: &SimulationSetup,
    shards: &ClientShards,
    absent: &ExcludedClients,
    first: u64,
) -> Result<(), SimulationError> {
    let (spec, Some(provider)) = (&setup.spec, &setup.answers) else { return Ok(()) };
    let present = (0..shards.clients()).filter(|client| !absent.contains(client));
    let training = training_queries(spec, present.map(|client| shards.size(client) as u64).collect(), first);
    let held_out = setup.test.as_ref().map_or(0, Dataset::len) as u64;
    let evaluation = evaluation_queries(spec, first, setup.train.len() as u64, held_out);
    provider.admit(training.saturating_add(evaluation)).map_err(|error| {
        SimulationError::Failed(format!(
            "the query budget does not cover the {} remaining rounds, which need up to {training} queries for training and \
             {evaluation} for evaluation, so none of them is started: {error}",
            spec.rounds.saturating_sub(first)
        ))
    })
}

/// Returns the queries of the updates from round `first` on, for clients with these numbers of examples.
fn training_queries(spec: &RunSpec, mut sizes: Vec<u64>, first: u64) -> u64 {
    let Some(update) = spec.queries_of_update() else { return 0 };
    let fraction = match spec.cohort.sampler {
        Some(CohortSampler::Poisson { probability }) => Some(probability),
        _ => spec.secret_rate().or(spec.cohort.fraction),
    };
    let size = cohort::cohort_size(sizes.len(), fraction, spec.cohort.size);
    let size = cohort::limit_cohort_size(size, spec.required_updates()).min(sizes.len());
    let per_round = spec.asynchronous.map_or(size, |asynchronous| asynchronous.buffer_size());
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    let first_losses =
        if spec.queries_all_examples() { sizes.iter().cycle().take(per_round).sum() } else { 0 };
    let of_round =
        |round| update(round).unwrap_or(0).saturating_mul(per_round as u64).saturating_add(first_losses);
    // Clients that are still training when an asynchronous run ends have also sent queries.
    let unfinished = if spec.pipeline().is_asynchronous() { update(spec.rounds).unwrap_or(0) } else { 0 };
    (first..spec.rounds).map(of_round).fold(unfinished.saturating_mul(size as u64), u64::saturating_add)
}

/// Returns the queries of the evaluations from round `first` on. Repeated inputs are answered from a cache.
fn evaluation_queries(spec: &RunSpec, first: u64, examples: u64, held_out: u64) -> u64 {
    let EvaluationSpec { central, federated, tuned, .. } = spec.evaluation;
    let has_second_model = spec.make_algorithm().is_ok_and(|algorithm| algorithm.effort().is_some());
    let averages =
        spec.average.as_ref().map_or(0, |kept| u64::from(kept.ema.is_some()) + u64::from(kept.swa.is_some()));
    let has_new_inputs = !central || spec.data.noise > 0.0 || spec.has_personal_tensors();
    let passes = u64::from(central) * (1 + averages)
        + u64::from(federated) * (u64::from(has_new_inputs) + u64::from(has_second_model));
    // The final model is always evaluated.
    let passes =
        evaluations_from(spec, first).saturating_mul(passes).saturating_add(1 + u64::from(tuned > 0));
    let sides = spec.local.estimate.map_or(0, |estimate| 2 * u64::from(estimate.draws));
    passes.saturating_mul(held_out).saturating_add(u64::from(tuned) * sides * examples)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(keys: &str) -> RunSpec {
        let text = "name = 'r'\nrounds = 6\ndata.name = 'd'\nlocal = { steps = 5, batch = 10, estimate = {} }\n\
            model = { kind = 'black-box', provider = 'p', classes = 10, prompt.kind = 'frame' }\n";
        RunSpec::from_toml(&format!("{text}{keys}")).unwrap()
    }

    #[test]
    fn training_costs_follow_the_cohort_and_the_remaining_rounds() {
        for (keys, first, want) in [
            ("", 0, 2_400),
            ("", 4, 800),
            ("cohort.size = 9", 0, 2_400),
            ("cohort.fraction = 0.25", 0, 600),
            ("cohort = { fraction = 0.25, min_updates = 2 }", 0, 1_200),
            ("cohort.size = 1\nalgorithm.kind = 'qfedavg'", 0, 6 * (100 + 40)),
        ] {
            assert_eq!(training_queries(&spec(keys), vec![10, 40, 30, 20], first), want, "{keys}");
        }
    }

    #[test]
    fn evaluation_costs_include_the_last_round_and_the_final_model() {
        let cost =
            |first, keys| evaluation_queries(&spec(&format!("evaluation.every = 4\n{keys}")), first, 100, 50);
        assert_eq!(
            [cost(0, ""), cost(4, ""), cost(6, ""), cost(0, "average.ema.decay = 0.5")],
            [150, 100, 50, 250]
        );
    }
}
