//! The connections of the web pages. A browser needs no client certificate, so each request is authorised instead.

use crate::{DashboardConfig, access::AccessControl};
use identity::{Identity, IdentityError};
use page::http::{AccessPolicy, OpenAccess, PublicUrl};
use rustls::ServerConfig;
use std::{sync::Arc, time::Duration};

/// The timeout of a response if it may involve the sign-in provider, whose own timeout gives the better message.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(45);

/// Admits clients to the coordinator's pages.
pub(super) struct DashboardAccess {
    tls: Option<Arc<ServerConfig>>,
    public_url: Option<PublicUrl>,
    has_provider: bool,
}

impl DashboardAccess {
    pub(super) fn new(access: &AccessControl, config: Option<&DashboardConfig>) -> Self {
        let secure = config.is_some_and(|config| config.tls);
        let tls = access.tls().filter(|_| secure).map(|tls| {
            let mut tls = ServerConfig::clone(&tls);
            tls.alpn_protocols = vec![b"http/1.1".to_vec()];
            Arc::new(tls)
        });
        let public_url = config.and_then(|config| config.public_url.clone());
        Self { tls, public_url, has_provider: access.sign_in.provider().is_some() }
    }
}

impl AccessPolicy for DashboardAccess {
    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.clone()
    }

    fn admit(&self, _: Option<&Identity>) -> Result<(), IdentityError> {
        Ok(())
    }

    fn patience(&self) -> Duration {
        if self.has_provider { PROVIDER_TIMEOUT } else { OpenAccess.patience() }
    }

    fn public_url(&self) -> Option<PublicUrl> {
        self.public_url.clone()
    }
}
