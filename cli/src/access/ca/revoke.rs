//! `starling ca revoke`: revokes a peer's certificates before they expire.

use crate::{
    client::peer::{CallerIdentity, PeerQueryClient},
    table,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use identity::{CertificateAuthority, RevocationList, Role};
use serde_json::json;
use spec::names::WorkerName;
use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

/// The file next to the authority with the name in each peer certificate that it has issued.
const ISSUED: &str = "peers.txt";

#[derive(Debug, clap::Args)]
pub(super) struct RevokeArgs {
    /// Folder that contains authority.pem and, after the first revocation, revoked.txt
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Peer whose existing certificates are revoked
    #[arg(long)]
    name: WorkerName,
    /// Peer (HOST:PORT) that receives the list and forwards it to the others; can be repeated
    #[arg(long = "notify", visible_alias = "tell", value_name = "ADDR")]
    tell: Vec<String>,
    /// Your key and certificate, used with --notify [default: operator.pem in --dir]
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY")]
    identity: Option<PathBuf>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// Updates the revocation list and sends it to the given peers.
pub(super) async fn main(args: &RevokeArgs) -> Result<(), CommandError> {
    let file = args.dir.join("revoked.txt");
    let list = revoke(&args.dir.join("authority.pem"), args.name.as_str(), &file)?;
    let issued = fs::read_to_string(args.dir.join(ISSUED)).unwrap_or_default();
    if !issued.lines().any(|name| name == args.name.as_str()) {
        output::note(format!(
            "warning: {} lists no peer `{}`{}; check the name, unless an earlier release issued its certificate",
            args.dir.join(ISSUED).display(),
            args.name,
            spec::nearest::suggestion(args.name.as_str(), issued.lines())
        ));
    }
    let identity = args.identity.clone().unwrap_or_else(|| args.dir.join("operator.pem"));
    for peer in &args.tell {
        let who = CallerIdentity { identity: identity.clone(), members: None };
        PeerQueryClient::new(&who)?.revoke(peer, list.text()).await?;
    }
    if args.json {
        return output::line(json!({ "list": file, "number": list.number(), "told": args.tell }));
    }
    let notified = if args.tell.is_empty() {
        "no peers; use --notify HOST:PORT, or give peers the list as their `revoked`".to_owned()
    } else {
        args.tell.join(", ")
    };
    output::line(table::pairs(&[
        ("list", format!("{}  (public; number {})", file.display(), list.number())),
        ("sent to", notified),
    ]))
}

/// Records a peer's name, so that a revocation can report a misspelt one. The authority's folder may be read-only.
pub(super) fn record_issued(authority: &Path, role: Role, name: &str) {
    if role == Role::Peer {
        let file = fs::File::options().create(true).append(true).open(authority.with_file_name(ISSUED));
        let _ = file.and_then(|mut file| io::Write::write_all(&mut file, format!("{name}\n").as_bytes()));
    }
}

/// Adds a peer to the revocation list in `file`, creating the file if necessary.
fn revoke(authority: &Path, name: &str, file: &Path) -> Result<RevocationList, CommandError> {
    let authority = CertificateAuthority::load(authority)
        .map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
    let shown = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
    let known = match fs::read_to_string(file) {
        Ok(text) => RevocationList::read(&text, authority.certificate())
            .map_err(|why| CommandError::new(FailureCode::Data, shown(&why)))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => RevocationList::default(),
        Err(error) => return Err(CommandError::new(FailureCode::NotFound, shown(&error))),
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let list = authority.revoke(&known, Role::Peer, name, now).map_err(CommandError::internal)?;
    output::write_file(file, true, &[list.text().as_bytes()])?;
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::ca::create_authority;

    #[test]
    fn the_revocation_list_grows_and_one_from_another_ca_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let made = create_authority(folder.path(), "test", "anna", 1_000, 500).unwrap();
        let file = folder.path().join("revoked.txt");
        assert_eq!(revoke(&made.authority, "p1", &file).unwrap().number(), 1);
        let list = revoke(&made.authority, "p2", &file).unwrap();
        assert_eq!(list.names(Role::Peer).collect::<Vec<_>>(), ["p1", "p2"]);
        assert_eq!(fs::read_to_string(&file).unwrap(), list.text());
        let other = create_authority(&folder.path().join("other"), "test", "anna", 1_000, 500).unwrap();
        let refused = revoke(&other.authority, "p3", &file).unwrap_err();
        assert!(refused.message.contains("not signed by"), "{refused}");
    }
}
