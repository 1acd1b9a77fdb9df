//! Packs and uploads the code of a run, and `starling run code`, which shows the code and the released logs.

use crate::{
    client::{OperatorConnection, RemoteArgs},
    table,
    terminal::output,
};
use bundle::Bundle;
use causes::{CommandError, FailureCode};
use proto::{
    code::printable_lines,
    v1::{CodeArchive, RunCode, RunCodeRequest},
};
use serde_json::json;
use spec::RunSpec;
use std::path::{Path, PathBuf};

/// Packs a folder for a run, and reports what was packed.
pub(super) fn pack(folder: &Path, run_file: &Path, spec: &RunSpec) -> Result<Bundle, CommandError> {
    let bundle = pack_with(folder, spec, || sandbox::pack_project(folder, &[run_file.to_owned()]))?;
    let digest = bundle.digest();
    if let Some(named) = spec::code::digest(spec).filter(|named| *named != digest) {
        return Err(CommandError::usage(format!(
            "model.code: the run file names {named}, but {} has the digest {digest}; remove the key",
            folder.display()
        )));
    }
    let files: Vec<String> = bundle.files().keys().map(|name| bundle::escape(name)).collect();
    let packages = table::pluralise(bundle.requirements().len(), "pinned package");
    output::note(format!("code {digest}, with {packages}: {}", files.join(", ")));
    Ok(bundle)
}

/// Like [`pack`], but resolves no dependencies, because a simulation installs none.
pub(crate) fn pack_unlocked(folder: &Path, run_file: &Path, spec: &RunSpec) -> Result<Bundle, CommandError> {
    pack_with(folder, spec, || {
        let mut options = bundle::PackOptions::default();
        options.leave_out = vec![run_file.to_owned()];
        options.lock = Some(String::new());
        Ok(Bundle::pack_with(folder, &options)?)
    })
}

fn pack_with(
    folder: &Path,
    spec: &RunSpec,
    pack: impl FnOnce() -> Result<bundle::Packed, sandbox::SandboxError>,
) -> Result<Bundle, CommandError> {
    // Find a run that cannot have code before the dependencies are resolved.
    spec::code::with_digest(spec.clone(), &"0".repeat(64)).map_err(CommandError::usage)?;
    if !folder.is_dir() {
        return Err(CommandError::new(
            FailureCode::NotFound,
            format!("--code: {} is not a folder", folder.display()),
        ));
    }
    let packed = pack().map_err(CommandError::usage)?;
    let bundle = &packed.bundle;
    output::note(format!("entry point: {}", bundle::escape(&bundle.entry().to_string())));
    packed.left_out.iter().for_each(|left_out| output::note(format!("note: not packed: {left_out}")));
    packed.warnings.iter().for_each(|warning| output::note(format!("warning: {warning}")));
    if let bundle::Entry::Flower { server_app: Some(_), .. } = bundle.entry() {
        report_replaced_strategy(bundle, spec);
    }
    Ok(packed.bundle)
}

/// Reports that a Flower project's strategy does not run. The sites refuse a privacy wrapper that is really used.
fn report_replaced_strategy(bundle: &Bundle, spec: &RunSpec) {
    let algorithm = spec.algorithm.label();
    output::note(format!(
        "note: the project's Flower strategy does not run; the run file's `[algorithm]` (`{algorithm}`) and `rounds` replace it"
    ));
    // Allowed text match: the names of Flower's classes.
    let has_wrapper =
        bundle.files().values().any(|text| text.contains("DifferentialPrivacy") || text.contains("DPFedAvg"));
    if has_wrapper && spec.pipeline().is_private() {
        output::note(
            "note: the run file's `[privacy]` replaces the clipping and noise of the project's privacy wrapper",
        );
    } else if has_wrapper {
        output::note(
            "warning: sites refuse a strategy with differential privacy unless the run file has `[privacy]` to replace it",
        );
    }
}

/// Puts the digest of the code into a run file.
pub(super) fn name_in_run_file(
    code: &Bundle,
    text: &mut String,
    spec: &mut RunSpec,
) -> Result<(), CommandError> {
    let mut keys: toml::Table = text.parse().map_err(CommandError::internal)?;
    if let Some(toml::Value::Table(model)) = keys.get_mut("model") {
        model.insert("code".to_owned(), code.digest().into());
    }
    *text = toml::to_string(&keys).map_err(CommandError::internal)?;
    *spec = RunSpec::from_toml(text).map_err(CommandError::usage)?;
    Ok(())
}

/// Hands the code to the coordinator, for the submission or the check that follows.
pub(super) async fn upload(operator: &mut OperatorConnection, bundle: &Bundle) -> Result<(), CommandError> {
    let uploaded = operator.client.upload_code(CodeArchive { archive: bundle.bytes().to_vec() }).await;
    uploaded.map(drop).map_err(|status| failure(operator, &status))
}

fn failure(operator: &OperatorConnection, status: &tonic::Status) -> CommandError {
    if crate::client::is_unknown_call(status) {
        let problem =
            "this server cannot deliver code: it is a relay, a peer, or a coordinator that must be upgraded";
        return CommandError::new(FailureCode::Unavailable, problem);
    }
    operator.failure(status)
}

/// Shows the code of a run, and the logs that site owners have released.
///
/// For code that sites install themselves, it lists the digest that each site has reported.
///
/// JSON fields: run, digest, sites (site, digest), logs (site, text).
#[derive(Debug, clap::Args)]
pub(super) struct CodeArgs {
    /// Run ID, or the run's name if it is unique
    #[arg(value_name = "ID")]
    run: String,
    /// Unpacks the delivered code into this new folder
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(super) async fn show(args: &CodeArgs) -> Result<(), CommandError> {
    let mut operator = OperatorConnection::connect(&args.remote.target).await?;
    let request = RunCodeRequest { run: args.run.clone(), wants_archive: args.to.is_some() };
    let code = operator
        .client
        .read_run_code(request)
        .await
        .map_err(|status| failure(&operator, &status))?
        .into_inner();
    if let Some(folder) = &args.to {
        unpack(&code, folder)?;
        output::note(format!("wrote the code to {}", folder.display()));
    }
    let RunCode { run, digest, sites, logs, .. } = code;
    if args.remote.json {
        let sites: Vec<_> =
            sites.iter().map(|site| json!({"site": site.site, "digest": site.text})).collect();
        let logs: Vec<_> = logs.iter().map(|log| json!({"site": log.site, "text": log.text})).collect();
        let digest = Some(digest).filter(|digest| !digest.is_empty());
        return output::line(json!({"run": run, "digest": digest, "sites": sites, "logs": logs}));
    }
    if digest.is_empty() {
        let rows: Vec<_> = sites.into_iter().map(|site| vec![site.site, site.text]).collect();
        return output::line(if rows.is_empty() {
            format!("{run} delivers no code, and no site has reported a digest of installed code")
        } else {
            table::table(&["site", "installed code"], &rows)
        });
    }
    output::line(format!("{run} delivers the code {digest}"))?;
    if logs.is_empty() {
        return output::line("no site has released a log");
    }
    logs.iter().try_for_each(|log| {
        output::line(format!(
            "\nLog of {}:\n  {}",
            log.site,
            printable_lines(&log.text).replace('\n', "\n  ")
        ))
    })
}

fn unpack(code: &RunCode, folder: &Path) -> Result<(), CommandError> {
    if code.digest.is_empty() {
        return Err(CommandError::usage(format!("{} delivers no code, so leave out --to", code.run)));
    }
    if folder.exists() {
        return Err(CommandError::new(
            FailureCode::Create,
            format!("{} exists; name a new folder", folder.display()),
        ));
    }
    let bundle =
        Bundle::from_bytes(&code.archive).map_err(|error| CommandError::new(FailureCode::Data, error))?;
    if bundle.digest() != code.digest {
        return Err(CommandError::new(
            FailureCode::Data,
            "the coordinator sent other code than the run names",
        ));
    }
    bundle.unpack(folder).map_err(|error| CommandError::new(FailureCode::Create, error))
}
