//! Finds and recognises the certificates that `starling login` has stored.

use identity::Identity;
use std::path::PathBuf;
use worker::addresses;

/// Returns where the sign-in to a coordinator is stored, unless the user has no home directory.
pub(crate) fn certificate_file(coordinator: &str) -> Option<PathBuf> {
    let folder = platform::system::config_folder()?;
    let mut urls: Vec<&str> = addresses::split(coordinator).map(|url| url.trim_end_matches('/')).collect();
    urls.sort_unstable();
    let name = blake3::hash(urls.join(",").as_bytes()).to_hex();
    Some(folder.join("starling").join("logins").join(format!("{}.pem", &name[..16])))
}

/// Returns whether a certificate came from a sign-in, and so cannot be renewed.
pub(crate) fn is_from_sign_in(holder: &Identity) -> bool {
    holder.member().is_some_and(|name| name.starts_with("oidc:"))
}
