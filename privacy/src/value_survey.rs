//! Finds the values of categorical columns from noised counts, and counts the rows that a run's declarations miss.
//!
//! **Sensitivity.** A person has one value in each column, and adds a fixed weight to its count. The squared weights of all
//! counts add up to at most 1, so the counts of the values that other people have are one Gaussian release.
//!
//! **Threshold.** A value that only this person has would not be counted without them. It is released only if its noise
//! exceeds a threshold, which happens in any of the m columns with a probability of at most the event's δ. The event
//! [`Mechanism::GaussianThreshold`] charges both parts (Wilson et al. 2020, arXiv:1909.01917; Gopi et al. 2020,
//! arXiv:2002.09745).

use crate::{
    Mechanism, NoisePlan, ParameterError, numeric::special::normal_quantile, parameters::require,
    sampler::NoiseKey, spec::EvaluationNoise,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The integer that stands for a norm of 1.
pub(crate) const UNIT: f64 = 65536.0;
/// The part of an outcome's squared weight that counts the people who have any class.
const PRESENT: f64 = 0.1;
/// A run stops if a declaration misses this share of the rows, and this many standard deviations of the noise.
const MANY_SHARE: f64 = 0.1;
const MANY_DEVIATIONS: f64 = 5.0;

/// Returns whether a noised count of missed rows is too large for a run to continue. `noise` is its standard deviation.
#[must_use]
pub fn misses_many(missed: f64, rows: f64, noise: f64) -> bool {
    missed > (MANY_SHARE * rows).max(MANY_DEVIATIONS * noise)
}

/// The exact number of people with each value of a column. It must stay at the site.
#[derive(Debug, Clone, Default)]
pub struct ValueCounts<'a> {
    /// A person counts for at most one value.
    pub people: BTreeMap<&'a str, u64>,
    /// A missed class loses its rows, so an outcome gets as much of the budget as all inputs together.
    pub is_outcome: bool,
}

/// The values of one column that many people at a site have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FoundValues {
    /// The noised number of people with each value.
    pub people: BTreeMap<String, f64>,
    /// The noised count that a value must reach.
    pub threshold: f64,
    /// For an outcome, the noised number of people with any class, and the standard deviation of its noise.
    pub present: Option<[f64; 2]>,
}

/// Releases the frequent values of each column. `key` must not be used for anything else.
///
/// # Errors
/// Fails if the plan does not pay for a threshold, or its noise exceeds the sampler's range.
pub fn find_values(
    columns: &[ValueCounts<'_>],
    plan: &NoisePlan,
    key: &NoiseKey,
) -> Result<Vec<FoundValues>, ParameterError> {
    let delta = plan.evaluations().map_or(0.0, |event| event.mechanism.threshold_delta());
    require(delta > 0.0, "delta", delta, "a plan with a threshold")?;
    let noise = EvaluationNoise::new(plan, UNIT)?;
    // One more unit covers the rounding of the noise.
    let margin = 1.0 - normal_quantile(delta / columns.len() as f64) * noise.deviation();
    let release = |(index, (column, [weight, present])): (usize, (&ValueCounts<'_>, [f64; 2]))| {
        let total = column.people.values().sum::<u64>() as f64 * present;
        let counts = column.people.values().map(|people| *people as f64 * weight);
        let mut sums: Vec<i64> = std::iter::once(total).chain(counts).map(|sum| sum as i64).collect();
        noise.add_to_release(&mut sums, key, index as u64);
        let found = column.people.keys().zip(&sums[1..]).filter(|(_, sum)| **sum as f64 > weight + margin);
        FoundValues {
            people: found.map(|(value, sum)| ((*value).to_owned(), *sum as f64 / weight)).collect(),
            threshold: 1.0 + margin / weight,
            present: column.is_outcome.then(|| [sums[0] as f64 / present, noise.deviation() / present]),
        }
    };
    Ok(columns.iter().zip(weights(columns)).enumerate().map(release).collect())
}

/// Returns what a person adds to a value's count and to the count of all values, for each column.
fn weights(columns: &[ValueCounts<'_>]) -> Vec<[f64; 2]> {
    let inputs = columns.iter().filter(|column| !column.is_outcome).count().max(1) as f64;
    let squares = |column: &ValueCounts<'_>| {
        if column.is_outcome { [inputs * (1.0 - PRESENT), inputs * PRESENT] } else { [1.0, 0.0] }
    };
    let total: f64 = columns.iter().flat_map(squares).sum();
    // Rounding down keeps the bound.
    columns
        .iter()
        .map(|column| squares(column).map(|square| (UNIT * (square / total).sqrt()).floor()))
        .collect()
}

/// Noised numbers of people whose row has a value outside its declaration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MissedCounts {
    /// The people without such a value.
    pub clean: f64,
    /// For each column, at least this many people.
    pub by_column: Vec<f64>,
    /// The standard deviation of the noise in each count.
    pub noise: f64,
}

/// Counts the rows by the columns in which they are outside the declarations, with the rows that have none first.
///
/// A row with k such columns adds `unit` / √k to each, rounded down, so its L2 norm is at most `unit`.
pub fn count_missed(
    rows: impl Iterator<Item = usize>,
    columns: usize,
    unit: f64,
    is_missed: impl Fn(usize, usize) -> bool,
) -> Vec<i64> {
    let (mut counts, mut missed) = (vec![0; 1 + columns], Vec::new());
    for row in rows {
        missed.clear();
        missed.extend((0..columns).filter(|column| is_missed(row, *column)).map(|column| 1 + column));
        if missed.is_empty() {
            missed.push(0);
        }
        let share = (unit / libm::sqrt(missed.len() as f64)) as i64;
        for index in &missed {
            counts[*index] += share;
        }
    }
    counts
}

impl Mechanism {
    /// Returns the probability with which one application may reveal a value that only one person has.
    pub fn threshold_delta(&self) -> f64 {
        if let Self::GaussianThreshold { delta, .. } = self { delta.get() } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PrivacySpec, RunDimensions, numeric::special::normal_cdf};
    use std::num::NonZeroU64;

    fn plan() -> NoisePlan {
        let spec: PrivacySpec = serde_json::from_value(serde_json::json!({
            "unit": "record", "adjacency": "zero_out", "mechanism": "dp_sgd", "clip_norm": 1.0, "run_epsilon": 3.0,
            "delta": 1e-5, "sampling": { "kind": "everyone" },
        }))
        .unwrap();
        let one = NonZeroU64::MIN;
        let dimensions = RunDimensions { rounds: one, parameters: one, clients: one, local_steps: one };
        spec.plan_with_evaluations(dimensions, one, 0.15, true).unwrap()
    }

    #[test]
    fn one_person_moves_the_counts_by_at_most_one_unit() {
        for (outcomes, inputs) in [(0, 1), (1, 0), (1, 7), (3, 200)] {
            let column = |index| ValueCounts { is_outcome: index < outcomes, ..ValueCounts::default() };
            let columns: Vec<_> = (0..outcomes + inputs).map(column).collect();
            let norm = weights(&columns).iter().flatten().map(|weight| weight * weight).sum::<f64>().sqrt();
            assert!(norm > 0.99 * UNIT && norm <= UNIT, "{norm}");
        }
        for missed in 0..6 {
            let counts = count_missed(0..1, 5, UNIT, |_, column| column < missed);
            assert!(counts.iter().map(|count| (*count as f64).powi(2)).sum::<f64>().sqrt() <= UNIT);
        }
    }

    #[test]
    fn frequent_values_are_found_and_a_single_person_passes_with_at_most_delta() {
        let (plan, names) = (plan(), (0..20_000).map(|index| format!("name {index}")).collect::<Vec<_>>());
        let singles = names.iter().map(|name| (name.as_str(), 1));
        let people: BTreeMap<_, _> = singles.chain([("common", 100)]).collect();
        let columns = [true, false].map(|is_outcome| ValueCounts { people: people.clone(), is_outcome });
        let found = find_values(&columns, &plan, &NoiseKey::new([7; 32])).unwrap();
        let event = plan.evaluations().unwrap();
        let Mechanism::GaussianThreshold { noise_multiplier, delta } = event.mechanism else { panic!() };
        let mut revealed = 0.0;
        for (column, [weight, _]) in found.iter().zip(weights(&columns)) {
            assert_eq!(column.people.keys().collect::<Vec<_>>(), ["common"]);
            revealed += normal_cdf((1.0 - column.threshold) * weight / (UNIT * noise_multiplier.get()));
        }
        assert!(revealed <= delta.get() && revealed > 0.99 * delta.get(), "{revealed}");
        assert!(plan.whole.epsilon <= 3.0 && plan.whole.epsilon > 2.85, "{:?}", plan.whole);
    }
}
