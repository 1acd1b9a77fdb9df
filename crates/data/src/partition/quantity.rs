//! Quantity skew as defined by NIID-Bench (Li et al., "Federated Learning on Non-IID Data Silos", 2022). All
//! clients have the same label distribution, and their sizes follow a symmetric Dirichlet distribution.

use super::{PartitionRequest, sizes};
use crate::{
    DataError,
    random::{Rng, dirichlet},
};

/// Minimum number of examples per client. Sizes are resampled until every client has this many.
const SMALLEST: usize = 10;

/// Maximum number of sampling attempts.
const ATTEMPTS: usize = 2_000;

pub(super) fn by_quantity(
    job: &PartitionRequest<'_>,
    alpha: f64,
    rng: &mut Rng,
) -> Result<Vec<Vec<usize>>, DataError> {
    job.require((1e-6..=1e6).contains(&alpha), "`alpha` must be between 1e-6 and 1e6")?;
    let enough = job.dataset.len() >= SMALLEST * job.clients;
    job.require(enough, "every client needs at least 10 examples")?;
    for _ in 0..ATTEMPTS {
        let shares = dirichlet(alpha, job.clients, rng);
        let sizes = sizes(&shares, job.dataset.len());
        if sizes.iter().all(|size| *size >= SMALLEST) {
            return Ok(job.shuffled(&sizes, rng));
        }
    }
    Err(job.refuse(format!(
        "in {ATTEMPTS} draws some client always had fewer than {SMALLEST} examples; use a larger `alpha` or fewer \
         clients"
    )))
}
