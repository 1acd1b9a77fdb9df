//! Compares SPSA gradient estimates with a Python reference and with their theoretical bias and variance.

use algorithms::{
    estimate::{
        PerturbationDirections, PerturbationDistribution, SpsaEstimator, direction_element, direction_key,
    },
    seed,
};
use serde::Deserialize;
use std::{collections::BTreeMap, convert::Infallible};

#[derive(Deserialize)]
struct Golden {
    frozen: Vec<Vec<f64>>,
    seed: u64,
    data: BTreeMap<String, (Vec<Vec<f64>>, Vec<usize>)>,
    laws: BTreeMap<String, Expected>,
    key: String,
    loss_at_0: f64,
}

#[derive(Deserialize)]
struct Expected {
    first_directions: Vec<Vec<f64>>,
    estimate: Vec<f64>,
    mean_loss: f64,
    local: Settings,
    rounds: Vec<Round>,
}

#[derive(Deserialize)]
struct Settings {
    steps: u32,
    draws: u32,
    beta: f64,
    a: f64,
    c: f64,
    alpha: f64,
    gamma: f64,
    o: f64,
}

#[derive(Deserialize)]
struct Round {
    ends: BTreeMap<String, Vec<f64>>,
    model: Vec<f64>,
}

fn golden() -> Golden {
    serde_json::from_str(include_str!("../fixtures/estimates.json")).expect("golden vectors")
}

fn law(name: &str) -> PerturbationDistribution {
    serde_json::from_value(name.into()).expect("a law")
}

fn near(got: f64, want: f64) {
    assert!((got - want).abs() < 1e-9, "{got}, expected {want}");
}

fn all_near(got: &[f64], want: &[f64]) {
    assert_eq!(got.len(), want.len());
    got.iter().zip(want).for_each(|(got, want)| near(*got, *want));
}

impl Golden {
    /// Returns the frozen classifier's mean loss on a worker's examples, with `prompt` added to each example.
    fn loss(&self, worker: &str, prompt: &[f64]) -> f64 {
        let (inputs, labels) = &self.data[worker];
        let of = |input: &Vec<f64>, label: usize| {
            let score = |row: &Vec<f64>| {
                row.iter().zip(input.iter().zip(prompt)).map(|(a, (x, w))| a * (x + w)).sum::<f64>()
            };
            let scores: Vec<f64> = self.frozen.iter().map(score).collect();
            scores.iter().map(|score| score.exp()).sum::<f64>().ln() - scores[label]
        };
        inputs.iter().zip(labels).map(|(input, label)| of(input, *label)).sum::<f64>() / labels.len() as f64
    }

    fn estimate(&self, worker: &str, by: SpsaEstimator, key: u64, w: &[f64], grad: &mut [f64]) -> f64 {
        let directions = PerturbationDirections { key, before: 0, frozen: None };
        let losses = |sides: [&[f64]; 2]| Ok::<_, Infallible>(sides.map(|prompt| self.loss(worker, prompt)));
        by.gradient(w, directions, grad, losses).unwrap_or_else(|never| match never {})
    }

    /// Runs a worker's local steps with the published gain sequences, which continue across rounds.
    fn local(
        &self,
        worker: &str,
        round: u64,
        expected: &Expected,
        law: PerturbationDistribution,
        start: &[f64],
    ) -> Vec<f64> {
        let Settings { steps, draws, beta, a, c, alpha, gamma, o } = expected.local;
        let (mut w, mut grad) = (start.to_vec(), vec![0.0; start.len()]);
        let mut momentum = vec![0.0; start.len()];
        for step in 0..steps {
            let t = round as f64 * f64::from(steps) + f64::from(step) + 1.0;
            let by = SpsaEstimator { draws, reach: c / t.powf(gamma), law };
            self.estimate(
                worker,
                by,
                direction_key(self.seed, round, seed::hash_name(worker), step),
                &w,
                &mut grad,
            );
            for ((w, g), m) in w.iter_mut().zip(&grad).zip(&mut momentum) {
                *m = beta * *m + g;
                *w -= a / (t + o).powf(alpha) * (g + beta * *m);
            }
        }
        w
    }
}

#[test]
fn directions_and_estimates_match_the_reference() {
    let golden = golden();
    let first = direction_key(golden.seed, 0, seed::hash_name("w1"), 0);
    assert_eq!(first.to_string(), golden.key);
    near(golden.loss("w1", &[0.0; 6]), golden.loss_at_0);
    for (name, expected) in &golden.laws {
        for (draw, want) in expected.first_directions.iter().enumerate() {
            let draw = seed::mix(first ^ draw as u64);
            let got: Vec<f64> =
                (0..want.len()).map(|index| direction_element(draw, index, law(name))).collect();
            all_near(&got, want);
        }
        let mut grad = [0.0; 6];
        let by = SpsaEstimator { draws: 5, reach: 0.01, law: law(name) };
        near(golden.estimate("w1", by, first, &[0.0; 6], &mut grad), expected.mean_loss);
        all_near(&grad, &expected.estimate);
    }
}

#[test]
fn three_workers_tune_a_prompt_as_the_reference_does() {
    let golden = golden();
    for (name, expected) in &golden.laws {
        let mut model = vec![0.0; 6];
        for (round, want) in (0..).zip(&expected.rounds) {
            let mut mean = vec![0.0; 6];
            for (worker, end) in &want.ends {
                let got = golden.local(worker, round, expected, law(name), &model);
                all_near(&got, end);
                mean.iter_mut().zip(got).for_each(|(mean, got)| *mean += got / want.ends.len() as f64);
            }
            all_near(&mean, &want.model);
            model = mean;
        }
    }
}

/// Returns single-draw gradient estimates for a linear function.
fn of_a_line(slope: &[f64], law: PerturbationDistribution, estimates: u64) -> Vec<Vec<f64>> {
    let by = SpsaEstimator { draws: 1, reach: 0.01, law };
    let loss = |w: &[f64]| w.iter().zip(slope).map(|(w, g)| w * g).sum::<f64>();
    let one = |at| {
        let mut grad = vec![0.0; slope.len()];
        let directions = PerturbationDirections { key: seed::mix(at), before: 0, frozen: None };
        let zeros = vec![0.0; slope.len()];
        let seen = by.gradient(&zeros, directions, &mut grad, |sides| Ok::<_, Infallible>(sides.map(loss)));
        assert!(seen.is_ok_and(|loss| loss.abs() < 1e-12));
        grad
    };
    (0..estimates).map(one).collect()
}

#[test]
fn gradient_estimates_are_unbiased_and_random_signs_minimise_their_variance() {
    const MANY: u64 = 4_000;
    let slope: Vec<f64> = (0..50).map(|i| (f64::from(i) * 0.7).sin()).collect();
    let square: f64 = slope.iter().map(|g| g * g).sum();
    for (law, factor) in
        [(PerturbationDistribution::Signs, 1.0), (PerturbationDistribution::Segmented, 7.0 / 6.0)]
    {
        let seen = of_a_line(&slope, law, MANY);
        let mut spread = 0.0;
        for (at, want) in slope.iter().enumerate() {
            let mean = seen.iter().map(|grad| grad[at]).sum::<f64>() / MANY as f64;
            assert!(
                (mean - want).abs() < 5.0 * (factor * square / MANY as f64).sqrt(),
                "{law:?} {at}: {mean}"
            );
            spread += seen.iter().map(|grad| (grad[at] - want).powi(2)).sum::<f64>() / MANY as f64;
        }
        let expected = factor * 49.0 * square;
        assert!((spread / expected - 1.0).abs() < 0.03, "{law:?}: {spread}, expected {expected}");
    }
}

#[test]
fn frozen_parts_neither_move_nor_have_a_gradient() {
    let by = SpsaEstimator { draws: 3, reach: 0.1, law: PerturbationDistribution::Signs };
    let (w, mut grad) = ([1.0_f32, 2.0, 3.0, 4.0], [9.0_f32; 4]);
    let frozen = std::iter::once(1..3).collect();
    let directions = PerturbationDirections { key: 7, before: 0, frozen: Some(&frozen) };
    let losses = |sides: [&[f32]; 2]| {
        assert!(sides.iter().all(|side| side[1..3] == w[1..3] && side[0] != w[0]));
        Ok::<_, Infallible>(sides.map(|side| f64::from(side[0])))
    };
    assert!(by.gradient(&w, directions, &mut grad, losses).is_ok());
    assert_eq!(grad[1..3], [0.0; 2]);
    assert!((grad[0] - 1.0).abs() < 1e-5, "{grad:?}");
}
