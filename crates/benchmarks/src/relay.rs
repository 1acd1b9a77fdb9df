//! Measures what relays spare a coordinator: the same workers and the same run, once connected to it and once behind one
//! relay for each region. Both must give the same models.

use super::{
    crowd::Crowd,
    rounds::{self, Rounds},
};
use crate::{BenchmarkError, Cluster};

/// Size of the relay benchmark.
#[derive(Debug, Clone)]
pub struct RelayOptions {
    /// Regions, each with a relay.
    pub regions: u32,
    /// Workers of each region.
    pub workers: u32,
    /// Scalars of the model.
    pub parameters: u32,
    /// Rounds that are counted; one more opens connections.
    pub rounds: u32,
}

/// The same run with and without relays.
#[derive(Debug)]
pub struct RelayReport {
    /// Rounds with all workers connected directly to the coordinator.
    pub flat: Rounds,
    /// Rounds with one relay for each region.
    pub relayed: Rounds,
}

/// Trains the same run with and without relays. Fails if the models differ.
pub async fn measure<C: Cluster>(options: &RelayOptions) -> Result<RelayReport, BenchmarkError> {
    rounds::check_files::<C>(options.regions * options.workers)?;
    let flat = Box::pin(C::interruptible(federation::<C>(options, false))).await?;
    let relayed = Box::pin(C::interruptible(federation::<C>(options, true))).await?;
    let digests =
        |rounds: &Rounds| -> Vec<_> { rounds.metrics.iter().map(|round| round.model_digest).collect() };
    if digests(&flat) != digests(&relayed) {
        return Err(BenchmarkError::internal("the models of the two federations differ: please report it"));
    }
    Ok(RelayReport { flat, relayed })
}

/// Trains a run with all workers, behind relays or not.
async fn federation<C: Cluster>(options: &RelayOptions, is_relayed: bool) -> Result<Rounds, BenchmarkError> {
    let folder = rounds::folder()?;
    let plan = rounds::plan(&folder, false);
    let mut fleet = C::start(&plan).await?;
    let mut crowd = Crowd::new(&plan, fleet.url())?;
    for region in 0..options.regions {
        let name = format!("region-{region}");
        let url = if is_relayed { fleet.start_relay(&name).await? } else { fleet.url().to_owned() };
        for worker in 0..options.workers {
            crowd.add_to(&format!("{name}.{worker}"), &url)?;
        }
    }
    let spec = rounds::spec("relay", options.regions * options.workers, options.parameters, options.rounds);
    let rounds = Rounds::train(&mut fleet, &mut crowd, spec).await?;
    crowd.leave().await?;
    fleet.stop().await?;
    Ok(rounds)
}
