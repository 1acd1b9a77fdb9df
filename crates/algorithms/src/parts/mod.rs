//! Building blocks that several algorithms share. Each file implements one technique from the literature.

pub(crate) mod aligned_duals;
pub(crate) mod control_variates;
pub(crate) mod dynamic_regulariser;
pub(crate) mod estimated_perturbation;
pub(crate) mod low_rank;
pub(crate) mod mean;
pub(crate) mod moments;
pub(crate) mod momentum;
pub(crate) mod primal_dual;
pub(crate) mod variant;
