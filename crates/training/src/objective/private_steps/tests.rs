//! Tests of DP-SGD steps and run boundaries, using a model with scripted behaviour for each record.

use crate::{
    DataShard, LocalNoise, LocalResult, PrivacyPlan, RecordBound, Train, TrainError, TrainJob,
    objective::{
        ClientData, MiniBatch, ModelCapabilities, ModelTensors, Objective, ObjectiveError, ObjectiveTrainer,
        TensorInfo,
    },
};
use algorithms::{evaluation::Metrics, local::LocalPlan};
use data::Split;
use privacy::sampler::NoiseKey;
use rand_chacha::rand_core::Rng;
use spec::{ExternalModel, RunSpec};
use std::{collections::BTreeSet, ops::ControlFlow, sync::Arc};

const INITIAL: [f32; 2] = [0.25, 0.5];
const STEPS: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Record {
    Good,
    Zero,
    /// Makes the sum NaN, which the model reports.
    NotFinite,
    /// Makes the sum NaN, which the model does not notice.
    Unnoticed,
    Raises,
    Unclipped,
}

#[derive(Debug, Default)]
struct ScriptedModel {
    records: Vec<Record>,
    held_out: Option<usize>,
    batch: Vec<usize>,
    seed: u64,
    opens: usize,
    /// Weights and seed of each request for a clipped sum.
    requests: Vec<(Vec<f32>, u64)>,
}

impl Objective for ScriptedModel {
    fn open(&mut self, _: &ExternalModel, _: u64) -> Result<ModelTensors, ObjectiveError> {
        self.opens += 1;
        Ok(ModelTensors {
            trained: vec![TensorInfo { name: "w".into(), shape: vec![2] }],
            ..ModelTensors::default()
        })
    }

    fn is_open(&self) -> bool {
        true
    }

    fn abilities(&self) -> ModelCapabilities {
        ModelCapabilities { clipped_gradient: true, ..ModelCapabilities::default() }
    }

    fn examples(&mut self, _: Option<usize>, split: Split) -> Result<usize, ObjectiveError> {
        let count = if split == Split::Train { Some(self.records.len()) } else { self.held_out };
        count.ok_or_else(|| ObjectiveError::Model("unknown".into()))
    }

    fn labels(&mut self) -> Result<Vec<u32>, ObjectiveError> {
        Ok(vec![0; self.records.len()])
    }

    fn initial(&mut self, _: u64) -> Result<Vec<f32>, ObjectiveError> {
        Ok(INITIAL.to_vec())
    }

    fn begin(&mut self, _: Option<usize>, batches: &[Vec<usize>], seed: u64) -> Result<(), ObjectiveError> {
        self.batch.clone_from(&batches[0]);
        self.seed = seed;
        Ok(())
    }

    fn gradient(&mut self, _: &[f32], _: MiniBatch, _: &mut [f32]) -> Result<f64, ObjectiveError> {
        unreachable!("private steps use clipped sums only")
    }

    fn clipped_gradient(
        &mut self,
        w: &[f32],
        _: usize,
        bound: RecordBound,
        sum: &mut [f32],
    ) -> Result<bool, ObjectiveError> {
        self.requests.push((w.to_vec(), self.seed));
        sum.fill(0.0);
        for record in &self.batch {
            sum[record % 2] += match self.records[*record] {
                Record::Good => (bound.norm as f32).min(0.5),
                Record::Zero => 0.0,
                Record::NotFinite | Record::Unnoticed => f32::NAN,
                Record::Raises => return Err(ObjectiveError::Training(format!("record {record}"))),
                Record::Unclipped => 0.5,
            };
        }
        Ok(self.batch.iter().all(|record| self.records[*record] != Record::NotFinite))
    }

    fn evaluate(&mut self, _: &[f32], _: ClientData<'_>, _: Split) -> Result<Metrics, ObjectiveError> {
        unreachable!("private steps evaluate nothing")
    }
}

fn trainer(records: Vec<Record>) -> ObjectiveTrainer<ScriptedModel> {
    ObjectiveTrainer::new("m", ScriptedModel { records, ..ScriptedModel::default() }, "site")
}

fn job(key: u8) -> TrainJob {
    let text = format!(
        "name='r'\nrounds=1\nmodel={{kind='external',name='m'}}\nlocal={{steps={STEPS},lr=0.5}}\n[privacy]\n\
         unit='record'\nadjacency='zero_out'\nmechanism='dp_sgd'\nclip_norm=1.0\nnoise_multiplier=1.0\ndelta=1e-5\n\
         sampling={{kind='poisson',rate=0.9}}\n"
    );
    let spec = Arc::new(RunSpec::from_toml(&text).unwrap());
    let plan = PrivacyPlan::for_run(&spec, spec.algorithm.make().unwrap().as_ref(), 2).unwrap().unwrap();
    let private = Some(LocalNoise::new(Arc::new(plan), NoiseKey::new([key; 32])));
    let model = Arc::new(vec![3.0, 4.0]);
    TrainJob { spec, round: 0, lr: 0.5, model, plan: LocalPlan::default(), buffers: None, private }
}

fn train(trainer: &mut ObjectiveTrainer<ScriptedModel>, key: u8) -> Result<LocalResult, TrainError> {
    trainer.train(&job(key), &mut |_| ControlFlow::Continue(()))
}

#[test]
fn a_failing_record_gives_the_same_result_as_a_zero_gradient() {
    for position in [0, 70, 149] {
        let with = |record| {
            let mut records = vec![Record::Good; 150];
            records[position] = record;
            train(&mut trainer(records), 1).unwrap()
        };
        let zero = with(Record::Zero);
        assert_ne!(with(Record::Good), zero, "the record is sampled");
        for record in [Record::NotFinite, Record::Unnoticed, Record::Raises] {
            assert_eq!(with(record), zero, "{record:?} at {position}");
        }
    }
}

#[test]
fn a_model_without_a_usable_gradient_is_refused_with_one_sentence_before_the_first_step() {
    let mut texts = BTreeSet::new();
    for record in [Record::Zero, Record::NotFinite, Record::Unnoticed, Record::Raises] {
        for count in [3, 500] {
            let mut trainer = trainer(vec![record; count]);
            let Err(TrainError::Model(text)) = train(&mut trainer, 1) else { panic!("{record:?} trains") };
            texts.insert(text);
            let requests = &trainer.objective().requests;
            assert_eq!(requests.len(), count.min(64));
            assert!(requests.iter().all(|(w, _)| *w == INITIAL), "the trial ignores the run's weights");
        }
    }
    assert_eq!(texts.len(), 1, "{texts:?}");
    assert!(texts.iter().all(|text| text.contains("noise alone")), "{texts:?}");
}

#[test]
fn the_trial_passes_wherever_the_failing_records_are() {
    for key in 0..8 {
        let records = (0..128).map(|at| if at / 64 == key % 2 { Record::Raises } else { Record::Good });
        train(&mut trainer(records.collect()), key).unwrap();
    }
}

#[test]
fn a_model_that_does_not_clip_is_refused_without_a_magnitude() {
    let error = train(&mut trainer(vec![Record::Unclipped; 20]), 1).unwrap_err().to_string();
    assert!(error.contains("does not clip") && !error.contains(|c: char| c.is_ascii_digit()), "{error}");
}

#[test]
fn seeds_follow_the_secret_key_and_the_step_but_not_the_group() {
    let seeds = |key, failing: Option<usize>| {
        let mut records = vec![Record::Good; 150];
        if let Some(at) = failing {
            records[at] = Record::Raises;
        }
        let mut trainer = trainer(records);
        train(&mut trainer, key).unwrap();
        let steps = trainer.objective().requests.iter().filter(|(w, _)| *w != INITIAL);
        let mut seeds: Vec<u64> = steps.map(|(_, seed)| *seed).collect();
        assert!(seeds.len() as u64 >= 2 * STEPS, "a step has several groups");
        seeds.dedup();
        seeds
    };
    let first = seeds(1, None);
    assert_eq!(first.len() as u64, STEPS);
    assert_eq!(seeds(1, Some(5)), first);
    assert!(seeds(2, None).iter().all(|seed| !first.contains(seed)));
    for (step, seed) in (0..).zip(first) {
        let release = NoiseKey::new([1; 32]).release(step);
        let mut noise_and_sampling = (0..2).map(|stream| release.stream(stream, 0).next_u64() >> 12);
        assert!(seed < 1 << 52 && noise_and_sampling.all(|word| word != seed));
    }
}

#[test]
fn each_run_opens_the_model_anew_and_repeats_the_trial() {
    let mut trainer = trainer(vec![Record::Good; 5]);
    let run_job = |trainer: &mut ObjectiveTrainer<ScriptedModel>, run: &str| {
        trainer.begin_job(run, &job(1).spec).unwrap();
        train(trainer, 1).unwrap();
        let model = trainer.objective();
        (model.opens, model.requests.iter().filter(|(w, _)| *w == INITIAL).count())
    };
    assert_eq!(run_job(&mut trainer, "a"), (1, 1));
    trainer.release_run("other");
    assert_eq!(run_job(&mut trainer, "a"), (1, 1));
    assert_eq!(run_job(&mut trainer, "b"), (2, 2));
    trainer.release_run("b");
    assert_eq!(run_job(&mut trainer, "b"), (3, 3));
}

#[test]
fn records_are_counted_in_the_workers_shard() {
    let mut trainer = trainer(vec![Record::Good; 30]).with_share(Some(DataShard { index: 1, of: 3 }));
    let mut spec = RunSpec::clone(&job(1).spec);
    assert_eq!(trainer.count_records(&spec, Split::Train), Ok(Some(30)));
    spec.data.partition = Some(spec::PartitionSpec::Iid {});
    assert_eq!(trainer.count_records(&spec, Split::Train), Ok(Some(10)));
    assert_eq!(trainer.count_records(&spec, Split::Test), Ok(None));
    trainer.objective().held_out = Some(7);
    assert_eq!(trainer.count_records(&spec, Split::Test), Ok(Some(7)));
}
