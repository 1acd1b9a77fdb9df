//! `starling ca`: creates the certificate authority and issues certificates offline.

mod request;
mod revoke;

use crate::{runtime::lifecycle, table, terminal::output};
use causes::{CommandError, FailureCode};
use clap::Subcommand;
use identity::{CertificateAuthority, IdentityBundle, Role, ValidityPeriod};
use serde_json::json;
use spec::names::WorkerName;
use std::{
    fs,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

const DAY_S: u64 = 24 * 3600;

/// Manages the federation's certificate authority.
#[derive(Debug, clap::Args)]
pub(crate) struct CaArgs {
    #[command(subcommand)]
    what: CaCommand,
}

#[derive(Debug, Subcommand)]
enum CaCommand {
    /// Creates a certificate authority and the first operator's identity.
    ///
    /// Writes authority.pem (secret, for the coordinator only), ca.pem (public) and operator.pem (the first
    /// operator's key and certificate).
    ///
    /// JSON fields: authority, certificate, operator, fingerprint, until.
    Init(InitArgs),
    /// Issues a key and certificate for a peer in decentralised runs.
    ///
    /// Peers have no coordinator to enrol with, so their certificates are issued offline.
    ///
    /// JSON fields: name, identity, until.
    Peer(IssueArgs),
    /// Issues a key and certificate for an operator.
    ///
    /// Works offline, so it can restore access when no other operator is left.
    ///
    /// JSON fields: name, identity, until.
    Operator(IssueArgs),
    /// Issues a key and certificate for an observer, with read-only access to coordinators and peers.
    ///
    /// JSON fields: name, identity, until.
    Observer(IssueArgs),
    /// Creates a private key at this site, and a signing request for the authority.
    ///
    /// JSON fields: request, key.
    Request(request::RequestArgs),
    /// Combines the certificate for a signing request with its key, into an identity file.
    ///
    /// JSON fields: name, identity, until.
    Accept(request::AcceptArgs),
    /// Revokes a peer's certificates.
    ///
    /// Writes the signed revocation list revoked.txt to the authority's folder and sends it to the peers
    /// given with --notify.
    ///
    /// JSON fields: list, number, told.
    Revoke(revoke::RevokeArgs),
}

#[derive(Debug, clap::Args)]
struct IssueArgs {
    /// Folder that contains authority.pem
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Name of the certificate holder; a peer's name must be unique within its runs
    #[arg(long)]
    name: WorkerName,
    /// Identity file to write, for a peer's `identity` key or for --identity
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Signs this request from `ca request` instead of creating a key, and writes only the certificate to --to
    ///
    /// The JSON output then has `certificate` and the authority's `fingerprint` instead of `identity`.
    #[arg(long, value_name = "FILE")]
    request: Option<PathBuf>,
    /// Validity of the certificate in days
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct InitArgs {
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
pub(crate) struct AuthorityFiles {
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
pub(crate) fn main(args: &CaArgs) -> Result<(), CommandError> {
    let init = match &args.what {
        CaCommand::Init(init) => init,
        CaCommand::Peer(args) => return run_issue_command(Role::Peer, args),
        CaCommand::Operator(args) => return run_issue_command(Role::Operator, args),
        CaCommand::Observer(args) => return run_issue_command(Role::Observer, args),
        CaCommand::Request(args) => return request::create(args),
        CaCommand::Accept(args) => return request::accept(args),
        CaCommand::Revoke(args) => return lifecycle::runtime()?.block_on(revoke::main(args)),
    };
    let lifetime_s = u64::from(init.days) * DAY_S;
    let operator_s = u64::from(init.operator_days) * DAY_S;
    let made = create_authority(&init.dir, &init.name, init.operator.as_str(), lifetime_s, operator_s)?;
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

fn run_issue_command(role: Role, args: &IssueArgs) -> Result<(), CommandError> {
    let authority = args.dir.join("authority.pem");
    if let Some(file) = &args.request {
        return request::sign(role, args, file)
            .inspect(|()| revoke::record_issued(&authority, role, args.name.as_str()));
    }
    let until =
        issue_certificate(&authority, role, args.name.as_str(), u64::from(args.days) * DAY_S, &args.to)?;
    report_identity(role, args.name.as_str(), &args.to, until, args.json)
}

/// Returns a validity period that starts now.
pub(crate) fn valid_for_days(days: u32) -> ValidityPeriod {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    ValidityPeriod::lasting(now, u64::from(days) * DAY_S)
}

fn report_identity(role: Role, name: &str, file: &Path, until: u64, json: bool) -> Result<(), CommandError> {
    if json {
        return output::line(json!({ "name": name, "identity": file, "until": until }));
    }
    output::line(table::pairs(&[
        ("identity", format!("{}  (secret; for {role} `{name}`)", file.display())),
        ("valid until", table::instant(until)),
    ]))
}

/// Writes a peer's key and certificate. Returns the expiry time in Unix seconds.
pub(crate) fn issue_peer_certificate(
    authority: &Path,
    name: &str,
    lifetime_s: u64,
    to: &Path,
) -> Result<u64, CommandError> {
    issue_certificate(authority, Role::Peer, name, lifetime_s, to)
}

fn issue_certificate(
    authority: &Path,
    role: Role,
    name: &str,
    lifetime_s: u64,
    to: &Path,
) -> Result<u64, CommandError> {
    output::refuse_existing_secret(to)?;
    let file = authority;
    let authority =
        CertificateAuthority::load(file).map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let validity = ValidityPeriod::lasting(now, lifetime_s);
    let bundle =
        IdentityBundle::issue(&authority, role, name, &[], validity).map_err(CommandError::internal)?;
    bundle.save(to).map_err(|error| CommandError::new(FailureCode::Create, error))?;
    revoke::record_issued(file, role, name);
    Ok(bundle.identity().not_after)
}

/// Creates an authority in `dir`, with its public certificate and the first operator's identity.
pub(crate) fn create_authority(
    dir: &Path,
    name: &str,
    operator: &str,
    lifetime_s: u64,
    operator_s: u64,
) -> Result<AuthorityFiles, CommandError> {
    let cannot = |error: &dyn std::fmt::Display| CommandError::new(FailureCode::Create, error);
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
        return Err(CommandError::new(FailureCode::Create, text));
    }
    for file in ["ca.pem", "operator.pem"] {
        output::refuse_existing_secret(&path(file))?;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let failed = |error: identity::AuthorityError| CommandError::internal(error);
    let authority =
        CertificateAuthority::create(name, ValidityPeriod::lasting(now, lifetime_s)).map_err(failed)?;
    let validity = ValidityPeriod::lasting(now, operator_s);
    let first = IdentityBundle::issue(&authority, Role::Operator, operator, &[], validity).map_err(failed)?;
    authority.save(&path("authority.pem")).map_err(|error| cannot(&error))?;
    output::write_file(&path("ca.pem"), false, &[authority.certificate_pem().as_bytes()])?;
    first.save(&path("operator.pem")).map_err(|error| cannot(&error))?;
    Ok(AuthorityFiles {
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
    fn a_certificate_authority_is_created_only_once() {
        let folder = tempfile::tempdir().unwrap();
        let made = create_authority(folder.path(), "test", "anna", 1_000, 500).unwrap();
        let authority = CertificateAuthority::load(&made.authority).unwrap();
        let operator = IdentityBundle::load(&made.operator).unwrap().unwrap();
        assert_eq!(operator.identity().to_string(), "operator `anna`");
        assert_eq!(operator.authority(), authority.certificate());
        let public = fs::read_to_string(&made.certificate).unwrap();
        assert!(public.contains("CERTIFICATE") && !public.contains("PRIVATE"));
        let again = create_authority(folder.path(), "test", "anna", 1_000, 500).unwrap_err();
        assert_eq!(again.code, FailureCode::Create);
        assert!(again.message.contains("authority.pem"), "{again}");
        assert_eq!(
            CertificateAuthority::load(&made.authority).unwrap().fingerprint(),
            authority.fingerprint()
        );
        let to = folder.path().join("p.pem");
        issue_peer_certificate(&made.authority, "peer-1", 100, &to).unwrap();
        assert_eq!(IdentityBundle::load(&to).unwrap().unwrap().identity().to_string(), "peer `peer-1`");
        assert_eq!(
            issue_peer_certificate(&made.authority, "peer-1", 100, &to).unwrap_err().code,
            FailureCode::Create
        );
        assert!(again.message.contains("starling ca operator"), "{again}");
        let to = folder.path().join("o.pem");
        issue_certificate(&made.authority, Role::Observer, "olga", 100, &to).unwrap();
        assert_eq!(IdentityBundle::load(&to).unwrap().unwrap().identity().to_string(), "observer `olga`");
    }
}
