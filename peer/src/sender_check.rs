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

/// The address that each peer last reported for itself, by name. There is at most one entry per certificate.
#[derive(Clone, Default)]
pub(crate) struct SelfReportedAddresses(Arc<Mutex<BTreeMap<String, SocketAddr>>>);

impl SelfReportedAddresses {
    pub(crate) fn known(&self) -> MutexGuard<'_, BTreeMap<String, SocketAddr>> {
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
        // If the peer appears several times, the sender is its latest generation.
        let own = ids.iter().filter(|id| *id.node_id == *name).max_by_key(|id| id.generation_id);
        match own.map(|id| id.gossip_advertise_addr) {
            Some(known_address) if known_address == address => {
                self.known().insert(name.to_owned(), address);
                Ok(())
            }
            Some(known_address) => {
                Err(GossipRejection::Elsewhere { name: name.to_owned(), told: known_address, address })
            }
            None => {
                let mut names: Vec<String> = ids.iter().map(|id| format!("`{}`", id.node_id)).collect();
                names.truncate(3);
                Err(GossipRejection::Impostor { name: name.to_owned(), of: names.join(", ") })
            }
        }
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
        assert_eq!(known, BTreeMap::from([("a".to_owned(), HERE.parse().unwrap())]), "`b` has not spoken");
        // The final message of an exchange and a rejection have no peer list to check.
        assert_eq!(check(&[0x53, 0xb0, 0, 3]), Ok(()));
    }

    #[test]
    fn a_sender_that_impersonates_another_is_refused() {
        let refused = check(&syn(&[("b", 2, HERE)])).unwrap_err();
        assert_eq!(refused, GossipRejection::Impostor { name: "a".into(), of: "`b`".into() });
        let refused = check(&syn(&[("a", 9, "127.0.0.1:7002"), ("a", 2, HERE)])).unwrap_err();
        assert!(matches!(refused, GossipRejection::Elsewhere { .. }), "{refused}");
        assert!(matches!(check(&syn(&[])), Err(GossipRejection::Impostor { .. })));
        let whole = syn(&[("a", 2, HERE)]);
        for cut in 0..whole.len() {
            assert!(matches!(check(&whole[..cut]), Err(GossipRejection::Damaged(_))), "{cut}");
        }
    }
}
