//! Chooses the next token: temperature, top-k, top-p, and the primal Bregman decoders of Noarov et al. 2025,
//! "Foundations of Top-k Decoding For Language Models" (arXiv 2505.19371).
//!
//! A Bregman decoder samples from the distribution q that minimises D(q, p) + λ‖q‖₀, where p is the model's
//! distribution and D is the Bregman divergence of φ(x) = x^α / (α(α − 1)), or of x ln x for α = 1. The paper proves
//! that q keeps the k most likely tokens and that the cost is discretely convex in k, so a binary search finds k.
//!
//! This follows the paper's abstract and published summaries, not its full text. The renormalisation
//! qᵢ = (pᵢ^(α − 1) + ν)^(1 / (α − 1)) is derived from the optimality conditions, and the tests compare the result with
//! a search over all supports. The scaling of φ, and so of λ, may differ from the paper's. Its dual decoders, which
//! minimise D(p, q), are not implemented.

use crate::error::{Failure, FailureCode, Result};
use libm::{exp, log, pow};
use rand_chacha::rand_core::Rng;
use spec::pretrained::GenerateRequest;
use std::ops::RangeInclusive;

/// The values of α for which the powers of probabilities stay within the range of `f64`.
const ALPHA_RANGE: RangeInclusive<f64> = 0.01..=10.0;
/// An α this close to 1 is treated as 1, because the general formulas lose all precision there.
const KL_TOLERANCE: f64 = 1e-6;

/// Returns the index of the largest logit. Ties go to the first.
pub(crate) fn most_likely(logits: &[f32]) -> usize {
    (0..logits.len()).fold(0, |best, index| if logits[index] > logits[best] { index } else { best })
}

pub(crate) fn log_sum_exp(logits: &[f32]) -> f64 {
    let largest = f64::from(logits[most_likely(logits)]);
    largest + log(logits.iter().map(|logit| exp(f64::from(*logit) - largest)).sum())
}

pub(crate) fn softmax(logits: &[f32], temperature: f64) -> Vec<f64> {
    let largest = f64::from(logits[most_likely(logits)]);
    normalised(
        &logits.iter().map(|logit| exp((f64::from(*logit) - largest) / temperature)).collect::<Vec<_>>(),
    )
}

fn normalised(weights: &[f64]) -> Vec<f64> {
    let sum: f64 = weights.iter().sum();
    weights.iter().map(|weight| weight / sum).collect()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Sampler {
    temperature: f64,
    top_k: Option<usize>,
    top_p: Option<f64>,
    divergence: Option<AlphaDivergence>,
    lambda: Option<f64>,
}

impl Sampler {
    /// Creates a sampler that keeps all tokens.
    pub(crate) fn with_temperature(temperature: f64) -> Result<Self> {
        if !(0.0..=f64::MAX).contains(&temperature) {
            return Err(Failure::usage(format!("--temperature is {temperature}; expected at least 0")));
        }
        Ok(Self { temperature, top_k: None, top_p: None, divergence: None, lambda: None })
    }

    pub(crate) fn new(request: &GenerateRequest) -> Result<Self> {
        let &GenerateRequest {
            temperature, top_k, top_p, bregman_alpha: alpha, bregman_lambda: lambda, ..
        } = request;
        let check = |flag: &str, value: Option<f64>, range: RangeInclusive<f64>, expected: &str| match value {
            Some(value) if !range.contains(&value) => {
                Err(Failure::usage(format!("{flag} is {value}; expected {expected}")))
            }
            _ => Ok(()),
        };
        let plain = Self::with_temperature(temperature)?;
        check("--top-k", top_k.map(|k| k as f64), 1.0..=f64::MAX, "at least 1")?;
        check("--top-p", top_p, f64::MIN_POSITIVE..=1.0, "a number above 0 and at most 1")?;
        check("--bregman-alpha", alpha, ALPHA_RANGE, "0.01 to 10")?;
        check("--bregman-lambda", lambda, f64::MIN_POSITIVE..=f64::MAX, "a number above 0")?;
        if lambda.is_some() && alpha.is_none() {
            return Err(Failure::usage("--bregman-lambda needs --bregman-alpha"));
        }
        Ok(Self { top_k, top_p, divergence: alpha.map(AlphaDivergence), lambda, ..plain })
    }

    pub(crate) fn sample(&self, logits: &[f32], random: &mut impl Rng) -> Result<u32> {
        if !logits.iter().all(|logit| logit.is_finite()) {
            return Err(Failure::new(
                FailureCode::Failed,
                "the model's output is not finite; its training may have diverged",
            ));
        }
        let distribution = self.distribution(logits);
        let mut rest = (random.next_u64() >> 11) as f64 / (1_u64 << 53) as f64;
        let chosen = distribution.iter().find(|(_, probability)| {
            rest -= probability;
            rest < 0.0
        });
        // Rounding can leave a tiny rest.
        Ok(chosen.unwrap_or(&distribution[0]).0)
    }

    /// Returns the tokens that may be sampled with their probabilities, the most likely first.
    fn distribution(&self, logits: &[f32]) -> Vec<(u32, f64)> {
        if self.temperature == 0.0 {
            return vec![(most_likely(logits) as u32, 1.0)];
        }
        let mut ranked: Vec<(u32, f64)> =
            (0..).zip(softmax(logits, self.temperature)).filter(|(_, p)| *p > 0.0).collect();
        let order = |a: &(u32, f64), b: &(u32, f64)| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0));
        let mut kept = self.top_k.unwrap_or(usize::MAX).min(ranked.len());
        ranked.select_nth_unstable_by(kept - 1, order);
        ranked[..kept].sort_unstable_by(order);
        let sorted: Vec<f64> = ranked[..kept].iter().map(|(_, probability)| *probability).collect();
        if let Some(mass) = self.top_p {
            // As in transformers, the mass is a share of what top-k has left.
            let mut rest = mass * sorted.iter().sum::<f64>();
            let is_enough = |probability: &f64| {
                rest -= probability;
                rest <= 0.0
            };
            kept = sorted.iter().position(is_enough).map_or(kept, |last| last + 1);
        }
        let probabilities = match (self.divergence, self.lambda) {
            (None, _) => normalised(&sorted[..kept]),
            (Some(divergence), None) => divergence.project(&sorted[..kept]),
            (Some(divergence), Some(lambda)) => {
                divergence.project(&sorted[..divergence.best_k(&sorted[..kept], lambda)])
            }
        };
        ranked.iter().map(|(token, _)| *token).zip(probabilities).collect()
    }
}

/// The Bregman divergence with this α.
#[derive(Debug, Clone, Copy)]
struct AlphaDivergence(f64);

impl AlphaDivergence {
    fn is_kl(self) -> bool {
        (self.0 - 1.0).abs() < KL_TOLERANCE
    }

    /// Returns the closest distribution on the kept tokens, whose probabilities are in descending order.
    fn project(self, kept: &[f64]) -> Vec<f64> {
        if self.is_kl() {
            return normalised(kept);
        }
        let power = self.0 - 1.0;
        let powers: Vec<f64> = kept.iter().map(|p| pow(*p, power)).collect();
        let shifted = |shift: f64| powers.iter().map(move |x| pow(x + shift.copysign(power), 1.0 / power));
        // |ν| is between 0 and the value that gives the first token all the mass. It can be tiny, so the bisection is
        // over the bits of the number, whose order is that of the values.
        let (mut low, mut high) = (0, (1.0 - powers[0]).abs().to_bits());
        while high - low > 1 {
            let middle = low.midpoint(high);
            if shifted(f64::from_bits(middle)).sum::<f64>() < 1.0 {
                low = middle;
            } else {
                high = middle;
            }
        }
        normalised(&shifted(f64::from_bits(high)).collect::<Vec<_>>())
    }

    /// Returns the divergence of the projection onto `kept`, less that of keeping nothing. The terms of the other
    /// tokens cancel.
    fn relative_cost(self, kept: &[f64]) -> f64 {
        if self.is_kl() {
            return -log(kept.iter().sum()) - 1.0;
        }
        let alpha = self.0;
        let term = |(q, p): (&f64, &f64)| (pow(*q, alpha) / alpha - q * pow(*p, alpha - 1.0)) / (alpha - 1.0);
        self.project(kept).iter().zip(kept).map(term).sum()
    }

    /// Returns the number of tokens with the lowest cost. The search doubles k first, because the best k is usually
    /// far below the size of the vocabulary.
    fn best_k(self, sorted: &[f64], lambda: f64) -> usize {
        let is_enough = |k: usize| {
            k >= sorted.len()
                || self.relative_cost(&sorted[..k]) - self.relative_cost(&sorted[..=k]) <= lambda
        };
        let (mut low, mut high) = (0, 1);
        while !is_enough(high) {
            (low, high) = (high, (2 * high).min(sorted.len()));
        }
        while high - low > 1 {
            let middle = low.midpoint(high);
            if is_enough(middle) {
                high = middle;
            } else {
                low = middle;
            }
        }
        high
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    const PLAIN: Sampler =
        Sampler { temperature: 1.0, top_k: None, top_p: None, divergence: None, lambda: None };

    /// The divergence by its definition, φ(q) − φ(p) − φ′(p)(q − p), summed over all tokens.
    fn divergence(alpha: f64, q: &[f64], p: &[f64]) -> f64 {
        let phi = |x: f64| match x {
            0.0 => 0.0,
            _ if alpha == 1.0 => x * x.ln(),
            _ => x.powf(alpha) / (alpha * (alpha - 1.0)),
        };
        let slope = |x: f64| if alpha == 1.0 { x.ln() + 1.0 } else { x.powf(alpha - 1.0) / (alpha - 1.0) };
        q.iter().zip(p).map(|(q, p)| phi(*q) - phi(*p) - slope(*p) * (q - p)).sum()
    }

    fn sorted(logits: &[f32]) -> Vec<f64> {
        PLAIN.distribution(logits).into_iter().map(|(_, probability)| probability).collect()
    }

    fn cost(alpha: f64, lambda: f64, p: &[f64], support: &[usize]) -> f64 {
        let kept: Vec<f64> = support.iter().map(|token| p[*token]).collect();
        let mut q = vec![0.0; p.len()];
        support
            .iter()
            .zip(AlphaDivergence(alpha).project(&kept))
            .for_each(|(token, value)| q[*token] = value);
        divergence(alpha, &q, p) + lambda * support.len() as f64
    }

    fn alphas() -> impl Strategy<Value = f64> {
        proptest::sample::select(vec![0.1, 0.5, 1.0, 1.5, 2.0, 3.0, 10.0])
    }

    fn assert_distribution(found: &[(u32, f64)], expected: &[(u32, f64)]) {
        let is_close = found.iter().zip(expected).all(|(a, b)| a.0 == b.0 && (a.1 - b.1).abs() < 1e-6);
        assert!(is_close && found.len() == expected.len(), "{found:?}");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_kl_decoder_equals_top_k(logits in vec(-6.0_f32..6.0, 1..40), k in 1_usize..50) {
            let top_k = Sampler { top_k: Some(k), ..PLAIN };
            let with_alpha = |alpha| Sampler { divergence: Some(AlphaDivergence(alpha)), ..top_k }.distribution(&logits);
            prop_assert_eq!(with_alpha(1.0), top_k.distribution(&logits));
            // The general formula tends to the same result from both sides.
            for alpha in [1.0 - 1e-5, 1.0 + 1e-5] {
                for (near, exact) in with_alpha(alpha).iter().zip(top_k.distribution(&logits)) {
                    prop_assert!(near.0 == exact.0 && (near.1 - exact.1).abs() < 1e-4);
                }
            }
        }

        #[test]
        fn the_chosen_k_equals_a_brute_force_search(logits in vec(-4.0_f32..4.0, 1..40), alpha in alphas(), exponent in -6.0..0.0) {
            let (p, lambda) = (sorted(&logits), 10_f64.powf(exponent));
            let costs = (1..=p.len()).map(|k| (k, cost(alpha, lambda, &p, &(0..k).collect::<Vec<_>>())));
            let (best, _) = costs.min_by(|a, b| a.1.total_cmp(&b.1)).unwrap();
            let decoder = Sampler { divergence: Some(AlphaDivergence(alpha)), lambda: Some(lambda), ..PLAIN };
            prop_assert_eq!(decoder.distribution(&logits).len(), best);
        }

        #[test]
        fn no_other_support_is_cheaper(logits in vec(-3.0_f32..3.0, 6), alpha in alphas(), exponent in -4.0..0.0) {
            let (p, lambda) = (sorted(&logits), 10_f64.powf(exponent));
            let chosen: Vec<usize> = (0..AlphaDivergence(alpha).best_k(&p, lambda)).collect();
            let least = cost(alpha, lambda, &p, &chosen);
            for set in 1..64 {
                let support: Vec<usize> = (0..6).filter(|token| set >> token & 1 == 1).collect();
                prop_assert!(least <= cost(alpha, lambda, &p, &support) + 1e-12);
            }
        }

        #[test]
        fn moving_mass_between_kept_tokens_increases_the_divergence(logits in vec(-3.0_f32..3.0, 6), alpha in alphas()) {
            let p = sorted(&logits);
            let q = AlphaDivergence(alpha).project(&p[..3]);
            for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
                let mut moved = q.clone();
                moved[to] += 0.01 * q[2];
                moved[from] -= 0.01 * q[2];
                prop_assert!(divergence(alpha, &moved, &p) >= divergence(alpha, &q, &p) - 1e-15);
            }
        }
    }

    #[test]
    fn each_setting_gives_the_distribution_that_follows_from_its_definition() {
        let logits = [0.1_f32, 0.5, 0.15, 0.25].map(f32::ln);
        let check = |sampler: Sampler, expected: &[(u32, f64)]| {
            assert_distribution(&sampler.distribution(&logits), expected);
        };
        let two = [(1, 2.0 / 3.0), (3, 1.0 / 3.0)];
        check(Sampler { temperature: 0.0, ..PLAIN }, &[(1, 1.0)]);
        check(Sampler { top_k: Some(2), ..PLAIN }, &two);
        check(Sampler { top_p: Some(0.7), ..PLAIN }, &two);
        check(Sampler { top_k: Some(3), top_p: Some(0.8), ..PLAIN }, &two);
        check(Sampler { top_k: Some(2), temperature: 0.5, ..PLAIN }, &[(1, 0.8), (3, 0.2)]);
        // α = 2 is the Euclidean distance, which spreads the removed mass evenly.
        check(
            Sampler { top_k: Some(2), divergence: Some(AlphaDivergence(2.0)), ..PLAIN },
            &[(1, 0.625), (3, 0.375)],
        );
    }

    #[test]
    fn samples_follow_the_distribution() {
        let mut random = data::stream("test", &[]);
        let mut counts = [0_u32; 3];
        let sampler = Sampler { top_k: Some(2), ..PLAIN };
        for _ in 0..4000 {
            counts[sampler.sample(&[0.2_f32, 0.1, 0.6].map(f32::ln), &mut random).unwrap() as usize] += 1;
        }
        assert!(counts[0].abs_diff(1000) < 100 && counts[1] == 0, "{counts:?}");
    }
}
