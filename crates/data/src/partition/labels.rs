//! The pathological non-IID partition, with a fixed number of classes per client, and the per-class example
//! pools that all label-skew partitions use.

use super::PartitionRequest;
use crate::DataError;
use crate::random::{Rng, shuffle};

/// Returns the shuffled examples of each non-empty class.
pub(super) fn class_pools(job: &PartitionRequest<'_>, rng: &mut Rng) -> Result<Vec<Vec<usize>>, DataError> {
    let Some(labels) = job.dataset.labels() else {
        return Err(job.refuse("text and numbers have no classes; use iid, size or natural"));
    };
    let mut pools = vec![Vec::new(); job.dataset.class_histogram().len()];
    for (example, label) in labels.into_iter().enumerate() {
        pools[label as usize].push(example);
    }
    pools.retain(|pool: &Vec<usize>| !pool.is_empty());
    for pool in &mut pools {
        shuffle(pool, rng);
    }
    Ok(pools)
}

/// Gives each client `classes` different classes. Each class goes to about the same number of clients and is
/// split evenly among them.
pub(super) fn pathological(
    job: &PartitionRequest<'_>,
    classes: usize,
    rng: &mut Rng,
) -> Result<Vec<Vec<usize>>, DataError> {
    let pools = class_pools(job, rng)?;
    if !(1..=pools.len()).contains(&classes) {
        let present = pools.len();
        return Err(job.refuse(format!("`classes` is {classes}, but the data has {present} classes")));
    }
    let mut holders: Vec<Vec<usize>> = vec![Vec::new(); pools.len()];
    for client in 0..job.clients {
        // Prefer the classes with the fewest clients so far. The shuffle breaks ties at random.
        let mut deck: Vec<usize> = (0..pools.len()).collect();
        shuffle(&mut deck, rng);
        deck.sort_by_key(|&class| holders[class].len());
        deck[..classes].iter().for_each(|&class| holders[class].push(client));
    }
    let mut parts = vec![Vec::new(); job.clients];
    for (pool, holders) in pools.iter().zip(&holders) {
        for (position, &client) in holders.iter().enumerate() {
            let bound = |i: usize| pool.len() * i / holders.len();
            parts[client].extend_from_slice(&pool[bound(position)..bound(position + 1)]);
        }
    }
    match parts.iter().position(Vec::is_empty) {
        None => Ok(parts),
        Some(client) => Err(job.refuse(format!(
            "client {client} would be empty, since its classes have fewer examples than clients; \
             use fewer clients or more classes per client"
        ))),
    }
}
