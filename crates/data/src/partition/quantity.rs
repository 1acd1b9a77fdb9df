//! Quantity skew as NIID-Bench has it (Li et al., "Federated Learning on Non-IID Data Silos", 2022): labels are mixed
//! alike, and sizes are drawn from a symmetric Dirichlet distribution.

use super::{Job, sizes};
use crate::{
    DataError,
    random::{Rng, dirichlet},
};

/// Sizes are drawn again until the smallest client has so many examples.
const SMALLEST: usize = 10;

/// Draws before giving up.
const ATTEMPTS: usize = 2_000;

pub(super) fn by_quantity(job: &Job<'_>, alpha: f64, rng: &mut Rng) -> Result<Vec<Vec<usize>>, DataError> {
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
