//! Offline signing requests, with which a private key never leaves its site.

use super::{IssueArgs, valid_for_days};
use crate::{table, terminal::output};
use causes::{CommandError, FailureCode};
use identity::{CertificateAuthority, Fingerprint, Identity, IdentityBundle, Role, SigningRequest};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, pem::PemObject};
use serde_json::json;
use std::{
    fmt::Display,
    path::{Path, PathBuf},
};

#[derive(Debug, clap::Args)]
pub(super) struct RequestArgs {
    /// Identity file that `ca accept` will create or renew; the request gets the extension .csr
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct AcceptArgs {
    /// Certificate that the authority returned
    certificate: PathBuf,
    /// Identity file, as given to `ca request`
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Fingerprint of the authority [default: that of the identity being renewed]
    #[arg(long, value_name = "HEX", value_parser = |text: &str| Fingerprint::parse(text).ok_or("expected 64 hexadecimal digits"))]
    fingerprint: Option<Fingerprint>,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
}

fn invalid(file: &Path, why: impl Display) -> CommandError {
    CommandError::new(FailureCode::Data, format!("{}: {why}", file.display()))
}

fn open(identity: &Path) -> Result<SigningRequest, CommandError> {
    if identity.extension().is_some_and(|extension| extension == "csr" || extension == "pending") {
        return Err(CommandError::usage(format!(
            "--to {}: expected the identity file, such as peer.pem",
            identity.display()
        )));
    }
    SigningRequest::open(identity).map_err(|error| CommandError::new(FailureCode::Create, error))
}

/// Creates a key and its signing request. Repeating the command keeps the key.
pub(super) fn create(args: &RequestArgs) -> Result<(), CommandError> {
    let (request, key) = (args.to.with_extension("csr"), args.to.with_extension("pending"));
    let text = open(&args.to)?.pem().map_err(CommandError::internal)?;
    output::write_file(&request, true, &[text.as_bytes()])?;
    if args.json {
        return output::line(json!({ "request": request, "key": key }));
    }
    output::line(table::pairs(&[
        ("request", format!("{}  (public; for `starling ca peer --request`)", request.display())),
        ("key", format!("{}  (secret; stays here)", key.display())),
    ]))
}

/// Issues a certificate for the request in `file`.
pub(super) fn sign(role: Role, args: &IssueArgs, file: &Path) -> Result<(), CommandError> {
    output::refuse_existing_secret(&args.to)?;
    let authority = CertificateAuthority::load(&args.dir.join("authority.pem"))
        .map_err(|error| CommandError::new(FailureCode::NotFound, error))?;
    let request = CertificateSigningRequestDer::from_pem_slice(output::read_settings(file)?.as_bytes())
        .map_err(|_| invalid(file, "expected a signing request from `starling ca request`"))?;
    let certificate = authority
        .sign(&request, role, args.name.as_str(), valid_for_days(args.days))
        .map_err(|error| invalid(file, error))?;
    let until = Identity::from_certificate(&certificate).map_err(CommandError::internal)?.not_after;
    output::write_file(&args.to, false, &[authority.chain_pem(&certificate).as_bytes()])?;
    let fingerprint = authority.fingerprint().to_string();
    if args.json {
        return output::line(
            json!({ "name": args.name, "certificate": args.to, "fingerprint": fingerprint, "until": until }),
        );
    }
    output::line(table::pairs(&[
        ("certificate", format!("{}  (public; for `starling ca accept`)", args.to.display())),
        ("fingerprint", fingerprint),
        ("valid until", table::instant(until)),
    ]))
}

/// Combines a returned certificate with its key.
pub(super) fn accept(args: &AcceptArgs) -> Result<(), CommandError> {
    if !args.to.with_extension("pending").exists() {
        let text = format!(
            "no request is pending for {}; give the same --to as to `starling ca request`",
            args.to.display()
        );
        return Err(CommandError::new(FailureCode::NotFound, text));
    }
    // This also keeps a file that is not an identity from being replaced.
    let old = IdentityBundle::load(&args.to).map_err(|error| CommandError::new(FailureCode::Data, error))?;
    let trusted = args.fingerprint.or_else(|| Some(Fingerprint::from_certificate(old?.authority())));
    let trusted = trusted.ok_or_else(|| {
        CommandError::usage("a first certificate needs --fingerprint; ask the holder of the authority for it")
    })?;
    let text = output::read_settings(&args.certificate)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let Ok([certificate, authority]) = chain.as_deref() else {
        return Err(invalid(
            &args.certificate,
            "expected the two certificates from `starling ca peer --request`",
        ));
    };
    let bundle = open(&args.to)?
        .complete(certificate.to_vec(), authority.to_vec(), trusted)
        .map_err(|error| invalid(&args.certificate, error))?;
    let who = bundle.identity();
    super::report_identity(who.role, &who.name, &args.to, who.not_after, args.json)
}
