//! Tests of the forms in which a checkpoint can be stored, and of damaged ones.

use super::*;
use crate::testing::{checkpoint_tensors, tiny_config, write_tensors};
use crate::{NamedTensor, weight_files};
use safetensors::Dtype;
use serde_json::json;
use std::fs;

fn tensors(model_type: &str) -> Vec<NamedTensor> {
    checkpoint_tensors(&tiny_config(model_type, VOCABULARY), 0).unwrap()
}

fn stored(model_type: &str, tensors: &[NamedTensor], dtype: Dtype) -> Fixture {
    let fixture = Fixture::new(model_type);
    write_tensors(&fixture.folder.path().join("model.safetensors"), tensors, dtype).unwrap();
    fixture
}

fn result(fixture: &Fixture) -> Vec<f32> {
    let model = fixture.model();
    gradient(&model, &nonzero_values(model.plan()), &batch(model.plan(), 2), 0)
}

#[test]
fn names_may_lack_the_prefix_or_come_from_tensorflow() {
    for model_type in testing::MODEL_TYPES {
        let mut tensors = tensors(model_type);
        for NamedTensor { name, .. } in tensors.iter_mut().filter(|tensor| tensor.name != "lm_head.weight") {
            let unprefixed = name.split_once('.').unwrap().1;
            *name = unprefixed
                .replace("LayerNorm.weight", "LayerNorm.gamma")
                .replace("LayerNorm.bias", "LayerNorm.beta");
        }
        assert_eq!(result(&stored(model_type, &tensors, Dtype::F32)), result(&Fixture::new(model_type)));
    }
}

#[test]
fn half_precision_weights_are_converted_exactly() {
    let mut tensors = tensors("llama");
    // Both formats represent these multiples of 1/128 exactly.
    for value in tensors.iter_mut().flat_map(|tensor| &mut tensor.values) {
        *value = (*value * 128.0).round() / 128.0;
    }
    let results =
        [Dtype::F32, Dtype::F16, Dtype::BF16].map(|dtype| result(&stored("llama", &tensors, dtype)));
    assert!(results.iter().all(|result| *result == results[0]));
}

#[test]
fn a_sharded_checkpoint_equals_a_single_file() {
    let (fixture, tensors) = (Fixture::new("qwen2"), tensors("qwen2"));
    let (folder, expected) = (fixture.folder.path(), result(&fixture));
    fs::remove_file(folder.join("model.safetensors")).unwrap();
    assert_refused(weight_files(folder), "save_pretrained");
    let mut map = json!({});
    for (index, part) in tensors.chunks(10).enumerate() {
        let file = format!("model-{index}.safetensors");
        write_tensors(&folder.join(&file), part, Dtype::F32).unwrap();
        for tensor in part {
            map[&tensor.name] = json!(file);
        }
    }
    let index = folder.join("model.safetensors.index.json");
    fs::write(&index, json!({"weight_map": map}).to_string()).unwrap();
    assert_eq!(weight_files(folder).unwrap().len(), 3);
    assert_eq!(result(&fixture), expected);

    fs::write(&index, json!({"weight_map": {"a": "../model-0.safetensors"}}).to_string()).unwrap();
    assert_refused(weight_files(folder), "not the name of a file in the same folder");
}

#[test]
fn a_stored_head_is_used_only_if_it_has_the_right_size() {
    for (classes, is_used) in [(CLASSES, true), (CLASSES + 2, false)] {
        let mut tensors = tensors("vit");
        for (name, shape) in [("classifier.weight", vec![classes, 16]), ("classifier.bias", vec![classes])] {
            tensors.push(NamedTensor { name: name.into(), values: vec![7.0; shape.iter().product()], shape });
        }
        let fixture = stored("vit", &tensors, Dtype::F32);
        let values = fixture.plan(&LoraSettings::default()).unwrap().initial_values(0).unwrap();
        assert_eq!(
            values.iter().filter(|value| **value == 7.0).count(),
            if is_used { CLASSES * 17 } else { 0 }
        );
    }
}

#[test]
fn initial_values_follow_the_seed_and_leave_the_base_model_unchanged() {
    let model = Fixture::new("gpt2").model();
    let [first, again, other] = [1, 1, 2].map(|seed| model.plan().initial_values(seed).unwrap());
    assert!(first == again && first != other);
    let batch = batch(model.plan(), 2);
    assert_eq!(
        model.evaluate(&first, &batch).unwrap(),
        model.evaluate(&vec![0.0; first.len()], &batch).unwrap()
    );
}

#[test]
fn tied_embeddings_count_once_and_the_estimate_grows_linearly() {
    let plan = Fixture::new("gpt2").plan(&LoraSettings::default()).unwrap();
    assert_eq!(plan.base_parameters(), tensors("gpt2").iter().map(|t| t.values.len() as u64).sum::<u64>());
    let mut config = tiny_config("llama", VOCABULARY);
    config["max_position_embeddings"] = json!(4_096);
    let plan = Fixture::from_config(&config).plan(&LoraSettings::default()).unwrap();
    let [short, medium, long] = [1_000, 2_000, 3_000].map(|tokens| plan.memory_estimate(tokens, 1));
    assert!(short < medium && medium - short == long - medium);
    assert!(plan.memory_estimate(1_000, 2) > short);
    assert_eq!(plan.memory_estimate(usize::MAX, usize::MAX), u64::MAX);
}

#[test]
fn damaged_checkpoints_are_refused_before_weights_are_read() {
    let lora = LoraSettings::default();
    let mut tensors = tensors("llama");
    tensors.retain(|tensor| tensor.name != "lm_head.weight");
    assert_refused(stored("llama", &tensors, Dtype::F32).plan(&lora), "`lm_head.weight` is missing");
    assert_refused(stored("llama", &tensors, Dtype::I32).plan(&lora), "has the type I32");
    tensors[0].shape.reverse();
    assert_refused(
        stored("llama", &tensors, Dtype::F32).plan(&lora),
        "[16, 40], but config.json implies [40, 16]",
    );

    let fixture = Fixture::new("llama");
    let path = fixture.folder.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    for length in [0, 7, 8, 100, bytes.len() - 1] {
        fs::write(&path, &bytes[..length]).unwrap();
        assert_refused(fixture.plan(&lora), "is damaged");
    }
    fs::write(&path, "version https://git-lfs.github.com/spec/v1\n").unwrap();
    assert_refused(fixture.plan(&lora), "git lfs pull");
}

#[test]
fn unused_tensors_are_reported() {
    let mut tensors = tensors("llama");
    for name in ["model.layers.1.self_attn.q_proj.bias", "model.rotary_emb.inv_freq", "score.weight"] {
        tensors.push(NamedTensor { name: name.into(), shape: vec![16], values: vec![1.0; 16] });
    }
    let notes = stored("llama", &tensors, Dtype::F32).plan_with(&PlanOptions::default()).notes().concat();
    assert!(notes.ends_with("not used: `model.layers.1.self_attn.q_proj.bias`, `score.weight`"), "{notes}");
}

#[test]
fn a_fused_swiglu_tensor_holds_the_gate_and_then_the_values() {
    let mut config = tiny_config("dinov2", 0);
    config["use_swiglu_ffn"] = json!(true);
    let fixture = Fixture::from_config(&config);
    let (expected, path) = (result(&fixture), fixture.folder.path().join("model.safetensors"));
    let (ups, mut tensors): (Vec<_>, Vec<_>) =
        crate::read_tensors(&path).unwrap().into_iter().partition(|tensor| tensor.name.contains("up_proj"));
    for (gate, up) in tensors.iter_mut().filter(|tensor| tensor.name.contains("gate_proj")).zip(ups) {
        gate.name = gate.name.replace("gate_proj", "weights_in");
        gate.shape[0] *= 2;
        gate.values.extend(up.values);
    }
    write_tensors(&path, &tensors, Dtype::F32).unwrap();
    assert_eq!(result(&fixture), expected);
}
