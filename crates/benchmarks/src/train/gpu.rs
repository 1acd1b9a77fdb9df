//! Compares GPU training steps with PyTorch. Steps are timed in blocks, because GPU work is queued
//! asynchronously.

use super::{
    BLOCKS, TrainOptions,
    cases::{self, TrainCase},
    subprocess::{StepTimings, TrainingProcess},
};
use crate::{OnResult, python::PythonEnvironment};
use causes::CommandError;
use page::table;
use serde_json::{Value, json};

/// Measures every combination of model, batch size, precision and client count on a GPU. PyTorch is measured
/// both in eager mode and as a CUDA graph.
pub fn measure(options: &TrainOptions, on_result: OnResult<'_, Value>) -> Result<Vec<GpuRow>, CommandError> {
    let cases = options.models.iter().map(|model| cases::find(model)).collect::<Result<Vec<_>, _>>()?;
    let python = options.against_torch.then(|| PythonEnvironment::new(&options.python)).transpose()?;
    let mut torch: Option<TrainingProcess> = None;
    let mut rows = Vec::new();
    for model in &cases {
        let rows_of =
            options.batch.iter().flat_map(|batch| options.precision.iter().map(move |p| (*batch, *p)));
        for ((batch, precision), clients) in
            rows_of.flat_map(|row| options.clients.iter().map(move |clients| (row, *clients)))
        {
            let device = options.device.to_string();
            let precision = precision.to_string();
            let case = TrainCase { batch, threads: clients, device, precision, ..model.clone() };
            if let (None, Some(python)) = (&torch, &python) {
                torch = Some(TrainingProcess::torch(&case, python)?);
            }
            let row = GpuRow::measure(case, options.seconds, torch.as_mut())?;
            on_result(row.json())?;
            rows.push(row);
        }
    }
    Ok(rows)
}

/// One row of the GPU results.
#[derive(Debug)]
pub struct GpuRow {
    case: TrainCase,
    ours: StepTimings,
    /// PyTorch timings in eager mode and as a CUDA graph.
    torch: Option<[StepTimings; 2]>,
}

impl GpuRow {
    fn measure(
        case: TrainCase,
        seconds: f64,
        torch: Option<&mut TrainingProcess>,
    ) -> Result<Self, CommandError> {
        let ours = block(&mut TrainingProcess::engine(&case)?, seconds)?;
        let theirs = |torch: &mut TrainingProcess| {
            let mut of = |graph| {
                torch.switch(&TrainCase { graph, ..case.clone() })?;
                block(torch, seconds)
            };
            Ok::<_, CommandError>([of(false)?, of(true)?])
        };
        let torch = torch.map(theirs).transpose()?;
        Ok(Self { case, ours, torch })
    }

    fn json(&self) -> Value {
        let TrainCase { name, batch, threads, precision, device, .. } = &self.case;
        let mut value = json!({
            "model": name, "batch": batch, "device": device, "precision": precision, "clients": threads,
            "step_ms": self.ours.median(),
        });
        if let Some([eager, graph]) = &self.torch {
            value["torch_ms"] = json!(eager.median());
            value["torch_graph_ms"] = json!(graph.median());
            value["ratio"] = json!(self.ours.median() / eager.median());
            value["graph_ratio"] = json!(self.ours.median() / graph.median());
        }
        value
    }
}

/// Runs steps for about `seconds` seconds. Each block of steps is timed as a whole, because GPU work is
/// queued asynchronously.
fn block(peer: &mut TrainingProcess, seconds: f64) -> Result<StepTimings, CommandError> {
    // Warm up, which includes graph capture and kernel selection.
    peer.steps(20)?;
    let one = peer.steps(50)?.median();
    let steps = ((seconds * 1e3 / one / BLOCKS as f64).round() as usize).clamp(20, 5_000);
    let mut all = StepTimings::default();
    (0..BLOCKS).try_for_each(|_| peer.steps(steps).map(|measured| all.add(measured)))?;
    Ok(all)
}

/// Formats the rows as a table.
pub fn format_gpu_table(rows: &[GpuRow]) -> String {
    let mut heading = vec!["model", "batch", "precision", "clients", "step ms"];
    if rows.iter().any(|row| row.torch.is_some()) {
        heading.extend(["torch", "torch, graph", "ratio", "ratio to graph"]);
    }
    let cells = |row: &GpuRow| {
        let mut cells = vec![
            row.case.name.clone(),
            row.case.batch.to_string(),
            row.case.precision.clone(),
            row.case.threads.to_string(),
            format!("{:.3}", row.ours.median()),
        ];
        if let Some([eager, graph]) = &row.torch {
            let mine = row.ours.median();
            let eager = eager.median();
            let graph = graph.median();
            let numbers = [format!("{eager:.3}"), format!("{graph:.3}")];
            cells.extend(numbers);
            cells.extend([format!("{:.2}", mine / eager), format!("{:.2}", mine / graph)]);
        }
        cells
    };
    table::table(&heading, &rows.iter().map(cells).collect::<Vec<_>>())
}
