//! `starling worker devices`: reports this machine's compute devices and any missing GPU libraries.

use crate::{table, terminal::output};
use causes::CommandError;
use engine::cuda::{CudaProbe, DeviceError, DeviceSelection};
use serde_json::json;

/// Detects the devices and prints the report.
pub(super) fn main(json: bool) -> Result<(), CommandError> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let instructions = engine::gemm_instruction_set();
    let survey = CudaProbe::take();
    // The device is the one that `device = "auto"` would use.
    let opened = survey.vector_kernels().map_err(Clone::clone).and_then(|()| DeviceSelection::Cuda(0).open());
    let kernels = opened.as_ref().map(drop);
    let (used, why) = match kernels {
        Ok(()) => ("cuda", "driver, NVRTC and cuBLAS were found".to_owned()),
        Err(reason) => ("cpu", reason.to_string()),
    };
    if json {
        let gpus = survey.gpus.as_deref().unwrap_or_default().iter().map(|gpu| {
            let (major, minor) = gpu.capability;
            json!({
                "name": gpu.name,
                "compute_capability": format!("{major}.{minor}"),
                "memory_bytes": gpu.memory,
            })
        });
        return output::line(json!({
            "used": used, "why": why, "threads": threads, "instructions": instructions,
            "gpus": gpus.collect::<Vec<_>>(),
            "vector_kernels": state(kernels.map(|()| "cuda")),
            "nvrtc": state(survey.nvrtc.as_deref()),
            "cublas": state(survey.cublas.as_deref()),
        }));
    }
    output::line(format!("training uses {used} (cpu: {threads} threads, {instructions}): {why}"))?;
    for (ordinal, gpu) in survey.gpus.iter().flatten().enumerate() {
        let (major, minor) = gpu.capability;
        let memory = table::bytes(gpu.memory);
        output::line(format!("cuda:{ordinal}: {}, compute capability {major}.{minor}, {memory}", gpu.name))?;
    }
    output::line(match kernels {
        Ok(()) => "vector kernels: can run on these (`starling bench kernels --device cuda`)".to_owned(),
        Err(reason) => format!("vector kernels: on the cpu only; {reason}"),
    })?;
    for (library, found) in [("NVRTC", &survey.nvrtc), ("cuBLAS", &survey.cublas)] {
        output::line(match found {
            Ok(what) => format!("{library}: {what}"),
            Err(reason) => format!("{library}: unusable; {reason}"),
        })?;
    }
    Ok(())
}

fn state(found: Result<&str, &DeviceError>) -> serde_json::Value {
    match found {
        Ok(what) => json!({ "found": true, "text": what }),
        Err(reason) => json!({ "found": false, "text": reason.to_string() }),
    }
}
