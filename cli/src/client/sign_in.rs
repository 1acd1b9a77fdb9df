//! Finds and recognises the certificates that `starling login` has stored.

use identity::Identity;
use platform::files;
use site::config::addresses;
use std::path::PathBuf;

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

/// The usual name of a coordinator's configuration file.
pub(crate) const COORDINATOR_FILE: &str = "coordinator.toml";
/// Where `starling init federation` writes the first operator's identity.
pub(crate) const OPERATOR_FILE: &str = "ca/operator.pem";
/// Where `starling init federation` keeps what all invitations have in common.
pub(crate) const TERMS_FILE: &str = "ca/invitations.toml";

/// Returns the file with the address from the last invitation that this user accepted.
pub(crate) fn address_file() -> Option<PathBuf> {
    Some(platform::system::config_folder()?.join("starling").join("coordinator"))
}

/// Returns the file with the name of the data set in that invitation.
pub(crate) fn dataset_file() -> Option<PathBuf> {
    Some(address_file()?.with_file_name("dataset"))
}

/// Returns the name that the sites gave their data set, according to the last invitation that this user accepted.
pub(crate) fn invited_dataset() -> Option<spec::names::RunId> {
    files::read_settings(&dataset_file()?).ok()?.trim().parse().ok()
}

/// Returns the address of the coordinator that `starling init federation` has set up in the working directory.
pub(crate) fn local_url() -> Option<String> {
    let read =
        |file: &str| files::read_settings(std::path::Path::new(file)).ok()?.parse::<toml::Table>().ok();
    let public = read(TERMS_FILE)?.get("coordinator")?.as_str()?.to_owned();
    let listen: std::net::SocketAddr = read(COORDINATOR_FILE)?.get("listen")?.as_str()?.parse().ok()?;
    Some(if listen.ip().is_unspecified() { format!("https://127.0.0.1:{}", listen.port()) } else { public })
}

/// Returns the coordinator's address for a command without `--coordinator`.
pub(crate) fn default_url() -> String {
    let accepted = || Some(files::read_settings(&address_file()?).ok()?.trim().to_owned());
    local_url().or_else(accepted).unwrap_or_else(|| super::DEFAULT_URL.to_owned())
}

/// Returns the identity for a command without `--identity`: the operator's in a federation's folder, or else a sign-in.
pub(crate) fn default_identity(coordinator: &str) -> Option<PathBuf> {
    let operator = (local_url().as_deref() == Some(coordinator)).then(|| PathBuf::from(OPERATOR_FILE));
    operator.into_iter().chain(certificate_file(coordinator)).find(|file| file.exists())
}
