//! Tracks open connections by identity, to enforce limits and to close them at once on revocation.

use crate::store::CertificateSubject;
use identity::Identity;
use platform::sync::lock;
use proto::limits;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
struct OpenConnections {
    next: u64,
    total: usize,
    anonymous: usize,
    named: BTreeMap<CertificateSubject, BTreeMap<u64, CancellationToken>>,
}

/// All open connections of one coordinator.
#[derive(Debug)]
pub(crate) struct ConnectionRegistry {
    open: Arc<Mutex<OpenConnections>>,
    max: usize,
}

/// One connection's slot within the limits, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    open: Arc<Mutex<OpenConnections>>,
    taken: SlotKind,
}

#[derive(Debug)]
enum SlotKind {
    Total,
    Anonymous,
    Named(CertificateSubject, u64),
}

impl ConnectionRegistry {
    pub(crate) fn new(max: usize) -> Self {
        Self { open: Arc::default(), max }
    }

    /// Reserves a slot for a new, unidentified connection. The error names the limit that was reached.
    pub(crate) fn reserve_slot(&self) -> Result<ConnectionSlot, String> {
        let mut open = lock(&self.open);
        if open.total >= self.max {
            return Err(format!("{} connections are open, the limit set by `connections_max`", open.total));
        }
        open.total += 1;
        Ok(ConnectionSlot { open: Arc::clone(&self.open), taken: SlotKind::Total })
    }

    /// Closes all connections of a subject, and returns their number.
    pub(crate) fn close_all(&self, holder: &CertificateSubject) -> usize {
        let open = lock(&self.open);
        let Some(connections) = open.named.get(holder) else { return 0 };
        connections.values().for_each(CancellationToken::cancel);
        connections.len()
    }

    /// Returns the number of a subject's open connections.
    pub(crate) fn count_for(&self, holder: &CertificateSubject) -> usize {
        lock(&self.open).named.get(holder).map_or(0, BTreeMap::len)
    }
}

impl ConnectionSlot {
    /// Assigns the connection to an identity, or marks it as anonymous. The error names the limit that was
    /// reached.
    pub(crate) fn identify(
        &mut self,
        identity: Option<&Identity>,
        cancel: &CancellationToken,
    ) -> Result<(), String> {
        let mut open = lock(&self.open);
        let Some(identity) = identity else {
            if open.anonymous >= limits::CONNECTIONS_ANONYMOUS {
                let most = limits::CONNECTIONS_ANONYMOUS;
                return Err(format!("{most} connections without a certificate are open"));
            }
            open.anonymous += 1;
            self.taken = SlotKind::Anonymous;
            return Ok(());
        };
        let holder = CertificateSubject { role: identity.role, name: identity.name.clone() };
        let number = open.next;
        let own = open.named.entry(holder.clone()).or_default();
        if own.len() >= limits::CONNECTIONS_PER_IDENTITY {
            let most = limits::CONNECTIONS_PER_IDENTITY;
            return Err(format!("{identity} has {most} connections open"));
        }
        own.insert(number, cancel.clone());
        open.next += 1;
        self.taken = SlotKind::Named(holder, number);
        Ok(())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut open = lock(&self.open);
        open.total -= 1;
        match &self.taken {
            SlotKind::Total => {}
            SlotKind::Anonymous => open.anonymous -= 1,
            SlotKind::Named(holder, number) => {
                if let Some(own) = open.named.get_mut(holder) {
                    own.remove(number);
                    if own.is_empty() {
                        open.named.remove(holder);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::{Role, SerialNumberHex};

    fn worker(name: &str) -> Identity {
        Identity {
            role: Role::Worker,
            name: name.into(),
            serial: SerialNumberHex("1".into()),
            issued: 0,
            not_after: u64::MAX,
        }
    }

    #[test]
    fn connection_slots_are_counted_and_released() {
        let connections = ConnectionRegistry::new(2);
        let cancel = CancellationToken::new();
        let mut first = connections.reserve_slot().unwrap();
        let second = connections.reserve_slot().unwrap();
        assert!(connections.reserve_slot().unwrap_err().contains("connections_max"));
        drop(second);
        let mut third = connections.reserve_slot().unwrap();
        first.identify(Some(&worker("a")), &cancel).unwrap();
        third.identify(None, &cancel).unwrap();
        let holder = |role| CertificateSubject { role, name: "a".to_owned() };
        let a = holder(Role::Worker);
        assert_eq!((connections.count_for(&a), connections.close_all(&holder(Role::Operator))), (1, 0));
        assert!(!cancel.is_cancelled());
        assert_eq!(connections.close_all(&a), 1);
        assert!(cancel.is_cancelled());
        drop((first, third));
        assert_eq!(connections.count_for(&a), 0);
        let open = lock(&connections.open);
        assert_eq!((open.total, open.anonymous), (0, 0));
    }

    #[test]
    fn one_client_cannot_take_all_connection_slots() {
        let connections = ConnectionRegistry::new(usize::MAX);
        let cancel = CancellationToken::new();
        let take = |identity: Option<&Identity>| {
            let mut place = connections.reserve_slot().unwrap();
            place.identify(identity, &cancel).map(|()| place)
        };
        let one: Vec<ConnectionSlot> =
            (0..limits::CONNECTIONS_PER_IDENTITY).map(|_| take(Some(&worker("a"))).unwrap()).collect();
        assert!(take(Some(&worker("a"))).unwrap_err().contains("`a`"));
        take(Some(&worker("b"))).unwrap();
        let anonymous: Vec<ConnectionSlot> =
            (0..limits::CONNECTIONS_ANONYMOUS).map(|_| take(None).unwrap()).collect();
        assert!(take(None).unwrap_err().contains("without a certificate"));
        drop((one, anonymous));
        take(None).unwrap();
        take(Some(&worker("a"))).unwrap();
    }
}
