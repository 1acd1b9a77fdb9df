//! Signed run files: `starling run key`, `run sign` and `run submit --signing-key`.
//!
//! What is signed always comes from the submitter's own file, never from the coordinator.

use super::signature_terms::TermsArgs;
use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    inputs::run_file::read_with_defaults,
    models::pretrained::BaseModelArgs,
    terminal::output,
};
use causes::{CommandError, FailureCode};
use identity::SigningKey;
use proto::{
    approval::{completed, covers, signed_form},
    limits,
    v1::{self, submit_run_from_request::First},
};
use serde_json::{Value, json};
use spec::RunSpec;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};
use tonic::Request;

/// Environment variable with the path of the signing key.
pub(super) const KEY_VARIABLE: &str = "STARLING_SIGNING_KEY";
/// Timeout for a submission. The coordinator may have to write large initial weights first.
const SUBMISSION: Duration = Duration::from_mins(10);

/// The arguments of `run sign` that determine the signature.
#[derive(Debug, clap::Args)]
pub(super) struct SignArgs {
    /// Your own copy of the run file; before `extend`, with the new total in `rounds`
    file: PathBuf,
    /// Project of the run, if it was submitted with --project
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Your own copy of the code, if the run was submitted with --code
    #[arg(long, value_name = "DIR")]
    code: Option<PathBuf>,
    /// Signing key from `run key create`
    #[arg(long, value_name = "FILE", env = KEY_VARIABLE)]
    signing_key: PathBuf,
    #[command(flatten)]
    terms: TermsArgs,
    /// Your own copy of the weights that the run started from
    #[arg(long, value_name = "FILE", requires = "sign_weights")]
    weights: Option<PathBuf>,
    #[command(flatten)]
    base: BaseModelArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum KeyCommand {
    /// Creates a signing key and prints its public key.
    ///
    /// Site owners list the public key under `policy.submitters`.
    ///
    /// JSON fields: key, file.
    Create {
        /// File to write the secret key to
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
    /// Prints the public key of a signing key.
    ///
    /// JSON fields: key, file.
    Show {
        /// The signing key
        #[arg(env = KEY_VARIABLE)]
        file: PathBuf,
        /// Prints JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

pub(super) fn key(command: &KeyCommand) -> Result<(), CommandError> {
    let (key, file, json) = match command {
        KeyCommand::Create { to, json } => {
            output::refuse_existing_secret(to)?;
            (SigningKey::create(to).map_err(|error| CommandError::new(FailureCode::Create, error))?, to, json)
        }
        KeyCommand::Show { file, json } => (load_key(file)?, file, json),
    };
    let public = key.public().to_string();
    if *json {
        output::line(json!({"key": public, "file": file.display().to_string()}))
    } else {
        output::line(public)
    }
}

pub(crate) fn load_key(file: &Path) -> Result<SigningKey, CommandError> {
    let code = if file.exists() { FailureCode::Usage } else { FailureCode::NotFound };
    SigningKey::load(file).map_err(|error| CommandError::new(code, format!("signing key: {error}")))
}

/// Submits a run file with its signature.
pub(super) async fn submit(
    operator: &mut OperatorConnection,
    run_file: String,
    first: Option<First>,
    signature: v1::RunSignature,
) -> Result<v1::RunSummary, CommandError> {
    let run = Some(v1::SubmitRunFromRequest { spec: run_file, first });
    let mut request = Request::new(v1::SubmitSignedRunRequest { run, signature: Some(signature) });
    request.set_timeout(SUBMISSION);
    let reply = operator.client.submit_signed_run(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| operator.failure(&status))
}

/// Signs the run file of an existing run.
pub(super) async fn sign(run: &str, args: &SignArgs, remote: &RemoteArgs) -> Result<(), CommandError> {
    let SignArgs { file, project, code, signing_key, terms, weights, base } = args;
    if weights.is_none() {
        base.refuse_without_weights()?;
    }
    let (mut text, mut spec, defaults) = read_with_defaults(file)?;
    super::metadata::LabelArgs::from_project(project.clone()).apply(&mut text, &mut spec)?;
    if let Some(folder) = code {
        super::code::name_in_run_file(&super::code::pack(folder, file, &spec)?, &mut text, &mut spec)?;
    }
    let key = load_key(signing_key)?;
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let detail = operator.show(run).await?;
    let stored = RunSpec::from_json(&detail.spec).ok();
    if let Some(delivered) = stored.as_ref().and_then(spec::code::digest) {
        match spec::code::digest(&spec) {
            None => {
                return Err(CommandError::usage(format!(
                    "{run} delivers code; give your own copy of it with --code DIR"
                )));
            }
            Some(own) if own != delivered => {
                return Err(CommandError::usage(format!(
                    "{run} delivers other code than yours (`model.code`); `starling run code {run} --to DIR` returns it for comparison"
                )));
            }
            Some(_) => {}
        }
    }
    // A run from before the fine-tuning defaults is signed without them. `extend` changes only the rounds.
    let is_stored = |earlier: &&RunSpec| {
        RunSpec::from_json(&detail.spec)
            .is_ok_and(|run| covers(&signed_form(earlier), &RunSpec { rounds: earlier.rounds, ..run }))
    };
    let spec = defaults.earlier_runs().find(is_stored).cloned().unwrap_or(spec);
    let signature = Some(terms.sign_with_file(&key, &spec, weights.as_deref(), base)?);
    let id = detail.summary.unwrap_or_default().id;
    let mut request = Request::new(v1::SignRunRequest { run: id.clone(), signature });
    request.set_timeout(limits::CALL);
    let summary = match operator.client.sign_run(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            let differing = RunSpec::from_json(&detail.spec).map(|current| differences(&spec, &current));
            let differing = differing.unwrap_or_default();
            if status.code() != tonic::Code::InvalidArgument || differing.is_empty() {
                return Err(operator.failure(&status));
            }
            return Err(CommandError::usage(format!(
                "{} is not the run file of {id}: {}; if you accept the run's values, write them into the file",
                file.display(),
                differing.join(", ")
            )));
        }
    };
    if remote.json {
        return output::line(describe::run_json(&summary));
    }
    output::line(format!("{id}: signed by {} for {} rounds", key.public(), spec.rounds))
}

/// Lists the keys in which a run differs from a run file, ignoring values that the coordinator fills in.
fn differences(run_file: &RunSpec, run: &RunSpec) -> Vec<String> {
    let fields = |spec: RunSpec| serde_json::from_str::<Value>(&spec.to_json()).unwrap_or_default();
    let mut found = Vec::new();
    compare("", &fields(completed(&signed_form(run_file), run)), &fields(run.for_workers()), &mut found);
    found
}

fn compare(key: &str, in_file: &Value, in_run: &Value, found: &mut Vec<String>) {
    if let (Value::Object(left), Value::Object(right)) = (in_file, in_run) {
        for name in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
            let dot = if key.is_empty() { "" } else { "." };
            compare(&format!("{key}{dot}{}", name.escape_debug()), &in_file[name], &in_run[name], found);
        }
    } else if in_file != in_run {
        let value: String = in_run.to_string().chars().filter(|c| !c.is_control()).take(200).collect();
        found.push(format!("the run has `{key}` = {value}"));
    }
}
