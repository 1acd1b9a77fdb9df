//! What the coordinator needs from its process: clocks, health, disk space and a host for models.

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod health;
pub(crate) mod host;
