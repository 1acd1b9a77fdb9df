//! Compares whole local training runs on the GPU with `LocalSteps` on the CPU, for every kind of plan.
//!
//! Also checks that the GPU result is bit-identical when repeated, run without CUDA graphs, or run
//! concurrently.

use super::{
    super::{
        device::CudaDevice,
        placement::{Placement, Precision},
        session_pool::{BatchSchedule, DeviceJob, DeviceRun},
    },
    CheckResult, error, finding, numbers,
};
use crate::{EngineError, Model};
use algorithms::{
    Vector,
    local::{AdamState, LocalPlan, LocalSteps, LocalUpdateRule, Probe, StepSettings},
    personal::IndexRanges,
};
use data::{DataInfo, Dataset, stream};
use spec::ModelSpec;
use std::{ops::ControlFlow, sync::Arc};

const SIZE: StepSettings = StepSettings { lr: 0.05, weight_decay: 0.01, clip: None, compat: false };
/// The example indices of each batch. One is smaller, like the last batch of an epoch.
const BATCHES: [&[usize]; 4] =
    [&[3, 1, 4, 15, 9, 2, 6], &[5, 35, 8, 9, 7, 9, 3], &[2, 3, 8], &[4, 6, 2, 6, 4, 3, 3]];

fn plans(d: usize) -> Vec<(&'static str, LocalPlan, StepSettings)> {
    let vector = |stream| Arc::new(numbers(d, stream).into_iter().map(|v| 0.01 * v).collect::<Vec<_>>());
    let positive = || Arc::new(numbers(d, 35).into_iter().map(|v| 0.1 + v.abs()).collect::<Vec<_>>());
    let plain = LocalPlan::default;
    let clipped = StepSettings { clip: Some(0.5), ..SIZE };
    let with = |probe| LocalPlan { probe, ..plain() };
    let corrected = LocalPlan {
        grad_scale: 0.7,
        shift: Some(vector(31)),
        prox: 0.1,
        offset: Some(vector(32)),
        ..plain()
    };
    let update = LocalUpdateRule::Amsgrad {
        beta1: 0.9,
        beta2: 0.99,
        mix: 0.1,
        second: positive(),
        global: vector(36),
    };
    let adam = |decoupled| LocalUpdateRule::Adam { beta1: 0.9, beta2: 0.99, epsilon: 1e-3, decoupled };
    let adam_state = Some(AdamState { first: vector(39), second: positive(), steps: 7 });
    let frozen: IndexRanges = [3..d / 3, d / 2..d - 5].into();
    let dynamic = Probe::Dynamic { rho: 0.05, dual: vector(33), anchor: vector(34) };
    vec![
        ("sgd", plain(), SIZE),
        ("shift, prox, scale, offset, start loss", LocalPlan { start_loss: true, ..corrected.clone() }, SIZE),
        ("clip", corrected.clone(), clipped),
        ("clip, compat", corrected.clone(), StepSettings { compat: true, ..clipped }),
        ("fixed probe", with(Probe::Fixed(vector(37))), SIZE),
        ("sam", with(Probe::Ascent { rho: 0.1 }), clipped),
        ("merged", with(Probe::Merged { rho: 0.1, merge: 0.6 }), SIZE),
        ("dynamic", LocalPlan { shift: Some(vector(38)), ..with(dynamic) }, SIZE),
        ("heavy ball", LocalPlan { update: LocalUpdateRule::HeavyBall { momentum: 0.9 }, ..plain() }, SIZE),
        (
            "nesterov",
            LocalPlan { update: LocalUpdateRule::Nesterov { momentum: 0.9 }, ..corrected.clone() },
            clipped,
        ),
        ("adam", LocalPlan { update: adam(false), ..corrected.clone() }, clipped),
        ("adamw", LocalPlan { update: adam(true), ..plain() }, SIZE),
        ("adamw, resumed", LocalPlan { update: adam(true), adam_state, ..plain() }, SIZE),
        ("sparse", LocalPlan { update: LocalUpdateRule::Sparse { threshold: 0.1 }, ..plain() }, SIZE),
        ("frozen", LocalPlan { frozen: Some(frozen), ..corrected.clone() }, clipped),
        ("amsgrad", LocalPlan { update, ..corrected }, clipped),
    ]
}

struct LocalRunFixture {
    cpu: Model,
    gpu: Model,
    examples: Dataset,
    start: Vector,
}

impl LocalRunFixture {
    fn new(device: &Arc<CudaDevice>, spec: &ModelSpec, examples: Dataset) -> Result<Self, EngineError> {
        let cpu = Model::new(spec, examples.info())?;
        let placement = Placement::on(device, Precision::F32);
        let gpu = Model::new(spec, examples.info())?.with_placement(&placement);
        let start = Arc::new(cpu.initial_weights(5));
        Ok(Self { cpu, gpu, examples, start })
    }

    /// Runs the plan on the CPU. Returns the final weights, the last loss and the state carried between
    /// rounds.
    fn run_on_cpu(
        &self,
        plan: &LocalPlan,
        size: StepSettings,
    ) -> Result<(Vec<f32>, f64, Vec<Vector>), EngineError> {
        let mut local_steps = LocalSteps::new(&self.start, plan, size);
        let mut rng = stream("check", &[]);
        let mut loss = 0.0;
        for indices in BATCHES {
            let batch = self.examples.batch(indices, Some(&mut rng));
            loss = local_steps.step(|w, grad| self.cpu.gradient(w, &batch, grad))?.loss;
        }
        let run = local_steps.finish();
        Ok((run.end, loss, run.carried.into_values().collect()))
    }

    fn run(&self, plan: &LocalPlan, size: StepSettings, eager: bool) -> Result<DeviceRun, EngineError> {
        let mut batches = BatchSchedule::default();
        let mut rng = stream("check", &[]);
        for indices in BATCHES {
            batches.push(&self.examples, indices, Some(&mut rng));
        }
        let job = DeviceJob { examples: &self.examples, model: &self.start, plan, size, batches, eager };
        let run = self.gpu.run_on_device(&job, &mut |_| ControlFlow::Continue(()));
        let missing = || EngineError::Device("the model is not on a GPU".into());
        run.ok_or_else(missing)??.ok_or_else(|| EngineError::Device("cancelled".into()))
    }

    /// Returns the largest relative error of the weight change, the last loss and the carried state.
    fn compare(&self, plan: &LocalPlan, size: StepSettings) -> Result<f64, EngineError> {
        let (end, loss, carried) = self.run_on_cpu(plan, size)?;
        let (run, losses) = self.run(plan, size, false)?;
        let moved =
            |end: &[f32]| -> Vec<f32> { end.iter().zip(run.start.iter()).map(|(e, s)| e - s).collect() };
        let mut worst = error(&moved(&run.end), &moved(&end));
        worst = worst.max((losses.last().copied().unwrap_or(f64::NAN) - loss).abs() / loss);
        for (got, want) in run.carried.values().zip(&carried) {
            worst = worst.max(error(got, want));
        }
        if run.carried.len() != carried.len() || run.start_loss.is_some() != plan.start_loss {
            return Err(EngineError::Device("the carried state differs".into()));
        }
        if let Some(start_loss) = run.start_loss {
            let all: Vec<usize> = (0..self.examples.len()).collect();
            let want = self.cpu.evaluate(&run.start, &self.examples.batch(&all, None))?.loss;
            worst = worst.max((start_loss - want).abs() / want);
        }
        Ok(worst)
    }

    /// Returns 0 if a run is bit-identical to a repeat, to a run without CUDA graphs, and to three concurrent
    /// runs.
    fn repeat(&self, plan: &LocalPlan, size: StepSettings) -> Result<f64, EngineError> {
        let first = self.run(plan, size, false)?;
        let mut same = first == self.run(plan, size, false)? && first == self.run(plan, size, true)?;
        std::thread::scope(|scope| {
            let runs: Vec<_> = (0..3).map(|_| scope.spawn(|| self.run(plan, size, false))).collect();
            for run in runs {
                same &= run.join().is_ok_and(|run| run.is_ok_and(|run| run == first));
            }
        });
        Ok(if same { 0.0 } else { 1.0 })
    }
}

/// Checks every plan on images, and the first two plans on features and text.
pub(super) fn check(device: &Arc<CudaDevice>, on_check: &mut dyn FnMut(CheckResult)) {
    let colours = DataInfo::Images { channels: 3, height: 9, width: 8, classes: 4 };
    let settings = [
        ("cnn", ModelSpec::Cnn {}, colours),
        ("mlp", ModelSpec::Mlp { hidden: vec![7] }, DataInfo::Features { dimension: 6, classes: 3 }),
        (
            "char-gpt",
            ModelSpec::CharGpt { width: 6, heads: 2, layers: 1 },
            DataInfo::Text { vocabulary: 11, sequence: 7 },
        ),
    ];
    for (name, spec, info) in settings {
        let setting = match LocalRunFixture::new(device, &spec, Dataset::random(&info, 40)) {
            Ok(setting) => setting,
            Err(failure) => {
                on_check(finding(format!("local runs of {name}"), 0.0, Err(failure)));
                continue;
            }
        };
        let every = plans(setting.start.len());
        let some = if name == "cnn" { every.len() } else { 2 };
        for (plan_name, plan, size) in every.into_iter().take(some) {
            let what = format!("local run of {name}, {plan_name}");
            on_check(finding(what.clone(), 1e-4, setting.compare(&plan, size)));
            on_check(finding(format!("{what}: same bytes"), 0.0, setting.repeat(&plan, size)));
        }
    }
}
