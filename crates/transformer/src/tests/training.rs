//! Tests of determinism, frozen A matrices, dropout, clipping and invalid examples.

use super::*;
use crate::{Device, Totals};
use algorithms::{axpy, local::norm};

fn clipped(model: &Model, values: &[f32], batch: &[Example], max_norm: f32) -> Vec<f32> {
    let mut sum = vec![f32::NAN; values.len()];
    model.clipped_gradient_sum(values, batch, max_norm, 5, &mut sum).unwrap();
    sum
}

#[test]
fn results_have_equal_bytes_on_any_number_of_threads() {
    let lora = LoraSettings { dropout: 0.2, ..LoraSettings::default() };
    for model_type in testing::MODEL_TYPES {
        let fixture = Fixture::new(model_type);
        let results = [1, 3, 50].map(|threads| {
            let model = fixture.load(&lora, LoadOptions { threads, ..LoadOptions::default() });
            let values = nonzero_values(model.plan());
            let batch = batch(model.plan(), if model_type == "vit" { 80 } else { 16 });
            let both =
                [gradient(&model, &values, &batch, 5), clipped(&model, &values, &batch[..8], 0.1)].concat();
            (both.into_iter().map(f32::to_bits).collect::<Vec<_>>(), model.evaluate(&values, &batch).unwrap())
        });
        assert!(results.iter().all(|result| *result == results[0]), "{model_type}");
    }
}

#[test]
fn a_batch_of_several_shards_is_the_weighted_mean_of_its_examples() {
    for model_type in ["roberta", "qwen2"] {
        let model = Fixture::new(model_type).model();
        let (values, batch) = (nonzero_values(model.plan()), batch(model.plan(), 20));
        let whole = model.evaluate(&values, &batch).unwrap();
        let (mut totals, mut mean) = (Totals::default(), vec![0.0; values.len()]);
        for example in batch.chunks(1) {
            let mut single = vec![0.0; values.len()];
            let part = model.gradient(&values, example, 0, &mut single).unwrap();
            axpy(&mut mean, part.targets as f32 / whole.targets as f32, &single);
            totals += part;
        }
        assert_close(model_type, &gradient(&model, &values, &batch, 0), &mean, 1e-5);
        assert_eq!((totals.correct, totals.targets), (whole.correct, whole.targets));
        assert!((totals.mean_loss() - whole.mean_loss()).abs() < 1e-6);
    }
}

#[test]
fn only_examples_above_the_clipping_norm_are_scaled() {
    for model_type in ["bert", "gpt2", "vit"] {
        let model = Fixture::new(model_type).model();
        let (values, batch) = (nonzero_values(model.plan()), batch(model.plan(), 7));
        let gradients: Vec<_> =
            batch.chunks(1).map(|example| gradient(&model, &values, example, 0)).collect();
        let mut norms: Vec<f64> = gradients.iter().map(|gradient| norm(gradient)).collect();
        norms.sort_by(f64::total_cmp);
        let mut expected = vec![0.0; values.len()];
        for gradient in &gradients {
            axpy(&mut expected, (norms[3] / norm(gradient)).min(1.0) as f32, gradient);
        }
        assert_close(model_type, &clipped(&model, &values, &batch, norms[3] as f32), &expected, 1e-6);
    }
}

#[test]
fn an_example_with_a_non_finite_gradient_adds_nothing_to_the_clipped_sum() {
    let model = Fixture::new("vit").model();
    let (values, mut batch) = (nonzero_values(model.plan()), batch(model.plan(), 3));
    let expected = clipped(&model, &values, &batch, 0.5);
    batch.push(Example::Image { pixels: vec![f32::INFINITY; 3 * 8 * 8], label: 0 });
    assert_eq!(clipped(&model, &values, &batch, 0.5), expected);
}

#[test]
fn a_frozen_a_depends_only_on_the_seed_and_leaves_the_other_gradients_unchanged() {
    let (fixture, options) = (Fixture::new("bert"), LoadOptions { seed: 9, ..LoadOptions::default() });
    let frozen = fixture.load(&LoraSettings { frozen_a: true, ..LoraSettings::default() }, options);
    assert!(frozen.plan().trainable().iter().all(|tensor| !tensor.name.contains("lora_A")));
    let values = nonzero_values(frozen.plan());
    let exported = frozen.plan().adapter_tensors(&values, 9).unwrap();
    assert_ne!(exported, frozen.plan().adapter_tensors(&values, 10).unwrap());

    let full = fixture.model();
    let find = |name: &str| exported.iter().find(|tensor| tensor.name == name).unwrap();
    let initial = full.plan().adapter_tensors(&full.plan().initial_values(9).unwrap(), 9).unwrap();
    assert!(initial.iter().filter(|t| t.name.contains("lora_A")).all(|tensor| tensor == find(&tensor.name)));

    let all: Vec<f32> = full.plan().trainable().iter().flat_map(|t| find(&t.name).values.clone()).collect();
    let batch = batch(full.plan(), 4);
    let tensors = full.plan().adapter_tensors(&gradient(&full, &all, &batch, 0), 0).unwrap();
    let expected: Vec<f32> =
        tensors.into_iter().filter(|t| !t.name.contains("lora_A")).flat_map(|t| t.values).collect();
    assert_eq!(gradient(&frozen, &values, &batch, 0), expected);
}

#[test]
fn dropout_follows_its_seed_has_the_right_gradient_and_is_off_in_evaluation() {
    let fixture = Fixture::new("llama");
    let model =
        fixture.load(&LoraSettings { dropout: 0.5, ..LoraSettings::default() }, LoadOptions::default());
    let (values, batch) = (nonzero_values(model.plan()), batch(model.plan(), 3));
    let slope = gradient(&model, &values, &batch, 1);
    assert_ne!(slope, gradient(&model, &values, &batch, 2));
    assert_eq!(model.evaluate(&values, &batch).unwrap(), fixture.model().evaluate(&values, &batch).unwrap());

    let loss = |step: f32| {
        let mut moved = values.clone();
        axpy(&mut moved, step / norm(&slope) as f32, &slope);
        model.gradient(&moved, &batch, 1, &mut values.clone()).unwrap().mean_loss()
    };
    let difference = (loss(0.005) - loss(-0.005)) / 0.01;
    assert!((difference / norm(&slope) - 1.0).abs() < 2e-3, "{difference}, expected {}", norm(&slope));
}

#[test]
fn gradient_descent_from_the_initial_values_lowers_the_loss() {
    for model_type in testing::MODEL_TYPES {
        let model = Fixture::new(model_type).model();
        let (mut values, batch) = (model.plan().initial_values(1).unwrap(), batch(model.plan(), 3));
        let before = model.evaluate(&values, &batch).unwrap().mean_loss();
        for _ in 0..20 {
            let slope = gradient(&model, &values, &batch, 0);
            axpy(&mut values, -0.05 / norm(&slope) as f32, &slope);
        }
        let after = model.evaluate(&values, &batch).unwrap().mean_loss();
        assert!(after < before - 0.05, "{model_type}: {before} became {after}");
    }
}

#[test]
fn sequences_without_targets_contribute_nothing() {
    let model = Fixture::new("llama").model();
    let values = nonzero_values(model.plan());
    let sequence =
        |length, is_target| Example::Sequence { tokens: vec![4; length], loss_mask: vec![is_target; length] };
    let empty = [sequence(0, true), sequence(1, true), sequence(5, false)];
    for batch in [&empty[..0], &empty] {
        assert_eq!(model.evaluate(&values, batch).unwrap(), Totals::default());
        assert_eq!(gradient(&model, &values, batch, 0), vec![0.0; values.len()]);
        assert_eq!(clipped(&model, &values, batch, 1.0), vec![0.0; values.len()]);
    }
    let mixed = [&empty[..], &[sequence(6, true)]].concat();
    assert_eq!(gradient(&model, &values, &mixed, 0), gradient(&model, &values, &mixed[3..], 0));
}

#[test]
fn invalid_examples_and_arguments_are_refused() {
    let text = |tokens: &[u32], label| Example::Text { tokens: tokens.to_vec(), label };
    for (model_type, example, expected) in [
        ("bert", text(&[], 0), "no tokens"),
        ("bert", text(&[40], 0), "token id 40"),
        ("bert", text(&[1], 3), "label 3"),
        ("roberta", text(&[2; 65], 0), "65 tokens, but the model accepts at most 64"),
        ("gpt2", text(&[1], 0), "wrong kind"),
        ("gpt2", Example::Sequence { tokens: vec![1, 2], loss_mask: vec![true] }, "loss mask has 1 entries"),
        ("vit", Example::Image { pixels: vec![0.0; 5], label: 0 }, "3 x 8 x 8"),
    ] {
        let model = Fixture::new(model_type).model();
        assert_refused(model.evaluate(&nonzero_values(model.plan()), &[example]), expected);
    }
    let model = Fixture::new("roberta").model();
    let values = nonzero_values(model.plan());
    assert_eq!(model.logits(&values, &[text(&[2; 64], 99)]).unwrap()[0].len(), CLASSES);
    assert_refused(model.evaluate(&[0.0], &[]), "the vector has 1 values");
    assert_refused(model.gradient(&values, &[], 0, &mut []), "the vector has 0 values");
    assert_refused(
        model.clipped_gradient_sum(&values, &[], f32::NAN, 0, &mut values.clone()),
        "clipping norm",
    );
    assert_refused(model.decoder(&values), "cannot generate");
    if cfg!(not(feature = "cuda")) {
        let options = LoadOptions { device: Device::Cuda(0), ..LoadOptions::default() };
        assert_refused(Model::load(model.plan().clone(), options), "--features cuda");
    }
}

#[test]
fn a_decoder_refuses_to_pass_the_last_position_and_stays_usable() {
    let model = Fixture::new("gpt2").model();
    let mut decoder = model.decoder(&nonzero_values(model.plan())).unwrap();
    decoder.extend(&[3; 63]).unwrap();
    assert_refused(decoder.extend(&[3, 3]), "at most 64");
    assert_refused(decoder.extend(&[]), "no tokens");
    assert_eq!(decoder.extend(&[3]).unwrap().len(), VOCABULARY);
}
