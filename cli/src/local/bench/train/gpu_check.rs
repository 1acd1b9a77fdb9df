//! `starling bench train --check`: verifies GPU results against the CPU.

use crate::terminal::output;
use causes::{CommandError, FailureCode};
use engine::cuda::{self, CheckResult, DeviceSelection};
use serde_json::json;

/// Runs all comparisons. Prints each one with `json`, and otherwise only the failures and a summary.
pub(super) fn check(choice: DeviceSelection, json: bool) -> Result<(), CommandError> {
    let choice = if let DeviceSelection::Cuda(_) = choice { choice } else { DeviceSelection::Cuda(0) };
    let device = choice.open().map_err(|reason| CommandError::new(FailureCode::NotFound, reason))?;
    let device = device.ok_or_else(|| CommandError::internal("the GPU was asked for by number"))?;
    let mut findings: Vec<CheckResult> = Vec::new();
    cuda::check(&device, &mut |finding| {
        let good = finding.is_good();
        if json {
            let CheckResult { what, error, limit, failure } = &finding;
            let line =
                json!({ "what": what, "error": error, "limit": limit, "failure": failure, "good": good });
            let _ = output::line(line);
        } else if !good {
            output::note(describe(&finding));
        }
        findings.push(finding);
    });
    let bad = findings.iter().filter(|finding| !finding.is_good()).count();
    let worst = |precision: &str| {
        let of = findings.iter().filter(|f| f.is_good() && f.what.ends_with(precision));
        of.map(|f| f.error).fold(0.0, f64::max)
    };
    let text = format!(
        "{} comparisons on {}: {bad} differ; largest error that passes: f32 {:.1e}, tf32 {:.1e}, bf16 {:.1e}",
        findings.len(),
        device.name(),
        worst(", f32"),
        worst(", tf32"),
        worst(", bf16")
    );
    if bad > 0 {
        return Err(CommandError::new(FailureCode::Failed, text));
    }
    if json { Ok(()) } else { output::line(text) }
}

fn describe(finding: &CheckResult) -> String {
    let CheckResult { what, error, limit, failure } = finding;
    match failure {
        Some(failure) => format!("{what}: {failure}"),
        None => format!("{what}: error {error:.2e}, at most {limit:.0e}"),
    }
}
