//! Tests of stored classifier heads, and of the annotations of examples.

use super::*;
use crate::NamedTensor;
use serde_json::json;

/// Returns the stored row from which each of the run's `classes` starts, and the plan's notes.
fn initial_rows(stored: &[&str], classes: [&str; CLASSES]) -> (Vec<Option<usize>>, String) {
    let mut config = testing::tiny_config("bert", VOCABULARY);
    config["id2label"] = stored.iter().enumerate().map(|(id, name)| (id.to_string(), json!(name))).collect();
    let (fixture, mut tensors) =
        (Fixture::from_config(&config), testing::checkpoint_tensors(&config, 0).unwrap());
    for (name, shape) in
        [("classifier.weight", vec![stored.len(), 16]), ("classifier.bias", vec![stored.len()])]
    {
        let values =
            (1..=stored.len()).flat_map(|row| vec![row as f32; shape[1..].iter().product()]).collect();
        tensors.push(NamedTensor { name: name.into(), shape, values });
    }
    testing::write_tensors(
        &fixture.folder.path().join("model.safetensors"),
        &tensors,
        safetensors::Dtype::F32,
    )
    .unwrap();
    let plan = fixture
        .plan_with(&PlanOptions { class_names: classes.map(String::from).into(), ..PlanOptions::default() });
    let rows: Vec<_> =
        plan.initial_values(0).unwrap().iter().map(|&value| (value as usize).checked_sub(1)).collect();
    let (weight, bias) = rows[rows.len() - 17 * CLASSES..].split_at(16 * CLASSES);
    assert!(weight.chunks(16).zip(bias).all(|(weight, &bias)| weight == [bias; 16]));
    (bias.to_vec(), plan.notes().concat())
}

#[test]
fn the_rows_of_a_stored_head_are_matched_by_name() {
    assert_eq!(
        initial_rows(&["A", "B", "C"], ["c", "A", "b"]),
        (vec![Some(2), Some(0), Some(1)], String::new())
    );
    let (rows, notes) = initial_rows(&["a", "b", "c", "d"], ["d", "A", "a"]);
    assert_eq!(rows, [Some(3), None, Some(0)]);
    assert!(notes.contains("untrained: `A`") && notes.contains("not used: `b`, `c`;"), "{notes}");
    let (rows, notes) = initial_rows(&["a", "b", "c"], ["x", "y", "z"]);
    assert!(rows == [None; 3] && notes.contains("`classifier.weight`"), "{notes}");
}

#[test]
fn a_head_without_names_keeps_its_order_and_is_reported() {
    let (rows, notes) = initial_rows(&["LABEL_0", "LABEL_1", "LABEL_2"], ["x", "y", "z"]);
    assert!(rows == [0, 1, 2].map(Some) && notes.contains("stored order"), "{notes}");
    let (rows, notes) = initial_rows(&["LABEL_0", "LABEL_1"], ["x", "y", "z"]);
    assert!(rows == [None; 3] && notes.contains("`classifier.weight`"), "{notes}");
}

#[test]
fn invalid_annotations_are_refused() {
    let (fixture, text) =
        (Fixture::new("bert"), || Sample::from(Example::Text { tokens: vec![1, 2], label: 0 }));
    for (labels, sample, expected) in [
        (LabelKind::Single, text().with_token_types(vec![0]), "1 token type ids"),
        (LabelKind::Single, text().with_token_types(vec![0, 2]), "token type id 2"),
        (LabelKind::Single, text().with_label_set(vec![0]), "one label per example"),
        (LabelKind::Multiple, text(), "a set of labels"),
        (LabelKind::Multiple, text().with_label_set(vec![3]), "label 3"),
        (LabelKind::PerToken, text().with_token_labels(vec![None]), "1 token labels"),
        (LabelKind::PerToken, text().with_token_labels(vec![None, Some(3)]), "label 3"),
    ] {
        let plan = fixture.plan_with(&PlanOptions { labels, ..PlanOptions::default() });
        let model = Model::load(plan, LoadOptions::default()).unwrap();
        assert_refused(model.with_adapter(&nonzero_values(model.plan())).evaluate(&[sample]), expected);
    }
    assert_refused(LabelKind::PerToken.validate(Task::CausalLm), "cannot have one label per token");
}
