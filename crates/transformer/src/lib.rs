//! LoRA fine-tuning of pretrained Hugging Face checkpoints on candle (Hu et al. 2022).
//!
//! [`ModelPlan`] validates a checkpoint and lays out the adapter without reading weights. [`Model`] loads the
//! weights and computes gradients, metrics and logits at a flat vector of trainable values. Names, shapes and
//! gradients are those of `transformers` with PEFT. The base model's own dropout is always off, as in
//! PyTorch's evaluation mode.
//!
//! All architectures are one forward pass (`forward.rs`) over a few operations (`ops`). Each operation
//! has a composed form, which candle differentiates, and fused kernels for the CPU and for CUDA. The
//! operations are chained by `tape.rs` instead of candle's graph, because that graph keeps every activation
//! until the step ends.
//!
//! [`PlanOptions`] holds the frozen weights in fewer bits and switches on activation checkpointing.
//! [`DeviceOptions`] lets a GPU compute in bf16. [`MergedModel`] reads a fine-tuned model as a plain checkpoint.
//!
//! ```
//! use transformer::{Example, LoadOptions, LoraSettings, Model, ModelPlan, Task, testing};
//!
//! let folder = tempfile::tempdir()?;
//! testing::write_checkpoint(folder.path(), &testing::tiny_config("bert", 50), 0)?;
//!
//! let task = Task::SequenceClassification { classes: 2 };
//! let plan = ModelPlan::read(folder.path(), task, &LoraSettings::default())?;
//! let values = plan.initial_values(0)?;
//! let model = Model::load(plan, LoadOptions::default())?;
//! let mut gradient = vec![0.0; values.len()];
//! let totals = model.gradient(&values, &[Example::Text { tokens: vec![1, 7, 2], label: 1 }], 0, &mut gradient)?;
//! assert_eq!(totals.targets, 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod adapted;
mod adapter;
mod allocator;
mod checkpoint;
mod config;
mod decoder;
mod embedding;
mod error;
mod example;
mod forward;
mod linear_head;
mod loss;
mod merged;
mod model;
mod modules;
mod ops;
mod plan;
mod sample;
mod settings;
mod shards;
mod standardise;
mod tape;
pub mod testing;
#[cfg(test)]
mod tests;
mod weights;

pub use adapted::AdaptedModel;
pub use adapter::{NamedTensor, TensorInfo, frozen_a};
pub use allocator::keep_freed_memory;
pub use checkpoint::{read_tensors, weight_files};
pub use decoder::Decoder;
pub use error::{Error, Result};
pub use example::{Example, InputKind, Totals};
pub use kernels::transformer::format::WeightFormat;
pub use merged::{Dimensions, MergedModel};
pub use model::Model;
pub use plan::{ModelPlan, check_config};
pub use sample::Sample;
pub use settings::{
    Device, DeviceOptions, LabelKind, LoadOptions, LoraSettings, PlanOptions, Precision, Task,
};

use kernels::transformer::random;
