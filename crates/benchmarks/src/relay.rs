//! Measures how much relays reduce the coordinator's load.
//!
//! The same run is trained twice: with workers connected directly, and with one relay per region. Both must
//! produce the same models.

use super::{
    in_process_workers::InProcessWorkers,
    round_measurements::{self, RoundMeasurements},
};
use crate::Cluster;
use causes::CommandError;

/// Size of the relay benchmark.
#[derive(Debug, Clone)]
pub struct RelayOptions {
    /// Number of regions. Each region has one relay.
    pub regions: u32,
    /// Number of workers per region.
    pub workers: u32,
    /// Number of model parameters.
    pub parameters: u32,
    /// Number of measured rounds. An extra warm-up round opens the connections.
    pub rounds: u32,
}

/// The same run with and without relays.
#[derive(Debug)]
pub struct RelayReport {
    /// Rounds with all workers connected directly to the coordinator.
    pub flat: RoundMeasurements,
    /// Rounds with one relay for each region.
    pub relayed: RoundMeasurements,
}

/// Trains the same run with and without relays. Fails if the models differ.
pub async fn measure<C: Cluster>(options: &RelayOptions) -> Result<RelayReport, CommandError> {
    round_measurements::check_file_limit::<C>(options.regions * options.workers)?;
    let flat = Box::pin(C::interruptible(federation::<C>(options, false))).await?;
    let relayed = Box::pin(C::interruptible(federation::<C>(options, true))).await?;
    let digests = |rounds: &RoundMeasurements| -> Vec<_> {
        rounds.metrics.iter().map(|round| round.model_digest).collect()
    };
    if digests(&flat) != digests(&relayed) {
        return Err(CommandError::internal(
            "the models with and without relays differ: please report this bug",
        ));
    }
    Ok(RelayReport { flat, relayed })
}

/// Trains a run with all workers, which connect through relays if `is_relayed` is true.
async fn federation<C: Cluster>(
    options: &RelayOptions,
    is_relayed: bool,
) -> Result<RoundMeasurements, CommandError> {
    let folder = round_measurements::temporary_folder()?;
    let plan = round_measurements::plan(&folder, false);
    let mut fleet = C::start(&plan).await?;
    let mut worker_pool = InProcessWorkers::new(&plan, fleet.url())?;
    for region in 0..options.regions {
        let name = format!("region-{region}");
        let url = if is_relayed { fleet.start_relay(&name).await? } else { fleet.url().to_owned() };
        for worker in 0..options.workers {
            worker_pool.add_to(&format!("{name}.{worker}"), &url)?;
        }
    }
    let spec = round_measurements::spec(
        "relay",
        options.regions * options.workers,
        options.parameters,
        options.rounds,
    );
    let rounds = RoundMeasurements::train(&mut fleet, &mut worker_pool, spec).await?;
    worker_pool.shut_down().await?;
    fleet.stop().await?;
    Ok(rounds)
}
