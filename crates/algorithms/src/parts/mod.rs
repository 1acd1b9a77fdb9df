//! Building blocks that several algorithms share. Each file implements one technique from the literature.

pub(crate) mod aligned;
pub(crate) mod amended;
pub(crate) mod control;
pub(crate) mod dynamic;
pub(crate) mod estimated;
pub(crate) mod low_rank;
pub(crate) mod mean;
pub(crate) mod moments;
pub(crate) mod momentum;
pub(crate) mod variant;
