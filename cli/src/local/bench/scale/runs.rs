//! `starling bench runs`: a coordinator whose store holds thousands of finished runs.

use super::{
    PAGE_SIZE, ScaleArgs, daemon::MeasuredCoordinator, lightweight_workers::LightweightWorkers, run_file,
};
use crate::{client::CoordinatorTarget, run, runtime::lifecycle};
use causes::CommandError;
use coordinator::store::Store;
use proto::v1::{Page, RunCommand};
use std::{path::Path, sync::Arc};

/// The number of workers and of rounds in each stored run.
const WORKERS: u32 = 2;
const ROUNDS: u32 = 3;

/// Measures how the coordinator's costs grow with the number of finished runs.
///
/// Trains one run of 3 rounds with 2 lightweight workers, and fills the embedded store with copies of it. Each copy
/// has its own events, metrics and model file.
///
/// JSON fields (one object per size): runs, steps. Each step has step, seconds, and the coordinator's cpu_seconds
/// and resident_bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchRunsArgs {
    /// Numbers of finished runs to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1_000_u32, 10_000],
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    runs: Vec<u32>,
    #[command(flatten)]
    common: ScaleArgs,
}

/// Runs the benchmark for each size and prints the results.
pub(crate) async fn measure(args: &BenchRunsArgs) -> Result<(), CommandError> {
    for count in &args.runs {
        lifecycle::interruptible(Box::pin(measure_size(&args.common, *count))).await?;
    }
    Ok(())
}

async fn measure_size(args: &ScaleArgs, count: u32) -> Result<(), CommandError> {
    let mut coordinator = MeasuredCoordinator::new(args)?;
    let target = coordinator.target.clone();
    let original = coordinator.start().await?.submit(run_file(WORKERS, ROUNDS)).await?.id;
    let mut workers = LightweightWorkers::default();
    workers.add(&target.coordinator, "site", WORKERS)?;
    finish(&target, &original).await?;
    drop(workers);
    coordinator.stop().await?;
    copy_run(&coordinator.folder.path().join("coordinator"), count - 1)
        .await
        .map_err(CommandError::internal)?;

    let start = coordinator.now();
    let mut operator = coordinator.start().await?;
    coordinator.record("start-up", start, 1);
    let page = Page { limit: PAGE_SIZE, reverse: true, ..Page::default() };
    coordinator.repeat("list one page", async || operator.run_list(&page, None).await.map(drop)).await?;
    coordinator.repeat("list all", async || operator.runs().await.map(drop)).await?;
    coordinator.view("dashboard", "/").await?;
    coordinator.view("metrics", "/metrics").await?;

    let submitted = coordinator.repeat("submission", async || operator.submit(run_file(1, 1)).await).await?;
    for run in &submitted {
        operator.control(&run.id, RunCommand::Cancel).await?;
    }
    let start = coordinator.now();
    for run in submitted {
        let deleted = operator.client.delete_run(proto::v1::RunRequest { run: run.id }).await;
        deleted.map_err(|status| operator.failure(&status))?;
    }
    coordinator.record("deletion", start, args.repeats);

    let (start, mut workers) = (coordinator.now(), LightweightWorkers::default());
    for connected in 1..=args.repeats {
        workers.add(&target.coordinator, "site", 1)?;
        workers.wait_for_sessions(connected).await?;
    }
    coordinator.record("worker connection", start, args.repeats);
    let (start, rounds) = (coordinator.now(), args.repeats * ROUNDS);
    finish(&target, &operator.submit(run_file(args.repeats, rounds)).await?.id).await?;
    coordinator.record("round", start, rounds);
    coordinator.stop().await?;
    args.print(&[("runs", count)], &coordinator.steps)
}

async fn finish(target: &CoordinatorTarget, id: &str) -> Result<(), CommandError> {
    run::run_outcome(id, &run::follow(target, id, 0, |_| Ok(())).await?)
}

/// Adds copies of the run in a data directory, each with a different model.
async fn copy_run(folder: &Path, copies: u32) -> Result<(), coordinator::StoreError> {
    let store = Store::open(folder)?;
    let Some(mut record) = store.runs()?.pop() else { return Ok(()) };
    let (events, metrics) = (store.events(&record.id, 0, usize::MAX)?, store.metrics(&record.id)?);
    for _ in 0..copies {
        record.number = store.next_number()?;
        record.id = format!("{}-{}", record.spec.name, record.number);
        let model = store.blobs().put(&Arc::new(vec![record.number as f32; record.length as usize]))?;
        record.vectors.insert(algorithms::MODEL.to_owned(), model);
        metrics.iter().try_for_each(|round| store.append(&record.id, &[], Some(round)))?;
        store.save(&record, &events, None)?;
        // Lets an interrupt end the benchmark.
        tokio::task::yield_now().await;
    }
    Ok(())
}
