//! A process's own certificate and the certificates that it trusts. Both files are reloaded when they change.

use super::{dialer::TlsDialer, member_list::MemberList};
use identity::{CurrentCertificate, Dial, Identity, IdentityBundle, PinnedCertificates};
use platform::fs::FileVersion;
use rustls::ServerConfig;
use site::WorkerError;
use std::{
    fmt::Display,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

/// Seconds before expiry at which warnings start. A short-lived certificate warns in the last third of its lifetime.
const WARNING_S: u64 = 30 * 24 * 3600;

pub(super) fn unusable(file: &Path, why: impl Display) -> WorkerError {
    WorkerError::Identity { file: file.to_owned(), detail: format!("{why}") }
}

/// A file that is read again when its metadata changes.
struct WatchedFile {
    path: PathBuf,
    /// The file's version at the last read.
    stamp: Option<FileVersion>,
    /// Why the file's current content is not in use.
    error: Option<String>,
}

impl WatchedFile {
    fn new(path: &Path) -> Self {
        let mut file = Self { path: path.to_owned(), stamp: None, error: None };
        file.needs_reading();
        file
    }

    fn needs_reading(&mut self) -> bool {
        let stamp = FileVersion::read(&self.path).ok();
        std::mem::replace(&mut self.stamp, stamp) != stamp || self.error.is_some()
    }
}

struct PinnedMembers {
    file: WatchedFile,
    list: MemberList,
    pins: PinnedCertificates,
}

/// An identity, and either a members file or the identity's authority as the root of trust.
pub(crate) struct Credentials {
    file: WatchedFile,
    pub(super) bundle: Arc<IdentityBundle>,
    current: Arc<CurrentCertificate>,
    members: Option<PinnedMembers>,
}

fn read_bundle(file: &Path) -> Result<IdentityBundle, String> {
    let missing = "there is no certificate; run `starling peer init`, or ask the holder of the certificate authority to run `starling ca peer`";
    IdentityBundle::load(file).map_err(|error| error.to_string())?.ok_or_else(|| missing.to_owned())
}

impl Credentials {
    pub(crate) fn load(identity: &Path, members: Option<&Path>) -> Result<Self, WorkerError> {
        let file = WatchedFile::new(identity);
        let bundle = Arc::new(read_bundle(identity).map_err(|why| unusable(identity, why))?);
        let current = CurrentCertificate::new(&bundle).map_err(|why| unusable(identity, why))?;
        let mut credentials = Self { file, bundle, current, members: None };
        if let Some(path) = members {
            let file = WatchedFile::new(path);
            let list = MemberList::read(path).map_err(|why| unusable(path, why))?;
            let pins = PinnedCertificates::default();
            pins.replace(list.pins());
            credentials.members = Some(PinnedMembers { file, list, pins });
        }
        credentials.check_trusted(&credentials.bundle).map_err(|why| unusable(identity, why))?;
        Ok(credentials)
    }

    /// Checks that members with the same root of trust would accept `bundle`.
    fn check_trusted(&self, bundle: &IdentityBundle) -> Result<(), String> {
        let (who, fingerprint) = (bundle.identity(), bundle.fingerprint());
        match &self.members {
            Some(members) if !members.pins.contains(who, fingerprint) => Err(format!(
                "{} has no [[member]] entry for {who} with the fingerprint {fingerprint}; add it at every site",
                members.file.path.display()
            )),
            None if bundle.authority() != self.bundle.authority() => {
                Err("it is from another authority; restart the peer to use it".to_owned())
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn dialer(&self, dial: Arc<dyn Dial>) -> Result<TlsDialer, WorkerError> {
        let (current, pins) =
            (Arc::clone(&self.current), self.members.as_ref().map(|members| members.pins.clone()));
        let tls = match &pins {
            Some(pins) => pins.client(current),
            None => identity::client(current, self.bundle.authority()),
        };
        Ok(TlsDialer::new(dial, tls.map_err(|why| unusable(&self.file.path, why))?, pins))
    }

    pub(super) fn server(&self) -> Result<Arc<ServerConfig>, WorkerError> {
        let current = Arc::clone(&self.current);
        let tls = match &self.members {
            Some(members) => members.pins.server(current),
            None => identity::server(current, self.bundle.authority()),
        };
        tls.map_err(|why| unusable(&self.file.path, why))
    }

    pub(super) fn listed_peers(&self) -> Option<Vec<(String, Option<String>)>> {
        self.members.as_ref().map(|members| members.list.peers())
    }

    /// Applies changed files. If one is unusable, its previous content stays in use.
    pub(super) fn reload(&mut self) {
        if let Some(PinnedMembers { file, list, pins }) = &mut self.members
            && file.needs_reading()
        {
            let applied = MemberList::read(&file.path).map(|new| {
                pins.replace(new.pins());
                *list = new;
                tracing::info!(file = %file.path.display(), "reloaded the members");
            });
            file.error = applied.err();
        }
        if self.file.needs_reading() {
            self.file.error = self.replace_identity().err();
        }
    }

    fn replace_identity(&mut self) -> Result<(), String> {
        let bundle = read_bundle(&self.file.path)?;
        let (old, new) = (self.bundle.identity(), bundle.identity());
        if (old.role, &old.name) != (new.role, &new.name) {
            return Err(format!("it was issued to {new}, but this is {old}"));
        }
        self.check_trusted(&bundle)?;
        self.current.replace(&bundle).map_err(|error| error.to_string())?;
        tracing::info!(until = date(new.not_after), "reloaded the certificate");
        self.bundle = Arc::new(bundle);
        Ok(())
    }

    /// Returns what the site's owner must fix. `now` is in seconds since 1970.
    pub(super) fn warnings(&self, now: u64) -> Vec<String> {
        let command = if self.members.is_some() { "starling peer key" } else { "starling ca request" };
        let expiry = expiry(self.bundle.identity(), now)
            .map(|text| format!("{text}; renew {} with `{command}`", self.file.path.display()));
        let files = self.members.iter().map(|members| &members.file).chain([&self.file]);
        let ignored = files.filter_map(|file| {
            Some(format!("the change to {} is ignored: {}", file.path.display(), file.error.as_ref()?))
        });
        expiry.into_iter().chain(ignored).chain(self.check_trusted(&self.bundle).err()).collect()
    }
}

fn date(seconds: u64) -> String {
    httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds))
}

fn expiry(who: &Identity, now: u64) -> Option<String> {
    let notice = WARNING_S.min(who.not_after.saturating_sub(who.issued) / 3);
    match who.not_after.checked_sub(now) {
        None => Some(format!(
            "the certificate of {who} expired on {}, so new connections fail",
            date(who.not_after)
        )),
        Some(left) => {
            (left <= notice).then(|| format!("the certificate of {who} expires on {}", date(who.not_after)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use identity::{Role, ValidityPeriod};

    #[test]
    fn a_certificate_warns_before_and_after_it_expires() {
        let warning = |days: u64, day: u64| {
            let bundle =
                IdentityBundle::self_issued(Role::Peer, "a", ValidityPeriod::lasting(0, days * 86_400));
            expiry(bundle.unwrap().identity(), day * 86_400)
        };
        assert_eq!([warning(365, 334), warning(9, 5)], [None, None]);
        assert!(warning(365, 336).unwrap().contains("expires on Fri, 01 Jan 1971"));
        assert!(warning(9, 7).unwrap().contains("expires"));
        assert!(warning(365, 366).unwrap().contains("expired"));
    }
}
