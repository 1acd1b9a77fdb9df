//! The address at which a reverse proxy publishes the dashboard.
//!
//! All links in the pages are relative, so a proxy that removes its path prefix and rewrites `Host` needs no
//! setting. [`PublicUrl`] covers proxies that forward either of them unchanged.

use axum::http::{Uri, uri::Authority};
use serde::{Deserialize, Serialize};

/// First path segments of the dashboard's own routes. As a prefix, they would make paths ambiguous.
const RESERVED: [&str; 5] = ["runs", "workers", "compare", "metrics", "health"];

/// A URL such as `https://fl.example.org/starling/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicUrl {
    text: String,
    host: String,
    /// The path without a trailing slash. Empty if the dashboard is at the root.
    prefix: String,
}

/// The reason why a text is not a valid [`PublicUrl`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{url}` {problem}; write a URL such as `https://fl.example.org/starling/`")]
pub struct PublicUrlError {
    url: String,
    problem: &'static str,
}

impl TryFrom<String> for PublicUrl {
    type Error = PublicUrlError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let error = |problem| PublicUrlError { url: text.clone(), problem };
        let uri: Uri = text.parse().map_err(|_| error("is not a URL"))?;
        let (Some("http" | "https"), Some(host)) = (uri.scheme_str(), uri.host()) else {
            return Err(error("does not start with `http://` or `https://`"));
        };
        if text.contains(['?', '#', '@']) {
            return Err(error("has a query, a fragment or a user name"));
        }
        let prefix = uri.path().trim_end_matches('/');
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.~".contains(c);
        let mut segments = prefix.split('/').skip(1);
        if segments.clone().any(|part| matches!(part, "" | "." | "..") || !part.chars().all(is_plain)) {
            return Err(error(
                "has a path that is not made of names with letters, digits, `-`, `_`, `.` or `~`",
            ));
        }
        if segments.next().is_some_and(|first| RESERVED.contains(&first.trim_end_matches(".json"))) {
            return Err(error("has a path that starts with the name of a dashboard page"));
        }
        Ok(Self { host: host.to_owned(), prefix: prefix.to_owned(), text })
    }
}

impl From<PublicUrl> for String {
    fn from(url: PublicUrl) -> Self {
        url.text
    }
}

impl PublicUrl {
    /// Returns the URL of the overview, with a trailing slash.
    pub fn base(&self) -> String {
        format!("{}/", self.text.trim_end_matches('/'))
    }

    pub(crate) fn is_https(&self) -> bool {
        self.text.parse::<Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https"))
    }

    /// Returns whether an `Origin` header has this URL's scheme, host and port.
    pub(crate) fn has_origin(&self, origin: &str) -> bool {
        let parts = |text: &str| {
            let uri: Uri = text.parse().ok()?;
            let is_https = uri.scheme_str()? == "https";
            let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
            Some((is_https, uri.host()?.to_ascii_lowercase(), port))
        };
        parts(origin) == parts(&self.text)
    }

    /// Returns whether a `Host` header names this URL's host. Proxies may drop or change the port.
    pub(crate) fn matches_host(&self, header: &str) -> bool {
        header.parse::<Authority>().is_ok_and(|authority| authority.host().eq_ignore_ascii_case(&self.host))
    }

    /// Returns the URL with its prefix removed, or `None` if its path is not below the prefix.
    pub(super) fn strip_prefix(&self, uri: &Uri) -> Option<Uri> {
        let rest = uri.path_and_query()?.as_str().strip_prefix(&self.prefix)?;
        rest.starts_with('/').then(|| rest.parse().ok())?
    }

    /// Returns the location to redirect to if `uri` is the prefix without the trailing slash, which relative
    /// links need.
    pub(super) fn redirect(&self, uri: &Uri) -> Option<String> {
        (uri.path() == self.prefix).then(|| format!("{}/", self.prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<PublicUrl, PublicUrlError> {
        text.to_owned().try_into()
    }

    #[test]
    fn only_the_configured_host_and_prefix_match() {
        let url = parse("https://FL.example.org:8443/a/fl/").unwrap();
        assert!(url.matches_host("fl.example.org") && url.matches_host("fl.example.org:80"));
        assert!(!url.matches_host("example.org") && !url.matches_host("fl.example.org.test"));
        let strip = |path: &str| url.strip_prefix(&path.parse().unwrap()).map(|uri| uri.to_string());
        assert_eq!(strip("/a/fl/workers?page=2").as_deref(), Some("/workers?page=2"));
        assert_eq!((strip("/a/flx/"), strip("/workers")), (None, None));
        assert_eq!(url.redirect(&"/a/fl".parse().unwrap()).as_deref(), Some("/a/fl/"));
        assert_eq!(parse("http://fl.example.org").unwrap().redirect(&"/".parse().unwrap()), None);
    }

    #[test]
    fn invalid_public_urls_are_refused_with_an_example() {
        for text in
            ["", "/fl/", "host", "ftp://h/", "http://h/?a", "http://h//x", "http://h/..", "http://h/runs"]
        {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{text}`")) && error.contains("such as"), "{error}");
        }
    }
}
