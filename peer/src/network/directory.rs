//! Decides which addresses a peer dials, and explains which members it cannot reach. It does no I/O.

use super::{dialer::is_unspecified, routes::MAX_MEMBERS};
use proto::v1::PeerRoute;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// Time after which a member without a route is no longer dialled or reported, unless it is configured.
const FORGET_MEMBER: Duration = Duration::from_mins(10);
/// Time for which a failed connection is reported if no further attempt is made.
const FORGET_FAILURE: Duration = Duration::from_secs(15);

/// What a peer knows about the other members' addresses.
#[derive(Debug, Default)]
pub(super) struct Directory {
    me: String,
    own_address: String,
    /// The addresses to dial for each configured bootstrap address.
    bootstrap: BTreeMap<String, Vec<String>>,
    /// The peers in the members file, with their addresses.
    listed: Vec<(String, Option<String>)>,
    /// The address that each member advertised, and when there last was a route to it.
    learned: BTreeMap<String, (String, Instant)>,
    routed: BTreeSet<String>,
    /// For each dialled address, the peer that answered or the reason for the failure.
    dialled: BTreeMap<String, Result<String, String>>,
    /// The members to which the last connection failed.
    failures: BTreeMap<String, (String, Instant)>,
}

impl Directory {
    pub(super) fn new(me: String, own_address: String, bootstrap: Vec<String>) -> Self {
        let bootstrap = bootstrap.into_iter().map(|address| (address.clone(), vec![address])).collect();
        Self { me, own_address, bootstrap, ..Self::default() }
    }

    /// Takes the current routes and, if there is one, the members file. Returns the addresses to dial.
    pub(super) fn refresh(
        &mut self,
        routes: &BTreeMap<String, PeerRoute>,
        listed: Option<Vec<(String, Option<String>)>>,
        now: Instant,
    ) -> BTreeSet<String> {
        self.routed = routes.keys().cloned().collect();
        for (name, route) in routes {
            if self.learned.len() < MAX_MEMBERS || self.learned.contains_key(name) {
                self.learned.insert(name.clone(), (route.address.clone(), now));
            }
        }
        if let Some(listed) = listed {
            self.learned.retain(|name, _| listed.iter().any(|(listed, _)| listed == name));
            self.listed = listed;
        }
        self.learned.retain(|_, (_, seen)| now - *seen < FORGET_MEMBER);
        self.failures.retain(|_, (_, failed)| now - *failed < FORGET_FAILURE);
        let advertised =
            self.members().filter_map(|(_, address)| address).filter(|address| !is_unspecified(address));
        let addresses: BTreeSet<String> = advertised
            .chain(self.bootstrap.values().flatten())
            .filter(|address| **address != self.own_address)
            .cloned()
            .collect();
        self.dialled.retain(|address, _| addresses.contains(address));
        addresses
    }

    /// Returns the other members, once for each source of an address.
    fn members(&self) -> impl Iterator<Item = (&String, Option<&String>)> {
        let learned = self.learned.iter().map(|(name, (address, _))| (name, Some(address)));
        let listed = self.listed.iter().map(|(name, address)| (name, address.as_ref()));
        learned.chain(listed).filter(|(name, _)| **name != self.me)
    }

    /// Returns whether there is a route to a member that has this address.
    pub(super) fn is_routed(&self, address: &str) -> bool {
        self.members()
            .any(|(name, known)| known.is_some_and(|known| known == address) && self.routed.contains(name))
    }

    pub(super) fn record_lookup(&mut self, name: &str, addresses: Vec<String>) {
        self.bootstrap.insert(name.to_owned(), addresses);
    }

    /// Returns the addresses to dial for a configured bootstrap address.
    pub(super) fn resolved(&self, name: &str) -> Option<Vec<String>> {
        self.bootstrap.get(name).cloned()
    }

    pub(super) fn record_dial(&mut self, address: &str, answer: Result<String, String>) {
        self.dialled.insert(address.to_owned(), answer);
    }

    pub(super) fn record_connection(&mut self, member: &str, failure: Option<String>, now: Instant) {
        match failure {
            Some(why) => self.failures.insert(member.to_owned(), (why, now)),
            None => self.failures.remove(member),
        };
    }

    /// Returns a sentence for each member or bootstrap address that cannot be reached, by its name or address.
    pub(super) fn problems(&self) -> BTreeMap<String, String> {
        let mut problems = BTreeMap::new();
        for (name, (why, _)) in &self.failures {
            problems.insert(name.clone(), format!("member `{name}` cannot be reached {why}"));
        }
        for (name, address) in self.members().filter(|(name, _)| !self.routed.contains(*name)) {
            let why = match address.and_then(|address| self.dialled.get_key_value(address)) {
                Some((_, Ok(answered))) if answered == name => continue,
                Some((address, Ok(other))) => format!(" at {address}: peer `{other}` answers there"),
                Some((address, Err(why))) => format!(" at {address}: {why}"),
                None => String::new(),
            };
            let text = format!(
                "member `{name}` cannot be reached{why}; it is not connected to any reachable member, so check that it runs and that a firewall allows a connection in one direction"
            );
            problems.insert(name.clone(), text);
        }
        for address in self.bootstrap.values().flatten() {
            if let Some(Err(why)) = self.dialled.get(address)
                && !self.members().any(|(_, known)| known == Some(address))
            {
                problems.insert(
                    address.clone(),
                    format!("the bootstrap address {address} cannot be reached: {why}"),
                );
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_address_is_a_problem_only_while_its_member_has_no_route() {
        let mut directory = Directory::new("a".into(), "a:1".into(), vec!["a:1".into(), "b:1".into()]);
        let (now, no_routes) = (Instant::now(), BTreeMap::new());
        assert_eq!(directory.refresh(&no_routes, None, now), ["b:1".to_owned()].into());
        directory.record_dial("b:1", Err("refused".into()));
        assert_eq!(directory.problems()["b:1"], "the bootstrap address b:1 cannot be reached: refused");
        let route = PeerRoute { address: "b:1".into(), ..PeerRoute::default() };
        directory.refresh(&[("b".to_owned(), route)].into(), None, now);
        assert!(directory.problems().is_empty());
        directory.refresh(&no_routes, None, now);
        assert!(directory.problems()["b"].starts_with("member `b` cannot be reached at b:1: refused"));
        directory.refresh(&no_routes, None, now + FORGET_MEMBER);
        assert_eq!(directory.problems().into_keys().collect::<Vec<_>>(), ["b:1"]);
    }
}
