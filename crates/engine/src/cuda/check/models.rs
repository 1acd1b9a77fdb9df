//! Compares whole models on GPU and CPU: the loss, gradient and logits of one batch.

use super::{
    super::{
        device::CudaDevice,
        placement::{Placement, Precision},
    },
    CheckResult, error, finding, indices, limit, numbers,
};
use crate::{EngineError, Model};
use data::{Batch, BatchInputs, DataInfo};
use spec::{ModelSpec, ResnetStem};
use std::sync::Arc;

fn cases() -> Vec<(&'static str, ModelSpec, DataInfo)> {
    let images = |channels, height, width| DataInfo::Images { channels, height, width, classes: 4 };
    let text = DataInfo::Text { vocabulary: 11, sequence: 7 };
    vec![
        ("linear", ModelSpec::Linear {}, images(2, 3, 5)),
        ("mlp", ModelSpec::Mlp { hidden: vec![9, 5] }, DataInfo::Features { dimension: 6, classes: 3 }),
        ("mlp of images", ModelSpec::Mlp { hidden: vec![8] }, images(3, 5, 4)),
        ("lenet", ModelSpec::Lenet {}, images(1, 13, 15)),
        ("cnn", ModelSpec::Cnn {}, images(3, 9, 6)),
        (
            "prompted cnn",
            ModelSpec::Prompted { padding: 2, base: Box::new(ModelSpec::Cnn {}) },
            images(3, 9, 6),
        ),
        ("resnet18-gn", ModelSpec::Resnet18Gn { stem: ResnetStem::Cifar }, images(3, 7, 9)),
        ("resnet18-gn, imagenet", ModelSpec::Resnet18Gn { stem: ResnetStem::Imagenet }, images(1, 33, 35)),
        ("char-lstm", ModelSpec::CharLstm { embedding: 3, hidden: 5, layers: 2 }, text.clone()),
        ("char-gpt", ModelSpec::CharGpt { width: 6, heads: 2, layers: 2 }, text),
    ]
}

fn batch(info: &DataInfo, size: usize) -> Batch {
    let dense = |n: usize| BatchInputs::Dense(numbers(size * n, 21));
    let (inputs, classes, positions) = match *info {
        DataInfo::Images { channels, height, width, classes } => {
            (dense(channels * height * width), classes, 1)
        }
        DataInfo::Features { dimension, classes } => (dense(dimension), classes, 1),
        // Regression models run only on the CPU.
        DataInfo::Quantity { dimension } => (dense(dimension), 1, 1),
        DataInfo::Text { vocabulary, sequence } => {
            (BatchInputs::Tokens(indices(size * sequence, vocabulary, 22)), vocabulary, sequence)
        }
    };
    Batch { size, inputs, labels: indices(size * positions, classes, 23) }
}

/// Returns the largest relative error of the loss, gradient and logits. Fails if the prediction counts
/// differ.
fn worst(cpu: &Model, gpu: &Model, batch: &Batch) -> Result<f64, EngineError> {
    let w = cpu.initial_weights(9);
    let mut want = vec![0.0; w.len()];
    let mut got = vec![f32::NAN; w.len()];
    let outcome = cpu.gradient(&w, batch, &mut want)?;
    let theirs = gpu.gradient(&w, batch, &mut got)?;
    if outcome.predictions != theirs.predictions {
        return Err(EngineError::Device("the number of predictions differs".into()));
    }
    let loss = (outcome.loss - theirs.loss).abs() / outcome.loss;
    let same = gpu.evaluate(&w, batch)?;
    if same != theirs {
        return Err(EngineError::Device(format!("evaluation gave {same:?}, but training gave {theirs:?}")));
    }
    let logits = error(&gpu.logits(&w, batch)?, &cpu.logits(&w, batch)?);
    Ok([loss, error(&got, &want), logits]
        .into_iter()
        .fold(0.0, |a: f64, b| if b > a || b.is_nan() { b } else { a }))
}

/// Checks all models.
pub(super) fn check(device: &Arc<CudaDevice>, precision: Precision, on_check: &mut dyn FnMut(CheckResult)) {
    let placement = Placement::on(device, precision);
    for (name, spec, info) in cases() {
        for size in [1, 7] {
            let compared = Model::new(&spec, &info).and_then(|cpu| {
                let gpu = Model::new(&spec, &info)?.with_placement(&placement);
                worst(&cpu, &gpu, &batch(&info, size))
            });
            // Rounding errors from reduced precision accumulate through the layers.
            let limit = limit(precision, 2e-5) * if precision == Precision::F32 { 1.0 } else { 3.0 };
            on_check(finding(format!("{name}, batch {size}, {precision}"), limit, compared));
        }
    }
}
