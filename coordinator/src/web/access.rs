//! Access control for the dashboard. With TLS, only operators and observers are admitted, and their
//! certificates are checked as for gRPC calls.

use crate::access::AccessControl;
use identity::{Identity, IdentityError};
use page::http::AccessPolicy;
use rustls::ServerConfig;
use std::sync::Arc;

/// Admits clients to the coordinator's dashboard.
pub(super) struct DashboardAccess {
    access: Arc<AccessControl>,
    tls: Option<Arc<ServerConfig>>,
}

impl DashboardAccess {
    pub(super) fn new(access: Arc<AccessControl>, secure: bool) -> Self {
        let tls = access.tls().filter(|_| secure).map(|tls| {
            let mut tls = ServerConfig::clone(&tls);
            tls.alpn_protocols = vec![b"http/1.1".to_vec()];
            Arc::new(tls)
        });
        Self { access, tls }
    }
}

impl AccessPolicy for DashboardAccess {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.clone()
    }

    fn admit(&self, who: Option<&Identity>) -> Result<(), IdentityError> {
        if self.tls.is_none() { Ok(()) } else { self.access.may_read(who) }
    }
}
