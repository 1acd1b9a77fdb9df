//! Commands that start and manage a coordinator, relay, worker or peer.

pub(crate) mod coordinator;
pub(crate) mod peer;
pub(crate) mod relay;
pub(crate) mod tls_hosts;
pub(crate) mod worker;
