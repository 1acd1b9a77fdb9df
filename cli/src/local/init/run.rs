//! `starling init run`: writes a run file that trains a built-in model.
//!
//! A run file is sent to the coordinator and to every site. This one therefore has no schema, and no setting that
//! depends on the values or the number of the records.

use super::{Draft, SharedArgs, entry, flag, inspect::Inspection, path_argument};
use crate::{
    local::demo::{DemoDefaults, defaults},
    terminal::exit::CommandError,
};
use data::DataInfo;
use proto::spec::{ModelSpec, RunSpec};
use std::path::PathBuf;
use toml::{Table, Value};

/// Local steps per round. A number of epochs would have to depend on the number of records.
const STEPS: u32 = 100;
/// The shortest side in pixels that both convolutional defaults accept.
const SMALLEST_SIDE: usize = 12;
/// The number of clients in the suggested simulation of one site's data.
const CLIENTS: usize = 3;

/// Writes a run file that trains a built-in model on a data set.
///
/// The file names the data set and the target column. It holds no values, class names or statistics, because the sites
/// negotiate those when the run starts.
///
/// JSON fields: file, dataset, task, target, identifiers, summary, notes, next (commands).
#[derive(Debug, clap::Args)]
pub(super) struct InitRunArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Run file to write
    #[arg(long, value_name = "FILE", default_value = "run.toml")]
    out: PathBuf,
    /// Number of sites that the run waits for
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    sites: u16,
    /// Height and width to resize images to [default: 64 if they are larger or differ]
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u16).range(1..))]
    size: Option<u16>,
}

pub(super) fn main(args: &InitRunArgs) -> Result<(), CommandError> {
    args.shared.check_output(&args.out)?;
    let data = Inspection::new(&args.shared, args.size)?;
    let text = run_file(args, &data)?;
    RunSpec::from_toml(&text).map_err(|error| {
        CommandError::usage(format!("{}: cannot write a valid run file: {error}", args.shared.data.display()))
    })?;
    let mut notes = Vec::new();
    if !data.identifiers.is_empty() {
        notes.push(format!(
            "likely identifiers, which the model does not use: {}",
            data.identifiers.join(", ")
        ));
    }
    if !data.source.negotiates_schema() {
        let shape = Value::try_from(&data.info).map_err(CommandError::internal)?;
        notes.push(format!(
            "a coordinator without this data set needs `shapes.{} = {shape}`",
            Value::from(&*data.name)
        ));
    }
    let next = vec![
        ("Try it on this machine", simulate_command(args, &data)),
        ("Configure each site with its own file", site_command(args, &data)),
    ];
    args.shared.finish(&args.out, &data, &Draft { text, notes, next })
}

fn run_file(args: &InitRunArgs, data: &Inspection) -> Result<String, CommandError> {
    let DemoDefaults { mut model, rounds, mut local, .. } = defaults(&data.info, &data.source);
    match data.info {
        DataInfo::Images { height, width, .. } if height.min(width) < SMALLEST_SIDE => {
            model = ModelSpec::Mlp { hidden: vec![64] };
        }
        // A small table is seen many times in one round.
        DataInfo::Features { .. } | DataInfo::Quantity { .. } => local.weight_decay = 1e-3,
        _ => {}
    }
    let mut model = Table::try_from(model).map_err(CommandError::internal)?;
    let mut lines =
        vec![entry("name", &*data.name), format!("rounds = {rounds}\n"), "\n[model]\n".to_owned()];
    lines.extend(model.remove("kind").map(|kind| entry("kind", kind)));
    lines.extend(model.into_iter().map(|(key, value)| entry(&key, value)));

    lines.extend(["\n[data]\n".to_owned(), entry("name", &*data.name)]);
    lines.extend(data.size.map(|size| format!("size = {size}\n")));
    if let Some(target) = &data.target {
        let is_number = matches!(data.info, DataInfo::Quantity { .. });
        lines.push(entry("predicts", if is_number { "number" } else { "classes" }));
        let declaration = Table::from_iter([("target".to_owned(), true.into())]);
        lines.push(entry("variables", Table::from_iter([(target.clone(), declaration.into())])));
    }

    let steps = local.steps.unwrap_or(STEPS);
    lines.push(format!("\n[local]\nsteps = {steps}\nbatch = {}\nlr = {:?}\n", local.batch, local.lr));
    lines.extend(local.clip.map(|clip| format!("clip = {clip:?}\n")));
    lines.extend((local.weight_decay > 0.0).then(|| format!("weight_decay = {}\n", local.weight_decay)));
    lines.push(format!(
        "\n[cohort]\nmin_workers = {}  # the run starts when this many sites are connected\n",
        args.sites
    ));
    lines.push("\n[evaluation]\nfederated = true\ndetails = true  # lets the summary compare the model with a constant\n".to_owned());
    Ok(lines.concat())
}

fn simulate_command(args: &InitRunArgs, data: &Inspection) -> String {
    let path = args.shared.data.to_string_lossy();
    // `--data` also takes NAME=PATH.
    let path = if path.contains('=') { format!("{}={path}", data.name) } else { path.into_owned() };
    let mut command = format!("starling simulate {}{}", path_argument(&args.out), flag("data", &path));
    command.extend(args.shared.reading.as_given().iter().map(|option| flag("read", option)));
    if let Some(target) = &args.shared.target {
        // `--read` would parse a name such as `true` or `[kg]` as TOML.
        let is_bare =
            target.starts_with(char::is_alphabetic) && !["true", "false"].contains(&target.as_str());
        let value = if is_bare { target.clone() } else { Value::from(target.as_str()).to_string() };
        command += &flag("read", &format!("label={value}"));
    }
    if data.has_clients {
        command + " --set data.partition.kind=natural"
    } else {
        let clients = if args.sites > 1 { args.sites.into() } else { CLIENTS };
        // The run file has no partition, because real sites have their own data.
        format!("{command} --set data.partition.kind=iid --clients {}", clients.min(data.examples))
    }
}

fn site_command(args: &InitRunArgs, data: &Inspection) -> String {
    let target = data.target.as_ref().map(|target| flag("target", target)).unwrap_or_default();
    // `--target` already names the label, and the two cannot be combined.
    let options = args.shared.reading.as_given();
    let options = options.iter().filter(|option| option.split('=').next().map(str::trim) != Some("label"));
    let reading: String = options.map(|option| flag("read", option)).collect();
    format!(
        "starling init site FILE{}{target}{reading} --name SITE --preset consortium",
        flag("dataset", &data.name)
    )
}
