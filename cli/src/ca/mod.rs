//! `starling ca`: creates the certificate authority and issues certificates offline.

mod revoke;

use crate::{
    exit::{Code, Failure},
    life, output, table,
};
use clap::Subcommand;
use identity::{Authority, Bundle, Role, Validity};
use proto::names::WorkerName;
use serde_json::json;
use std::{
    fs,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

const DAY_S: u64 = 24 * 3600;

/// Manages the federation's certificate authority.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Creates a certificate authority and the first operator's identity.
    ///
    /// Writes authority.pem (secret, for the coordinator only), ca.pem (public) and operator.pem (the first
    /// operator's key and certificate).
    ///
    /// JSON fields: authority, certificate, operator, fingerprint, until.
    Init(Init),
    /// Issues a key and certificate for a peer in decentralised runs.
    ///
    /// Peers have no coordinator to enrol with, so their certificates are issued offline.
    ///
    /// JSON fields: name, identity, until.
    Peer(HolderArgs),
    /// Issues a key and certificate for an operator.
    ///
    /// Works offline, so it can restore access when no other operator is left.
    ///
    /// JSON fields: name, identity, until.
    Operator(HolderArgs),
    /// Issues a key and certificate for an observer, with read-only access to coordinators and peers.
    ///
    /// JSON fields: name, identity, until.
    Observer(HolderArgs),
    /// Revokes a peer's certificates.
    ///
    /// Writes the signed revocation list revoked.txt to the authority's folder and sends it to the peers
    /// given with --tell.
    ///
    /// JSON fields: list, number, told.
    Revoke(revoke::RevokeArgs),
}

#[derive(Debug, clap::Args)]
struct HolderArgs {
    /// Folder that contains authority.pem
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the certificate holder; a peer's name must be unique within its runs
    #[arg(long)]
    name: WorkerName,
    /// Identity file to write, for a peer's `identity` key or for --identity
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Validity of the certificate in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct Init {
    /// Output folder; existing files are never replaced
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the federation, shown in certificates
    #[arg(long, default_value = "starling")]
    name: String,
    /// Name of the first operator
    #[arg(long, default_value = "admin")]
    operator: WorkerName,
    /// Validity of the authority in days; when it expires, all members must enrol again
    #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Validity of the first operator's certificate in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    operator_days: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

/// The files of a newly created certificate authority.
#[derive(Debug)]
pub(crate) struct Made {
    /// The authority's key and certificate. Only the coordinator may have this file.
    pub(crate) authority: PathBuf,
    /// The authority's public certificate.
    pub(crate) certificate: PathBuf,
    /// Identity of the first operator.
    pub(crate) operator: PathBuf,
    fingerprint: String,
    until: u64,
}

/// Runs the selected `starling ca` subcommand.
pub(crate) fn main(args: &Args) -> Result<(), Failure> {
    let init = match &args.what {
        What::Init(init) => init,
        What::Peer(args) => return holder_main(Role::Peer, args),
        What::Operator(args) => return holder_main(Role::Operator, args),
        What::Observer(args) => return holder_main(Role::Observer, args),
        What::Revoke(args) => return life::runtime()?.block_on(revoke::main(args)),
    };
    let life_s = u64::from(init.days) * DAY_S;
    let operator_s = u64::from(init.operator_days) * DAY_S;
    let made = make(&init.dir, &init.name, init.operator.as_str(), life_s, operator_s)?;
    if init.json {
        return output::line(json!({
            "authority": made.authority, "certificate": made.certificate, "operator": made.operator,
            "fingerprint": made.fingerprint, "until": made.until,
        }));
    }
    let show = |path: &Path| path.display().to_string();
    output::line(table::pairs(&[
        ("authority", format!("{}  (secret; for the coordinator: [tls] authority)", show(&made.authority))),
        ("certificate", format!("{}  (public)", show(&made.certificate))),
        ("operator", format!("{}  (secret; for --identity or STARLING_IDENTITY)", show(&made.operator))),
        ("fingerprint", made.fingerprint),
        ("valid until", table::instant(made.until)),
    ]))
}

fn holder_main(role: Role, args: &HolderArgs) -> Result<(), Failure> {
    let authority = args.dir.join("authority.pem");
    let until = holder(&authority, role, args.name.as_str(), u64::from(args.days) * DAY_S, &args.to)?;
    if args.json {
        return output::line(json!({ "name": args.name, "identity": args.to, "until": until }));
    }
    output::line(table::pairs(&[
        ("identity", format!("{}  (secret; for {role} `{}`)", args.to.display(), args.name)),
        ("valid until", table::instant(until)),
    ]))
}

/// Writes a peer's key and certificate. Returns the expiry time in Unix seconds.
pub(crate) fn peer(authority: &Path, name: &str, life_s: u64, to: &Path) -> Result<u64, Failure> {
    holder(authority, Role::Peer, name, life_s, to)
}

fn holder(authority: &Path, role: Role, name: &str, life_s: u64, to: &Path) -> Result<u64, Failure> {
    output::refuse_secret(to)?;
    let authority = Authority::load(authority).map_err(|error| Failure::new(Code::NotFound, error))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let validity = Validity::lasting(now, life_s);
    let bundle = Bundle::issue(&authority, role, name, &[], validity).map_err(Failure::internal)?;
    bundle.save(to).map_err(|error| Failure::new(Code::Create, error))?;
    Ok(bundle.identity().not_after)
}

/// Creates an authority in `dir`, with its public certificate and the first operator's identity.
pub(crate) fn make(
    dir: &Path,
    name: &str,
    operator: &str,
    life_s: u64,
    operator_s: u64,
) -> Result<Made, Failure> {
    let cannot = |error: &dyn std::fmt::Display| Failure::new(Code::Create, error);
    fs::create_dir_all(dir).map_err(|error| cannot(&format!("{}: {error}", dir.display())))?;
    let path = |name: &str| dir.join(name);
    let authority = path("authority.pem");
    if authority.exists() {
        let text = format!(
            "{} exists already: `starling ca operator --dir {} --name NAME --to FILE` issues another \
             operator certificate from it",
            authority.display(),
            dir.display()
        );
        return Err(Failure::new(Code::Create, text));
    }
    for file in ["ca.pem", "operator.pem"] {
        output::refuse_secret(&path(file))?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let failed = |error: identity::AuthorityError| Failure::internal(error);
    let authority = Authority::create(name, Validity::lasting(now, life_s)).map_err(failed)?;
    let validity = Validity::lasting(now, operator_s);
    let first = Bundle::issue(&authority, Role::Operator, operator, &[], validity).map_err(failed)?;
    authority.save(&path("authority.pem")).map_err(|error| cannot(&error))?;
    output::write_file(&path("ca.pem"), false, &[authority.certificate_pem().as_bytes()])?;
    first.save(&path("operator.pem")).map_err(|error| cannot(&error))?;
    Ok(Made {
        authority: path("authority.pem"),
        certificate: path("ca.pem"),
        operator: path("operator.pem"),
        fingerprint: authority.fingerprint().to_string(),
        until: authority.until(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_is_made_once() {
        let folder = tempfile::tempdir().unwrap();
        let made = make(folder.path(), "test", "anna", 1_000, 500).unwrap();
        let authority = Authority::load(&made.authority).unwrap();
        let operator = Bundle::load(&made.operator).unwrap().unwrap();
        assert_eq!(operator.identity().to_string(), "operator `anna`");
        assert_eq!(operator.authority(), authority.certificate());
        let public = fs::read_to_string(&made.certificate).unwrap();
        assert!(public.contains("CERTIFICATE") && !public.contains("PRIVATE"));
        let again = make(folder.path(), "test", "anna", 1_000, 500).unwrap_err();
        assert_eq!(again.code, Code::Create);
        assert!(again.message.contains("authority.pem"), "{again}");
        assert_eq!(Authority::load(&made.authority).unwrap().fingerprint(), authority.fingerprint());
        let to = folder.path().join("p.pem");
        peer(&made.authority, "peer-1", 100, &to).unwrap();
        assert_eq!(Bundle::load(&to).unwrap().unwrap().identity().to_string(), "peer `peer-1`");
        assert_eq!(peer(&made.authority, "peer-1", 100, &to).unwrap_err().code, Code::Create);
        assert!(again.message.contains("starling ca operator"), "{again}");
        let to = folder.path().join("o.pem");
        holder(&made.authority, Role::Observer, "olga", 100, &to).unwrap();
        assert_eq!(Bundle::load(&to).unwrap().unwrap().identity().to_string(), "observer `olga`");
    }
}
