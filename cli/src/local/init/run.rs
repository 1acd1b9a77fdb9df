//! `starling init run`: writes a run file that trains a built-in model, or a classifier on a pretrained one.
//!
//! A run file is sent to the coordinator and to every site. This one therefore has no schema, and no setting that
//! depends on the values of the records. It reveals only which of three ranges their number is in. A private run must
//! declare its columns, and a pretrained one its classes. Both reveal the number of records to a power of two.

use super::{
    Draft, SharedArgs, entry, flag,
    inspect::{Inspection, unreadable},
    path_argument, peer_run, pretrained,
    private_run::{PrivateRun, column_key, parse_epsilon},
};
use crate::inputs::column_list::ColumnList;
use crate::local::{
    demo::{DemoDefaults, defaults},
    simulate::DEFAULT_FOLDER,
};
use causes::CommandError;
use data::{DataInfo, table::unnamed_person};
use spec::{ModelSpec, RunSpec};
use std::path::{Path, PathBuf};
use toml::{Table, Value};

/// Local steps per round for images and text. A number of epochs would have to depend on the number of records.
const STEPS: u32 = 100;
/// The shortest side in pixels that both convolutional defaults accept.
const SMALLEST_SIDE: usize = 12;
/// The fewest sites among which workers accept secure aggregation by default.
const SECURE_SITES: usize = 3;
/// The fewest training rows of a medium and of a large table.
const MEDIUM: usize = 500;
const LARGE: usize = 20_000;
/// A wider table has measurements of one kind, which a preset lists at every site or at none.
const MOST_NAMED_INPUTS: usize = 100;
const TREES: &str =
    "count = 300\nearly_stopping = 20  # keeps the trees with the lowest held-out loss\nbins = 255\n";

/// The kind of model to train.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ModelChoice {
    /// A neural network
    Network,
    /// Gradient-boosted trees, which are clearly better than a network on some tables; implies --secure without --epsilon
    Trees,
    /// Linear or logistic regression, trained by gradient descent
    Linear,
    /// A linear classifier on a frozen Hugging Face model, for folders of images or a table of texts
    Pretrained,
}

/// Writes a run file that trains a model on a data set.
///
/// The file names the data set and its columns. It holds no values, class names or statistics, because the sites
/// negotiate those when the run starts. With --epsilon, it declares wide ranges, and the run's survey finds the
/// categories. The run of a pretrained model lists its classes.
///
/// JSON fields: file, dataset, task, target, identifiers, summary, notes, next (commands).
#[derive(Debug, clap::Args)]
pub(super) struct InitRunArgs {
    #[command(flatten)]
    shared: SharedArgs,
    /// Run file to write
    #[arg(long, value_name = "FILE", default_value = "run.toml")]
    out: PathBuf,
    /// Kind of model [default: network, or pretrained for a table of texts; with --epsilon, trees, or linear between peers]
    #[arg(long, value_enum)]
    model: Option<ModelChoice>,
    /// Writes a run with differential privacy for each record or person, which costs each site this ε
    #[arg(long, value_name = "E", value_parser = parse_epsilon)]
    epsilon: Option<f64>,
    /// Requires secure aggregation, which needs three sites and their owners' secret [default: used if the sites can]
    #[arg(long)]
    secure: bool,
    /// Whether the sites train with a coordinator, or as peers without one
    #[arg(long, value_enum, default_value = "federated")]
    mode: peer_run::Mode,
    /// Fewest sites that the run waits for; with a folder of tables, their number if that is larger
    #[arg(long, aliases = ["clients", "workers"], value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    sites: u16,
    /// Height and width to resize images to [default: 64 if they are larger or differ]
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u16).range(1..))]
    size: Option<u16>,
    /// Classes of all sites, for a pretrained model [default: those of the data]
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    classes: Vec<String>,
}

impl InitRunArgs {
    fn is_secure(&self, data: &Inspection) -> bool {
        self.secure || self.model(data) == ModelChoice::Trees && self.epsilon.is_none()
    }

    fn model(&self, data: &Inspection) -> ModelChoice {
        self.model.unwrap_or(match (self.epsilon, self.mode) {
            _ if data.texts.is_some() || self.shared.base.is_some() => ModelChoice::Pretrained,
            (None, _) => ModelChoice::Network,
            (Some(_), peer_run::Mode::Federated) => ModelChoice::Trees,
            (Some(_), peer_run::Mode::Decentralised) => ModelChoice::Linear,
        })
    }

    /// Reads the data, and refuses the flags that the model would ignore.
    fn inspect(&self) -> Result<Inspection, CommandError> {
        let wants_base = self.model == Some(ModelChoice::Pretrained) || self.shared.base.is_some();
        let ordinary = || Inspection::for_run(&self.shared, self.size);
        let data = Inspection::with_texts(&self.shared, wants_base, ordinary)?;
        let problem = if self.model(&data) != ModelChoice::Pretrained {
            if self.shared.base.is_some() || !self.classes.is_empty() {
                "--base and --classes need --model pretrained; add that, or leave them out"
            } else if data.texts.is_some() {
                "the table's only input is free text, which this model cannot read; use --model pretrained"
            } else {
                return Ok(data);
            }
        } else if self.size.is_some() {
            "--size does not apply to a pretrained model, which scales images itself; leave it out"
        } else if self.epsilon.is_some() {
            "--epsilon has no settings for a pretrained model; write the file without that flag, and add the [privacy] \
             section of DP-SGD"
        } else {
            return Ok(data);
        };
        Err(CommandError::usage(problem))
    }

    fn preset(&self) -> &'static str {
        if self.epsilon.is_some() { "private" } else { "consortium" }
    }
}

pub(super) fn main(args: &InitRunArgs) -> Result<(), CommandError> {
    args.shared.check_output(&args.out)?;
    let mut data = args.inspect()?;
    data.adopt_invited_name(&args.shared);
    let needs_coordinator = args.is_secure(&data) || args.model(&data) == ModelChoice::Trees;
    let peers = peer_run::count(args.mode, needs_coordinator, args.sites, &args.shared, &data)?;
    let (text, mut notes) = run_file(args, &data)?;
    let text = peer_run::for_peers(text, peers);
    RunSpec::from_toml(&text).map_err(|error| {
        CommandError::usage(format!("{}: cannot write a valid run file: {error}", args.shared.data.display()))
    })?;
    if !data.identifiers.is_empty() {
        notes.push(format!(
            "likely identifiers, which the model does not use: {}",
            data.identifiers.join(", ")
        ));
    }
    let options = args.shared.reading.table()?;
    let local: Vec<_> = options
        .keys()
        .map(|key| spec::aliases::CONFIGURATION.standard_name(key))
        .filter(|key| !["label", "predicts"].contains(key))
        .filter(|key| data.texts.is_none() || *key != "use")
        .collect();
    if !local.is_empty() {
        notes.push(format!("warning: a run file cannot hold reading options ({}); give the same --read flags to `simulate` and to `init site`, also with --invitation", local.join(", ")));
    }
    if args.is_secure(&data) && (2..SECURE_SITES).contains(&data.sites) {
        notes.push(format!("warning: secure aggregation needs {SECURE_SITES} sites, but the data have {}, so the command below splits the rows at random", data.sites));
    }
    if !data.source.negotiates_schema() {
        let shape = Value::try_from(&data.info).map_err(CommandError::internal)?;
        notes.push(format!(
            "a coordinator without this data set needs `shapes.{} = {shape}`",
            Value::from(&*data.name)
        ));
    }
    if args.model.is_none() && args.model(&data) == ModelChoice::Network && !data.classes.is_empty() {
        notes.extend(pretrained::base(&args.shared, &data).map(|_| {
            "for photographs, --model pretrained is far more accurate than this network, which starts from scratch".to_owned()
        }));
    }
    if args.model.is_none() && args.epsilon.is_none() {
        notes.extend(pretrained::unread_text_note(&data));
    }
    if args.model(&data) == ModelChoice::Network
        && data.target.is_some()
        && args.epsilon.is_none()
        && peers.is_none()
    {
        notes.push(
            "boosted trees are about as accurate on most tables, and clearly better on some; try --model trees"
                .to_owned(),
        );
    }
    let mut next = vec![
        ("Try it on this machine", simulate_command(args, &data)),
        ("Configure each site with its own file", site_command(args, &data)),
        (
            "Or invite the sites to a new federation",
            format!(
                "starling init federation --host HOST{} --sites A,B,C --analyst NAME{}",
                flag("dataset", &data.name),
                args.epsilon.map_or_default(|_| flag("preset", args.preset()))
            ),
        ),
    ];
    if peers.is_some() {
        next.splice(1.., peer_run::next_steps(&args.out, &args.shared, &data, args.preset()));
    }
    args.shared.finish(&args.out, &data, &Draft { text, is_secret: false, notes, next })
}

/// Returns the run file, and notes about it.
fn run_file(args: &InitRunArgs, data: &Inspection) -> Result<(String, Vec<String>), CommandError> {
    let (is_secure, model) = (args.is_secure(data), args.model(data));
    let (rounds, sections, notes) = if model == ModelChoice::Pretrained {
        pretrained_run(args, data)?
    } else if let Some(epsilon) = args.epsilon {
        let PrivateRun { rounds, sections, notes } = PrivateRun::new(model, epsilon, data)?;
        (rounds, sections, notes)
    } else {
        let (rounds, sections) = ordinary_run(model, data)?;
        (rounds, sections, Vec::new())
    };
    // A `key` column may name thousands of clients, which are not sites.
    let tables = if args.shared.data.is_dir() { data.sites } else { 1 };
    let sites = usize::from(args.sites).max(tables).max(if is_secure { SECURE_SITES } else { 1 });
    let line = |applies: bool, text: &'static str| if applies { text } else { "" };
    let has_best = matches!(model, ModelChoice::Network | ModelChoice::Linear) && args.epsilon.is_none();
    let sharing = line(!has_best, "share_result = true  # the sites receive the model\n");
    let masks = line(
        !is_secure,
        "prefer_secure = true  # masks the sites' sums if there are three or more, all with the secret\n",
    );
    let waiting = line(
        model != ModelChoice::Trees,
        "require_all = true  # and it waits for every other known site with this data set\n",
    );
    let text = format!(
        "{}{rounds}{sharing}{masks}\n[data]\n{}{sections}\n[cohort]\n\
         min_workers = {sites}  # the run starts when this many sites are connected\n{waiting}{}",
        entry("name", &*data.name),
        entry("name", &*data.name),
        line(is_secure, "\n[secure]  # the coordinator sees only sums over all sites\n")
    );
    Ok((text, notes))
}

/// Returns the `rounds` key of a pretrained run, its sections from `[model]` on, and notes about it.
fn pretrained_run(
    args: &InitRunArgs,
    data: &Inspection,
) -> Result<(String, String, Vec<String>), CommandError> {
    let base = pretrained::base(&args.shared, data).ok_or_else(pretrained::unsuitable_data)?;
    let classes = pretrained::classes(&args.classes, data)?;
    let mut notes = pretrained::base_notes(&args.shared, data);
    let person = data.source.person_column().map(str::to_owned).or_else(|| unnamed_person(&data.source));
    notes.extend(person.map(|column| {
        format!(
            "warning: `{column}` may identify people with several records, but a pretrained model protects and holds out \
             single records; a site that makes it its `person` declines the run"
        )
    }));
    if args.classes.is_empty() {
        notes.push(format!(
            "the run file lists the {} classes of these data; if a site has others, list all with --classes A,B",
            classes.len()
        ));
    }
    let rounds = if data.examples < LARGE { 100 } else { 300 };
    Ok((format!("rounds = {rounds}\n"), pretrained::sections(base, classes, data), notes))
}

/// Returns the `rounds` key of a run without privacy, and its sections from the rest of `[data]` on.
fn ordinary_run(model: ModelChoice, data: &Inspection) -> Result<(String, String), CommandError> {
    let mut source = Vec::from_iter(data.size.map(|size| format!("size = {size}\n")));
    if data.target.is_some() {
        let is_number = matches!(data.info, DataInfo::Quantity { .. });
        source.push(entry("predicts", if is_number { "number" } else { "classes" }));
    }
    let (rounds, method) = match (model, &data.target) {
        (ModelChoice::Trees, Some(target)) => {
            // On smaller tables, deeper trees overfit.
            let depth = if data.examples >= LARGE { "depth = 6\n" } else { "" };
            source.push("held_out = \"content\"  # every model is scored on the same rows\n".to_owned());
            source.push(variables(data, None)?);
            let outcome = entry("outcome", &**target);
            (String::new(), format!("\n[analysis]\nkind = \"trees\"\n{outcome}{TREES}{depth}"))
        }
        (ModelChoice::Trees, None) => {
            return Err(CommandError::usage("--model trees needs a table; leave the flag out"));
        }
        (_, target) => {
            source.push(variables(data, target.as_deref())?);
            training(model, data)?
        }
    };
    Ok((rounds, source.concat() + &method))
}

/// Returns `[data.variables]` with the inputs that a preset would list. A site whose own list lacks one then says so before any
/// approval, instead of removing the column from all sites' model.
fn variables(data: &Inspection, target: Option<&str>) -> Result<String, CommandError> {
    let mut lines = String::new();
    if (1..=MOST_NAMED_INPUTS).contains(&data.inputs.len()) {
        let list = ColumnList::new(&data.source).map_err(|error| unreadable(&error))?;
        let inputs = list.listed().filter(|name| data.inputs.iter().any(|input| input == name));
        lines.extend(inputs.map(|name| entry(&column_key(name), Table::new())));
    }
    lines.extend(
        target.map(|name| entry(&column_key(name), Table::from_iter([("target".to_owned(), true.into())]))),
    );
    Ok(if lines.is_empty() {
        lines
    } else {
        format!("\n[data.variables]  # every site must offer these columns\n{lines}")
    })
}

/// Returns the `rounds` key, and the sections about the model, its training and its evaluation.
fn training(choice: ModelChoice, data: &Inspection) -> Result<(String, String), CommandError> {
    let DemoDefaults { mut model, mut rounds, mut local, .. } = defaults(&data.info, &data.source);
    let (mut steps, mut every, mut algorithm) = (local.steps.unwrap_or(STEPS), 1, String::new());
    let mut stop = "";
    match data.info {
        DataInfo::Text { .. } if choice == ModelChoice::Linear => {
            return Err(CommandError::usage("--model linear cannot predict text; leave the flag out"));
        }
        DataInfo::Images { height, width, .. } if height.min(width) < SMALLEST_SIDE => {
            model = ModelSpec::Mlp { hidden: vec![64] };
        }
        // Many epochs in one round would overfit a small site before the first evaluation.
        DataInfo::Images { .. } if matches!(model, ModelSpec::Cnn {}) => {
            steps = match data.examples {
                ..MEDIUM => 3,
                MEDIUM..LARGE => 15,
                _ => steps,
            };
        }
        // With so few local steps, the average update is close to the pooled gradient however much the sites differ.
        // python/benchmarks/defaults.py measures these settings.
        DataInfo::Features { .. } | DataInfo::Quantity { .. } => {
            let server_lr;
            (rounds, steps, local.batch, local.weight_decay, server_lr) = match (choice, data.examples) {
                (ModelChoice::Linear, ..MEDIUM) => (100, 2, 128, 2e-3, 0.1),
                (ModelChoice::Linear, MEDIUM..LARGE) => (300, 1, 256, 3e-4, 0.1),
                (ModelChoice::Linear, _) => (400, 1, 1024, 3e-5, 0.1),
                (_, ..MEDIUM) => (100, 2, 128, 2e-2, 0.03),
                (_, MEDIUM..LARGE) => (600, 1, 1024, 1e-2, 0.01),
                _ => (600, 1, 1024, 3e-4, 0.01),
            };
            let hidden = vec![64; if data.examples < MEDIUM { 1 } else { 2 }];
            (model, local.lr, local.clip, every) = (ModelSpec::Mlp { hidden }, 0.05, Some(5.0), 10);
            algorithm = format!("\n[algorithm]\nkind = \"fedadam\"\nserver_lr = {server_lr}\n");
            if choice == ModelChoice::Network && data.examples >= MEDIUM {
                // The default `tau` exceeds the update of one step, so Adam would not adapt and the network would
                // underfit. With a lower one, a noisy table overfits early, and further rounds are wasted.
                algorithm += "tau = 1e-4\n";
                stop =
                    "stop = { after = 6 }  # ends the run after this many evaluations without a lower loss\n";
            }
        }
        _ => {}
    }
    let mut model = Table::try_from(model).map_err(CommandError::internal)?;
    if choice == ModelChoice::Linear {
        model = Table::from_iter([("kind".to_owned(), "linear".into())]);
    }
    let mut lines = vec!["\n[model]\n".to_owned()];
    lines.extend(model.remove("kind").map(|kind| entry("kind", kind)));
    lines.extend(model.into_iter().map(|(key, value)| entry(&key, value)));
    let schedule = if algorithm.is_empty() { "" } else { "schedule = { kind = \"cosine\" }\n" };
    lines.push(format!(
        "{algorithm}\n[local]\nsteps = {steps}\nbatch = {}\nlr = {:?}\n{schedule}",
        local.batch, local.lr
    ));
    lines.extend(local.clip.map(|clip| format!("clip = {clip:?}\n")));
    lines.extend((local.weight_decay > 0.0).then(|| format!("weight_decay = {:.0e}\n", local.weight_decay)));
    lines.extend((every > 1).then(|| format!("\n[evaluation]\nevery = {every}\n{stop}")));
    Ok((format!("rounds = {rounds}\n"), lines.concat()))
}

fn simulate_command(args: &InitRunArgs, data: &Inspection) -> String {
    let path = args.shared.data.to_string_lossy();
    // `--data` also takes NAME=PATH.
    let path = if path.contains('=') { format!("{}={path}", data.name) } else { path.into_owned() };
    let mut command = format!("starling simulate {}{}", path_argument(&args.out), flag("data", &path));
    // The run file of a text classifier names its columns, and such a model cannot protect people.
    let is_needed =
        |option: &&String| data.texts.is_none() || option.split('=').next().map(str::trim) != Some("use");
    command
        .extend(args.shared.reading.as_given().iter().filter(is_needed).map(|option| flag("read", option)));
    let person = unnamed_person(&data.source).filter(|_| data.texts.is_none());
    command.extend(person.map(|column| flag("read", &format!("person={column}"))));
    if data.examples < SECURE_SITES {
        command += &flag("sites", &data.examples.to_string());
    } else if args.is_secure(data) && (2..SECURE_SITES).contains(&data.sites) {
        command += &flag("sites", &SECURE_SITES.to_string());
    }
    // The default folder then holds the results of another run file.
    if args.out != Path::new("run.toml") && Path::new(DEFAULT_FOLDER).exists() {
        let name = args.out.file_stem().unwrap_or_default().to_string_lossy();
        command += &flag("out", &format!("{DEFAULT_FOLDER}-{name}"));
    }
    command
}

fn site_command(args: &InitRunArgs, data: &Inspection) -> String {
    let target = data.target.as_ref().map_or_default(|target| flag("target", target));
    // `--target` already names the label, and the two cannot be combined.
    let options = args.shared.reading.as_given();
    let options = options.iter().filter(|option| option.split('=').next().map(str::trim) != Some("label"));
    let mut reading: String = options.map(|option| flag("read", option)).collect();
    if let Some(base) =
        pretrained::base(&args.shared, data).filter(|_| args.model(data) == ModelChoice::Pretrained)
    {
        reading += &flag("base", base);
    }
    format!(
        "starling init site FILE{}{target}{reading} --name SITE --preset {}",
        flag("dataset", &data.name),
        args.preset()
    )
}

/// Returns the run that `starling init run` writes with these arguments.
pub(crate) fn generated_run(arguments: Vec<std::ffi::OsString>) -> Result<RunSpec, CommandError> {
    use clap::{Args, FromArgMatches};
    let command = InitRunArgs::augment_args(clap::Command::new("run").no_binary_name(true));
    let args =
        command.try_get_matches_from(arguments).and_then(|given| InitRunArgs::from_arg_matches(&given));
    let args = args.map_err(CommandError::internal)?;
    let (text, _) = run_file(&args, &Inspection::for_run(&args.shared, args.size)?)?;
    RunSpec::from_toml(&text).map_err(CommandError::internal)
}
