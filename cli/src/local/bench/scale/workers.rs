//! `starling bench workers`: a coordinator with thousands of workers behind relays.

use super::{
    PAGE_SIZE, ScaleArgs,
    daemon::{MeasuredCoordinator, wait_for_rounds, wait_until_serving},
    lightweight_workers::LightweightWorkers,
    run_file,
};
use crate::{local::bench::cluster::start_relay, runtime::lifecycle};
use causes::CommandError;
use proto::v1::{Page, RunCommand};
use std::time::Duration;

/// Measures how the coordinator's costs grow with the number of workers behind relays.
///
/// The coordinator and the relays are separate processes, without TLS. The workers are lightweight: they send
/// heartbeats, download a model of 1,000 parameters and upload a constant update, and 32 of them share a
/// connection. A round samples at most 4,096 workers. Every step includes the heartbeats that arrive meanwhile.
///
/// JSON fields (one object per size): workers, relays, reconnections (sessions that were lost before the restart),
/// steps. Each step has step, seconds, and the coordinator's cpu_seconds and resident_bytes.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchWorkersArgs {
    /// Worker counts to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1_000_u32, 10_000],
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    workers: Vec<u32>,
    /// Workers behind each relay
    #[arg(long, value_name = "N", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=840))]
    per_relay: u32,
    #[command(flatten)]
    common: ScaleArgs,
}

/// Runs the benchmark for each size and prints the results.
pub(crate) async fn measure(args: &BenchWorkersArgs) -> Result<(), CommandError> {
    platform::system::raise_file_limit();
    for count in &args.workers {
        lifecycle::interruptible(Box::pin(measure_size(args, *count))).await?;
    }
    Ok(())
}

async fn measure_size(args: &BenchWorkersArgs, count: u32) -> Result<(), CommandError> {
    let mut coordinator = MeasuredCoordinator::new(&args.common)?;
    coordinator.config.insert("workers_max".into(), count.into());
    let mut operator = coordinator.start().await?;
    let mut relays = Vec::new();
    for first in (0..count).step_by(args.per_relay as usize) {
        let name = format!("region-{}", relays.len());
        let MeasuredCoordinator { program, folder, target, .. } = &coordinator;
        let (mut process, url) = start_relay(program, folder.path(), &name, &target.coordinator).await?;
        wait_until_serving(&mut process, &url).await?;
        relays.push((process, url, name, args.per_relay.min(count - first)));
    }

    // This run never has enough workers, so it examines each one that connects.
    let waiting = operator.submit(run_file(count + 1, 1)).await?.id;
    let (start, mut workers) = (coordinator.now(), LightweightWorkers::default());
    relays.iter().try_for_each(|(_, url, name, size)| workers.add(url, name, *size))?;
    workers.wait_for_sessions(count).await?;
    operator.control(&waiting, RunCommand::Cancel).await?;
    coordinator.record("connect all workers", start, 1);

    let (start, seconds) = (coordinator.now(), args.common.repeats.min(3));
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
    coordinator.record("one idle second", start, seconds);
    let page = Page { limit: PAGE_SIZE, ..Page::default() };
    coordinator.repeat("list one page", async || operator.worker_list(&page).await.map(drop)).await?;
    coordinator.repeat("list all", async || operator.workers().await.map(drop)).await?;
    coordinator.view("dashboard", "/workers").await?;
    coordinator.view("metrics", "/metrics").await?;

    let start = coordinator.now();
    let run = operator.submit(run_file(count, 100_000)).await?.id;
    wait_for_rounds(&mut operator, 1).await?;
    coordinator.record("submission and first round", start, 1);
    let start = coordinator.now();
    wait_for_rounds(&mut operator, 1 + args.common.repeats).await?;
    coordinator.record("round", start, args.common.repeats);

    let reconnections = workers.lost_sessions();
    operator.control(&run, RunCommand::Pause).await?;
    coordinator.stop().await?;
    workers.wait_for_sessions(0).await?;
    let start = coordinator.now();
    let mut operator = coordinator.start().await?;
    workers.wait_for_sessions(count).await?;
    operator.show(&run).await?;
    coordinator.record("restart and reconnect", start, 1);
    drop(workers);
    coordinator.stop().await?;
    let counts = [("workers", count), ("relays", relays.len() as u32), ("reconnections", reconnections)];
    args.common.print(&counts, &coordinator.steps)
}
