//! Checks that a custom algorithm whose server step runs in an external process has that process configured.

use crate::{ModelHost, system::host::missing_server_step};
use algorithms::custom::AlgorithmProgram;
use spec::RunSpec;
use tonic::Status;

/// Rejects a run whose external server step is not configured on this coordinator.
pub(super) fn check(spec: &RunSpec, host: &dyn ModelHost) -> Result<(), Status> {
    let program = spec.algorithm.program().filter(AlgorithmProgram::has_external_step);
    let Some(AlgorithmProgram { name, .. }) = program.filter(|_| host.server_step(spec).is_none()) else {
        return Ok(());
    };
    Err(super::submit::invalid_key("algorithm", missing_server_step(&name)))
}
