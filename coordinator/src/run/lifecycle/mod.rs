//! What happens to a run as a whole: it is stored, recovered, controlled by operators, ended, retrained and deleted.

pub(crate) mod control;
pub(crate) mod deletion;
pub(crate) mod ending;
pub(crate) mod final_model;
pub(crate) mod persistence;
pub(crate) mod pruning;
pub(crate) mod recovery;
pub(crate) mod replacement;
pub(crate) mod reset;
pub(crate) mod resume;
pub(crate) mod retrain;
