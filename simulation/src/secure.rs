//! The minimum size of a simulation with secure aggregation.

use spec::{SpecError, plan::RunPlan};

/// Rejects a secure run that a real federation of `clients` workers could not start.
pub(crate) fn check_members(plan: &RunPlan, clients: usize) -> Result<(), SpecError> {
    let needed = plan.spec().required_updates();
    if !plan.pipeline().is_masked() || clients >= needed {
        return Ok(());
    }
    let problem = format!(
        "a round of this run needs at least {needed} clients to hide each one's upload, but the simulation has \
         {clients}; add clients, or remove [secure]"
    );
    Err(SpecError::new("secure", problem))
}
