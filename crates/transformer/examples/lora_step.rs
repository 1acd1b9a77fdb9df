//! Computes LoRA gradients on request. `python/benchmarks/pretrained.py` times it next to PEFT.
//!
//! Usage: `lora_step CHECKPOINT JOB THREADS`. The folder `JOB` holds `batch.json` with `tokens` or `pixels`,
//! and `labels` for classification. It may set `weights` (f32, bf16, q8 or q4) and `checkpointing`. The
//! program writes a PEFT adapter, its gradients and `estimate`, the estimated bytes, into that folder. It then
//! prints the loss, and repeats the step for each line of standard input.
//!
//! With `announce`, it also prints 0 before the first step. With `untuned`, it only prints the base model's loss.

use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, from_value};
use std::error::Error;
use std::path::Path;
use transformer::{
    Example, LoadOptions, LoraSettings, Model, ModelPlan, NamedTensor, PlanOptions, Task, WeightFormat,
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn read_options(settings: &Value) -> Result<PlanOptions> {
    let mut options = PlanOptions::default();
    options.checkpointing = settings["checkpointing"] == true;
    options.weights = match settings["weights"].as_str() {
        None | Some("f32") => WeightFormat::F32,
        Some("bf16") => WeightFormat::Bf16,
        Some("q8") => WeightFormat::Q8,
        Some("q4") => WeightFormat::Q4,
        Some(other) => return Err(format!("`weights` is {other}; expected f32, bf16, q8 or q4").into()),
    };
    Ok(options)
}

fn read_batch(batch: &mut Value) -> Result<(Task, Vec<Example>)> {
    let labels: Option<Vec<u32>> = from_value(batch["labels"].take())?;
    let tokens: Option<Vec<Vec<u32>>> = from_value(batch["tokens"].take())?;
    let pixels: Option<Vec<Vec<f32>>> = from_value(batch["pixels"].take())?;
    Ok(match (tokens, pixels, labels) {
        (Some(texts), _, Some(labels)) => (
            Task::SequenceClassification { classes: 2 },
            texts.into_iter().zip(labels).map(|(tokens, label)| Example::Text { tokens, label }).collect(),
        ),
        (Some(texts), _, None) => (
            Task::CausalLm,
            texts
                .into_iter()
                .map(|tokens| Example::Sequence { loss_mask: vec![true; tokens.len()], tokens })
                .collect(),
        ),
        (None, Some(images), Some(labels)) => (
            Task::ImageClassification { classes: 2 },
            images.into_iter().zip(labels).map(|(pixels, label)| Example::Image { pixels, label }).collect(),
        ),
        _ => return Err("batch.json needs `tokens`, or `pixels` and `labels`".into()),
    })
}

fn save(tensors: &[NamedTensor], path: &Path) -> Result<()> {
    let bytes: Vec<Vec<u8>> = tensors
        .iter()
        .map(|tensor| tensor.values.iter().flat_map(|value| value.to_le_bytes()).collect())
        .collect();
    let mut views = Vec::new();
    for (tensor, bytes) in tensors.iter().zip(&bytes) {
        views.push((&tensor.name, TensorView::new(Dtype::F32, tensor.shape.clone(), bytes)?));
    }
    Ok(safetensors::serialize_to_file(views, None, path)?)
}

fn main() -> Result<()> {
    let [_, checkpoint, job, threads] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: lora_step CHECKPOINT JOB THREADS".into());
    };
    transformer::keep_freed_memory();
    let (job, threads) = (Path::new(job), threads.parse()?);
    let mut settings: Value = serde_json::from_slice(&std::fs::read(job.join("batch.json"))?)?;
    let tokens = settings["tokens"][0].as_array().map_or(0, Vec::len);
    let (task, batch) = read_batch(&mut settings)?;
    let lora = LoraSettings { alpha: 16.0, ..Default::default() };
    let plan = ModelPlan::read_with(Path::new(checkpoint), task, &lora, &read_options(&settings)?)?;
    for note in plan.notes() {
        eprintln!("{note}");
    }
    std::fs::write(job.join("estimate"), plan.memory_estimate(tokens, threads).to_string())?;
    let model = Model::load(plan, LoadOptions { threads, ..Default::default() })?;
    let plan = model.plan();
    let mut values = plan.initial_values(0)?;
    if settings["untuned"] == true {
        println!("{}", model.evaluate(&values, &batch)?.mean_loss());
        return Ok(());
    }

    // B starts at zero, which would make every gradient of A zero.
    for (index, value) in values.iter_mut().enumerate().filter(|(_, value)| **value == 0.0) {
        *value = 0.02 * (index as f32).sin();
    }
    let mut gradient = vec![0.0; values.len()];
    if settings["announce"] == true {
        println!("0");
    }
    let totals = model.gradient(&values, &batch, 0, &mut gradient)?;
    std::fs::write(job.join("adapter_config.json"), plan.adapter_config(checkpoint).to_string())?;
    save(&plan.adapter_tensors(&values, 0)?, &job.join("adapter_model.safetensors"))?;
    save(&plan.adapter_tensors(&gradient, 0)?, &job.join("gradients.safetensors"))?;
    println!("{}", totals.mean_loss());

    for line in std::io::stdin().lines() {
        line?;
        println!("{}", model.gradient(&values, &batch, 0, &mut gradient)?.mean_loss());
    }
    Ok(())
}
