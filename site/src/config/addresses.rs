//! Lists of coordinator URLs. A list is one comma-separated string, which a configuration may write as an array.

use crate::config::is_loopback;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer};
use tonic::transport::Uri;

/// Returns the entries of a list.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

/// The form that a list of addresses should have had.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ExpectedAddress(&'static str);

/// Parses a list. The result has at least one URL.
///
/// # Errors
/// Returns what was expected, if an entry is not a URL or only some entries use TLS.
pub fn parse(list: &str) -> Result<Vec<Uri>, ExpectedAddress> {
    let is_valid = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some();
    let urls: Option<Vec<Uri>> = split(list).map(|url| url.parse().ok().filter(is_valid)).collect();
    match urls {
        Some(urls) if urls.iter().all(|url| url.scheme() == urls[0].scheme()) => Ok(urls),
        Some(_) => Err(ExpectedAddress("https:// for every address, or http:// for every address")),
        None if list.contains(',') => {
            Err(ExpectedAddress("https://HOST:PORT for each comma-separated address"))
        }
        None => Err(ExpectedAddress("https://HOST:PORT")),
    }
}

/// Returns whether a connection to `url` would leave this machine unencrypted.
pub fn is_insecure(url: &Uri) -> bool {
    url.scheme_str() == Some("http") && !url.host().is_some_and(is_loopback)
}

/// A list as a configuration writes it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a URL or an array of URLs")]
#[schemars(inline)]
#[non_exhaustive]
pub enum AddressList {
    /// One URL, or several separated by commas.
    Text(String),
    /// Several URLs.
    Array(Vec<String>),
}

/// Deserialises an [`AddressList`] into its comma-separated form.
///
/// # Errors
/// Fails if the value is neither a string nor an array of strings.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(match AddressList::deserialize(deserializer)? {
        AddressList::Text(list) => list,
        AddressList::Array(urls) => urls.join(","),
    })
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn config(value: &str) -> Config {
        toml::from_str(&format!("name = 'w'\ncoordinator = {value}")).unwrap()
    }

    #[test]
    fn every_address_of_a_list_is_validated() {
        assert_eq!(config("['https://a:1', 'https://b:1']"), config("'https://a:1,https://b:1'"));
        let spaced = config("' https://a:1, https://b:1'");
        assert!(spaced.check().is_ok() && spaced.is_encrypted());
        for (value, expected) in [
            ("[]", "https://HOST:PORT"),
            ("'https://a:1,'", "each comma-separated"),
            ("'https://a:1,b:1'", "each comma-separated"),
            ("'http://localhost:1,https://b:1'", "every address"),
            ("'http://localhost:1,http://b:1'", "insecure = true"),
        ] {
            let error = config(value).check().unwrap_err().to_string();
            assert!(error.contains(expected), "{value}: {error}");
        }
    }
}
