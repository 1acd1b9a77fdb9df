//! Finds each variable's distribution from noised sums, so that a declared range only has to bound the data.
//!
//! Each round is a histogram of every variable. A number's bins are narrow at the centre of its window, and widen
//! geometrically until they cover the declared range. The window then moves to the values that stand out from the noise.
//! Unlike a mean, a histogram locates values in a small part of their range without a larger sensitivity.
//!
//! **Sensitivity.** A row adds equally to the count of rows and to one bin of each variable, and its vector has an L2 norm
//! of at most 1 for any windows. The caller sums the vectors, adds Gaussian noise, and charges a release for each round.

mod distribution;

use serde::{Deserialize, Serialize};

use distribution::Distribution;

/// The number of rounds. They suffice for values anywhere in a range that is 100 times too wide.
pub const ROUNDS: u32 = 4;
/// The bins of a number on each side of its window's centre.
const SIDE: usize = 24;
/// The width of a bin in asinh of the scaled value.
const STEP: f64 = 0.5;
/// The standard deviation of a normal distribution, in mean absolute deviations.
const NORMAL_SPREAD: f64 = 1.25;
/// The least noise that is assumed in a count, so that rounding errors are not taken for rows.
const LEAST_NOISE: f64 = 0.1;

/// Maps x to (x − `centre`) / `spread`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Scale {
    /// The value that maps to 0.
    pub centre: f64,
    /// The distance that maps to 1.
    pub spread: f64,
}

impl Scale {
    /// Leaves values unchanged.
    pub const IDENTITY: Self = Self { centre: 0.0, spread: 1.0 };

    /// Returns the scale that maps a range to [−1, 1].
    #[must_use]
    pub fn from_range([low, high]: [f64; 2]) -> Self {
        Self { centre: f64::midpoint(low, high), spread: (high - low) / 2.0 }
    }

    /// Returns the scaled value.
    #[must_use]
    pub fn apply(self, value: f64) -> f64 {
        (value - self.centre) / self.spread
    }
}

/// What is public about a surveyed variable.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Variable {
    /// A number with this declared range.
    Number([f64; 2]),
    /// A value that is 0 or 1.
    Indicator,
    /// The index of one of this many levels.
    Category(usize),
}

impl Variable {
    /// Returns the number of bins for values. One for missing values follows them.
    fn bins(self) -> usize {
        match self {
            Self::Number(_) => 2 * SIDE,
            Self::Indicator => 2,
            Self::Category(levels) => levels.max(1),
        }
    }

    fn bin(self, window: Scale, value: f64) -> usize {
        let position = match self {
            _ if value.is_nan() => return self.bins(),
            Self::Number([low, high]) => {
                let scaled = window.apply(value.min(high.next_down()).max(low));
                libm::floor(libm::asinh(scaled) / STEP) + SIDE as f64
            }
            Self::Indicator | Self::Category(_) => value,
        };
        (position as usize).min(self.bins() - 1)
    }
}

/// Returns the length of a row's vector.
#[must_use]
pub fn words(variables: &[Variable]) -> usize {
    1 + variables.iter().map(|variable| variable.bins() + 1).sum::<usize>()
}

/// Returns the number of rows that a value of 1 in a sum stands for.
fn rows_per_unit(variables: &[Variable]) -> f64 {
    libm::sqrt((1 + variables.len()) as f64)
}

/// Appends one row's vector of [`words`] values to `out`. NaN is a missing value.
///
/// The vector's L2 norm is at most 1 for any windows and values, so adding or removing a row moves a sum by at most 1.
pub fn write_row(variables: &[Variable], windows: &[Scale], values: &[f64], out: &mut Vec<f64>) {
    let (mut first, unit) = (out.len() + 1, 1.0 / rows_per_unit(variables));
    out.resize(out.len() + words(variables), 0.0);
    out[first - 1] = unit;
    for ((variable, &window), &value) in variables.iter().zip(windows).zip(values) {
        out[first + variable.bin(window, value)] = unit;
        first += variable.bins() + 1;
    }
}

/// Returns the least spread of a window whose bins cover a range from any centre within it.
fn least_spread([low, high]: [f64; 2]) -> f64 {
    (high - low) / libm::sinh(STEP * SIDE as f64)
}

/// The histograms of one variable since its window last moved.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Search {
    rounds: u32,
    /// The mean of the rounds' counts.
    counts: Vec<f64>,
    /// The mean number of missing values over all rounds.
    missing: f64,
    /// For a number, the latest estimate.
    found: Distribution,
}

impl Search {
    /// Updates a number's distribution, and moves its window if the bins at the median are far too wide or narrow.
    fn refit(&mut self, range: [f64; 2], window: &mut Scale, noise: f64) {
        let edge = |index: usize| match index {
            0 => range[0],
            _ if index == 2 * SIDE => range[1],
            _ => (window.centre + window.spread * libm::sinh(STEP * (index as f64 - SIDE as f64)))
                .min(range[1])
                .max(range[0]),
        };
        let edges: Vec<f64> = (0..=2 * SIDE).map(edge).collect();
        let noise = (noise / libm::sqrt(f64::from(self.rounds))).max(LEAST_NOISE);
        let Some(found) = Distribution::from_noised(&edges, &self.counts, noise) else { return };
        let [low, median, high] = [0.16, 0.5, 0.84].map(|share| found.quantile(share));
        let spread = (0.35 * (high - low)).max(least_spread(range));
        // A window that stays lets the next round's counts be averaged with these.
        if !(0.25..=2.0).contains(&(libm::hypot(window.spread, median - window.centre) / spread)) {
            (*window, self.rounds) = (Scale { centre: median, spread }, 0);
        }
        self.found = found;
    }
}

/// What the receiver of the noised sums retains between rounds. Methods take the index of a variable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Survey {
    variables: Vec<Variable>,
    windows: Vec<Scale>,
    searches: Vec<Search>,
    scales: Vec<Scale>,
    rounds: u32,
    rows: f64,
    /// The standard deviation of the noise in a mean count of all rounds.
    noise: f64,
}

impl Survey {
    /// Starts from the declared ranges, within which values are taken to be uniform until a round shows otherwise.
    #[must_use]
    pub fn new(variables: &[Variable]) -> Self {
        let range =
            |variable: &Variable| if let Variable::Number(range) = *variable { range } else { [0.0, 1.0] };
        // The values in a range that is too wide are usually near 0.
        let window =
            |range: [f64; 2]| Scale { centre: range[0].max(0.0).min(range[1]), spread: least_spread(range) };
        let search = |variable: &Variable| Search {
            rounds: 0,
            counts: vec![0.0; variable.bins()],
            missing: 0.0,
            found: Distribution::uniform(range(variable)),
        };
        let mut survey = Self {
            variables: variables.to_vec(),
            windows: variables.iter().map(range).map(window).collect(),
            searches: variables.iter().map(search).collect(),
            scales: Vec::new(),
            rounds: 0,
            rows: 0.0,
            noise: 0.0,
        };
        survey.update_scales();
        survey
    }

    /// Returns the windows of the next round, one for each variable.
    #[must_use]
    pub fn windows(&self) -> &[Scale] {
        &self.windows
    }

    /// Returns the number of rounds that were added.
    #[must_use]
    pub fn rounds(&self) -> u32 {
        self.rounds
    }

    /// Records the sum of the rows' vectors for [`Self::windows`]. `noise` is the standard deviation of the noise in
    /// each of its values.
    ///
    /// # Panics
    /// If `sum` has fewer than [`words`] values.
    pub fn add_round(&mut self, sum: &[f64], noise: f64) {
        let unit = rows_per_unit(&self.variables);
        let average =
            |mean: &mut f64, value: f64, rounds: u32| *mean += (unit * value - *mean) / f64::from(rounds);
        self.rounds += 1;
        self.noise = unit * noise / libm::sqrt(f64::from(self.rounds));
        average(&mut self.rows, sum[0], self.rounds);
        let mut rest = &sum[1..];
        for ((variable, window), search) in
            self.variables.iter().zip(&mut self.windows).zip(&mut self.searches)
        {
            search.rounds += 1;
            for (mean, &count) in search.counts.iter_mut().zip(rest) {
                average(mean, count, search.rounds);
            }
            average(&mut search.missing, rest[variable.bins()], self.rounds);
            rest = &rest[variable.bins() + 1..];
            if let Variable::Number(range) = *variable {
                search.refit(range, window, unit * noise);
            }
        }
        self.update_scales();
    }

    fn update_scales(&mut self) {
        let scale = |(index, variable): (usize, &Variable)| {
            if let Variable::Number(range) = *variable {
                let (centre, deviation) = self.searches[index].found.mean_and_deviation();
                // The noise hides how far the other values of a nearly constant number reach.
                let is_constant = deviation < 2.0 * least_spread(range);
                let spread =
                    if is_constant { (range[1] - range[0]) / 8.0 } else { NORMAL_SPREAD * deviation };
                return Scale { centre, spread };
            }
            let others = 1.0 - self.shares(index)[0];
            Scale { centre: others, spread: libm::sqrt(others * (1.0 - others)).max(f64::EPSILON) }
        };
        self.scales = self.variables.iter().enumerate().map(scale).collect();
    }

    /// Returns each variable's mean and an estimate of its standard deviation, which is positive. A tail that the noise
    /// hides is not included. For a category, they describe whether the level is other than the first.
    #[must_use]
    pub fn scales(&self) -> &[Scale] {
        &self.scales
    }

    /// Returns the share of each level of an indicator or a category. None is smaller than the noise can resolve.
    #[must_use]
    pub fn shares(&self, index: usize) -> Vec<f64> {
        let counts = || self.searches[index].counts.iter().map(|count| count.max(self.noise).max(0.5));
        let total: f64 = counts().sum();
        counts().map(|count| count / total).collect()
    }

    /// Returns a rough quantile of a number.
    #[must_use]
    pub fn quantile(&self, index: usize, share: f64) -> f64 {
        self.searches[index].found.quantile(share)
    }

    /// Returns a range to which a number can be clamped, within its declared one. It has all values that stand out from the
    /// noise, and `stretch` multiplies the distance of its ends from the mean.
    #[must_use]
    pub fn bounds(&self, index: usize, stretch: f64) -> [f64; 2] {
        let Variable::Number([low, high]) = self.variables[index] else { return [0.0, 1.0] };
        let centre = self.scales[index].centre;
        let stretched = |end: f64| (centre + stretch * (end - centre)).min(high).max(low);
        let support = self.searches[index].found.resolved_support().map(|ends| ends.map(stretched));
        support.filter(|[low, high]| low < high).unwrap_or([low, high])
    }

    /// Returns the noised number of rows.
    #[must_use]
    pub fn rows(&self) -> f64 {
        self.rows
    }

    /// Returns the noised number of a variable's missing values.
    #[must_use]
    pub fn missing(&self, index: usize) -> f64 {
        self.searches[index].missing
    }

    /// Returns the standard deviation of the noise in [`Self::rows`] and [`Self::missing`].
    #[must_use]
    pub fn rows_noise(&self) -> f64 {
        self.noise
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng};
    use rand_distr::{Distribution as _, StandardNormal};

    use super::*;

    #[test]
    fn every_row_has_a_norm_of_one_for_any_window() {
        let odd = [0.0, 1.0, -3.0, 7.5, 5e-324, 1e300, f64::INFINITY, f64::NEG_INFINITY, f64::NAN];
        let variables = [Variable::Number([-1.0, 10.0]), Variable::Indicator, Variable::Category(3)];
        for (centre, spread, value) in
            odd.iter().flat_map(|a| odd.iter().flat_map(move |b| odd.map(|c| (*a, *b, c))))
        {
            let mut row = Vec::new();
            write_row(&variables, &[Scale { centre, spread }; 3], &[value; 3], &mut row);
            assert_eq!((row.len(), row.iter().map(|x| x * x).sum::<f64>()), (words(&variables), 1.0));
        }
    }

    /// Surveys 3,000 values with the noise that each of ten variables gets from three sites at ε = 3.
    fn survey(range: [f64; 2], value: fn(f64) -> f64, seed: u64) -> Survey {
        const NOISE: f64 = 25.0;
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut normal = || -> f64 { StandardNormal.sample(&mut random) };
        let values: Vec<f64> = (0..3_000).map(|_| value(normal())).collect();
        let variables = [Variable::Number(range)];
        let mut survey = Survey::new(&variables);
        for _ in 0..ROUNDS {
            let mut sum: Vec<f64> = (0..words(&variables)).map(|_| NOISE * normal()).collect();
            for &value in &values {
                let mut row = Vec::new();
                write_row(&variables, survey.windows(), &[value], &mut row);
                sum.iter_mut().zip(row).for_each(|(sum, word)| *sum += word);
            }
            survey.add_round(&sum, NOISE);
        }
        survey
    }

    #[test]
    fn a_range_that_is_100_times_too_wide_gives_the_scale() {
        let normal: fn(f64) -> f64 = |z| 2_000.0 + 10.0 * z;
        // The log-normal distribution has the mean e^½, and the mean absolute deviation 2e^½(2Φ(½) − 1).
        for (range, value, mean, spread) in [
            ([1_960.0, 2_040.0], normal, 2_000.0, 10.0),
            ([-5_900.0, 2_100.0], normal, 2_000.0, 10.0),
            ([0.0, 8_000.0], normal, 2_000.0, 10.0),
            ([0.0, 4_000.0], f64::exp, 1.649, 1.578),
        ] {
            for seed in 0..5 {
                let survey = survey(range, value, seed);
                let ([found], [low, high]) = ([survey.scales()[0]], survey.bounds(0, 1.0));
                assert!((found.centre - mean).abs() < 0.4 * spread, "{range:?} {found:?}");
                assert!((0.6..1.6).contains(&(found.spread / spread)), "{range:?} {found:?}");
                assert!(
                    low <= value(-1.5) && high >= value(1.5) && high - low < 30.0 * spread,
                    "{low} {high}"
                );
            }
        }
    }

    #[test]
    fn noise_in_the_empty_bins_does_not_stretch_the_bounds() {
        for seed in 0..100 {
            let [_, high] = survey([0.0, 50_000.0], f64::exp, seed).bounds(0, 1.0);
            assert!(high < 250.0, "{seed}: {high}");
        }
    }

    #[test]
    fn values_that_the_noise_hides_are_not_clamped_to_a_constant() {
        let rare: [fn(f64) -> f64; 3] = [|z| f64::from(z > 2.8), |z| 5.0 + f64::from(z > 2.8), |_| f64::NAN];
        for value in rare {
            assert_eq!(survey([0.0, 10.0], value, 1).bounds(0, 1.0), [0.0, 10.0]);
        }
    }
}
