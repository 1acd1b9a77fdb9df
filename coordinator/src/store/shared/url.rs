//! Reads `store.url`, including the libpq parameters that the driver does not know.

use crate::store::{StoreError, misconfigured};
use std::{error::Error, path::PathBuf};
use tokio_postgres::Config;

/// A parsed `store.url`.
pub(super) struct DatabaseUrl {
    pub(super) config: Config,
    /// The file that `sslrootcert` names.
    pub(super) ca_file: Option<PathBuf>,
    /// Whether `sslmode=verify-ca` waives the check of the host name.
    pub(super) accepts_any_host: bool,
}

impl DatabaseUrl {
    pub(super) fn parse(url: &str) -> Result<Self, StoreError> {
        let is_url = url.starts_with("postgresql://") || url.starts_with("postgres://");
        let url = &if is_url { url.to_owned() } else { url.replace(" = ", "=") };
        // A password may contain a question mark, and a parameter an at sign.
        let is_in_parameter =
            |at: usize| url[..at].rsplit_once('?').is_some_and(|(_, query)| query.contains('='));
        let host = url.find('@').filter(|at| !is_in_parameter(*at)).unwrap_or(0);
        let (base, parameters, separator) = match url[host..].find('?') {
            _ if !is_url => ("", url.as_str(), " "),
            Some(at) => (&url[..=host + at], &url[host + at + 1..], "&"),
            None => (url.as_str(), "", "&"),
        };
        let (mut kept, mut ca_file, mut accepts_any_host) = (Vec::new(), None, false);
        for parameter in parameters.split(separator) {
            let (name, value) = parameter.split_once('=').unwrap_or_default();
            match (name, if is_url { value } else { value.trim_matches('\'') }) {
                ("sslmode", mode @ ("verify-ca" | "verify-full" | "allow")) => {
                    accepts_any_host = mode == "verify-ca";
                    kept.push("sslmode=require".to_owned());
                }
                ("sslrootcert", "system")
                | ("gssencmode", "disable" | "prefer")
                | ("target_session_attrs", "primary" | "read-write" | "any") => {}
                ("sslrootcert", file) => ca_file = Some(decode(file, is_url).into()),
                ("keepalives_count", count) => kept.push(format!("keepalives_retries={count}")),
                (name @ ("sslcert" | "sslkey" | "passfile"), _) => {
                    return Err(misconfigured(format!(
                        "`store.url` has the parameter `{name}`, which is not supported; remove it, and authenticate with \
                         `password_file` or `password_env`"
                    )));
                }
                ("target_session_attrs", _) => {
                    return Err(misconfigured(
                        "`target_session_attrs` in `store.url` must select the writable server; remove it",
                    ));
                }
                _ if is_url => kept.push(parameter.replace('@', "%40")),
                _ => kept.push(parameter.to_owned()),
            }
        }
        let config =
            format!("{base}{}", kept.join(separator)).parse().map_err(|error: tokio_postgres::Error| {
                // In the other form, the driver may quote a part of a password as a parameter.
                let cause = error.source().filter(|_| is_url).map_or_default(|cause| format!(" ({cause})"));
                misconfigured(format!(
                    "`store.url` is not of the form postgresql://USER@HOST/DATABASE{cause}"
                ))
            })?;
        Ok(Self { config, ca_file, accepts_any_host })
    }
}

fn decode(value: &str, is_url: bool) -> String {
    if is_url {
        percent_encoding::percent_decode_str(value).decode_utf8_lossy().into_owned()
    } else {
        value.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_of_libpq_are_accepted_or_named() {
        let parse = |query: &str| DatabaseUrl::parse(&format!("postgresql://u:a?b@h,i:6/d?{query}"));
        let url = parse(
            "sslrootcert=/a%20b+.pem&keepalives_count=2&target_session_attrs=primary&sslmode=verify-ca",
        );
        let DatabaseUrl { config, ca_file, accepts_any_host } = url.unwrap();
        assert_eq!((ca_file, accepts_any_host), (Some("/a b+.pem".into()), true));
        assert_eq!((config.get_keepalives_retries(), config.get_password()), (Some(2), Some(&b"a?b"[..])));
        assert_eq!(parse("sslrootcert=system").unwrap().ca_file, None);
        let pairs =
            DatabaseUrl::parse("host=h password='a  b' sslmode=verify-full sslrootcert=ca.pem").unwrap();
        assert_eq!((pairs.ca_file, pairs.config.get_password()), (Some("ca.pem".into()), Some(&b"a  b"[..])));
        for parameter in ["sslcert=c.pem", "gssencmode=require", "target_session_attrs=standby", "port=x"] {
            let error = parse(parameter).err().unwrap().to_string();
            assert!(error.contains(&format!("`{}`", parameter.split('=').next().unwrap())), "{error}");
        }
    }

    #[test]
    fn special_characters_never_change_the_host() {
        for url in [
            "postgresql://db/prod?sslmode=verify-full&user=u@srv",
            "postgresql://s:a=b?c@db/prod?sslmode=verify-full",
            "host = db user = s sslmode = 'verify-full' gssencmode=disable",
        ] {
            let config = DatabaseUrl::parse(url).unwrap().config;
            assert_eq!(config.get_hosts(), [tokio_postgres::config::Host::Tcp("db".into())], "{url}");
        }
    }
}
