//! Configuration and clients for providers of black-box models, which can only be queried.
//!
//! A run names a provider, and the worker's configuration maps that name to an address and a key. Neither is
//! sent to the coordinator. Queries cost money, so each one is first checked against the budget.

mod budget;
mod client;
mod grpc;
mod http;
mod interactive_provider;
#[cfg(test)]
mod tests;
mod transport;

pub use crate::config::provider::{ProviderConfig, ProviderProtocol};
pub use budget::public_query_count;
pub use budget::used;
pub(crate) use client::ModelProviderClient;
pub use interactive_provider::{InteractiveProvider, InteractiveProviderError};

use crate::Config;
use engine::ScoreProvider;
use std::{collections::BTreeMap, sync::Arc};

/// Creates a client for each configured provider, without connecting.
///
/// # Errors
/// Fails if an API key is missing or certificates cannot be read.
pub(crate) fn clients(config: &Config) -> Result<BTreeMap<String, Arc<dyn ScoreProvider>>, String> {
    let mut clients = BTreeMap::new();
    for (name, provider) in &config.providers {
        let client = ModelProviderClient::new(name, provider, config);
        let client = client.map_err(|why| format!("provider `{name}`: {why}"))?;
        clients.insert(name.clone(), Arc::new(client) as Arc<dyn ScoreProvider>);
    }
    Ok(clients)
}
