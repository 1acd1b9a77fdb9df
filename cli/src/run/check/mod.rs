//! `starling run check`: validates a run file offline, and predicts what the run discloses and costs.

mod model;
mod privacy_cost;
mod report;
mod sites;
mod traffic;

use crate::{
    inputs::run_file::{inline_analysis_model, locate, read_spec},
    models::provider::print_provider_cost,
    privacy::run_delta_warning,
    terminal::output,
};
use ::site::consent::RunSummary;
use causes::CommandError;
use model::{ModelArgs, ModelLayout};
use privacy_cost::PrivacyCost;
use report::{CheckReport, StageReport, Warning};
use simulation::{
    experiments::{
        custom_algorithm::CustomAlgorithmLoader,
        run_file::line_of_dotted_key,
        sweep::{DatasetCache, Sweep},
    },
    training::ClientShards,
};
use spec::{
    RunSpec,
    plan::{RunPlan, Target, unused_with_schema},
    pretrained::is_pretrained,
    schema::{Schema, SchemaContent},
};
use std::path::PathBuf;
use traffic::Traffic;

/// Validates a run file offline, and shows what the run would do and cost.
///
/// The report lists the stages of an update, what leaves a site, the privacy cost, the traffic, and keys that have no
/// effect. If a figure depends on something that the file does not specify, the report names the flag that supplies
/// it. The exit code is 0 for a valid file and 64 for one that would be refused.
///
/// With --sites, the coordinator also asks every site, without starting a run or charging a budget. The exit code is then
/// 1 if there is a problem, and otherwise 75 if a site is offline or does not reply in time.
///
/// JSON fields (one object per trial of a sweep): name, trial, target, kind, trains, parameters, stages (stage,
/// description), leaves_site, is_private, privacy (epsilon, epsilon_before, delta, unit, mechanism, noise_multiplier), traffic
/// (upload, first_download, download, participants, rounds, total_upload, total_download, accuracy, evaluation),
/// warnings (key, line, message), assumptions, missing. Sizes are in bytes. --sites adds site_check (id, status, ready, sites, findings).
/// Each finding has site, severity, topic and message.
#[derive(Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// Run file (TOML)
    file: PathBuf,
    /// Where the run is executed: coordinator, relay, peer or simulator [default: simulator for a file with
    /// [simulation] or [sweep], otherwise according to `mode`]
    #[arg(long, value_name = "TARGET")]
    target: Option<Target>,
    /// Number of workers that have the data [default: the fewest that the run file calls for]
    #[arg(long, visible_alias = "clients", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    workers: Option<u32>,
    #[command(flatten)]
    model: ModelArgs,
    /// Folder with the code of a custom model; with --sites, each site trains one step on its synthetic data
    #[arg(long, value_name = "DIR")]
    code: Option<PathBuf>,
    /// Ledger from `privacy ledger export`, to include the cost of earlier runs
    #[arg(long, value_name = "FILE")]
    ledger: Option<PathBuf>,
    /// Exits with code 64 if there is a warning about a key, such as one without an effect; with --sites, also with
    /// code 1 unless every site is fully checked and has no warning
    #[arg(long)]
    strict: bool,
    /// Prints JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    federation: sites::SiteCheckArgs,
}

/// One run that the file describes.
struct CheckedRun {
    spec: RunSpec,
    target: Target,
    /// The name of a sweep's trial.
    trial: Option<String>,
    workers: Option<usize>,
    /// The schema that `--data` has.
    schema: Option<Schema>,
}

impl CheckedRun {
    /// Makes the checks that need `--data`, and takes the number of simulated clients from it.
    fn apply_data(&mut self, datasets: &mut DatasetCache) -> Result<(), CommandError> {
        let spec = &self.spec;
        if spec.pipeline().is_analysis() || datasets.path(&spec.data.name)?.is_none() {
            return Ok(());
        }
        let train = datasets.load(spec)?.train;
        self.schema = train.schema().cloned();
        if self.target == Target::Simulator {
            let partition = ClientShards::partition_of(spec)?;
            self.workers =
                self.workers.or(data::named_clients(&train, partition).map_err(CommandError::usage)?);
            let shards = self.workers.map(|clients| ClientShards::from_spec(spec, &train, clients));
            return shards.transpose().map(drop).map_err(CommandError::from);
        }
        let is_table = matches!(self.schema.as_ref().map(Schema::content), Some(SchemaContent::Table(_)));
        if is_table && spec.data.schema.is_none() && spec.pipeline().is_private() {
            return Err(spec::SpecError::new("data.schema", "missing; private runs cannot negotiate the schema of a table, so add the one that `starling schema DATA --template` prints").into());
        }
        Ok(())
    }
}

/// What the predictions had to assume, and what they lacked.
#[derive(Debug, Default, serde::Serialize)]
struct Caveats {
    assumptions: Vec<String>,
    missing: Vec<String>,
}

/// Runs `starling run check`.
pub(super) async fn main(args: &CheckArgs) -> Result<(), CommandError> {
    let text = crate::inputs::run_file::read_without_members(&args.file)?;
    let mut datasets = args.model.datasets()?;
    let mut has_warnings = false;
    for (index, mut run) in read_runs(args, &text)?.into_iter().enumerate() {
        let code = args
            .code
            .as_deref()
            .map(|folder| super::code::pack(folder, &args.file, &run.spec))
            .transpose()?;
        if let Some(code) = &code {
            run.spec = spec::code::with_digest(run.spec, code.digest())?;
        }
        let mut caveats = Caveats::default();
        let layout = args.model.layout(&mut run.spec, &mut datasets, &mut caveats);
        let report = layout.and_then(|layout| {
            run.apply_data(&mut datasets)?;
            check(args, &text, &run, layout.as_ref(), caveats)
        });
        let mut report = report.map_err(|error| match &run.trial {
            Some(trial) => {
                CommandError::new(error.code, format!("{}: trial {trial}: {error}", args.file.display()))
            }
            None => locate(&args.file, error),
        })?;
        if let Some(source) = args.model.analysed_tables(&run.spec)? {
            let notes = simulation::analysis::predict_disclosure_rules(&run.spec, &source)
                .map_err(|failure| crate::inputs::analysed_tables::command_error(&args.file, failure))?;
            let warning = |note: &causes::Note| Warning {
                key: note.is_warning().then(|| "analysis".to_owned()),
                line: None,
                message: note.text().to_owned(),
            };
            report.warnings.extend(notes.iter().map(warning));
        }
        has_warnings |= report.warnings.iter().any(|warning| warning.key.is_some());
        let sites = ask_sites(args, run.target, code.as_ref()).await?;
        if args.json {
            let mut json = serde_json::json!(report);
            if let Some(sites) = &sites {
                json["site_check"] = serde_json::json!(sites);
            }
            output::line(json)?;
        } else {
            output::line(format!("{}{report}", if index > 0 { "\n" } else { "" }))?;
            sites.iter().try_for_each(|sites| output::line(format!("\n{sites}")))?;
        }
        print_provider_cost(&run.spec);
        sites.map_or(Ok(()), |sites| sites.outcome(args.strict))?;
    }
    if args.strict && has_warnings {
        return Err(CommandError::usage(format!(
            "{} has warnings, which --strict does not allow",
            args.file.display()
        )));
    }
    Ok(())
}

/// Returns the sites' findings, or `None` without --sites.
async fn ask_sites(
    args: &CheckArgs,
    target: Target,
    code: Option<&bundle::Bundle>,
) -> Result<Option<sites::SiteCheck>, CommandError> {
    if !args.federation.sites {
        return Ok(None);
    }
    if !matches!(target, Target::Coordinator | Target::Relay) {
        return Err(CommandError::usage(
            "--sites asks the workers of a coordinator, but this run is for peers or the simulator; check a site's file with --data instead",
        ));
    }
    args.federation.ask(&args.file, args.model.weights.as_deref(), &args.model.base, code).await.map(Some)
}

/// Reads the file in the same way as the target's own command.
fn read_runs(args: &CheckArgs, text: &str) -> Result<Vec<CheckedRun>, CommandError> {
    let workers = args.workers.map(|workers| workers as usize);
    let is_experiment = text
        .parse::<toml::Table>()
        .is_ok_and(|file| file.contains_key("simulation") || file.contains_key("sweep"));
    if !args.target.map_or(is_experiment, |target| target == Target::Simulator) {
        let (_, spec) = read_spec(&args.file)?;
        let target = args.target.unwrap_or(Target::for_mode(spec.mode));
        return Ok(vec![CheckedRun { spec, target, trial: None, workers, schema: None }]);
    }
    let text = inline_analysis_model(&args.file, text.to_owned())?;
    let read = |clients| {
        Sweep::read(&text, &[], None, clients, &mut CustomAlgorithmLoader::for_run_file(&args.file))
    };
    // The file is also valid if it leaves the number of clients to the command line.
    let (mut sweep, is_counted) = read(workers)
        .map(|sweep| (sweep, true))
        .or_else(|problem| read(workers.or(Some(1))).map(|sweep| (sweep, false)).or(Err(problem)))
        .map_err(|problem| CommandError::usage(format!("{}: {problem}", args.file.display())))?;
    sweep.resolve_partition_files(&args.file);
    let runs = sweep.points.into_iter().map(|trial| CheckedRun {
        spec: trial.spec,
        target: Target::Simulator,
        schema: None,
        trial: Some(trial.name).filter(|name| !name.is_empty()),
        workers: trial.clients.filter(|_| is_counted),
    });
    Ok(runs.collect())
}

fn check(
    args: &CheckArgs,
    text: &str,
    run: &CheckedRun,
    layout: Option<&ModelLayout>,
    mut caveats: Caveats,
) -> Result<CheckReport, CommandError> {
    let mut plan = RunPlan::compile(run.spec.clone(), run.target)?;
    if run.target != Target::Simulator {
        spec::private::check_real_delta(&run.spec)?;
    }
    if let Some(layout) = layout {
        plan = plan.with_layout(&layout.tensors)?;
    }
    if run.target == Target::Simulator && !plan.pipeline().is_analysis() && run.spec.external().is_none() {
        ClientShards::partition_of(&run.spec)?;
    }
    caveats.assumptions.extend(plan.weighting_note().map(|note| format!("In this run, {note}.")));
    let is_custom = run.spec.external().is_some() && !is_pretrained(&run.spec);
    let needs_weights = plan.pipeline().is_evaluation() || (is_custom && plan.pipeline().is_private());
    let is_submitted = matches!(run.target, Target::Coordinator | Target::Relay);
    if is_submitted
        && plan.pipeline().is_private()
        && run.spec.external().is_none()
        && run.spec.data.schema.is_none()
    {
        caveats.assumptions.push(
            "The coordinator knows the shape of the data. A private run on tables needs [data.variables] or [data.schema]."
                .into(),
        );
    }
    if run.target != Target::Simulator && run.spec.data.partition.is_some() {
        caveats.assumptions.push("Each worker has the whole data set and a `[shard]`. If sites have their own data, remove `data.partition`.".into());
    }
    if is_submitted && needs_weights {
        caveats.assumptions.push("The run is submitted with --weights or --from, which it requires.".into());
    }
    let parameters = layout.map(ModelLayout::parameters);
    let summary = RunSummary::for_any_site(&run.spec);
    Ok(CheckReport {
        name: run.spec.name.clone(),
        trial: run.trial.clone(),
        target: run.target,
        kind: plan.kind().name(),
        trains: summary.trains,
        parameters,
        stages: plan.steps().iter().map(StageReport::from).collect(),
        leaves_site: summary.sends,
        is_private: plan.pipeline().is_private(),
        privacy: PrivacyCost::predict(&plan, parameters, args.ledger.as_deref(), &mut caveats)?,
        traffic: Traffic::predict(&plan, layout, run.schema.as_ref(), run.workers, &mut caveats)?,
        warnings: warnings(&plan, text, run),
        caveats,
    })
}

/// Returns the unused keys, and the advice that submitting the run would print.
fn warnings(plan: &RunPlan, text: &str, run: &CheckedRun) -> Vec<Warning> {
    let (spec, workers) = (plan.spec(), run.workers);
    let by_schema = run.schema.iter().flat_map(|schema| unused_with_schema(spec, schema));
    let by_count = workers
        .or(Some(plan.fewest_workers()).filter(|fewest| *fewest > 1))
        .map(|count| plan.cohort_warnings_by_key(count));
    // `--weights` fills in keys of `[model]` that the file does not have.
    let file: toml::Table = text.parse().unwrap_or_default();
    let is_written = |key: &str| file.get("model").is_some_and(|model| model.get(key).is_some());
    let direction =
        spec.evaluation.best.iter().filter_map(algorithms::evaluation::BestMetric::direction_warning);
    let messages = plan
        .warnings()
        .into_iter()
        .filter(|unused| unused.key().strip_prefix("model.").is_none_or(is_written))
        .chain(by_schema)
        .map(|unused| (unused.key().to_owned(), unused.to_string()))
        .chain(direction.map(|message| ("evaluation.best".to_owned(), message)))
        .chain(
            by_count
                .into_iter()
                .flatten()
                .map(|(key, problem)| (key.to_owned(), format!("{key}: {problem}"))),
        );
    let unused = messages.map(|(key, message)| Warning {
        key: Some(spec::aliases::RUN_FILE.released_path(&key)),
        line: line_of_dotted_key(text, &key),
        message,
    });
    let advice = [
        spec.few_workers_warning()
            .filter(|_| workers.is_none_or(|count| plan.cohort_size(count) <= 3))
            .map(str::to_owned),
        spec.masks_without_noise_warning().map(str::to_owned),
        spec.measured_schema_warning(),
        run_delta_warning(spec, spec.cohort.population.or(workers.map(|workers| workers as u64))),
    ];
    unused
        .chain(advice.into_iter().flatten().map(|message| Warning { key: None, line: None, message }))
        .collect()
}
