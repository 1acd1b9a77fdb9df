//! Finds the peers behind a bootstrap name that has several addresses, such as a Compose or Kubernetes service.
//!
//! Dialling such a name reaches only one peer, and resolvers put the caller's own address first.

use super::{
    dialer::{CONNECT_TIMEOUT, within},
    router::Router,
};
use platform::sync::lock;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{net::lookup_host, time::sleep};

/// Interval between lookups, because a service gains addresses as its peers start.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the directory's addresses for a bootstrap name up to date. A failed lookup keeps the previous ones.
pub(super) async fn follow(router: Arc<Router>, name: String, own: SocketAddr) {
    loop {
        if let Ok(found) = within(CONNECT_TIMEOUT, lookup_host(name.as_str())).await {
            lock(&router.directory).record_lookup(&name, addresses_to_dial(&name, found, own));
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}

/// The name itself stays unless it also leads to this peer, because a proxy may accept only the name.
fn addresses_to_dial(name: &str, found: impl Iterator<Item = SocketAddr>, own: SocketAddr) -> Vec<String> {
    let mut found: BTreeSet<_> = found.filter(|address| address.is_ipv4() == own.is_ipv4()).collect();
    if found.len() < 2 {
        return vec![name.to_owned()];
    }
    let name = (!found.remove(&own)).then(|| name.to_owned());
    found.iter().map(SocketAddr::to_string).chain(name).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::directory::Directory, *};
    use std::collections::BTreeMap;
    use tokio::time::Instant;

    #[test]
    fn every_other_address_of_a_shared_name_is_dialled() {
        let own = "10.0.0.1:1";
        let mut directory = Directory::new("a".into(), own.into(), vec!["peer:1".into()]);
        let mut dialled = |found: &[&str]| {
            let found = found.iter().map(|address| address.parse().unwrap());
            directory.record_lookup("peer:1", addresses_to_dial("peer:1", found, own.parse().unwrap()));
            directory.refresh(&BTreeMap::new(), None, Instant::now()).into_iter().collect::<Vec<_>>()
        };
        assert_eq!(dialled(&[own, "10.0.0.2:1", "10.0.0.3:1"]), ["10.0.0.2:1", "10.0.0.3:1"]);
        assert_eq!(dialled(&["10.0.0.2:1", "10.0.0.3:1"]), ["10.0.0.2:1", "10.0.0.3:1", "peer:1"]);
        assert_eq!(dialled(&["10.0.0.2:1", "[fd00::2]:1"]), ["peer:1"]);
    }
}
