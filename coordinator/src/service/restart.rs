//! Starts the stored runs. A run that cannot be loaded gets a placeholder, so that all others continue.

use super::{
    CoordinatorService,
    submit::{privacy_mechanism, start_run},
};
use crate::{memory, store::RunRecord};
use proto::v1::RunSummary;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};
use tonic::Status;

/// Starts the actor of a stored run, or that of its placeholder. Fails only if the store does.
pub(crate) fn restart_run(service: &CoordinatorService, record: RunRecord) -> Result<RunSummary, Status> {
    let placeholder = if record.is_placeholder() {
        record
    } else {
        match catch_unwind(AssertUnwindSafe(|| load(service, &record))) {
            Ok(Ok(summary)) => return Ok(summary),
            Ok(Err(why)) => record.placeholder(&why),
            Err(_) => record.placeholder("its record is inconsistent, and the log has the details"),
        }
    };
    start_run(service, placeholder, None).inspect(|run| tracing::error!(run = run.id, "{}", run.reason))
}

fn load(service: &CoordinatorService, record: &RunRecord) -> Result<RunSummary, String> {
    let length = record.length as usize;
    if !record.has_ended() {
        memory::check_memory(length, &record.spec, &service.parts.config)
            .map_err(|error| error.to_string())?;
    }
    let mechanism = privacy_mechanism(&record.spec, length).map_err(|error| error.to_string())?;
    start_run(service, record.clone(), mechanism.map(Arc::new)).map_err(|status| status.message().to_owned())
}
