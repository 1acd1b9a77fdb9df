//! The vector kernels under measurement. Each case calls the production function on fixed inputs.

use algorithms::{
    Scalar, Vector, axpy,
    fold::fold_into,
    local::{LocalPlan, LocalSteps, LocalUpdateRule, StepSettings, norm},
    seed,
};
use engine::{
    EngineError,
    cuda::{CudaDevice, DeviceOptimiser},
};
use std::{convert::Infallible, sync::Arc};
use training::ThreadLimit;

/// Scale factor in the `Combine` case.
const WEIGHT: f32 = 0.3;
/// Number of fixed-point steps per unit.
const QUANTA: f64 = 1_234_567.25;
/// Upper bound on the bytes that a case needs per parameter, including the buffers of the baseline copy.
pub(super) const MEMORY_BYTES: u64 = 8 * 4;

/// A kernel with fixed arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelCase {
    /// Adds a multiple of one vector to another (axpy).
    Combine,
    /// Computes the L2 norm.
    Square,
    /// Addition to fixed-point sums.
    Encode,
    /// A local step of plain SGD.
    Descend,
    /// A local step with gradient clipping.
    Clip,
    /// A local step with momentum, gradient correction and a proximal term.
    Corrected,
    /// A local step of Adam.
    Adam,
}

impl KernelCase {
    /// Optimiser steps, which run on both CPU and GPU.
    pub(super) const STEPS: [Self; 4] = [Self::Descend, Self::Clip, Self::Corrected, Self::Adam];
    /// Aggregation and mixing kernels, which run only on the CPU.
    pub(super) const OTHERS: [Self; 3] = [Self::Combine, Self::Square, Self::Encode];

    /// Returns the name of the kernel in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Combine => "combine, 2 terms",
            Self::Square => "square",
            Self::Encode => "encode",
            Self::Descend => "descend",
            Self::Clip => "clip",
            Self::Corrected => "descend, momentum, shift and prox",
            Self::Adam => "adam",
        }
    }

    /// Returns the number of bytes that the kernel must read and write per parameter.
    pub fn bytes(self) -> f64 {
        match self {
            Self::Square => 4.0,
            Self::Combine | Self::Descend => 12.0,
            Self::Clip => 16.0,
            Self::Encode => 20.0,
            Self::Corrected | Self::Adam => 28.0,
        }
    }

    /// Computes the reference result of one call in `f64`.
    pub(super) fn reference_result(self, length: usize) -> Vec<f64> {
        let [first, second] = [0, 1].map(|stream| random_values::<f64>(length, stream));
        match self {
            Self::Combine => first.iter().zip(second).map(|(y, x)| y + f64::from(WEIGHT) * x).collect(),
            Self::Square => vec![second.iter().map(|x| x * x).sum::<f64>().sqrt()],
            Self::Encode => second.iter().map(|x| (x * QUANTA).round_ties_even() / QUANTA).collect(),
            _ => self.after_one_step::<f64>(length).weights().to_vec(),
        }
    }

    /// Allocates the case on the CPU and calls the kernel once.
    pub(super) fn on_cpu(self, length: usize) -> CpuKernel {
        let x = || random_values(length, 1);
        let mut kernel = match self {
            Self::Combine => CpuKernel::Combine { to: random_values(length, 0), x: x() },
            Self::Square => CpuKernel::Square { found: 0.0, x: x() },
            Self::Encode => CpuKernel::Encode { sums: vec![0; length], x: x() },
            _ => return CpuKernel::Step(Box::new(self.after_one_step(length))),
        };
        kernel.call(ThreadLimit(1));
        kernel
    }

    /// Allocates a case from [`Self::STEPS`] on the GPU and calls the kernel once.
    pub(super) fn on_gpu(self, device: &CudaDevice, length: usize) -> Result<DeviceOptimiser, EngineError> {
        let (plan, size) = self.plan(length);
        let descent =
            DeviceOptimiser::new(device, &random_values(length, 0), &random_values(length, 1), &plan, &size)?;
        descent.step()?;
        Ok(descent)
    }

    fn after_one_step<S: Scalar>(self, length: usize) -> LocalSteps<S> {
        let (plan, size) = self.plan(length);
        let mut steps = LocalSteps::new(&Arc::new(random_values(length, 0)), &plan, size);
        let Ok(()) = steps.step(|_, gradient| {
            gradient.copy_from_slice(&random_values(length, 1));
            Ok::<_, Infallible>(())
        });
        steps
    }

    fn plan<S: Scalar>(self, length: usize) -> (LocalPlan<S>, StepSettings<S>) {
        let shift = || -> Vector<S> { Arc::new(random_values(length, 2)) };
        let plan = match self {
            Self::Corrected => LocalPlan {
                shift: Some(shift()),
                prox: S::of(0.5),
                update: LocalUpdateRule::HeavyBall { momentum: S::of(0.875) },
                ..LocalPlan::default()
            },
            Self::Adam => {
                let [beta1, beta2, epsilon] = [0.875, 0.984_375, 0.125].map(S::of);
                LocalPlan {
                    update: LocalUpdateRule::Adam { beta1, beta2, epsilon, decoupled: true },
                    ..LocalPlan::default()
                }
            }
            _ => LocalPlan::default(),
        };
        // The gradient norm is about `sqrt(length / 3)`, so this threshold always clips.
        let clip = (self == Self::Clip).then(|| S::of((length as f64).sqrt() / 4.0));
        (plan, StepSettings { lr: S::of(0.125), weight_decay: S::of(0.015_625), clip, compat: false })
    }
}

/// The buffers of a kernel that runs on the CPU.
#[derive(Debug)]
pub(super) enum CpuKernel {
    Combine { to: Vec<f32>, x: Vec<f32> },
    Square { found: f64, x: Vec<f32> },
    Encode { sums: Vec<i64>, x: Vec<f32> },
    Step(Box<LocalSteps>),
}

impl CpuKernel {
    /// Calls the kernel once. Optimiser steps split their work across `cores`.
    pub(super) fn call(&mut self, cores: ThreadLimit) {
        match self {
            Self::Combine { to, x } => axpy(to, WEIGHT, x),
            Self::Square { found, x } => *found = norm(x),
            Self::Encode { sums, x } => fold_into(sums, x, QUANTA),
            // Reuse the buffer contents from the previous step as the gradient.
            Self::Step(steps) => {
                let Ok(()) = steps.step_on(&cores, |_, _| Ok::<_, Infallible>(()));
            }
        }
    }

    /// Returns the output of the calls so far.
    pub(super) fn result(&self) -> Vec<f64> {
        match self {
            Self::Combine { to, .. } => to_f64(to),
            Self::Square { found, .. } => vec![*found],
            Self::Encode { sums, .. } => sums.iter().map(|sum| *sum as f64 / QUANTA).collect(),
            Self::Step(steps) => to_f64(steps.weights()),
        }
    }
}

pub(super) fn to_f64(values: &[f32]) -> Vec<f64> {
    values.iter().copied().map(f64::from).collect()
}

/// Generates pseudorandom values in [-1, 1) that `f32` represents exactly.
pub(super) fn random_values<S: Scalar>(length: usize, stream: u64) -> Vec<S> {
    let number = |at: usize| S::of((seed::mix(stream << 40 | at as u64) >> 40) as f64 / 8_388_608.0 - 1.0);
    (0..length).map(number).collect()
}
