//! Access control for the dashboard. With TLS, only operators and observers are admitted, and their
//! certificates are checked as for gRPC calls.

use crate::{DashboardConfig, access::AccessControl};
use identity::{Identity, IdentityError};
use page::http::{AccessPolicy, PublicUrl};
use rustls::ServerConfig;
use std::sync::Arc;

/// Admits clients to the coordinator's dashboard.
pub(super) struct DashboardAccess {
    access: Arc<AccessControl>,
    tls: Option<Arc<ServerConfig>>,
    public_url: Option<PublicUrl>,
}

impl DashboardAccess {
    pub(super) fn new(access: Arc<AccessControl>, config: Option<&DashboardConfig>) -> Self {
        let secure = config.is_some_and(|config| config.tls);
        let tls = access.tls().filter(|_| secure).map(|tls| {
            let mut tls = ServerConfig::clone(&tls);
            tls.alpn_protocols = vec![b"http/1.1".to_vec()];
            Arc::new(tls)
        });
        Self { access, tls, public_url: config.and_then(|config| config.public_url.clone()) }
    }
}

impl AccessPolicy for DashboardAccess {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.clone()
    }

    fn admit(&self, who: Option<&Identity>) -> Result<(), IdentityError> {
        if self.tls.is_none() { Ok(()) } else { self.access.may_read(who) }
    }

    fn public_url(&self) -> Option<PublicUrl> {
        self.public_url.clone()
    }
}
