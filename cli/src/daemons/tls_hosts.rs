//! Detects a server that other machines can reach, but whose certificate they must reject.

use ::coordinator::TlsConfig;
use site::config::is_loopback;
use std::net::{IpAddr, SocketAddr};

/// The next step for the problem that [`unreachable_by_name`] describes.
pub(crate) const ADVICE: &str =
    "add the name or address that other machines use to `hosts` under [tls], or listen on 127.0.0.1";

/// Describes the problem if `listen` accepts other machines while the certificate names only this one.
pub(crate) fn unreachable_by_name(listen: SocketAddr, tls: &TlsConfig) -> Option<String> {
    let is_local = |host: &String| {
        is_loopback(&host.to_ascii_lowercase())
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
    };
    (!listen.ip().is_loopback() && tls.hosts.iter().all(is_local)).then(|| {
        format!(
            "`[tls] hosts` names only this machine ({}), but {listen} can be reached from others; they will reject \
             the certificate",
            tls.hosts.join(", ")
        )
    })
}

/// Logs that problem when a coordinator or a relay starts.
pub(crate) fn warn(listen: SocketAddr, tls: Option<&TlsConfig>) {
    if let Some(problem) = tls.and_then(|tls| unreachable_by_name(listen, tls)) {
        tracing::warn!("{problem}; {ADVICE}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_address_with_local_names_is_reported() {
        let is_reported = |listen: &str, extra: &str| {
            let mut tls = TlsConfig::new("authority.pem".into());
            tls.hosts.push(extra.to_owned());
            unreachable_by_name(listen.parse().unwrap(), &tls).is_some()
        };
        assert!(is_reported("0.0.0.0:1", "127.0.0.2") && is_reported("[::]:1", "0.0.0.0"));
        assert!(!is_reported("127.0.0.1:1", "localhost") && !is_reported("0.0.0.0:1", "fl.example.org"));
    }
}
