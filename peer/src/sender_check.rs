//! Checks that a gossip message is consistent with its sender's certificate.
//!
//! A message also describes third parties, but it must list the authenticated sender at its reply address.
//! That first-hand address takes precedence over what other peers report.

use chitchat::{ChitchatId, ChitchatMessage, Deserializable};
use platform::sync::lock;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
};

/// Length of a datagram's header: magic number, version and kind. The digest, if any, follows it.
const HEAD: usize = 4;

/// The generation and the address that each peer last reported for itself, by name. There is at most one entry per
/// certificate.
#[derive(Clone, Default)]
pub(crate) struct SelfReportedAddresses(Arc<Mutex<BTreeMap<String, (u64, SocketAddr)>>>);

impl SelfReportedAddresses {
    pub(crate) fn known(&self) -> MutexGuard<'_, BTreeMap<String, (u64, SocketAddr)>> {
        lock(&self.0)
    }

    /// Validates a datagram from the authenticated peer `name` and records that peer's address.
    ///
    /// # Errors
    /// Fails if the datagram is malformed or claims another sender or address.
    pub(crate) fn check(
        &self,
        name: &str,
        address: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), GossipRejection> {
        let damaged = |error: anyhow::Error| GossipRejection::Damaged(error.to_string());
        let message = ChitchatMessage::deserialize(&mut { datagram }).map_err(damaged)?;
        if !matches!(message, ChitchatMessage::Syn { .. } | ChitchatMessage::SynAck { .. }) {
            return Ok(());
        }
        let ids = digest(datagram.get(HEAD..).unwrap_or_default()).map_err(damaged)?;
        // A peer also passes on what others claim about it, so a later generation elsewhere may be forged.
        let own = ids.iter().filter(|id| *id.node_id == *name);
        let Some(own) = own.max_by_key(|id| (id.gossip_advertise_addr == address, id.generation_id)) else {
            let mut names: Vec<String> = ids.iter().map(|id| format!("`{}`", id.node_id)).collect();
            names.truncate(3);
            return Err(GossipRejection::Impostor { name: name.to_owned(), of: names.join(", ") });
        };
        let (claimed, mut known) = ((own.generation_id, own.gossip_advertise_addr), self.known());
        // An earlier process of the peer may still be running. Only its successor's own word outranks it.
        let is_successor = |(generation, at): &&(u64, SocketAddr)| {
            *generation > claimed.0 && ids.contains(&ChitchatId::new(name, *generation, *at))
        };
        let (_, told) = *known.get(name).filter(is_successor).unwrap_or(&claimed);
        if told != address {
            return Err(GossipRejection::Elsewhere { name: name.to_owned(), told, address });
        }
        known.insert(name.to_owned(), claimed);
        Ok(())
    }
}

/// Reason for rejecting a gossip message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GossipRejection {
    #[error("malformed gossip message: {0}")]
    Damaged(String),
    #[error("the certificate is that of peer `{name}`, but the gossip message lists only others: {of}")]
    Impostor { name: String, of: String },
    #[error("the gossip message lists peer `{name}` at {told}, but its reply address is {address}")]
    Elsewhere { name: String, told: SocketAddr, address: SocketAddr },
}

/// Parses the peer ids in a chitchat digest: a count, followed by each peer's id, heartbeat and two versions.
fn digest(mut bytes: &[u8]) -> anyhow::Result<Vec<ChitchatId>> {
    let ids = 0..u16::deserialize(&mut bytes)?;
    ids.map(|_| {
        let id = ChitchatId::deserialize(&mut bytes)?;
        for _ in 0..3 {
            u64::deserialize(&mut bytes)?;
        }
        Ok(id)
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use chitchat::Serializable;

    const HERE: &str = "127.0.0.1:7001";

    /// Encodes a chitchat SYN message that lists peers by name, generation and address.
    fn syn(of: &[(&str, u64, &str)]) -> Vec<u8> {
        let mut bytes = 45_139_u16.to_le_bytes().to_vec();
        bytes.extend([0, 0]);
        (of.len() as u16).serialize(&mut bytes);
        for (name, generation, address) in of {
            ChitchatId::new(*name, *generation, address.parse().unwrap()).serialize(&mut bytes);
            for number in [5_u64, 0, 0] {
                number.serialize(&mut bytes);
            }
        }
        "run".serialize(&mut bytes);
        bytes
    }

    fn check(datagram: &[u8]) -> Result<(), GossipRejection> {
        SelfReportedAddresses::default().check("a", HERE.parse().unwrap(), datagram)
    }

    #[test]
    fn a_sender_must_use_its_own_identity_but_may_report_on_others() {
        let other = "127.0.0.1:7002";
        assert_eq!(check(&syn(&[("a", 2, HERE)])), Ok(()));
        assert_eq!(check(&syn(&[("a", 1, other), ("a", 2, HERE), ("b", 7, other)])), Ok(()));
        let own_addresses = SelfReportedAddresses::default();
        own_addresses.check("a", HERE.parse().unwrap(), &syn(&[("a", 2, HERE), ("b", 7, other)])).unwrap();
        let known = own_addresses.known().clone();
        assert_eq!(
            known,
            BTreeMap::from([("a".to_owned(), (2, HERE.parse().unwrap()))]),
            "`b` has not spoken"
        );
        // The final message of an exchange and a rejection have no peer list to check.
        assert_eq!(check(&[0x53, 0xb0, 0, 3]), Ok(()));
    }

    #[test]
    fn only_a_successor_that_has_spoken_itself_silences_a_peer() {
        let (addresses, other) = (SelfReportedAddresses::default(), "127.0.0.1:7002");
        let both = syn(&[("a", 9, other), ("a", 2, HERE)]);
        assert_eq!(addresses.check("a", HERE.parse().unwrap(), &both), Ok(()));
        assert_eq!(addresses.check("a", other.parse().unwrap(), &both), Ok(()));
        let refused = addresses.check("a", HERE.parse().unwrap(), &both).unwrap_err();
        assert!(matches!(refused, GossipRejection::Elsewhere { .. }), "{refused}");
    }

    #[test]
    fn a_sender_that_impersonates_another_is_refused() {
        let refused = check(&syn(&[("b", 2, HERE)])).unwrap_err();
        assert_eq!(refused, GossipRejection::Impostor { name: "a".into(), of: "`b`".into() });
        let refused = check(&syn(&[("a", 9, "127.0.0.1:7002")])).unwrap_err();
        assert!(matches!(refused, GossipRejection::Elsewhere { .. }), "{refused}");
        assert!(matches!(check(&syn(&[])), Err(GossipRejection::Impostor { .. })));
        let whole = syn(&[("a", 2, HERE)]);
        for cut in 0..whole.len() {
            assert!(matches!(check(&whole[..cut]), Err(GossipRejection::Damaged(_))), "{cut}");
        }
    }
}
