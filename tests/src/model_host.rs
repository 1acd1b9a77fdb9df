//! The coordinator's model host for tests. It uses the engine's real models on synthetic digits.

use coordinator::{EvaluationTotals, HostError, HostedModel, ModelHost};
use data::{DataSource, Split};
use engine::Model;
use spec::{ModelSpec, RunSpec};

/// Name of the one data set.
pub const DATA: &str = "digits";

/// Returns a small, deterministic dataset of synthetic digits.
pub fn digits() -> DataSource {
    DataSource::Digits { train: 240, test: 60, seed: 0 }
}

/// Opens and evaluates models on [`digits`]. A `flat` model starts as a ramp that depends on the seed,
/// so that two runs have two models.
#[derive(Debug, Clone, Copy, Default)]
pub struct TestModelHost;

fn model(spec: &RunSpec) -> Result<Model, String> {
    let info = digits().info(spec.data.sequence).map_err(|error| error.to_string())?;
    Model::new(&spec.model, &info).map(|model| model.with_threads(1)).map_err(|error| error.to_string())
}

/// Splits a flat model into `body` and `head`, so that one part can be personalised.
pub fn flat_tensors(parameters: usize) -> Vec<(String, Vec<usize>)> {
    let body = parameters / 2;
    vec![("body".to_owned(), vec![body]), ("head".to_owned(), vec![parameters - body])]
}

impl ModelHost for TestModelHost {
    fn open(&self, spec: &RunSpec) -> Result<HostedModel, HostError> {
        if let ModelSpec::Flat { parameters } = spec.model {
            let start = spec.seed as f32 + 1.0;
            let initial = (0..parameters).map(|i| start + (i % 1_000) as f32 * 1e-3).collect();
            return Ok(HostedModel { tensors: flat_tensors(parameters), initial });
        }
        let model = model(spec).map_err(HostError::Model)?;
        Ok(HostedModel { tensors: model.named_shapes(), initial: model.initial_weights(spec.seed) })
    }

    fn evaluate(&self, spec: &RunSpec, w: &[f32]) -> Result<Option<EvaluationTotals>, HostError> {
        if spec.data.name != DATA || matches!(spec.model, ModelSpec::Flat { .. } | ModelSpec::External(_)) {
            return Ok(None);
        }
        let data = digits().load(Split::Test, spec.data.sequence);
        let data = data.map_err(|error| HostError::Data(error.to_string()))?;
        let all: Vec<usize> = (0..data.len()).collect();
        let model = model(spec).map_err(HostError::Model)?;
        let outcome = model.evaluate(w, &data.batch(&all, None));
        let outcome = outcome.map_err(|error| HostError::Model(error.to_string()))?;
        let loss_sum = outcome.loss * outcome.predictions as f64;
        Ok(Some(EvaluationTotals { loss_sum, correct: outcome.correct, predictions: outcome.predictions }))
    }
}
