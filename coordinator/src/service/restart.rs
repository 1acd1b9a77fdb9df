//! Starts the stored runs. A run that cannot be loaded gets a placeholder, so that all others continue.

use super::{
    CoordinatorService,
    submit::{privacy_mechanism, start_run},
};
use crate::{
    fleet::RunHandle,
    run::memory,
    store::{RunRecord, StoredRunState, count_load, forget_loads, has_crashed},
};
use proto::v1::RunSummary;
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};
use tonic::Status;

/// A large run is no longer loaded after this many crashes in one of its rounds.
const CRASHES_MAX: u64 = 3;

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

/// Returns whether a run is listed as failed, but continues with its noise once it can be loaded or its file is restored.
pub(super) fn is_set_aside(run: &RunHandle) -> bool {
    run.shared.is_placeholder || run.has_failed_with(causes::Code::FileLost)
}

fn load(service: &CoordinatorService, record: &RunRecord) -> Result<RunSummary, String> {
    let length = record.length as usize;
    if !record.has_ended() {
        memory::check_stored(length, &record.spec, &service.parts).map_err(|error| error.to_string())?;
    }
    if matches!(record.state, StoredRunState::Active {}) && memory::is_large(length) {
        check_crashes(service, record)?;
    }
    let mechanism = privacy_mechanism(&record.spec, length).map_err(|error| error.to_string())?;
    start_run(service, record.clone(), mechanism.map(Arc::new)).map_err(|status| status.message().to_owned())
}

/// Sets a run aside after one crash if its estimated peak exceeds the limit. Also ends a crash loop that the estimate did
/// not predict, as when several large runs share the limit.
fn check_crashes(service: &CoordinatorService, record: &RunRecord) -> Result<(), String> {
    let (parts, run) = (service.parts.clone(), record.id.clone());
    // A full disk must not keep the run from loading.
    let follows_crash = has_crashed(&parts.store, &run).unwrap_or(false);
    let crashes = count_load(&parts.store, record).unwrap_or(0);
    service.tasks.spawn(async move {
        parts.stop.cancelled().await;
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || forget_loads(&parts.store, &run)).await {
            tracing::warn!(%error, "the next start will count this stop as a crash");
        }
    });
    if follows_crash {
        memory::check_memory(record.length as usize, &record.spec, &service.parts)
            .map_err(|error| format!("the coordinator crashed in round {}, and {error}", record.round))?;
    }
    if crashes < CRASHES_MAX {
        return Ok(());
    }
    Err(format!(
        "the coordinator crashed {crashes} times in round {}, possibly for lack of memory for {} parameters; stop it with \
         SIGTERM and raise its memory limit",
        record.round, record.length
    ))
}
