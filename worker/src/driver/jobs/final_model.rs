//! The job that downloads the model of a finished run and stores it for the site owner.
//!
//! The job sends nothing, and the coordinator does not wait for it. If it fails, the worker asks for the model
//! again in its next session.

use super::{BlockingTrainer, JobChannel, JobError, unless_cancelled};
use crate::transfer::{TransferError, VectorCache};
use algorithms::Vector;
use proto::v1::DeclineReason;
use site::{
    message::{FinalModel, RemoteVector},
    results::ModelVectors,
};
use spec::names::RunId;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// Time without a session after which the download is given up. A coordinator may be shut down as soon as its
/// run has finished, and a worker with `until_done` must still exit.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps an announced model, or logs why that is not possible.
pub(super) async fn keep(
    trainer: &mut BlockingTrainer,
    line: &mut JobChannel,
    cache: &mut VectorCache,
    announced: FinalModel,
    cancel: &CancellationToken,
) {
    let run = announced.run.clone();
    let kept = async {
        let Some(spec) = trainer.expect_final_model(&announced).await? else { return Ok(()) };
        let shared = unless_cancelled(cancel, download_model(line, cache, &announced)).await??;
        trainer.keep_final_model(spec, announced, shared).await
    };
    if let Err(error @ (JobError::Declined(..) | JobError::Failed(..))) = kept.await {
        tracing::warn!(%run, detail = error.to_string(), "the final model was not kept; the worker asks again when it next connects");
    }
}

async fn download_model(
    line: &mut JobChannel,
    cache: &mut VectorCache,
    announced: &FinalModel,
) -> Result<ModelVectors, JobError> {
    let FinalModel { run, model, buffers, constants, .. } = announced;
    let mut vectors =
        ModelVectors { weights: download(line, cache, run, model).await?, buffers: None, constants: None };
    for (wanted, slot) in [(buffers, &mut vectors.buffers), (constants, &mut vectors.constants)] {
        if let Some(wanted) = wanted {
            *slot = Some(download(line, cache, run, wanted).await?);
        }
    }
    Ok(vectors)
}

async fn download(
    line: &mut JobChannel,
    cache: &mut VectorCache,
    run: &RunId,
    wanted: &RemoteVector,
) -> Result<Vector, JobError> {
    if let Some(held) = cache.get(&wanted.digest) {
        return Ok(held);
    }
    let gone = line.clone().disconnected_for(RECONNECT_TIMEOUT);
    let fetching = async {
        match line.download(cache, run, wanted, &mut |_, _| {}).await {
            // A relay may have dropped its copy just now. It forwards the next request to the coordinator.
            Err(TransferError::Refused(_)) => line.download(cache, run, wanted, &mut |_, _| {}).await,
            fetched => fetched,
        }
    };
    tokio::select! {
        biased;
        fetched = fetching => Ok(Arc::new(fetched?)),
        () = gone => {
            let detail = format!("no connection to the coordinator for {} s", RECONNECT_TIMEOUT.as_secs());
            Err(JobError::declined(DeclineReason::Transfer, detail))
        }
    }
}
