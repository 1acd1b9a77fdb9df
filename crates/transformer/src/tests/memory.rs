//! Tests of quantised weights, activation checkpointing, memory estimates and the check of a device.

use super::*;
use crate::{
    DeviceOptions, Precision,
    ops::{DeviceMatrix, GpuProperties},
};
use candle_core::{
    Device, Tensor,
    quantized::{GgmlDType, QTensor},
};
use kernels::transformer::{Matrix, linear, quantised::QuantisedMatrix};

const FORMATS: [(WeightFormat, GgmlDType); 3] = [
    (WeightFormat::Bf16, GgmlDType::BF16),
    (WeightFormat::Q8, GgmlDType::Q8_0),
    (WeightFormat::Q4, GgmlDType::Q4_0),
];

#[test]
fn encoded_weights_match_candle_exactly() {
    let mut values = [0.0, 1e-6, 0.02, 300.0].map(|bound| random::uniform(0, "weights", 640, bound)).concat();
    values[..640].fill(0.0);
    values[..2].copy_from_slice(&[-1.0, 1.0]);
    for (format, dtype) in FORMATS {
        let expected = QTensor::quantize(&Tensor::new(&values[..], &Device::Cpu).unwrap(), dtype).unwrap();
        assert!(format.encode(&values) == *expected.data().unwrap(), "{format:?}");
        let mut rounded = values.clone();
        format.round(&mut rounded);
        assert!(
            rounded == expected.dequantize(&Device::Cpu).unwrap().to_vec1::<f32>().unwrap(),
            "{format:?}"
        );
        rounded[5] = f32::NAN;
        format.round(&mut rounded);
        assert!(rounded[5].is_nan(), "{format:?}");
    }
}

#[test]
fn products_over_many_tiles_and_pieces_equal_those_of_the_decoded_weight() {
    for (format, _) in FORMATS {
        for [rows, inputs, outputs] in [[2, 2_080, 37], [2, 32, 2_100], [601, 32, 5]] {
            let [mut weight, x, dy] = [outputs * inputs, rows * inputs, rows * outputs]
                .map(|count| random::uniform(count as u64, "values", count, 1.0));
            let mut host = QuantisedMatrix::with_capacity(format, outputs, inputs).unwrap();
            host.push_rows(&weight);
            format.round(&mut weight);
            let weight = Matrix { values: &weight, rows: outputs, columns: inputs };
            let (x, dy) = (
                Matrix { values: &x, rows, columns: inputs },
                Matrix { values: &dy, rows, columns: outputs },
            );
            let expected = [linear::forward(x, weight, &[]), linear::input_gradient(dy, weight)].concat();
            let found = [host.forward(x, &[]), host.input_gradient(dy)].concat();
            assert_close("tiles", &found, &expected, 1e-6);
            assert_eq!(host.forward(Matrix { rows: 1, ..x }, &[]), found[..outputs]);

            let device = DeviceMatrix::new(&host, 30_000, &Device::Cpu).unwrap();
            let [x, dy] =
                [x, dy].map(|m| Tensor::from_slice(m.values, (rows, m.columns), &Device::Cpu).unwrap());
            let found = [device.forward(&x, &Tensor::matmul), device.input_gradient(&dy, &Tensor::matmul)]
                .map(|y| y.unwrap().flatten_all().unwrap().to_vec1::<f32>().unwrap());
            assert_close("pieces", &found.concat(), &expected, 1e-5);
        }
    }
}

#[test]
fn checkpointing_and_threads_change_no_byte_of_a_gradient() {
    for case in peft::cases() {
        let (_fixture, mut plan) = peft::recorded_plan(case);
        plan.lora.dropout = 0.2;
        let (values, batch) = (nonzero_values(&plan), peft::recorded_batch(case, &plan));
        let [kept, recomputed] = [(false, 3), (true, 1)].map(|(checkpointing, threads)| {
            let options = LoadOptions { threads, ..LoadOptions::default() };
            let model = Model::load(plan.clone().with_checkpointing(checkpointing), options).unwrap();
            let mut sum = values.clone();
            model.with_adapter(&values).clipped_gradient_sum(&batch, 1.0, 7, &mut sum).unwrap();
            sum
        });
        assert!(kept == recomputed, "{case}");
    }
}

#[test]
fn checkpointing_passes_through_blocks_without_adapters() {
    let mut config = testing::tiny_config("llama", VOCABULARY);
    config["num_hidden_layers"] = 5.into();
    let (fixture, targets) =
        (Fixture::from_config(&config), vec!["1.mlp.down_proj".into(), "3.self_attn.k_proj".into()]);
    let plan = fixture.plan(&LoraSettings { targets, ..LoraSettings::default() }).unwrap();
    let [kept, recomputed] = [false, true].map(|checkpointing| {
        let model =
            Model::load(plan.clone().with_checkpointing(checkpointing), LoadOptions::default()).unwrap();
        gradient(&model, &nonzero_values(&plan), &batch(&plan, 8), 0)
    });
    assert_eq!(kept, recomputed);
}

#[test]
fn a_matrix_that_cannot_be_quantised_is_reported() {
    let notes = peft::recorded_plan("gpt2-q4").1.notes().concat();
    assert!(notes.contains("bf16") && notes.contains("mlp.c_proj") && !notes.contains("c_fc"), "{notes}");
}

/// The default sizes of Llama are those of its 7B model.
fn llama_7b(weights: WeightFormat, checkpointing: bool) -> ModelPlan {
    let options = PlanOptions { weights, checkpointing, ..PlanOptions::default() };
    ModelPlan::from_config(r#"{"model_type": "llama"}"#, Task::CausalLm, &LoraSettings::default(), &options)
        .unwrap()
}

#[test]
fn the_estimate_follows_the_format_and_checkpointing() {
    let gigabytes =
        |weights, checkpointing| llama_7b(weights, checkpointing).memory_estimate(512, 1) / 1_000_000_000;
    assert_eq!(
        [WeightFormat::F32, WeightFormat::Bf16, WeightFormat::Q8, WeightFormat::Q4]
            .map(|weights| gigabytes(weights, false)),
        [31, 18, 11, 8]
    );
    assert_eq!(gigabytes(WeightFormat::Q4, true), 5);
}

#[test]
fn passes_fit_a_gpu_unless_one_example_is_too_large() {
    let gpu = GpuProperties { free_bytes: 12_000_000_000, has_tf32: false, has_bf16: false };
    let options = DeviceOptions { training_tokens: Some(512), ..DeviceOptions::default() };
    let check = |weights, checkpointing| llama_7b(weights, checkpointing).check_gpu(gpu, options);
    assert_refused(check(WeightFormat::Bf16, true), "12.0 GB are free");
    let (small, full) = (check(WeightFormat::Q4, false).unwrap(), check(WeightFormat::Q4, true).unwrap());
    assert!((512..1_300).contains(&small.max_rows(512)), "{small:?}");
    for pass in small.divide(&[512, 100, 512, 300, 512, 512, 7, 512], 1) {
        let rows: usize =
            pass.into_iter().flatten().map(|at| [512, 100, 512, 300, 512, 512, 7, 512][at]).sum();
        assert!(rows <= small.max_rows(512));
    }
    assert_eq!((full.shard, full.pass), (2_048, 2_048));
}

#[test]
fn bf16_halves_the_gpu_memory_of_weights_and_activations() {
    let rows = |weights, precision, gigabytes: u64| {
        let gpu = GpuProperties { free_bytes: gigabytes * 1_000_000_000, has_tf32: true, has_bf16: true };
        let options = DeviceOptions { precision, training_tokens: Some(512) };
        llama_7b(weights, false).check_gpu(gpu, options).map(|sizes| sizes.max_rows(512))
    };
    assert_refused(rows(WeightFormat::F32, Precision::Tf32, 20), "20.0 GB are free");
    rows(WeightFormat::F32, Precision::Bf16, 20).unwrap();
    let [single, half] =
        [Precision::F32, Precision::Bf16].map(|precision| rows(WeightFormat::Q4, precision, 12).unwrap());
    assert!((2 * single..2 * single + 100).contains(&half), "{single} and {half} rows");
}

#[test]
fn a_precision_that_cannot_be_applied_is_refused() {
    let plan = llama_7b(WeightFormat::Q4, true);
    for (precision, name) in [(Precision::Tf32, "tf32"), (Precision::Bf16, "bf16")] {
        let options = DeviceOptions { precision, training_tokens: None };
        let on_gpu = |is_recent| {
            plan.check_gpu(
                GpuProperties { free_bytes: u64::MAX, has_tf32: is_recent, has_bf16: is_recent },
                options,
            )
        };
        assert_refused(on_gpu(false), &format!("{name}, which needs a GPU of compute capability 8.0"));
        on_gpu(true).unwrap();
        let on_cpu = Model::load_with(plan.clone(), LoadOptions::default(), options);
        assert_refused(on_cpu, &format!("{name}, which needs a GPU; use f32"));
    }
}
