//! Commands that check a deployment, back it up and move its store.

pub(crate) mod backup;
pub(crate) mod doctor;
pub(crate) mod health;
pub(crate) mod store;
