//! Measures the time and memory of a training step, and compares them with PyTorch.
//!
//! For each table row, the engine and PyTorch run in separate processes. They alternate in short blocks, so
//! both see the same machine load. Load mainly affects wall time, so CPU time is the better measure of the
//! work done.

mod cases;
pub mod gpu;
mod serve;
mod subprocess;

pub use cases::NAMES;
pub use serve::serve;

use crate::{OnResult, python::PythonEnvironment};
use cases::TrainCase;
use causes::CommandError;
use engine::cuda::{DeviceSelection, Precision};
use page::table;
use serde_json::{Value, json};
use std::path::PathBuf;
use subprocess::{StepTimings, TrainingProcess};

/// Cases that the training step benchmark measures.
#[derive(Debug, Clone)]
pub struct TrainOptions {
    /// Models, by their short names: mlp, lenet, cnn-28, cnn-32, char-lstm, char-gpt, resnet18-gn.
    pub models: Vec<String>,
    /// Batch sizes.
    pub batch: Vec<u16>,
    /// Thread counts on the CPU.
    pub threads: Vec<u16>,
    /// Numbers of clients that train concurrently on a GPU.
    pub clients: Vec<u16>,
    /// Where the step runs: cpu, cuda or cuda:N.
    pub device: DeviceSelection,
    /// Precisions of matrix multiplication on a GPU.
    pub precision: Vec<Precision>,
    /// Measurement time per row, in seconds. At least three steps are run.
    pub seconds: f64,
    /// Also measures PyTorch, alternating with the engine, and reports the ratio.
    pub against_torch: bool,
    /// Path to a Python interpreter with PyTorch installed.
    pub python: PathBuf,
}

/// One row of the CPU results.
#[derive(Debug)]
pub struct CpuRow {
    case: TrainCase,
    parameters: u64,
    ours: StepTimings,
    torch: Option<(String, StepTimings)>,
}

/// Progress of the benchmark on the CPU.
#[derive(Debug)]
pub enum TrainProgress {
    /// The case with this description is about to be measured.
    Started(String),
    /// A case has been measured. The value is its result as a JSON object.
    Finished(Value),
}

/// Measures every combination of model, batch size and thread count on the CPU.
pub fn measure(
    options: &TrainOptions,
    on_progress: OnResult<'_, TrainProgress>,
) -> Result<Vec<CpuRow>, CommandError> {
    let cases = options.models.iter().map(|model| cases::find(model)).collect::<Result<Vec<_>, _>>()?;
    let python = options.against_torch.then(|| PythonEnvironment::new(&options.python)).transpose()?;
    let mut rows = Vec::new();
    for (model, batch, threads) in cases
        .iter()
        .flat_map(|model| options.batch.iter().map(move |batch| (model, *batch)))
        .flat_map(|(model, batch)| options.threads.iter().map(move |threads| (model, batch, *threads)))
    {
        let case = TrainCase { batch, threads, ..model.clone() };
        on_progress(TrainProgress::Started(format!("{}, batch {batch}, {threads} threads", case.name)))?;
        let row = CpuRow::measure(case, options.seconds, python.as_ref())?;
        on_progress(TrainProgress::Finished(row.json()))?;
        rows.push(row);
    }
    Ok(rows)
}

impl CpuRow {
    fn measure(
        case: TrainCase,
        seconds: f64,
        python: Option<&PythonEnvironment>,
    ) -> Result<Self, CommandError> {
        let mut ours = TrainingProcess::engine(&case)?;
        let mut torch = python.map(|python| TrainingProcess::torch(&case, python)).transpose()?;
        // The first steps warm up caches and allocators, and estimate how many steps fit in a block.
        let first = ours.steps(2)?.median();
        torch.as_mut().map(|torch| torch.steps(2)).transpose()?;
        let mut mine = StepTimings::default();
        let mut theirs = StepTimings::default();
        let block = ((seconds * 1e3 / first / BLOCKS as f64).round() as usize).clamp(1, 2_000);
        for _ in 0..BLOCKS {
            mine.add(ours.steps(block)?);
            if let Some(torch) = &mut torch {
                theirs.add(torch.steps(block)?);
            }
        }
        let parameters = ours.parameters();
        let torch = torch.map(|torch| (torch.version().to_owned(), theirs));
        Ok(Self { case, parameters, ours: mine, torch })
    }

    /// Returns the ratios of engine time to PyTorch time, for median wall time and for CPU time.
    fn ratios(&self) -> Option<(f64, f64)> {
        let (_, torch) = self.torch.as_ref()?;
        Some((self.ours.median() / torch.median(), self.ours.mean_cpu_ms() / torch.mean_cpu_ms()))
    }

    fn json(&self) -> Value {
        let TrainCase { name, batch, threads, .. } = &self.case;
        let mut value = json!({
            "model": name,
            "batch": batch,
            "threads": threads,
            "device": "cpu",
            "parameters": self.parameters,
        });
        let object = value.as_object_mut().expect("the value is a JSON object");
        object.extend(self.ours.json());
        if let (Some((version, torch)), Some((wall, processor))) = (&self.torch, self.ratios()) {
            let mut fields = torch.json();
            fields.insert("version".into(), json!(version));
            object.insert("torch".into(), Value::Object(fields));
            object.insert("wall_ratio".into(), json!(wall));
            object.insert("processor_ratio".into(), json!(processor));
        }
        value
    }
}

/// Number of timed blocks. The engine and PyTorch alternate.
const BLOCKS: usize = 5;

/// Formats the rows as a table.
pub fn format_table(rows: &[CpuRow]) -> String {
    let mut heading = vec!["model", "batch", "threads", "wall ms", "processor ms", "memory"];
    if rows.iter().any(|row| row.torch.is_some()) {
        heading.extend(["torch wall", "torch processor", "torch memory", "wall ratio", "processor ratio"]);
    }
    let cells = |row: &CpuRow| {
        let measured = |m: &StepTimings| {
            [format!("{:.2}", m.median()), format!("{:.2}", m.mean_cpu_ms()), table::bytes(m.memory())]
        };
        let mut cells = vec![row.case.name.clone(), row.case.batch.to_string(), row.case.threads.to_string()];
        cells.extend(measured(&row.ours));
        if let (Some((_, torch)), Some((wall, processor))) = (&row.torch, row.ratios()) {
            cells.extend(measured(torch));
            cells.extend([format!("{wall:.2}"), format!("{processor:.2}")]);
        }
        cells
    };
    table::table(&heading, &rows.iter().map(cells).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_has_every_field_listed_in_the_help() {
        let measured = |ms: f64| StepTimings::new(vec![ms, 3.0 * ms, 2.0 * ms], 9.0 * ms, 7);
        let case = TrainCase { batch: 5, threads: 2, ..cases::find("mlp").unwrap() };
        let torch = Some(("torch 9".to_owned(), measured(2.0)));
        let row = CpuRow { case, parameters: 11, ours: measured(1.0), torch };
        let value = row.json();
        assert_eq!(value["wall_ms_median"], 2.0);
        assert_eq!(value["wall_ms_min"], 1.0);
        assert_eq!((&value["processor_ms"], &value["memory_bytes"]), (&json!(3.0), &json!(7)));
        assert_eq!((&value["wall_ratio"], &value["processor_ratio"]), (&json!(0.5), &json!(0.5)));
        assert_eq!(value["torch"]["version"], "torch 9");
        let text = format_table(&[row]);
        assert!(text.contains("0.50") && text.contains("mlp"), "{text}");
    }
}
