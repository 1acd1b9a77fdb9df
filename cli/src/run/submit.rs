//! `starling run submit`: completes, signs and submits a run file, with its code and initial weights.

use super::{
    adopt_schema_of_weights, code, evaluation_only, metadata, signature_terms, signing, upload, watch,
};
use crate::{
    client::{OperatorConnection, RemoteArgs},
    describe,
    inputs::{
        run_file::{locate, parse_with_defaults, read_without_members},
        weights,
    },
    models::{pretrained::BaseModelArgs, provider::print_provider_cost},
    privacy::warn_if_run_delta_too_large,
    terminal::output,
};
use causes::CommandError;
use proto::v1::submit_run_from_request::First;
use spec::RunSpec;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub(super) struct SubmitArgs {
    /// Run file (TOML); see deploy/samples/run.toml
    file: PathBuf,
    /// Follows the run until it ends
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    strict: crate::terminal::summary::StrictArgs,
    /// Folder with the code of a custom model, which is sent to the sites for their owners' approval
    #[arg(long, value_name = "DIR")]
    code: Option<PathBuf>,
    /// Initial weights (safetensors), as written by `starling.torch.save` or `run export`, a PEFT adapter, or the trees or
    /// regression that an evaluation-only run scores
    #[arg(long, value_name = "FILE")]
    weights: Option<PathBuf>,
    #[command(flatten)]
    base: BaseModelArgs,
    /// Starts from the model that `run export` writes for another run
    #[arg(long, value_name = "RUN", conflicts_with = "weights")]
    from: Option<String>,
    /// With --from, starts from that run's last round instead of its best
    #[arg(long, requires = "from")]
    last: bool,
    /// Signs the run file with this key from `run key create`, for sites that list their submitters
    #[arg(long, value_name = "FILE", env = signing::KEY_VARIABLE)]
    signing_key: Option<PathBuf>,
    #[command(flatten)]
    terms: signature_terms::TermsArgs,
    /// Why the run is needed, for the site owners who approve it, instead of `purpose` in the run file
    #[arg(long, value_name = "TEXT")]
    purpose: Option<String>,
    #[command(flatten)]
    labels: metadata::LabelArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(super) async fn main(args: &SubmitArgs) -> Result<(), CommandError> {
    if args.strict.strict && !args.watch {
        return Err(CommandError::usage("--strict checks the result, so it needs --watch"));
    }
    if args.weights.is_none() {
        args.base.refuse_without_weights()?;
    }
    if let Some(run) = args.from.as_ref().filter(|_| args.terms.sign_weights) {
        return Err(CommandError::usage(format!(
            "--sign-weights needs your own copy of the weights; use `starling run export {run}` and --weights"
        )));
    }
    let run = submit(args).await?;
    if args.watch { watch::watch(&run, 0, &args.remote, args.strict).await } else { Ok(()) }
}

/// Submits the run file to the coordinator and returns the run's ID.
async fn submit(args: &SubmitArgs) -> Result<String, CommandError> {
    let SubmitArgs { file, base, from, signing_key, terms, labels, remote, .. } = args;
    let original = read_without_members(file)?;
    let rewritten =
        evaluation_only::rewrite(&original, args.weights.as_deref(), from.as_deref(), remote).await?;
    let (weights, from) = if rewritten.is_some() { (&None, &None) } else { (&args.weights, from) };
    let (mut text, mut spec, defaults) = parse_with_defaults(file, &rewritten.unwrap_or(original))?;
    if args.purpose.is_some() {
        text = spec::project::relabel(&text, &[("purpose", args.purpose.as_deref())], &[])
            .map_err(CommandError::usage)?;
        spec = RunSpec::from_toml(&text).map_err(CommandError::usage)?;
    }
    labels.apply(&mut text, &mut spec)?;
    crate::models::pretrained::check_template(&spec)?;
    defaults.note().into_iter().for_each(output::note);
    let code = args.code.as_deref().map(|folder| code::pack(folder, file, &spec)).transpose()?;
    code.iter().try_for_each(|code| code::name_in_run_file(code, &mut text, &mut spec))?;
    let key = signing_key.as_deref().map(signing::load_key).transpose()?;
    warn_if_run_delta_too_large(&spec, spec.cohort.population);
    print_provider_cost(&spec);
    let mut operator = OperatorConnection::connect(&remote.target).await?;
    let sign = |text: &str, weights: Option<&_>| {
        let sign = |key| terms.sign(key, &RunSpec::from_toml(text).map_err(CommandError::usage)?, weights);
        key.as_ref().map(sign).transpose()
    };
    let (signature, first) = match weights {
        None => (sign(&text, None)?, from.clone().map(if args.last { First::LastOfRun } else { First::Run })),
        Some(file) => {
            let weights::InitialWeightsFile { model, schema } = base.initial_weights(file, &spec)?;
            adopt_schema_of_weights(&mut text, &mut spec, file, schema)?;
            let signature = sign(&text, Some(&model))?;
            let digest = upload::upload_weights(&mut operator, model, !remote.json).await?;
            (signature, Some(First::Weights(digest)))
        }
    };
    if let Some(code) = &code {
        code::upload(&mut operator, code).await?;
    }
    let run = match (signature, first) {
        (Some(signature), first) => signing::submit(&mut operator, text, first, signature).await,
        (None, Some(first)) => operator.submit_from(text, first).await,
        (None, None) => operator.submit(text).await,
    };
    let run = run.map_err(|error| locate(file, error))?;
    run.notes.iter().for_each(|note| output::note(format!("note: {note}")));
    if remote.json {
        output::line(describe::run_json(&run))?;
    } else if let Some(study) = spec::study(&spec) {
        output::line(format!("submitted {}: `{}` analysis", run.id, study.kind_names()))?;
    } else if spec.pipeline().is_evaluation() {
        output::line(format!("submitted {}: evaluation without training", run.id))?;
    } else {
        output::line(format!("submitted {}: {} rounds of {}", run.id, run.rounds, run.algorithm))?;
    }
    Ok(run.id)
}
