//! A survey of scales that one site completes alone, and the pooling of several sites' results.
//!
//! A site that adds the whole noise needs no other site's sums to move its windows, so the survey takes one exchange.
//!
//! **Sensitivity.** In each of the survey's rounds, a person adds the mean of their rows' vectors, whose L2 norm is at
//! most 1. The counts of missed rows are one more such round. Each round has √rounds times the noise of one Gaussian
//! release, so all rounds together cost that one release.

use crate::{
    NoisePlan, ParameterError,
    sampler::NoiseKey,
    spec::EvaluationNoise,
    survey::{ROUNDS, Scale, Survey, Variable, words, write_row},
    value_survey::{MissedCounts, UNIT},
};
use serde::{Deserialize, Serialize};

/// A count is reported as too low or too high only by this many standard deviations of its noise.
const CLEAR: f64 = 4.0;

/// What one site's survey has found. It depends on the site's records only through noised sums.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SiteScales {
    /// The noised number of people.
    rows: f64,
    /// The scale of each variable, or `None` if its values are lost in the noise.
    scales: Vec<Option<Scale>>,
    /// The variables that are missing in nearly all rows.
    lacking: Vec<usize>,
    /// Whether most people have no usable row. DP-SGD treats their number as public.
    is_unusable: bool,
    /// The rows outside the declarations. A survey that an earlier release has stored lacks them.
    missed: Option<MissedCounts>,
}

impl SiteScales {
    /// Surveys the variables. `rows` has one value of each in every row, and NaN is a missing value.
    /// `people` lists the rows of each person. `count_missed` returns [`crate::value_survey::count_missed`] for a unit.
    /// `key` must not be used for anything else.
    ///
    /// # Errors
    /// Fails if the plan has no share for the survey, or its noise exceeds the sampler's range.
    pub fn measure(
        variables: &[Variable],
        rows: &[f64],
        people: &[Vec<usize>],
        count_missed: impl FnOnce(f64) -> Vec<i64>,
        plan: &NoisePlan,
        key: &NoiseKey,
    ) -> Result<Self, ParameterError> {
        let noise = EvaluationNoise::new(plan, UNIT * f64::from(ROUNDS + 1).sqrt())?;
        let mut counts = count_missed(UNIT);
        noise.add_to_release(&mut counts, key, ROUNDS.into());
        let mut counts = counts.into_iter().map(|count| count as f64 / UNIT);
        let clean = counts.next().unwrap_or_default();
        let missed = MissedCounts { clean, by_column: counts.collect(), noise: noise.deviation() / UNIT };
        let mut survey = Survey::new(variables);
        let declared = survey.scales().to_vec();
        for round in 0..ROUNDS {
            let mut sums = sum_people(variables, &survey, rows, people);
            noise.add_to_release(&mut sums, key, round.into());
            let sums: Vec<f64> = sums.into_iter().map(|sum| sum as f64 / UNIT).collect();
            survey.add_round(&sums, noise.deviation() / UNIT);
        }
        let scale = |(index, declared): (usize, Scale)| {
            let Variable::Number([low, high]) = variables[index] else { return None };
            let Scale { centre, spread } = Some(survey.scales()[index]).filter(|found| *found != declared)?;
            // If most rows share one value, the spread rests on a tail, most of which the noise may hide.
            let is_point = survey.quantile(index, 0.84) - survey.quantile(index, 0.16) < 0.25 * spread;
            Some(Scale {
                centre,
                spread: if is_point { ((high - low) / 30.0).clamp(spread, 1.5 * spread) } else { spread },
            })
        };
        let margin = CLEAR * survey.rows_noise();
        let is_lacking = |index: &usize| survey.missing(*index) > (0.9 * survey.rows()).max(2.0 * margin);
        Ok(Self {
            rows: survey.rows().max(1.0),
            scales: declared.into_iter().enumerate().map(scale).collect(),
            lacking: (0..variables.len()).filter(is_lacking).collect(),
            is_unusable: survey.rows() + margin < 0.5 * people.len() as f64,
            missed: Some(missed),
        })
    }

    /// Returns the noised counts of the rows outside the declarations.
    #[must_use]
    pub fn missed(&self) -> Option<&MissedCounts> {
        self.missed.as_ref()
    }

    /// Returns the indices of the variables that are missing in nearly all rows.
    #[must_use]
    pub fn lacking(&self) -> &[usize] {
        &self.lacking
    }

    /// Returns whether most people have no usable row.
    #[must_use]
    pub fn is_unusable(&self) -> bool {
        self.is_unusable
    }

    /// Returns whether a result from another machine has this many usable scales.
    #[must_use]
    pub fn is_valid(&self, variables: usize) -> bool {
        self.scales.len() == variables
            && self.lacking.iter().all(|index| *index < variables)
            && self.missed.as_ref().is_none_or(|missed| missed.by_column.len() >= variables)
            && (1.0..1e13).contains(&self.rows)
            && self.scales.iter().flatten().all(|scale| scale.centre.is_finite() && scale.spread >= 0.0)
    }
}

fn sum_people(variables: &[Variable], survey: &Survey, rows: &[f64], people: &[Vec<usize>]) -> Vec<i64> {
    let (width, length) = (variables.len(), words(variables));
    let (mut sums, mut mean, mut vector) = (vec![0; length], vec![0.0; length], Vec::new());
    for own in people.iter().filter(|own| !own.is_empty()) {
        mean.fill(0.0);
        for row in own {
            vector.clear();
            write_row(variables, survey.windows(), &rows[row * width..][..width], &mut vector);
            mean.iter_mut().zip(&vector).for_each(|(mean, value)| *mean += value / own.len() as f64);
        }
        // The cast rounds towards zero, which keeps the bound.
        sums.iter_mut().zip(&mean).for_each(|(sum, mean)| *sum += (mean * UNIT) as i64);
    }
    sums
}

/// Returns the mean and standard deviation of a variable over the sites that could measure it, if there are any.
#[must_use]
pub fn pool(sites: &[SiteScales], index: usize, [low, high]: [f64; 2]) -> Option<Scale> {
    let measured: Vec<(f64, Scale)> =
        sites.iter().filter_map(|site| Some((site.rows, site.scales[index]?))).collect();
    let rows: f64 = measured.iter().map(|(rows, _)| rows).sum();
    let mean = |value: &dyn Fn(Scale) -> f64| {
        measured.iter().map(|(weight, scale)| weight / rows * value(*scale)).sum::<f64>()
    };
    let (width, bounded) = (high - low, |scale: Scale| scale.centre.clamp(low, high));
    let centre = mean(&bounded);
    let variance = mean(&|scale| {
        (scale.spread.min(width) / width).powi(2) + ((bounded(scale) - centre) / width).powi(2)
    });
    (rows > 0.0).then(|| Scale { centre, spread: width * variance.sqrt().max(1e-6) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_person_moves_the_sums_by_at_most_one_unit() {
        let variables = [Variable::Number([0.0, 100.0]); 2];
        let rows = [5.0, f64::NAN, 1e300, -3.0, 50.0, 50.0, 99.0, 0.0];
        for own in [vec![0], vec![1], vec![0, 1, 2, 3], vec![2; 1000]] {
            let sums = sum_people(&variables, &Survey::new(&variables), &rows, &[own]);
            let norm = sums.iter().map(|sum| (*sum as f64).powi(2)).sum::<f64>().sqrt();
            assert!(norm > 0.5 * UNIT && norm <= UNIT, "{norm}");
        }
    }

    #[test]
    fn the_pooled_spread_includes_the_distance_between_sites() {
        let site = |centre: Option<f64>| SiteScales {
            rows: 100.0,
            scales: vec![centre.map(|centre| Scale { centre, spread: 3.0 })],
            lacking: Vec::new(),
            is_unusable: false,
            missed: None,
        };
        let pooled = pool(&[site(Some(6.0)), site(Some(14.0)), site(None)], 0, [0.0, 64.0]);
        assert_eq!(pooled, Some(Scale { centre: 10.0, spread: 5.0 }));
        assert_eq!(pool(&[site(None)], 0, [0.0, 64.0]), None);
    }
}
