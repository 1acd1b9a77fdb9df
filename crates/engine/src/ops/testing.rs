//! Test helpers for the operations: pseudo-random numbers and shapes, and gradient checks against f64
//! reference implementations.

use crate::{
    tape::Tape,
    tensor::{Result, Tensor},
};
pub(crate) use kernels::testing::{assert_close, numbers};
use proptest::{
    strategy::Strategy,
    test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
};

/// Calls `check` with `cases` deterministic random shapes. On failure, reports the smallest failing shape.
pub(crate) fn shapes<S: Strategy>(cases: u32, of: &S, check: impl Fn(S::Value)) {
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let tried = TestRunner::new_with_rng(config, rng).run(of, |shape| {
        check(shape);
        Ok(())
    });
    tried.unwrap_or_else(|error| panic!("{error}"));
}

#[allow(clippy::unnecessary_wraps, reason = "matches the signature of fallible operations in tests")]
pub(crate) fn tensor(values: &[f32], shape: &[usize]) -> Result<Tensor> {
    Ok(Tensor::leaf(values.to_vec(), shape))
}

/// Checks an operation's values and all its gradients against a plain f64 reference, whose gradients
/// are central differences of a random projection of its output.
pub(crate) fn check_gradients(
    inputs: &[Tensor],
    ours: &dyn Fn(&[Tensor]) -> Result<Tensor>,
    reference: &dyn Fn(&[Vec<f64>]) -> Vec<f64>,
) {
    let (result, tape) = Tape::record(|| ours(inputs).unwrap());
    let mut values: Vec<Vec<f64>> =
        inputs.iter().map(|t| t.values().iter().copied().map(f64::from).collect()).collect();
    let want = reference(&values);
    assert_close(result.values(), &want, 2e-6);

    let weights = numbers(want.len(), 99);
    let grads = tape.gradients(&result, Tensor::new(weights.clone(), result.shape())).unwrap();
    let project = |values: &[Vec<f64>]| -> f64 {
        reference(values).iter().zip(&weights).map(|(v, &w)| v * f64::from(w)).sum()
    };
    let step = 1e-6;
    for (i, input) in inputs.iter().enumerate() {
        let got = grads.get(input).expect("every input has a gradient");
        let want: Vec<f64> = (0..values[i].len())
            .map(|j| {
                let centre = values[i][j];
                values[i][j] = centre + step;
                let above = project(&values);
                values[i][j] = centre - step;
                let below = project(&values);
                values[i][j] = centre;
                (above - below) / (2.0 * step)
            })
            .collect();
        assert!(want.iter().any(|v| *v != 0.0), "input {i}: the test has no gradient to compare");
        assert_close(got.values(), &want, 1e-5);
    }
}
