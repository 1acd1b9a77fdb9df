//! Parses query parameters. Values are numbers, run ids or worker names, none of which need percent-decoding.

use axum::http::Uri;

/// Returns every value of the query parameter `key`, in order.
pub fn values<'a>(uri: &'a Uri, key: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    pairs.filter(move |(name, _)| *name == key).map(|(_, value)| value)
}

/// Returns the query parameter `key`, or `None` if it is missing or not a number.
pub fn number(uri: &Uri, key: &str) -> Option<u64> {
    values(uri, key).find_map(|value| value.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_numbers_are_read() {
        let of = |uri: &str| number(&uri.parse().unwrap(), "page");
        assert_eq!(of("/?page=3"), Some(3));
        assert_eq!(of("/x?from=1&page=18446744073709551615"), Some(u64::MAX));
        for uri in
            ["/", "/?page", "/?page=", "/?page=-1", "/?page=x", "/?pages=3", "/?page=99999999999999999999"]
        {
            assert_eq!(of(uri), None, "{uri}");
        }
    }
}
