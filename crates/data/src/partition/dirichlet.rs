//! Non-IID partitions with label skew from a symmetric Dirichlet distribution.
//!
//! The literature uses two variants, with and without replacement. They differ in client sizes and in whether
//! examples repeat, so their results are not comparable.

use super::{PartitionRequest, labels::class_pools};
use crate::DataError;
use crate::random::{Rng, dirichlet, uniform, uniform_below};

/// Minimum number of examples per client. pFedPT (PFLlib) resamples until every client has this many.
const SMALLEST: usize = 8;

/// Maximum number of sampling attempts. Published settings (100 clients, α = 0.1) need a few dozen.
const ATTEMPTS: usize = 2_000;

/// Partitions without replacement (pFedPT, PFLlib). Each class is split by a Dirichlet sample over the
/// clients, skipping clients that already hold an equal share of the data.
pub(super) fn without_replacement(
    job: &PartitionRequest<'_>,
    alpha: f64,
    rng: &mut Rng,
) -> Result<Vec<Vec<usize>>, DataError> {
    let pools = class_pools(job, rng)?;
    let enough = job.dataset.len() >= SMALLEST * job.clients;
    job.require(enough, "without replacement every client needs at least 8 examples")?;
    let counts: Vec<usize> = pools.iter().map(Vec::len).collect();
    // Resample only the counts, and assign the examples once at the end.
    for _ in 0..ATTEMPTS {
        let Some(table) = draw_counts(&counts, job.clients, alpha, rng) else { continue };
        let mut parts = vec![Vec::new(); job.clients];
        for (pool, shares) in pools.iter().zip(table) {
            let mut rest = pool.as_slice();
            for (part, share) in parts.iter_mut().zip(shares) {
                let (taken, tail) = rest.split_at(share);
                part.extend_from_slice(taken);
                rest = tail;
            }
        }
        return Ok(parts);
    }
    Err(job.refuse(format!(
        "in {ATTEMPTS} draws some client always had fewer than {SMALLEST} examples; \
         use a larger `alpha`, fewer clients, or `replacement = true`"
    )))
}

/// Partitions with replacement (FL-Simulator). Clients have equal sizes, and each samples classes from its
/// own Dirichlet prior. When a class is exhausted, its examples are reused.
pub(super) fn with_replacement(
    job: &PartitionRequest<'_>,
    alpha: f64,
    rng: &mut Rng,
) -> Result<Vec<Vec<usize>>, DataError> {
    let pools = class_pools(job, rng)?;
    let size = job.dataset.len() / job.clients;
    let priors: Vec<Vec<f64>> =
        (0..job.clients).map(|_| cumulative(&dirichlet(alpha, pools.len(), rng))).collect();
    let mut used = vec![0; pools.len()];
    let mut parts = vec![Vec::with_capacity(size); job.clients];
    let mut open: Vec<usize> = (0..job.clients).collect();
    while !open.is_empty() {
        let seat = uniform_below(rng, open.len());
        let client = open[seat];
        let point = uniform(rng);
        let class = priors[client].partition_point(|&c| c <= point).min(pools.len() - 1);
        parts[client].push(pools[class][used[class] % pools[class].len()]);
        used[class] += 1;
        if parts[client].len() == size {
            open.swap_remove(seat);
        }
    }
    Ok(parts)
}

/// Samples the number of examples of each class for each client. Returns `None` if a client gets fewer than
/// `SMALLEST`.
fn draw_counts(counts: &[usize], clients: usize, alpha: f64, rng: &mut Rng) -> Option<Vec<Vec<usize>>> {
    let fair = counts.iter().sum::<usize>() as f64 / clients as f64;
    let mut held = vec![0usize; clients];
    let mut table = Vec::with_capacity(counts.len());
    for &count in counts {
        let mut shares = dirichlet(alpha, clients, rng);
        let is_open = |client: usize| (held[client] as f64) < fair;
        shares.iter_mut().enumerate().filter(|(i, _)| !is_open(*i)).for_each(|(_, p)| *p = 0.0);
        if shares.iter().sum::<f64>() <= 0.0 {
            // With a tiny alpha, all the probability mass can fall on clients that are already full.
            shares = (0..clients).map(|i| f64::from(u8::from(is_open(i)))).collect();
        }
        let cuts: Vec<usize> = cumulative(&shares).iter().map(|c| (c * count as f64) as usize).collect();
        let mut row: Vec<usize> = cuts.windows(2).map(|w| w[1] - w[0]).collect();
        row.insert(0, cuts[0]);
        // Give the rounding remainder to the last client that is not full.
        let last = (0..clients).rev().find(|&i| shares[i] > 0.0)?;
        row[last] += count - row.iter().sum::<usize>();
        row.iter().zip(&mut held).for_each(|(n, held)| *held += n);
        table.push(row);
    }
    held.iter().all(|&n| n >= SMALLEST).then_some(table)
}

/// Returns the cumulative sums, scaled so that the last is 1.
fn cumulative(weights: &[f64]) -> Vec<f64> {
    let sum: f64 = weights.iter().sum();
    let mut running = 0.0;
    let partial = weights.iter().map(|w| {
        running += w / sum;
        running.min(1.0)
    });
    partial.collect()
}
