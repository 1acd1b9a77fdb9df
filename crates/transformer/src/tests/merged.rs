//! Tests that a merged checkpoint computes what the base model computes with its adapter.

use super::*;
use crate::{NamedTensor, TensorInfo};

#[test]
fn a_merged_checkpoint_has_the_loss_that_peft_has_with_the_adapter() {
    for case in peft::cases() {
        let (fixture, plan) = peft::recorded_plan(case);
        let merged = plan.merged(&nonzero_values(&plan), 0).unwrap();
        let read = |TensorInfo { name, shape }| {
            let values = [0..1, 1..shape[0]].map(|rows| merged.read_rows(&name, rows).unwrap()).concat();
            assert_eq!(values, merged.read(&name).unwrap());
            assert_refused(merged.read_rows(&name, 0..shape[0] + 1), "lacks the rows");
            NamedTensor { name, shape, values }
        };
        let (tensors, folder): (Vec<_>, _) =
            (merged.tensors().into_iter().map(read).collect(), fixture.folder.path());
        testing::write_tensors(&folder.join("model.safetensors"), &tensors, safetensors::Dtype::F32).unwrap();
        std::fs::write(folder.join("config.json"), merged.config().to_string()).unwrap();

        let plan = fixture.plan_with(&PlanOptions { weights: WeightFormat::F32, ..plan.options.clone() });
        let (values, batch) = (plan.initial_values(0).unwrap(), peft::recorded_batch(case, &plan));
        let totals = Model::load(plan, LoadOptions::default())
            .unwrap()
            .with_adapter(&values)
            .evaluate(&batch)
            .unwrap();
        assert!((totals.mean_loss() - peft::RECORDED[case]["loss"].as_f64().unwrap()).abs() < 1e-5, "{case}");
    }
}
