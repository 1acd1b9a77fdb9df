//! The number of distinct records that a custom model's trainer reports for a local run.

use algorithms::{Vectors, evaluation::Metrics, local::LocalPlan};
use data::Split;
use spec::{ExternalModel, RunSpec};
use std::{ops::ControlFlow, sync::Arc};
use training::{
    ProgressCallback, Train, TrainJob,
    objective::{
        ClientData, FitRequest, FitResult, MiniBatch, ModelCapabilities, ModelTensors, Objective,
        ObjectiveError, ObjectiveTrainer, PlannedSteps, PlannedStepsResult, TensorInfo,
    },
};

type Outcome<T> = Result<T, ObjectiveError>;

#[derive(Clone, Copy, PartialEq)]
enum Steps {
    ByWorker,
    Planned,
    /// A custom loop, with the count that it reports.
    OwnLoop(Option<u64>),
}

/// A model with 100 records.
struct Model {
    steps: Steps,
    sample: Option<Vec<usize>>,
}

impl Objective for Model {
    fn open(&mut self, _: &ExternalModel, _: u64) -> Outcome<ModelTensors> {
        let trained = vec![TensorInfo { name: "w".into(), shape: vec![1] }];
        Ok(ModelTensors { trained, ..ModelTensors::default() })
    }

    fn is_open(&self) -> bool {
        true
    }

    fn abilities(&self) -> ModelCapabilities {
        let fit = matches!(self.steps, Steps::OwnLoop(_));
        ModelCapabilities { gradient: !fit, fit, ..ModelCapabilities::default() }
    }

    fn examples(&mut self, _: Option<usize>, _: Split) -> Outcome<usize> {
        Ok(100)
    }

    fn initial(&mut self, _: u64) -> Outcome<Vec<f32>> {
        Ok(vec![0.0])
    }

    fn begin(&mut self, _: Option<usize>, _: &[Vec<usize>], _: u64) -> Outcome<()> {
        Ok(())
    }

    fn gradient(&mut self, _: &[f32], _: MiniBatch, gradient: &mut [f32]) -> Outcome<f64> {
        gradient.fill(1.0);
        Ok(1.0)
    }

    fn evaluate(&mut self, _: &[f32], _: ClientData<'_>, _: Split) -> Outcome<Metrics> {
        Ok(Metrics::default())
    }

    fn sample(&mut self, _: ClientData<'_>, _: u64) -> Outcome<Option<Vec<usize>>> {
        Ok(self.sample.clone())
    }

    fn can_walk(&mut self) -> bool {
        self.steps == Steps::Planned
    }

    fn walk(
        &mut self,
        _: &[f32],
        run: PlannedSteps<'_>,
        _: ProgressCallback<'_>,
    ) -> Outcome<PlannedStepsResult> {
        Ok(PlannedStepsResult {
            end: vec![1.0],
            loss: 1.0,
            steps: run.batches.len() as u32,
            carried: Vectors::new(),
        })
    }

    fn fit(&mut self, _: &mut [f32], _: FitRequest) -> Outcome<FitResult> {
        Ok(FitResult::default())
    }

    fn records_used(&self) -> Option<u64> {
        if let Steps::OwnLoop(count) = self.steps { count } else { None }
    }
}

fn job(local: &str) -> TrainJob {
    let text = format!("name='r'\nrounds=1\nmodel={{kind='external',name='m'}}\nlocal={{{local}}}");
    let spec = Arc::new(RunSpec::from_toml(&text).expect("a run file"));
    let model = Arc::new(vec![0.0]);
    TrainJob { spec, round: 0, lr: 0.1, model, plan: LocalPlan::default(), buffers: None, private: None }
}

fn trained(steps: Steps, sample: Option<Vec<usize>>, local: &str) -> ObjectiveTrainer<Model> {
    let mut trainer = ObjectiveTrainer::new("m", Model { steps, sample }, "site");
    trainer.train(&job(local), &mut |_| ControlFlow::Continue(())).expect("an update");
    trainer
}

#[test]
fn each_record_in_the_batches_counts_once() {
    for steps in [Steps::ByWorker, Steps::Planned] {
        for (local, sample, expected) in [
            ("steps=2,batch=8", None, 16),
            ("steps=2,batch=8,accumulate=3", None, 16),
            ("steps=4,batch=32", None, 100),
            ("epochs=3,batch=32", None, 100),
            ("steps=50,batch=32", Some([7, 71].repeat(50)), 2),
            ("steps=1,batch=3", Some(vec![5, 5, 6, 7]), 2),
        ] {
            assert_eq!(trained(steps, sample, local).records_used(), Some(expected), "{local}");
        }
    }
}

#[test]
fn a_custom_loop_is_not_credited_with_the_batches_of_the_run_file() {
    for (reported, expected) in [(None, None), (Some(1), Some(1)), (Some(300), Some(100))] {
        assert_eq!(trained(Steps::OwnLoop(reported), None, "steps=50,batch=32").records_used(), expected);
    }
}

#[test]
fn an_unfinished_run_does_not_keep_the_previous_count() {
    let mut trainer = trained(Steps::ByWorker, None, "steps=2");
    trainer.train(&job("steps=2"), &mut |_| ControlFlow::Break(())).unwrap_err();
    assert_eq!(trainer.records_used(), None);
}
